"""The state of a lazy tensor. `wavelet.tape.operators.dispatch` gives it its operators."""

import weakref
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import version_of, wrapper_of
from wavelet.tape.forward import here
from wavelet.tape.lazy.parts import KnownPart
from wavelet.tape.lazy.strides import copy_with_strides
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.recording.tape import Cell, Tape


class Aliases:
    """The lazy tensors that may share their memory in the plain loop.

    Attributes:
        may_be_written: False if torch may refuse a write, as to a part of a split, and so must see it.
    """

    __slots__ = "may_be_written", "members"

    def __init__(self, first: Tensor) -> None:
        self.members = [weakref.ref(first)]
        self.may_be_written = True


class LazyTensor(Substitute):
    """A tensor of which only a part is known. No other value ever leaves it.

    Attributes:
        part: What is known of its values.
        cell: Its place on the tape, which has its true value after a replay. The tensor is then *settled*.
        tape: The tape that computes that value.
        aliases: Its group of aliases, or None if it has none.
        block: The checkpointed block in which it was made, or None.
        settled_version: The true value's count of writes when it was first handed out.
        retained: The gradients of its pieces, if ``retain_grad`` was called.
        is_joined: Whether the true value gets the gradients of its pieces too.
    """

    part: KnownPart
    cell: Cell
    tape: Tape
    _dtype: torch.dtype
    aliases: Aliases | None = None
    block: Any = None
    settled_version: int | None = None
    retained: list[Tensor] | None = None
    is_joined = False

    @classmethod
    def of(cls, part: KnownPart, tape: Tape, cell: Cell | None = None) -> LazyTensor:
        """Make a tensor with a new cell, or with a given one."""
        like = part.like
        dtype = like.dtype
        lazy: LazyTensor = wrapper_of(cls, part.shape, dtype, like.device, requires_grad=like.requires_grad)
        lazy._dtype = dtype
        lazy.become(part, tape, cell or Cell())
        if here.block is not None:
            lazy.block = here.block
        return lazy

    def become(self, part: KnownPart, tape: Tape, cell: Cell) -> None:
        """Stand for another value from now on."""
        self.part, self.tape, self.cell = part, tape, cell
        cell.owner = weakref.ref(self)

    def alias(self, base: LazyTensor) -> None:
        """Note that this tensor may share its memory with another."""
        if base.aliases is None:
            base.aliases = Aliases(base)
        self.aliases = base.aliases
        self.aliases.members.append(weakref.ref(self))

    @property
    def is_alone(self) -> bool:
        """Whether no live tensor could see a write to this one."""
        if here.block not in (None, self.block):  # a block's recomputation knows nothing of the aliases outside it
            return False
        if self.aliases is None:
            return True
        others = (member() for member in self.aliases.members)
        return self.aliases.may_be_written and all(other is None or other is self for other in others)

    def plain(self, cause: Any) -> Tensor:
        tensor: LazyTensor = self if here.block is None else here.block.operand(self)
        if tensor.cell.value is None:
            tensor._settle(cause)
        value = tensor.cell.value
        assert value is not None
        if tensor.settled_version is None:
            tensor.settled_version = version_of(value)
        tensor._refuse_unseen_use()
        return value

    def _settle(self, cause: Any) -> None:
        part = self.part
        has_all_it_needs = part.is_known and not part.like.requires_grad
        has_same_mode = torch.is_inference_mode_enabled() == part.like.is_inference()
        if has_all_it_needs and part.strides is not None and has_same_mode and self.is_alone:
            # The old cell stays with the entries that have read it, which must not see a write to the new value.
            value = copy_with_strides(part.marked().values, part.strides)
            self.become(part.after_replay(), Tape(self.tape.forward), Cell(value))
        else:
            self.tape.current().replay(cause)

    # Models ask for these more often than they compute, so they do not go through ``__torch_function__``.

    @property
    def shape(self) -> torch.Size:  # type: ignore[override]
        value = self.cell.value
        return self.part.shape if value is None else value.shape

    @property
    def dtype(self) -> torch.dtype:  # type: ignore[override]
        return self._dtype if self.cell.value is None else self.cell.value.dtype

    @property
    def ndim(self) -> int:  # type: ignore[override]
        return len(self.shape)

    def dim(self) -> int:
        return len(self.shape)

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]

    def __hash__(self) -> int:
        return id(self)
