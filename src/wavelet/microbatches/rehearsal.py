"""Rehearsals: calls of the user's code for a check or a memory measurement, which train nothing.

A rehearsal restores the model's modules, the buffers of any other module that it calls, each tensor that it writes to,
and the random state. It leaves the gradients and the other ranks alone. It does not restore Python's variables and
containers outside the model.
"""

import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from wavelet._utils._torch.autograd import ActivationDropped, clear_cached_weights, gradient_hook_tables
from wavelet._utils._torch.collectives import LocalCollectives, has_other_ranks
from wavelet._utils._torch.ddp_calls import noticing_ddp_calls
from wavelet._utils._torch.draws import noticing_other_threads
from wavelet._utils._torch.interception import outside_transforms, without_modes
from wavelet._utils._torch.modules import buffer_table, noticing_module_calls
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.phases import Phase, in_phase
from wavelet.batch.rows import CannotSplit
from wavelet.devices.device import Device, RandomState
from wavelet.microbatches.write_log import WriteLog
from wavelet.model.module_contents import Withheld
from wavelet.model.snapshot import Snapshot
from wavelet.tape.kernels.repeated_masks import ignoring_torchs_masks

_MAX_KEPT_ELEMENTS = 1
"""A forward that drops its activations keeps scalars, such as the number of a cross-entropy's targets."""


class CallsOtherDdp(CannotSplit):
    """The loss calls a DDP module outside the model, whose collectives a rehearsal cannot leave out."""


class RehearsalClock:
    """Counts and times the rehearsals of one engine.

    Attributes:
        phase: The kind of rehearsal that is running, or None.
    """

    def __init__(self) -> None:
        self.phase: Phase | None = None
        self.num_checks = 0
        self.seconds = 0.0

    @contextmanager
    def timing(self, phase: Phase) -> Iterator[None]:
        """Surround a check or a measurement. One that runs inside another counts as a part of that."""
        if self.phase is not None:
            yield
            return
        started = time.perf_counter()
        self.phase = phase
        self.num_checks += phase is Phase.CHECKING
        try:
            with in_phase(phase):
                yield
        finally:
            self.phase = None
            self.seconds += time.perf_counter() - started


class Rehearsal(ExitStack):
    """A context manager around one rehearsal. Each parameter of ``module`` begins without a gradient or its hooks.

    Args:
        watches: Whether to notice writes, which takes a function mode.

    Attributes:
        writes: The log of the writes that no snapshot of the module undoes.
    """

    def __init__(self, module: nn.Module, device: Device, *, watches: bool = True) -> None:
        super().__init__()
        self._watches = watches
        self._module = module
        self._device = device
        self._shielded: set[int] = set()
        self._restored = set(map(id, module.modules()))
        self._collectives = LocalCollectives()

    def __enter__(self) -> Rehearsal:
        self.enter_context(noticing_other_threads())  # a generator that a loader's thread draws from is not rewound
        self.callback(RandomState(self._device).restore)
        self.enter_context(ignoring_torchs_masks())
        snapshot = Snapshot(self._module.named_modules())
        self.callback(snapshot.restore)
        self.writes = WriteLog(snapshot.copied)
        self.callback(self.writes.undo)
        self.enter_context(noticing_module_calls(self._restore_buffers_later))
        self.callback(clear_cached_weights)
        self.shield(self._module.parameters())
        for wrapper in self._module.modules():
            if isinstance(wrapper, nn.parallel.DistributedDataParallel):
                self.enter_context(replaced_attributes(wrapper, forward=wrapper.module))
        if has_other_ranks():  # which may not be rehearsing
            self.enter_context(noticing_ddp_calls(_refuse_ddp))
            self.enter_context(self._collectives)
        if self._watches:
            self.enter_context(self.writes)
        return self

    @property
    def has_communicated(self) -> bool:
        """Whether the user's code has called a collective, which this rank has answered by itself."""
        return self._collectives.count > 0

    def shield(self, leaves: Iterable[Tensor]) -> None:
        """Set the gradients and the hooks of these tensors aside until the end. A hook may step an optimizer."""
        for leaf in leaves:
            if id(leaf) in self._shielded:
                continue
            self._shielded.add(id(leaf))
            self.callback(setattr, leaf, "grad", leaf.grad)
            leaf.grad = None
            for hooks in gradient_hook_tables(leaf):
                self.callback(hooks.update, dict(hooks))
                hooks.clear()

    def _restore_buffers_later(self, module: nn.Module) -> None:
        """Copy the buffers of a module outside the model, such as a teacher, before its first call.

        Its attributes stay as the call leaves them, since they may belong to state that is not restored, as FSDP2's do.
        """
        if id(module) in self._restored:
            return
        self._restored.add(id(module))
        buffers: dict[str, Any] = buffer_table(module)
        for name, buffer in buffers.items():
            if isinstance(buffer, Withheld):
                buffer.drain_engine()
            if buffer is not None and not is_lazy(buffer):
                with without_modes(), outside_transforms():
                    self.callback(_restore_buffer, module, name, buffer, buffer.data.clone())


class DroppedActivations(torch.autograd.graph.saved_tensors_hooks):
    """Makes a forward as cheap in memory as ``no_grad`` does, while it takes the path that it takes in training.

    A backward through that forward raises `ActivationDropped`.

    Attributes:
        bytes: The size of the activations that the forward would have saved for its backward.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__(self._drop, _unpack)
        resting = (tensor for tensor in (*model.parameters(), *model.buffers()) if tensor.layout == torch.strided)
        self._counted = weakref.WeakSet(tensor.untyped_storage() for tensor in resting)
        self.bytes = 0

    def _drop(self, saved: Tensor) -> Tensor | None:
        if saved.layout == torch.strided:
            storage = saved.untyped_storage()
            if storage not in self._counted:
                self._counted.add(storage)
                self.bytes += storage.nbytes()
        return saved.detach() if saved.numel() <= _MAX_KEPT_ELEMENTS else None


def _restore_buffer(module: nn.Module, name: str, buffer: Tensor, values: Tensor) -> None:
    buffer_table(module)[name] = buffer
    with torch.inference_mode(buffer.is_inference()):
        if buffer.shape == values.shape and 0 not in buffer.stride():
            buffer.data.copy_(values)
        else:  # an observer has resized it, or it is an expanded constant
            buffer.data = values


def _unpack(saved: Tensor | None) -> Tensor:
    if saved is None:
        raise ActivationDropped
    return saved


def _refuse_ddp(wrapper: Any) -> None:
    if torch.is_grad_enabled() or wrapper.will_sync_module_buffers():  # any other call involves no other rank
        raise CallsOtherDdp("the loss calls a DistributedDataParallel module that is no part of the model")
