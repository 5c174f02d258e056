"""The public engine, which chooses a runtime, and the measurements that build engines of their own."""

from wavelet.engine.wavelet import Wavelet

__all__ = ["Wavelet"]
