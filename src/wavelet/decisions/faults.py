"""Recognizes and reports bugs in Wavelet's own code.

The batch then runs plainly with a warning, and the loss is never blamed.
"""

from __future__ import annotations

import os

import torch

from wavelet._utils.blame import is_raised_by_wavelet, place_of
from wavelet._utils.text.warnings import WaveletWarning
from wavelet._version import __version__
from wavelet.devices.available_memory import is_allocation_failure

RAISE_FAULTS = "WAVELET_RAISE_FAULTS"
"""The environment variable that makes a fault raise, if it is 1. The tests set it."""
_MAX_MESSAGE = 100
"""The characters of an error's message that fit into the one line of a schedule."""


def is_own_fault(error: BaseException) -> bool:
    """Whether an exception shows a bug in Wavelet."""
    return isinstance(error, Exception) and not is_allocation_failure(error) and is_raised_by_wavelet(error)


def is_due_to_the_loss(error: Exception) -> bool:
    """Whether an exception may mean that the loss rejects the samples that it was tried on."""
    return not (is_allocation_failure(error) or is_raised_by_wavelet(error) or isinstance(error, WaveletWarning))


def raises_faults() -> bool:
    """Whether a fault is raised, where the batch would otherwise run plainly."""
    return os.environ.get(RAISE_FAULTS) == "1"


def who_raised(error: Exception, suspect: str, where: str = "") -> str:
    """Return a reason that says what ``suspect`` has raised, or that Wavelet has, if the fault is its own."""
    culprit = "Wavelet's own code" if is_own_fault(error) else suspect
    first_line = str(error).partition("\n")[0]
    message = first_line if len(first_line) <= _MAX_MESSAGE else f"{first_line[:_MAX_MESSAGE]}..."
    return f"{culprit} raised {type(error).__name__}{where} ({message})"


def fault_report(error: Exception) -> str:
    """Return the warning for a fault. Unlike the exception, it holds no frames and so no activations."""
    return (
        f"{who_raised(error, 'Wavelet')} in {place_of(error)}. The fault is Wavelet's, not that of your model or loss. "
        "The batch ran without the code that failed, so its gradient is right. Please report this, with the "
        f"versions (Wavelet {__version__}, torch {torch.__version__}) and the traceback that {RAISE_FAULTS}=1 gives."
    )
