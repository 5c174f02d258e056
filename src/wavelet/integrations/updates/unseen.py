"""Notices weights that are updated without an optimizer's hooks, by which the ranks would drift apart in silence."""

from collections.abc import Iterable

from torch import Tensor, nn

from wavelet.devices.fingerprint import fingerprints

_NUM_FIRST_CHECKS, _FORWARDS_PER_CHECK = 4, 8
"""A check makes the host wait for a GPU, so after the first few forwards only some have one."""
_NUM_SAMPLED = 64
"""An update changes about every element of a weight, so its first ones show it."""


class UnseenUpdates:
    """Watches the trained weights of one model, while no optimizer steps them."""

    def __init__(self) -> None:
        self._num_forwards = 0
        self._stepped: set[int] = set()  # the ids of the weights that have had a step since the last check
        self._samples: dict[int, int] = {}
        self._changed: set[int] = set()

    def note_step(self, weights: Iterable[Tensor]) -> None:
        """Note that an optimizer has these weights."""
        self._stepped.update(map(id, weights))

    def are_found_in(self, model: nn.Module) -> bool:
        """Count a forward, and return whether a weight has changed twice in a row. Once, it may have been loaded."""
        self._num_forwards += 1
        if self._num_forwards > _NUM_FIRST_CHECKS and self._num_forwards % _FORWARDS_PER_CHECK:
            return False
        weights = [weight for weight in model.parameters() if weight.requires_grad and id(weight) not in self._stepped]
        beginnings = [weight.detach().flatten()[:_NUM_SAMPLED] for weight in weights]
        samples = dict(zip(map(id, weights), fingerprints(beginnings), strict=True))
        changed = {key for key, sample in samples.items() if self._samples.get(key, sample) != sample}
        has_changed_again = not changed.isdisjoint(self._changed)
        self._samples, self._changed, self._stepped = samples, changed, set()
        return has_changed_again
