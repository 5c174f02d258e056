"""Tests, once per process, that the private torch interfaces which Wavelet patches work in the installed version.

A patch that torch no longer calls fails in silence, so each is tried on a few numbers before a feature relies on it.
"""

import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from wavelet._utils._torch.autograd import has_hooks, is_recomputed
from wavelet._utils._torch.backward_hooks import collecting_hooks
from wavelet._utils._torch.ddp_calls import noticing_ddp_calls
from wavelet._utils._torch.lookups import AwaitsUpdate, updating_on_lookup
from wavelet._utils._torch.placeholders import placeholder


class Interface(NamedTuple):
    """A private interface of torch.

    Args:
        purpose: What the interface lets Wavelet do, as a verb phrase for messages.
        works: A function that tests the interface. It returns False or raises if the interface does not work.
    """

    purpose: str
    works: Callable[[], bool]


def obstacle(interfaces: tuple[Interface, ...]) -> str:
    """Say which of a feature's interfaces does not work in this version of torch; empty if all do."""
    failed = next(filter(_failure, interfaces), None)
    return "" if failed is None else f"torch {torch.__version__} does not let Wavelet {failed.purpose}"


def failure_of(interfaces: tuple[Interface, ...]) -> str:
    """Describe how the test of the first broken interface failed; empty if all interfaces work."""
    return next(filter(None, map(_failure, interfaces)), "")


@cache
def _failure(interface: Interface) -> str:
    failure = "its test has found another behaviour than Wavelet expects"

    def run() -> None:
        nonlocal failure
        try:
            if interface.works():
                failure = ""
        except Exception as error:
            failure = f"its test raised {type(error).__name__}: {error}"

    # A new thread has none of the caller's modes, hooks, autocast or default device, and shows nothing to them.
    thread = threading.Thread(target=run)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the user's filters may turn them into errors
        thread.start()
        thread.join()
    return failure


def _three() -> Tensor:
    return torch.full((), 3.0, requires_grad=True)


def _sees_saved_tensor_hooks() -> bool:
    three = _three()
    plain = torch.mul(three, three).grad_fn
    hooked = checkpoint(torch.mul, three, three, use_reentrant=False, preserve_rng_state=False).grad_fn
    return not has_hooks(plain) and has_hooks(hooked) and is_recomputed(hooked, "other")


def _sees_backward_hooks() -> bool:
    with collecting_hooks() as hooks:
        result = checkpoint(torch.sin, _three(), use_reentrant=False)
        result.register_hook(print)
    return len(hooks) > 1 and print in hooks


def _sees_uses_of_weights() -> bool:
    calls: list[None] = []

    class Awaiting(AwaitsUpdate, nn.Parameter):
        def await_update(self) -> None:
            calls.append(None)
            self.data = _three().data

    module = nn.Module()
    weight = module.weight = Awaiting(_three())
    with updating_on_lookup(lambda: None):
        _three().data = module.weight
    weight.data = placeholder((), (), weight.dtype)
    return torch.as_tensor(weight, dtype=torch.float64).item() == 3 and len(calls) == 3


def _sees_ddp_calls() -> bool:
    """A real DDP module would need a process group. An uninitialized one raises just after the notice."""
    called: list[nn.Module] = []
    wrapper: Any = object.__new__(nn.parallel.DistributedDataParallel)
    with noticing_ddp_calls(called.append), suppress(AttributeError):
        wrapper.forward()
    return bool(called)


SECOND_WAVE = (Interface("see whether a backward recomputes activations", _sees_saved_tensor_hooks),)
SENDING_EARLY = (Interface("notice that the loss calls a DDP module", _sees_ddp_calls),)
EXACT_WAVES = (Interface("notice each use of a weight", _sees_uses_of_weights),)
ASYNCHRONOUS_WAVES = (Interface("notice the hooks that a forward leaves", _sees_backward_hooks),)
"""The interfaces that each feature needs."""
