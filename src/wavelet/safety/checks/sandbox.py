"""Runs the loss function for a check: without dropout, side effects or kept activations.

The sandbox is a dispatch mode, so it sees each operator before that runs. Its rules:

1. A write to a tensor that was not allocated inside the sandbox, and a draw from a generator of the user's, are undone
   when the forward has ended, and then refused. So the loss function still runs its own clean-up.
2. Collectives and a backward inside the forward cannot be undone, and are refused at once.
3. Dropout is off, but the modules stay in training mode, so what a loss does only in training is checked too.
4. A refusal is raised again at the end, since the loss function may catch the exception.
5. A processor without 16-bit units may multiply in float32, which rounds alike in a tenth of the time.
6. BatchNorm's backward gets no strides that torch would misread, so that a right kernel does not differ from it.

For example, ``self.queue[:8] = keys`` dispatches ``copy_`` on a view of a buffer. Its storage was not allocated here,
so its eight rows are saved and later restored, and the check fails with "the forward writes to 'queue'".
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from types import FrameType
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from wavelet._utils._torch import processor
from wavelet._utils._torch.autograd import ActivationDropped, is_in_backward, not_a_users_hook
from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.replays import REPLAYS, noticing_replays
from wavelet._utils._torch.tensors import (
    EagerDispatchMode,
    is_higher_order,
    schema_of,
    storage_id,
    suggested_layout,
    unknown_higher_order,
)
from wavelet._utils.blame import delegate
from wavelet.batch.cost import CAST_BYTES, Cost, work_of
from wavelet.batch.operator_counts import OperatorCounts
from wavelet.decisions.refusal import OWN_BACKWARD, Code, Refusal, Refused
from wavelet.devices.products.widened import can_be_widened, run_widened
from wavelet.devices.quantized import has_packed_weight
from wavelet.safety.checks.arrangements import Arrangements
from wavelet.safety.checks.device_asserts import assert_on_host
from wavelet.safety.checks.dropout import DropoutMasks
from wavelet.safety.checks.random_branches import RandomBranches
from wavelet.safety.checks.rounding import hidden_rounding
from wavelet.safety.state.snapshot import WriteLog

MAX_KEPT_ELEMENTS = 64
"""The largest activation that `DroppedActivations` keeps. The loss's divisors and the weights of its terms fit."""

_COPIES = ("clone", "cat", "stack", "index", "index_select", "gather", "embedding", "_to_copy", "copy_", "lift_fresh")
"""Operators that only move values, so that a result in 16 bits is exact unless an input has 32."""
_READ_WEIGHTS = ("mm", "addmm", "convolution")
_DEFAULT_KEEP = 0.5
"""The default probability of ``bernoulli_``."""


@contextmanager
def refusing_replays() -> Iterator[None]:
    """Raise `Refused` after a forward that may replay its dropout masks, since microbatches draw other ones."""
    noticed: list[None] = []
    with noticing_replays(lambda: noticed.append(None)):
        yield
    if noticed:
        raise Refused(Code.RANDOM_NUMBERS, REPLAYS)


class DroppedActivations(torch.autograd.graph.saved_tensors_hooks):
    """Makes a forward as cheap in memory as ``no_grad`` does, while it takes the path that it takes in training.

    Attributes:
        bytes: The size of the activations that the forward would have saved for its backward.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__(self._drop, _unpack)
        resting = (tensor for tensor in (*model.parameters(), *model.buffers()) if tensor.layout == torch.strided)
        self._counted = weakref.WeakSet(tensor.untyped_storage() for tensor in resting)
        self.bytes = 0

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)
        if isinstance(exception[1], ActivationDropped):  # only a backward asks for an activation
            raise Refused(*OWN_BACKWARD) from None

    @not_a_users_hook
    def _drop(self, saved: Tensor) -> Tensor | None:
        if saved.layout == torch.strided:
            storage = saved.untyped_storage()
            if storage not in self._counted:
                self._counted.add(storage)
                self.bytes += storage.nbytes()
        return saved.detach() if saved.numel() <= MAX_KEPT_ELEMENTS else None


def _unpack(saved: Tensor | None) -> Tensor:
    if saved is None:
        raise ActivationDropped
    return saved


class _Operator(NamedTuple):
    """What an operator's schema says, which is slow to read for each call."""

    name: str
    arguments: list[str]
    written: list[str]
    allocates: bool
    communicates: bool
    is_custom: bool
    is_view: bool
    reshapes: bool


@cache
def _describe(func: Any) -> _Operator:
    name = func.overloadpacket.__name__
    schema = schema_of(func)
    # ``torch.tensor`` shows its new tensor through ``lift_fresh``, which calls itself a view.
    allocates = name == "lift_fresh" or not (func.is_view or schema.is_mutable)
    return _Operator(
        name,
        arguments=[argument.name for argument in schema.arguments],
        written=[
            argument.name for argument in schema.arguments if argument.alias_info and argument.alias_info.is_write
        ],
        allocates=allocates,
        communicates="c10d" in func.namespace,
        is_custom=func.namespace != "aten",
        is_view=func.is_view and not allocates,
        reshapes=torch.Tag.inplace_view in func.tags,
    )


class Sandbox(EagerDispatchMode):
    """The dispatch mode for one checked forward and, after `end_forward`, its backward.

    Args:
        model: The model, used to name a written tensor and to notice frozen parameters.
        lets_fsdp_work: Whether FSDP may gather and free weights, since all ranks check together.
        allows_writes: Whether writes and draws (rule 1) are only undone and not refused, as in an audit.
        may_write: Tells whether a write to the given tensor is only undone and not refused.
        may_widen: Whether there is memory for float32 copies of 16-bit operands, which a budget has not measured.

    Attributes:
        counts, arrangements, random_branches: What was recorded about the forward's operators.
        freezes: Whether the forward freezes trained parameters for a while, as PEFT's ``disable_adapter`` does.
        has_rounded: Whether anything was computed in 16 bits, as its dtype or torch's precision settings say.
        has_dropout: Whether the sandbox has turned any dropout off.
        has_own_generator: Whether the loss has drawn from a generator of the user's.
        written: The ids of the storages from outside the sandbox that were written, and are restored on exit.
    """

    supports_higher_order_operators = True  # so that it can refuse them by name

    def __init__(
        self,
        model: nn.Module,
        *,
        lets_fsdp_work: bool = False,
        allows_writes: bool = False,
        may_write: Callable[[Tensor], bool] = lambda tensor: False,
        may_widen: bool = False,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._model = model
        self._lets_fsdp_work = lets_fsdp_work
        self._allows_writes = allows_writes
        self._may_write = may_write
        self._widens = may_widen and processor.current().lacks_bf16_units
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._allocated: set[int] = set()  # the ids of storages, as in `_rounded`
        self._rounded: set[int] = set()
        self._masks = DropoutMasks()
        self._is_in_forward = True
        self._refusal: Refusal | None = None
        self._writes = WriteLog()
        self._ignored_leaves: Sequence[Tensor] = ()
        self._entered = ExitStack()
        self._generators: dict[torch.Generator, Tensor] = {}  # each with its state before the first draw
        self.counts = OperatorCounts()
        self.arrangements = Arrangements()
        self.random_branches = RandomBranches()
        self.freezes = False
        self.has_rounded = False
        self.has_dropout = False
        self.has_own_generator = False
        self.written: set[int] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._lets_fsdp_work and _is_in_fsdp():
            return delegate(func, *args, **kwargs)
        if is_higher_order(func):
            self._refuse_higher_order(func.name())
        operator = _describe(func)
        if self._masks.undecided is not None:
            self._masks.before(operator.name, args)
        if operator.is_view:  # most operators are, and have nothing to stop or to count but themselves
            self.counts.operators += self._is_in_forward
            return delegate(func, *args, **kwargs)

        arguments = dict(zip(operator.arguments, args, strict=False)) | kwargs
        assert_on_host(func, types, args, kwargs)
        self._contain_side_effects(operator, arguments)
        if operator.name == "bernoulli_" and _may_be_dropout_mask(arguments):
            self.has_dropout = True
            self.random_branches.add_dropout_mask(args[0])
            return self._masks.fill(args[0], arguments.get("p", _DEFAULT_KEEP))
        for name in _dropout_rates_in(operator, arguments):
            self.has_dropout = True
            arguments[name] = 0.0
        if operator.name == "native_batch_norm_backward":
            arguments |= {name: _with_telling_strides(arguments[name]) for name in ("grad_out", "input")}
        positional = list(arguments.values())[: len(args)]
        if self._widens and can_be_widened(operator.name, args):
            result = delegate(run_widened, func, args, kwargs)
        else:
            result = delegate(func, *positional, **{name: arguments[name] for name in kwargs})
        if self._masks.undecided is not None:
            self._masks.after(args, result)
        self._note(operator, args, arguments, result)
        return result

    def __enter__(self) -> Sandbox:
        self._entered.enter_context(self._writes.watching())
        super().__enter__()  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)  # type: ignore[no-untyped-call]
        self._entered.close()
        self._masks.draw()
        self._writes.undo()
        while self._generators:
            generator, state = self._generators.popitem()
            generator.set_state(state)
        error = exception[1]
        if name := unknown_higher_order(error):
            self._refuse_higher_order(name)
        if self._refusal is not None and (error is None or isinstance(error, Exception)):  # but not after Ctrl-C
            raise Refused(*self._refusal) from None

    def end_forward(self) -> None:
        """Allow a backward from now on, and stop counting."""
        self._is_in_forward = False

    def cost(self, elements: int, saved_bytes: int) -> Cost:
        """Return the cost of the forward, given the elements of its batch and the bytes of its activations."""
        elements = max(1, elements)
        work = max(1, work_of(self.counts))
        cast_bytes = CAST_BYTES * self.counts.cast_weights  # the forward saves them, but they do not grow with it
        return Cost(
            per_element=work / elements,
            operators=self.counts.operators,
            weights=self.counts.weights,
            largest=self.counts.largest / elements,
            saved=max(0, saved_bytes - cast_bytes) / elements,
            casts_weights=self.counts.cast_weights > 0,
            is_convolutional=self.counts.convolution_flops > self.counts.product_flops,
            product_share=(self.counts.product_flops + self.counts.convolution_flops) / work,
        )

    def has_random_data(self) -> bool:
        """Whether random numbers other than dropout masks have entered the forward's tensors."""
        return self.random_branches.meets_data or self._masks.has_drawn

    def ignore_gradients_of(self, leaves: Sequence[Tensor]) -> None:
        """Allow writes to the ``.grad`` of these leaves, which the caller drops.

        A wave's thread allocates it outside the sandbox.
        """
        self._ignored_leaves = leaves

    def has_made(self, tensor: Tensor) -> bool:
        """Whether the tensor was allocated inside the sandbox."""
        return tensor.layout == torch.strided and _storage_of(tensor) in self._allocated

    def rounds(self, loss: Tensor, trained: Iterable[Tensor]) -> bool:
        """Whether arithmetic in 16 bits has reached the loss, or will reach the gradient of a trained tensor."""
        return self._is_rounded(loss) or any(leaf.element_size() == 2 for leaf in trained)

    def _is_rounded(self, tensor: Tensor) -> bool:
        return _storage_of(tensor) in self._rounded

    def _refuse(self, refusal: Refusal) -> NoReturn:
        self._refusal = self._refusal or refusal
        raise Refused(*self._refusal)

    def _refuse_at_end(self, code: Code, text: str) -> None:
        if not self._allows_writes:
            self._refusal = self._refusal or Refusal(code, text)

    def _refuse_higher_order(self, name: str) -> None:
        text = f"the loss uses the higher-order operator {name}, into which the check cannot see"
        self._refuse(Refusal(Code.HIDDEN_CODE, text))

    def _contain_side_effects(self, operator: _Operator, arguments: dict[str, Any]) -> None:
        """Prepare to undo what an operator will do outside the sandbox, or raise if that is not possible."""
        if operator.communicates:
            self._refuse(Refusal(Code.COMMUNICATES, "the loss communicates with other ranks"))
        if self._is_in_forward and is_in_backward():
            self._refuse(OWN_BACKWARD)
        if (generator := arguments.get("generator")) is not None:
            self._refuse_at_end(Code.RANDOM_NUMBERS, "the loss draws from a random generator of its own")
            self._generators.setdefault(generator, generator.get_state())
            self.has_own_generator = True
        written = operator.written
        if _updates_running_statistics(operator, arguments):
            if not self._may_write(arguments["running_mean"]):
                self._refuse_at_end(Code.BATCH_STATISTICS, "the forward updates running statistics")
            written = ["running_mean", "running_var"]
        for name in written:
            for tensor in _tensors_in(arguments.get(name)):
                if _storage_of(tensor) not in self._allocated and not self._is_ignored(tensor):
                    self._contain_write(operator, tensor)

    def _is_ignored(self, tensor: Tensor) -> bool:
        gradients = [leaf.grad for leaf in self._ignored_leaves if leaf.grad is not None]
        self._allocated.update(map(_storage_of, gradients))
        return _storage_of(tensor) in self._allocated

    def _contain_write(self, operator: _Operator, tensor: Tensor) -> None:
        is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
        may_be_resized = not tensor.numel() and operator.name not in ("copy_", "_foreach_copy_")  # as an ``out`` is
        may_change_shape = operator.reshapes or may_be_resized
        if not is_dense or may_change_shape:  # writing its values back would not undo that
            self._refuse(Refusal(Code.CHANGES_STATE, f"the forward writes to {self._name_of(tensor)}"))
        if self._refusal is None and not (self._allows_writes or self._may_write(tensor)):  # finding the name is slow
            self._refuse_at_end(Code.CHANGES_STATE, f"the forward writes to {self._name_of(tensor)}")
        self._writes.save(tensor)
        self.written.add(_storage_of(tensor))

    def _name_of(self, written: Tensor) -> str:
        attributes = (
            (f"{path}.{name}".lstrip("."), value)
            for path, module in self._model.named_modules()
            for name, value in vars(module).items()
            if isinstance(value, Tensor)
        )
        for name, tensor in (*self._model.named_parameters(), *self._model.named_buffers(), *attributes):
            if _storage_of(tensor) == _storage_of(written):
                return repr(name)
        return "a tensor outside the model"

    def _note(self, operator: _Operator, args: Any, arguments: dict[str, Any], result: Any) -> None:
        """Record what an operator has allocated, rounded and computed."""
        made = _tensors_in(result) if operator.allocates else []
        self._allocated.update(map(_storage_of, made))
        if not self._is_in_forward:
            return
        written = _tensors_in(result) if operator.written else []
        self._follow_rounding(operator.name, arguments, made, written)
        self.counts.add(operator.name, args, made)
        if operator.is_custom and made and has_packed_weight(args):
            self.counts.add_quantized(args[0], made[0])
        self.arrangements.add(operator.name, arguments)
        self.random_branches.add(operator.name, args, result)
        if operator.name == "_to_copy" and isinstance(args[0], nn.Parameter) and made[0].dtype in HALVES:
            self.counts.add_cast_weight(made[0])
        if operator.name in _READ_WEIGHTS and made and not self.freezes:
            self.freezes = not all(parameter.requires_grad for parameter in self._trained)

    def _follow_rounding(self, name: str, arguments: dict[str, Any], made: list[Tensor], written: list[Tensor]) -> None:
        """Mark the results as rounded if the operator computes in 16 bits, or if any of its inputs is marked."""
        results = (*made, *written)
        has_16_bits = any(tensor.dtype in HALVES or hidden_rounding(name, tensor) for tensor in results)
        if not has_16_bits and not self._rounded:
            return
        inputs = [tensor for value in arguments.values() for tensor in _tensors_in(value)]
        is_exact_copy = name in _COPIES and not any(tensor.dtype == torch.float32 for tensor in inputs)
        rounds = has_16_bits and bool(inputs) and not is_exact_copy
        self.has_rounded |= rounds
        if rounds or any(map(self._is_rounded, inputs)):
            self._rounded.update(map(_storage_of, results))
        else:
            self._rounded.difference_update(map(_storage_of, made))  # a new storage may get the id of a freed one


def _may_be_dropout_mask(arguments: dict[str, Any]) -> bool:
    return arguments["self"].is_floating_point() and not isinstance(arguments.get("p"), Tensor)


def _dropout_rates_in(operator: _Operator, arguments: dict[str, Any]) -> list[str]:
    """Return the names of the nonzero dropout rates of a dropout operator, or a fused attention or recurrent kernel."""
    names = ("p",) if operator.name == "native_dropout" else ("dropout", "dropout_p")
    return [name for name in names if arguments.get(name)]


def _updates_running_statistics(operator: _Operator, arguments: dict[str, Any]) -> bool:
    """BatchNorm's schemas do not say that they write."""
    if "batch_norm" not in operator.name or arguments.get("running_mean") is None:
        return False
    return bool(arguments.get("training", "with_update" in operator.name))


def _with_telling_strides(images: Tensor) -> Tensor:
    """On a CPU, torch may take channels-last images with an unusual stride for a size of one for contiguous ones."""
    may_be_misread = images.is_cpu and 1 in images.shape and not images.is_contiguous()
    return images.contiguous(memory_format=suggested_layout(images)) if may_be_misread else images


def _is_in_fsdp() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torch.distributed.fsdp"):
            return True
        frame = frame.f_back
    return False


def _tensors_in(value: Any) -> list[Tensor]:
    values = value if isinstance(value, (list, tuple)) else (value,)
    return [item for item in values if isinstance(item, Tensor)]


def _storage_of(tensor: Tensor) -> int:
    """Return the id of a tensor's storage. All sparse tensors share one, since they have none."""
    return storage_id(tensor) if tensor.layout == torch.strided else 0
