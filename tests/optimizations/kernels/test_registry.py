"""A fast kernel that is only listed gets chosen, reported, verified and given up by the engine."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_plain, next_token, texts
from wavelet.decisions.refusal import Code, Feature
from wavelet.optimizations.kernels.interface import Kernel
from wavelet.optimizations.kernels.registry import KERNELS


class WrittenOutAttention(Kernel):
    """It borrows the name of a feature that these models never use."""

    feature = Feature.CHANNELS_LAST
    added_operators = frozenset({"BmmBackward0", "DivBackward0", "MaskedFillBackward0", "SoftmaxBackward0"})

    @staticmethod
    def suits(modules):
        return any(isinstance(module, nn.LayerNorm) for module in modules)

    def handlers(self):
        return {F.scaled_dot_product_attention: self._attention}

    def _attention(self, func, args, kwargs):
        query, key, value = args
        assert {type(tensor) for tensor in args} == {torch.Tensor}
        self._ledger.used.add(self.feature)
        scores = query @ key.transpose(1, 2) / query.size(-1) ** 0.5
        return scores.masked_fill(~kwargs["attn_mask"], -torch.inf).softmax(-1) @ value


class Failing(WrittenOutAttention):
    def finish(self):
        if not self._ledger.is_trial:
            self._ledger.note(Code.DIFFERENT_RESULT, "it has met something unusual", self.feature)


class Wrong(WrittenOutAttention):
    def _attention(self, func, args, kwargs):
        return 2 * super()._attention(func, args, kwargs)


@pytest.fixture
def only_kernel():
    listed = list(KERNELS)
    yield lambda kernel: KERNELS.__setitem__(slice(None), [kernel])
    KERNELS[:] = listed


WITHOUT_DROPOUT = {"fast_dropout": False}  # which would write attention out by itself


@pytest.mark.parametrize(
    ("options", "path"),
    [({}, "split skipping"), ({"skip": False}, "split trimmed"), ({"microbatches": 1, "skip": True}, "whole skipping")],
)
def test_it_runs_beside_the_other_features(only_kernel, options, path):
    only_kernel(WrittenOutAttention)
    model = Text()
    with wavelet.Wavelet(model, None, next_token, **WITHOUT_DROPOUT, **options) as engine:
        for seed in range(2):
            assert_plain(engine, model, next_token, texts(seed), path=path)
            assert engine.schedule.rewritten == ("channels-last",)


def test_it_stays_off_where_the_options_ask_for_the_plain_bits(only_kernel):
    only_kernel(WrittenOutAttention)
    model = Text()
    with wavelet.Wavelet(model, None, next_token, waves=1) as engine:
        assert_plain(engine, model, next_token, texts(), 0, path="whole")
    assert not engine.schedule.rewritten


@pytest.mark.parametrize("kernel", [Failing, Wrong])
def test_a_failure_gives_up_only_the_kernel(only_kernel, kernel):
    only_kernel(kernel)
    model = Text()
    with wavelet.Wavelet(model, None, next_token, **WITHOUT_DROPOUT) as engine:
        assert_plain(engine, model, next_token, texts(), path="split skipping")
    assert not engine.schedule.rewritten
