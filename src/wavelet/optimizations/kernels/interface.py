"""The interface of a fast kernel: a replacement for some of torch's operators, which knows nothing of tokens."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

from torch import Tensor, nn

from wavelet._utils._torch.self_tests import Interface
from wavelet.decisions.refusal import Feature
from wavelet.model.graph import Graph
from wavelet.optimizations.ledger import Ledger

Handler = Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]
"""Takes an operator and its arguments, and returns the result, or None to leave the call to torch."""


class Kernel(ABC):
    """Replaces operators in one forward. `wavelet.optimizations.kernels.registry.KERNELS` lists the subclasses.

    A handler gets ordinary tensors, and adds `feature` to ``ledger.used`` when it changes an operator. If it finds
    that its result cannot be used, it calls ``ledger.note``, and the batch is repeated without the kernel. If a handler
    leaves a call to torch, it gives the reason to ``ledger.decline``.

    Args:
        ledger: The record that all kernels share during one attempt at a batch. It says which kernels may run, and
            collects which have run or failed.

    Attributes:
        feature: The kernel's name in ``engine.schedule.rewritten`` and in refusals.
        option: The engine's argument that switches the kernel. With None, the kernel is on unless the options ask for
            the plain loop's exact bits.
        nothing_to_do: The reason that is shown if the kernel has neither replaced nor declined any call.
        interfaces: The private torch APIs that the kernel needs, beyond what the whole fast path needs.
        changes_layout: Whether the kernel works on images in a layout of its own, which tokens never get.
        needs_16_bits: Whether the kernel gains only in a forward that computes in 16 bits.
        added_operators: The class names of the ``grad_fn`` nodes that its handlers add, apart from views and copies. A
            missing name may cost a repeated batch, which is reported as a changed loss.
    """

    feature: ClassVar[Feature]
    option: ClassVar[str | None] = None
    nothing_to_do: ClassVar[str] = "no call was of a kind and a size at which it gains"
    interfaces: ClassVar[tuple[Interface, ...]] = ()
    changes_layout: ClassVar[bool] = False
    needs_16_bits: ClassVar[bool] = False
    added_operators: ClassVar[frozenset[str]] = frozenset()

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    @staticmethod
    @abstractmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        """Whether a model with these modules may gain. Otherwise its operators are spared the interception."""

    @staticmethod
    def gains_in_small_forward(work: float) -> bool:
        """Whether the kernel may gain in a forward whose ``work`` is too small for microbatches and for skipping.

        Most kernels save a few percent of a step, which is what intercepting such a forward costs.
        """
        return False

    @abstractmethod
    def handlers(self) -> dict[Any, Handler]:
        """Return the handler of each operator, such as ``torch.conv2d`` or ``F.gelu``."""

    @staticmethod
    def multiply(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
        """Return the result of ``F.linear``, ``torch.addmm`` or a product of matrices; None to leave it to torch.

        Layers that skip tokens call this, since they reach no handler.
        """
        return None

    def replacing_modules(self, is_in_reach: Callable[[], bool]) -> AbstractContextManager[Any]:
        """Return a context for the forward and each recomputation, in which the kernel may patch modules.

        A call may be replaced only while ``is_in_reach()`` is true.
        """
        return nullcontext()

    def finish(self) -> None:  # noqa: B027
        """Called when the forward has ended."""

    def release(self, *, is_in_block: bool) -> None:  # noqa: B027
        """Let go of all tensors, so that the code that follows does not depend on what came before.

        This is called at each edge of a checkpointed block, and where the forward returns or raises. ``is_in_block``
        says whether the code that follows is checkpointed.
        """

    def before_backward(self, graph: Callable[[], Graph]) -> None:  # noqa: B027
        """Prepare the graph of a forward that has used the kernel, or of a block with ``use_reentrant=True``."""
