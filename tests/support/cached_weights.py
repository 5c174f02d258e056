"""The feature of the recipe in docs/design.md."""

from dataclasses import dataclass
from typing import Annotated

from torch.nn.utils import parametrize

from wavelet.decisions.refusal import Feature
from wavelet.decisions.stored import Key, StoredRecord
from wavelet.engine.runner.features.interface import AttemptFeature


@dataclass
class CacheVerdict(StoredRecord):
    num_failures: Annotated[int, Key("failures")] = 0


class CachedWeights(AttemptFeature):
    """Computes a parametrized weight once in a forward, however often its layer is called."""

    name = Feature("caching weights")
    verdict_type = CacheVerdict

    def __init__(self, verdict):
        self.verdict = verdict

    @classmethod
    def choose(cls, context, verdict):
        gains = any(map(parametrize.is_parametrized, context.model.modules))
        return cls(verdict) if gains and not verdict.num_failures else None

    def forward(self, batch, features):
        return parametrize.cached()

    def after_forward(self, forward, result, changes):
        changes.require_same_parameters()  # a write would have left the cache stale
        return result

    def give_up(self, error, retry):
        self.verdict.num_failures += 1
        super().give_up(error, retry)
