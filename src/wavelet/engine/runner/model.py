"""The engine's view of the user's model: its tensors, its device, and the properties that rule out splitting."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import filterfalse
from operator import attrgetter
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from wavelet._utils._torch.autograd import has_gradient_hooks
from wavelet._utils._torch.modules import (
    BatchNorm,
    any_has_backward_hooks,
    has_backward_hooks,
    has_forward_hooks,
    has_node_hooks,
)
from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.wrappers import gathered, is_fsdp_module, is_plain_ddp
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code, NeedForOneCall, Refusal
from wavelet.engine.runner.interference import Interference
from wavelet.exchange.tensor_parallel import is_tensor_parallel
from wavelet.exchange.transport.fsdp import is_sharded, reshard
from wavelet.model.compiling import are_any_compiled, compiled_forward
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.rehearsal import LastSearch

_BACKWARD_HOOK = Refusal(Code.HOOK, "a module has a backward hook, which expects the whole batch")
_MOSTLY_FROZEN = 0.25
"""With less than this part of the weights trained, their gradients are too little work to keep a wave busy."""
_COPIES_IF_TRAINED = 4
"""A weight, its gradient and Adam's two moments. The optimizer may be the user's, or have no state yet."""


class Model:
    """Wraps the user's model, and caches the lists that are too slow to make for every batch. `refresh` renews them.

    Attributes:
        tree: The model's modules and tensors.
        parameters: The model's parameters, followed by the parameters that only the optimizer has.
        ever_trained: The ids of the parameters that have required a gradient at some time.
        wrappers: The DDP modules in the model.
        size: The number of elements in all parameters.
        has_tokens: Whether the model has an embedding table.
        has_16_bit_weights: Whether any parameter is in bfloat16 or float16.
        others: The modules outside the model that checks have seen the loss call, by their ids.
        need_for_one_call: The reason why the loss must run only once per batch, if an audit or a forward has found one.
        interference: Watches each batch for other threads and processes that keep the loss from being repeated.
        last_search: What the loss reaches, from the choice of an attempt until that attempt begins.

    Raises:
        ValueError: No parameter requires a gradient.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer, *, compile: bool) -> None:
        self.module = module
        self._optimizer = optimizer
        self._is_gathered = False
        self.ever_trained: set[int] = set()
        self.others: WeakValueDictionary[int, nn.Module] = WeakValueDictionary()
        self.need_for_one_call: NeedForOneCall | None = None
        self.interference = Interference()
        self.last_search = LastSearch()
        self.is_sharded = is_sharded(module)
        self.is_tensor_parallel = is_tensor_parallel(module)
        self.tree = ModuleTree(module)
        self.refresh()
        if not any(parameter.requires_grad for parameter in self.parameters):
            raise ValueError("the model has no parameter that requires a gradient: there is nothing to train.")
        for name, parameter in module.named_parameters():
            if parameter.is_meta and parameter.requires_grad:
                raise ValueError(f"{name!r} is on the meta device and has no values: materialise the model first.")
        self.device = next(parameter.device for parameter in self.parameters if not parameter.is_meta)
        self.wrappers = ddp_modules(module)
        self._compiled = compiled_forward(module, release_lock=False) if compile else None

    @property
    def communicates(self) -> bool:
        """Whether DDP, FSDP or tensor parallelism calls collectives in each backward."""
        return self._is_gathering or bool(self.wrappers) or self.is_tensor_parallel

    @property
    def _is_gathering(self) -> bool:
        return self.is_sharded and not self._is_gathered

    def refresh(self) -> None:
        """Renew the cached lists, since the user may have added or replaced modules and parameters."""
        if self._is_gathering:
            reshard(self.module)  # after an evaluation it still shows the gathered parameters
        self.tree.update()
        self.modules = self.tree.modules
        self._optimized = self._optimized_ids()
        self._has_compiled_parts: bool | None = None

        optimized = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        if self._is_gathered:  # the optimizer still has the shards
            optimized = [parameter for parameter in optimized if not hasattr(parameter, "device_mesh")]
        by_id = {id(parameter): parameter for parameter in (*self.tree.parameters, *optimized)}
        self.parameters: list[nn.Parameter] = list(by_id.values())
        self.ever_trained.update(map(id, filter(attrgetter("requires_grad"), self.parameters)))

        self.buffers = self.tree.buffers
        self.has_tokens = bool(self.tree.of_kind(nn.Embedding))
        self.has_16_bit_weights = not {*HALVES}.isdisjoint(map(attrgetter("dtype"), self.parameters))
        self.is_lazy = any(map(is_lazy, self.parameters))
        self._with_values = list(filterfalse(is_lazy, self.parameters)) if self.is_lazy else self.parameters
        self.size = sum(parameter.numel() for parameter in self._with_values)

    def is_stale(self) -> bool:
        """Whether the optimizer has other parameters than at the last `refresh`."""
        return self.is_lazy or self._optimized != self._optimized_ids()

    def all_modules(self) -> list[nn.Module]:
        """Return the model's modules, and the modules outside it that the loss is known to call."""
        outside = (module for outermost in self.others.values() for module in outermost.modules())
        return [*self.modules, *outside]

    def above_embeddings(self) -> list[nn.Module]:
        """Return the modules among `all_modules` that contain an embedding table, at any depth."""
        outside = (module for other in self.others.values() for module in ModuleTree(other).above_embeddings())
        return [*self.tree.above_embeddings(), *outside]

    def note_outside(self, module: nn.Module) -> None:
        """Remember that the loss calls a module outside the model."""
        self.others[id(module)] = module

    def note_need_for_one_call(self, need: NeedForOneCall) -> None:
        """Remember that a call of the loss cannot be undone, or cannot be given what the plain loop's gets."""
        self.need_for_one_call = need

    def note_interference(self, *, replays_dropout: bool = False) -> bool:
        """Set `need_for_one_call` if another thread or process has interfered. Return whether it was newly set."""
        if self.need_for_one_call is not None:
            return False
        self.need_for_one_call = self.interference.cause(replays_dropout=replays_dropout)
        return self.need_for_one_call is not None

    def sharded_modules(self) -> list[nn.Module]:
        """Return the modules whose weights FSDP gathers during a forward."""
        return list(filter(is_fsdp_module, self.modules)) if self._is_gathering else []

    def modes(self) -> int:
        """Return a checksum of which modules are in training mode and which parameters are trained."""
        training = [module.training for module in self.modules]
        trained = [parameter.requires_grad for parameter in self.parameters]
        return zlib.crc32(bytes(training + trained))

    def is_mostly_frozen(self) -> bool:
        """Whether a backward computes few weight gradients, as with LoRA."""
        trained = sum(parameter.numel() for parameter in self.parameters if parameter.requires_grad)
        return trained < _MOSTLY_FROZEN * self.size

    def training_bytes(self) -> int:
        """Estimate the memory of the weights, their gradients and the optimizer's state."""
        return sum(weight.nbytes * (_COPIES_IF_TRAINED if weight.requires_grad else 1) for weight in self._with_values)

    def largest_filter_bytes(self) -> int:
        """Return the size of the largest weight of a 2-D convolution, of which the image kernels make copies."""
        outside = (weight for module in self.others.values() for weight in module.parameters() if not is_lazy(weight))
        return max((weight.nbytes for weight in (*self._with_values, *outside) if weight.dim() == 4), default=0)

    def is_compiled(self) -> bool:
        """Whether any part of the forward is compiled."""
        if self._has_compiled_parts is None:
            self._has_compiled_parts = are_any_compiled(self.modules)
        return self._compiled is not None or self._has_compiled_parts

    def has_plain_ddp(self) -> bool:
        """Whether one ordinary DDP module synchronizes the model, so that DDP can be called after the forward."""
        return not self.is_sharded and len(self.wrappers) == 1 and is_plain_ddp(self.wrappers[0])

    def calls_outside_ddp(self) -> bool:
        """Whether the loss is known to call a DDP module that is no part of the model."""
        return any(isinstance(module, nn.parallel.DistributedDataParallel) for module in self.others.values())

    def needs_plain_backward(self, *, may_join: bool = False) -> Refusal | None:
        """Return why batches must run whole, if they must. With ``may_join`` one backward may take all microbatches."""
        if self.is_tensor_parallel:
            text = "the model is tensor-parallel, so all ranks must run the same forward and backward"
            return Refusal(Code.COMMUNICATES, text)
        if self.communicates and not (may_join and self.has_plain_ddp()):
            wrapper = "FSDP" if self.is_sharded else "DistributedDataParallel"
            return Refusal(Code.COMMUNICATES, f"{wrapper} communicates during the backward")
        return self.needs_own_backward()

    def needs_own_backward(self) -> Refusal | None:
        """Return a reason other than communication why the model needs the plain loop's backward, or None."""
        if self.is_lazy:
            return Refusal(Code.LAZY_PARAMETERS, "the model has lazy parameters")
        is_on_one_device = set(map(attrgetter("device"), self.parameters)) == {self.device}
        if not is_on_one_device or self.device.type not in ("cpu", "cuda"):
            return Refusal(Code.SEVERAL_DEVICES, "waves need the whole model on the CPU or on one CUDA device")
        if any(map(has_gradient_hooks, self.parameters)):
            return Refusal(Code.HOOK, "a parameter has a gradient hook, which expects the whole gradient")
        if any_has_backward_hooks(self.modules):
            return _BACKWARD_HOOK
        return None

    def has_only_detachable_hooks(self) -> bool:
        """Whether only backward hooks of modules need the plain backward, and an audit can run without them.

        A backward hook beside a forward hook may count on a backward for each forward, as hooks for per-sample
        gradients do.
        """
        if self.needs_plain_backward() is not _BACKWARD_HOOK:
            return False
        hooked = filter(has_backward_hooks, self.modules)
        return not any(has_forward_hooks(module) or has_node_hooks(module) for module in hooked)

    def batch_norm(self) -> Refusal | None:
        """Return a refusal that names a BatchNorm layer in training mode, if there is one."""
        for layer in self.tree.of_kind(BatchNorm):
            if layer.training:
                name = self.tree.paths[id(layer)]
                return Refusal(Code.BATCH_STATISTICS, f"BatchNorm in {name!r} uses the statistics of the whole batch")
        return None

    def compiled(self) -> AbstractContextManager[None]:
        """Give the model its compiled forward, under ``compile=True``. Outside, it can be copied and pickled."""
        return nullcontext() if self._compiled is None else replaced_attributes(self.module, forward=self._compiled)

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """Make a sharded model an ordinary one for a while. All ranks must do so together."""
        try:
            with gathered(self.module):
                self._is_gathered = True
                self.refresh()
                yield
        finally:
            self._is_gathered = False
            self.refresh()

    @contextmanager
    def without_ddp(self, bypassed: list[tuple[nn.Module, bool]] | None = None) -> Iterator[None]:
        """Make DDP modules call the wrapped module directly. ``bypassed`` gets each call's wrapper and grad mode."""

        def forward(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
            if bypassed is not None:
                bypassed.append((wrapper, torch.is_grad_enabled()))
            return delegate(wrapper.module, *args, **kwargs)

        with ExitStack() as stack:
            for wrapper in self.wrappers:
                stack.enter_context(replaced_attributes(wrapper, forward=partial(forward, wrapper)))
            yield

    def _optimized_ids(self) -> list[int]:
        return [id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]]


def ddp_modules(model: nn.Module) -> list[nn.parallel.DistributedDataParallel]:
    """Return the parts of a model that DDP wraps."""
    return [module for module in model.modules() if isinstance(module, nn.parallel.DistributedDataParallel)]


def is_covered_by_ddp(model: nn.Module) -> bool:
    """Whether DDP synchronizes every trained parameter."""
    wrapped = {id(parameter) for wrapper in ddp_modules(model) for parameter in wrapper.parameters()}
    trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
    return bool(wrapped) and all(id(parameter) in wrapped for parameter in trained)
