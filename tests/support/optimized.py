"""Torch stays patched while an optimized model lives, and a test's model may outlive it in a cycle or a cache."""

import weakref

from wavelet.tape.entry.adoption import Adopter
from wavelet.tape.forward import ModelState


def unpatch_torch():
    """Act as if all optimized models had been freed."""
    for finalizer in list(weakref.finalize._registry):
        owner, *_ = finalizer.peek() or [None]
        if isinstance(owner, ModelState | Adopter):
            finalizer()
