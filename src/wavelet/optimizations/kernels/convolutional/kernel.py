"""The `Kernel` for fast convolutions. The rest of this package is imported only for a model that it suits."""

from __future__ import annotations

from typing import Any

from wavelet.decisions.refusal import Feature
from wavelet.optimizations.kernels.channels_last import ChannelsLast
from wavelet.optimizations.kernels.interface import Handler, Kernel


class FastConvolutions(Kernel):
    """Replaces convolutions, normalizations with their activations, and max pooling, on channels-last images."""

    feature = Feature.FAST_CONVOLUTIONS
    option = "fast_convolutions"
    nothing_to_do = ChannelsLast.nothing_to_do
    changes_layout = True
    added_operators = frozenset({"FastConvolutionBackward", "FastNormalizationBackward", "FastMaxPoolBackward"})
    suits = staticmethod(ChannelsLast.suits)
    gains_in_small_forward = staticmethod(ChannelsLast.gains_in_small_forward)

    def handlers(self) -> dict[Any, Handler]:
        from wavelet.optimizations.kernels.convolutional.operators import ImageOperators

        self._operators = ImageOperators(self._ledger)
        return self._operators.handlers()

    def release(self, *, is_in_block: bool) -> None:
        self._operators.release()
