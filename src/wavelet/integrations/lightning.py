"""The integration with ``lightning.pytorch``: ``Trainer(strategy=WaveletStrategy())``."""

from wavelet.integrations.extras import needing

with needing(__name__, "wavelet-train[lightning]"):
    from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy, StrategyRegistry
    from lightning.pytorch.utilities.model_helpers import is_overridden
    from lightning.pytorch.utilities.seed import isolate_rng

    from wavelet.integrations.strategies import DDPMixin, SingleDeviceMixin


class WaveletStrategy(SingleDeviceMixin, SingleDeviceStrategy):
    """Lets Wavelet compute the gradients on one device. Keyword arguments go to `wavelet.Wavelet`.

    ``training_step`` runs once for each batch, unless the options ask for microbatches or a budget. Even then
    ``self.log`` and the module's torchmetrics see the whole batch, once.
    """

    _is_overridden = staticmethod(is_overridden)
    _isolate_rng = staticmethod(isolate_rng)


class WaveletDDPStrategy(DDPMixin, DDPStrategy):
    """Like `WaveletStrategy`, on several ranks. They synchronize as ``exchange`` says; by default as DDP does.

    It also takes the arguments of ``DDPStrategy``. A ``timedelta`` as ``timeout`` is the strategy's, and a number the
    engine's.
    """

    _is_overridden = staticmethod(is_overridden)
    _isolate_rng = staticmethod(isolate_rng)


StrategyRegistry.register("wavelet", WaveletStrategy, "Wavelet on one device", override=True)
StrategyRegistry.register("wavelet_ddp", WaveletDDPStrategy, "Wavelet on several ranks", override=True)
