"""The integration with ``pytorch_lightning``: ``Trainer(strategy=WaveletStrategy())``."""

from wavelet.integrations.extras import needing

with needing(__name__, "pytorch-lightning>=2.5.3"):
    from pytorch_lightning.strategies import DDPStrategy, SingleDeviceStrategy, StrategyRegistry
    from pytorch_lightning.utilities.model_helpers import is_overridden
    from pytorch_lightning.utilities.seed import isolate_rng

    from wavelet.integrations.strategies import DDPMixin, SingleDeviceMixin


class WaveletStrategy(SingleDeviceMixin, SingleDeviceStrategy):
    """Lets Wavelet compute the gradients on one device. Keyword arguments go to `wavelet.Wavelet`.

    ``training_step`` runs for each microbatch. ``self.log`` and the module's torchmetrics see the whole batch, once.
    """

    _is_overridden = staticmethod(is_overridden)
    _isolate_rng = staticmethod(isolate_rng)


class WaveletDDPStrategy(DDPMixin, DDPStrategy):
    """Like `WaveletStrategy`, on several ranks. They synchronize as ``exchange`` says; by default as DDP does."""

    _is_overridden = staticmethod(is_overridden)
    _isolate_rng = staticmethod(isolate_rng)


StrategyRegistry.register("wavelet", WaveletStrategy, "Wavelet on one device", override=True)
StrategyRegistry.register("wavelet_ddp", WaveletDDPStrategy, "Wavelet on several ranks", override=True)
