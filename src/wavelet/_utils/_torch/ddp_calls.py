"""Detects the forwards of DistributedDataParallel modules, since a model does not show that such a module wraps it."""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

from torch import nn

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute


def noticing_ddp_calls(notice: Callable[[nn.Module], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with each DDP module that begins a forward on this thread."""
    return _PATCH.reporting_to(lambda args, _: notice(args[0]))


def _install(stack: ExitStack) -> None:
    wrap_attribute(stack, nn.parallel.DistributedDataParallel, "_pre_forward", _PATCH.reporting)


_PATCH = NoticingPatch("ddp calls", _install)
