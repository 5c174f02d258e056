"""The engine's view of the user's model: its tensors, its device, and the properties that rule out splitting."""

import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import filterfalse
from operator import attrgetter

from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from wavelet._utils._torch.autograd import has_gradient_hooks
from wavelet._utils._torch.foreign_memory import may_share_with_array
from wavelet._utils._torch.modules import (
    BatchNorm,
    any_has_backward_hooks,
)
from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.wrappers import gathered
from wavelet._utils.attributes import replaced_attributes
from wavelet.exchange.tensor_parallel import is_tensor_parallel
from wavelet.exchange.transport.fsdp import is_sharded, reshard
from wavelet.model.compiling import are_any_compiled, compiled_forward
from wavelet.model.module_tree import ModuleTree
from wavelet.optimizers.table_rows import LARGE_TABLE

_MOSTLY_FROZEN = 0.25
"""With less than this part of the weights trained, their gradients are too little work to keep a wave busy."""


class Model:
    """Wraps the user's model, and caches the lists that are too slow to make for every batch. `refresh` renews them.

    Attributes:
        tree: The model's modules and tensors.
        parameters: The model's parameters, followed by the parameters that only the optimizer has.
        ever_trained: The ids of the parameters that have required a gradient at some time.
        wrappers: The DDP modules in the model.
        size: The number of elements in all parameters.
        has_large_table: Whether the model has an embedding of at least `LARGE_TABLE` elements.
        has_16_bit_weights: Whether any parameter is in bfloat16 or float16.

    Raises:
        ValueError: No parameter requires a gradient.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer, *, compile: bool) -> None:
        self.module = module
        self._optimizer = optimizer
        self._is_gathered = False
        self.ever_trained: set[int] = set()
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
        return self.reduces_each_backward or bool(self.wrappers)

    @property
    def reduces_each_backward(self) -> bool:
        """Whether all ranks must run the same backwards, unlike DDP's, which has ``no_sync()``."""
        return self._is_gathering or self.is_tensor_parallel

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
        tables = self.tree.of_kind(nn.Embedding)
        self.has_large_table = any(table.num_embeddings * table.embedding_dim >= LARGE_TABLE for table in tables)
        self.has_16_bit_weights = not {*HALVES}.isdisjoint(map(attrgetter("dtype"), self.parameters))
        self.is_lazy = any(map(is_lazy, self.parameters))
        self._with_values = list(filterfalse(is_lazy, self.parameters)) if self.is_lazy else self.parameters
        self.size = sum(parameter.numel() for parameter in self._with_values)

    def is_stale(self) -> bool:
        """Whether the optimizer has other parameters than at the last `refresh`."""
        return self.is_lazy or self._optimized != self._optimized_ids()

    def modes(self) -> int:
        """Return a checksum of which modules are in training mode and which parameters are trained."""
        training = [module.training for module in self.modules]
        trained = [parameter.requires_grad for parameter in self.parameters]
        return zlib.crc32(bytes(training + trained))

    def is_mostly_frozen(self) -> bool:
        """Whether a backward computes few weight gradients, as with LoRA."""
        trained = sum(parameter.numel() for parameter in self.parameters if parameter.requires_grad)
        return trained < _MOSTLY_FROZEN * self.size

    def is_compiled(self) -> bool:
        """Whether any part of the forward is compiled."""
        if self._has_compiled_parts is None:
            self._has_compiled_parts = are_any_compiled(self.modules)
        return self._compiled is not None or self._has_compiled_parts

    def against_microbatches(self) -> str:
        """Return why microbatches would not give the whole batch's training, or an empty string."""
        if self.is_tensor_parallel:
            return "the model is tensor-parallel, so all ranks must run the same forward and backward"
        if self._is_gathering:
            return "FSDP gathers each unit for the whole batch"
        if any(wrapper.static_graph for wrapper in self.wrappers):
            return "DistributedDataParallel has a static graph"
        return self.needs_own_backward() or self.batch_norm()

    def against_second_wave(self) -> str:
        """Return why no forward may run beside a backward, or an empty string."""
        if self.communicates:
            return f"{'DistributedDataParallel' if self.wrappers else 'the model'} communicates during the backward"
        if any(map(may_share_with_array, self.parameters)):  # a forward could write to it unseen
            return "a weight's memory may be shared with NumPy"
        return self.against_function_modes() or self.needs_own_backward()  # such a mode protects the backward

    def against_function_modes(self) -> str:
        """Return why a function mode would change how the model runs, or an empty string."""
        if self.is_compiled():
            return "the model is compiled"
        if not all(encoder.training for encoder in self.tree.of_kind(nn.TransformerEncoder)):
            return "an nn.TransformerEncoder in evaluation mode takes torch's own fused path"
        return ""

    def needs_own_backward(self) -> str:
        """Return a reason besides communication why the model needs the plain loop's backward, or an empty string."""
        if self.is_lazy:
            return "the model has lazy parameters"
        is_on_one_device = set(map(attrgetter("device"), self.parameters)) == {self.device}
        if not is_on_one_device or self.device.type not in ("cpu", "cuda"):
            return "waves need the whole model on the CPU or on one CUDA device"
        if any(map(has_gradient_hooks, self.parameters)):
            return "a parameter has a gradient hook, which expects the whole gradient"
        if any_has_backward_hooks(self.modules):
            return "a module has a backward hook, which expects the whole batch"
        return ""

    def batch_norm(self) -> str:
        """Return a reason that names a BatchNorm layer in training mode, or an empty string."""
        for layer in self.tree.of_kind(BatchNorm):
            if layer.training:
                return f"BatchNorm in {self.tree.paths[id(layer)]!r} uses the statistics of the whole batch"
        return ""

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
