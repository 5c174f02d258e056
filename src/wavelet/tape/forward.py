"""The state of an optimized model, of one of its forwards, and of the current thread."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch

from wavelet._utils._torch.ambient import has_usual_dispatch
from wavelet._utils._torch.lookups import finish_updates
from wavelet._utils._torch.tensors import has_expanded_weight
from wavelet.tape.hints.learning import Experience
from wavelet.tape.recording.held import HeldTensor, TensorMemo
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches

_HANDLERS: dict[Any, list[Callable[..., Any]]] = {}


_wishes_for_torchs_masks: list[None] = []


@contextmanager
def drawing_torchs_masks() -> Iterator[None]:
    """Turn the fast dropout off for all forwards that begin meanwhile, in any model and thread."""
    _wishes_for_torchs_masks.append(None)
    try:
        yield
    finally:
        _wishes_for_torchs_masks.pop()


class ModelState:
    """What all modules of an optimized model share. It does not refer to them.

    Args:
        switches: The user's options.
        mean_weight_size: The mean number of elements in the weight of a linear or convolutional layer.
        padding_ids: The ``padding_idx`` of the model's embeddings.

    Attributes:
        stacks: The `wavelet.tape.programs.stacks.Stacks` of repeated blocks, from the first forward on.
        allows_programs: False if a front end bounds the memory, or runs backwards beside the forwards.
        has_attention_dropout: Whether a forward on a GPU has called attention with dropout.
    """

    def __init__(self, switches: Switches, mean_weight_size: float, padding_ids: frozenset[int]) -> None:
        self.switches = switches
        self.mean_weight_size = mean_weight_size
        self.padding_ids = padding_ids
        self.savings = Savings()
        self.training, self.evaluation = Experience(), Experience()
        self.stacks: Any = None
        self.allows_programs = True
        self.has_attention_dropout = False
        self._callers: frozenset[threading.Thread] = frozenset()

    def note_caller(self) -> bool:
        """Note that this thread calls the model, and return whether another thread that has done so is alive."""
        self._callers = frozenset({threading.current_thread(), *filter(threading.Thread.is_alive, self._callers)})
        return len(self._callers) > 1


class ForwardPass:
    """One outermost call of a module of an optimized model. A checkpointed block's recomputation continues it.

    Args:
        model: The state of the model that the module belongs to.
        savings: Where the forward counts.
        is_passive: Whether only programs begin to pack, so that operators on ordinary tensors are left to torch.
        watches_attention: Whether attention with dropout on a GPU gets the packed kernel's masks.

    Attributes:
        paused: The layers that must not begin to pack. A recomputation must see the same ones as its forward.
        masks: The attention masks that the kernel has read, by their ids. Most models pass one mask to all layers.
        has_lazy_layers: Whether a layer has returned a lazy tensor.
        against_packing: Why a module or a layer of the forward could not begin to pack, or an empty string.
        memo: What was derived from the masks and the other inputs that a GPU's blocks share.
        programs: The `wavelet.tape.programs.blocks.BlockCalls` that runs the repeated blocks, if they may be programs.
    """

    def __init__(
        self, model: ModelState, savings: Savings, *, is_passive: bool = False, watches_attention: bool = False
    ) -> None:
        self.model = model
        self.is_passive, self.watches_attention = is_passive, watches_attention
        self.switches = replace(model.switches, fast_dropout=False) if _wishes_for_torchs_masks else model.switches
        self.savings = savings
        self.experience = model.training if torch.is_grad_enabled() else model.evaluation
        self.number = self.experience.num_forwards
        self.paused = self.experience.begin_forward()
        self.savings.forwards += 1
        num_forwards = model.training.num_forwards + model.evaluation.num_forwards
        self.is_audited = bool(self.switches.audit and num_forwards % self.switches.audit == 0)
        self.has_lazy_layers = False
        self.against_packing = ""
        self.masks: dict[int, HeldTensor] = {}
        self.memo = TensorMemo()
        self.programs: Any = None

    def forget_masks(self) -> None:
        """Let go of what the layers have shared, once they have all run."""
        self.masks.clear()
        self.memo.clear()

    def run(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run an operator on ordinary tensors, by the first handler that takes it, or else by torch."""
        handlers = _HANDLERS.get(func)
        if handlers is not None and has_usual_dispatch() and not has_expanded_weight(args):
            finish_updates(args)  # so that the operator takes the same rule now as in a recomputation
            for handler in handlers:
                if (result := handler(self, func, args, kwargs)) is not None:
                    return result
        return func(*args, **kwargs)


def handles[Handler: Callable[..., Any]](*operators: Any) -> Callable[[Handler], Handler]:
    """Register ``handler(forward, func, args, kwargs)`` for operators on ordinary tensors in an optimized forward.

    A handler returns the result, or None to leave the call to the next. It must leave an invalid call to torch.
    """

    def register(handler: Handler) -> Handler:
        for operator in operators:
            _HANDLERS.setdefault(operator, []).append(handler)
        return handler

    return register


class _Here(threading.local):
    """Where the current thread is. The types that are left open here belong to files that import this one.

    Attributes:
        forward: The optimized forward that is running.
        is_idle: Whether the thread is inside a call that torch runs alone, whose submodules need not be examined.
        calls: The innermost `wavelet.tape.hints.padding.CallFrame`, whose arguments say where the padding is.
        may_pack: Whether layers may begin to return lazy tensors.
        tape: Inside a checkpointed block, the `wavelet.tape.recording.tape.Tape` that all its lazy tensors share.
        block: The innermost `wavelet.tape.boundaries.checkpointing.CheckpointedBlock`.
        scope: The `wavelet.tape.entry.scopes.Scope` of the front end whose call is running.
    """

    forward: ForwardPass | None = None
    is_idle = False
    may_pack = False
    calls: Any = None
    tape: Any = None
    block: Any = None
    scope: Any = None


here = _Here()


def run_on_ordinary(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an operator that has no lazy operand, with the kernels if this is inside an optimized forward."""
    forward = here.forward
    return func(*args, **kwargs) if forward is None else forward.run(func, args, kwargs)
