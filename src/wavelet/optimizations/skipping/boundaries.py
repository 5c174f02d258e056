"""The boundaries of a rewritten forward: checkpointed blocks, sharded modules and custom autograd functions.

1. A recomputation must repeat its forward operator by operator. So nothing stays deferred across the edge of a
   checkpointed block, nor across the edge of a unit: a module whose weights FSDP frees or at which a budget counts
   memory.
2. Code that may run again without this mode, such as code under other saved-tensor hooks, gets torch's own operators.
3. Custom autograd functions get ordinary tensors.

For example, a checkpointed block gets activations of shape (2, 5, 16) with 8 real tokens. They are computed before it
starts. Its linear layers run on (8, 16), and what it returns is computed as it ends. In the backward, the block's input
gets the same layout again, so that the same operators save tensors of the same shapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.checkpoint import CheckpointFunction

from wavelet._utils._torch.autograd import StopRecomputationError
from wavelet._utils._torch.compiler import noticing_compiled_calls
from wavelet._utils._torch.interception import (
    intercepting,
    is_out_of_reach,
    saved_tensor_hooks,
    within_reach,
    without_modes,
)
from wavelet._utils._torch.tensors import tree_map_only
from wavelet._utils._torch.wrappers import may_return_lazily
from wavelet._utils.blame import delegate
from wavelet.batch.layouts import Layout
from wavelet.devices import tensors_in
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels.channels_last import ChannelsLast
from wavelet.optimizations.kernels.registry import KERNELS, prepare_backward
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.skipping.arranged import Arranged
from wavelet.optimizations.skipping.deferred import BlockScope, Deferred, Lazy, computed
from wavelet.optimizations.skipping.lineage import Descent, Lineage, at_start

_NUM_CHECKPOINT_OPTIONS = 2
"""`CheckpointFunction` takes the block and ``preserve_rng_state`` before the block's inputs."""


class ScopedMode(TorchFunctionMode):
    """Turns the mode on, and computes what is deferred at each boundary. The subclass `Rewriting` handles operators.

    Attributes:
        ledger: The record of the current attempt. Its ``parts`` say which kernels may run, and it collects their use
            and their failures.
        kernels: This forward's instance of each of those kernels.
        lineage: Knows the *descent* of each tensor: which tokens it was computed from, and where it has them. It stays
            empty unless tokens are skipped.
    """

    def __init__(self, ledger: Ledger) -> None:
        super().__init__()
        self.ledger = ledger
        self.kernels = [kernel(ledger) for kernel in KERNELS if kernel.feature in ledger.parts]
        self._channels_last = next((kernel for kernel in self.kernels if isinstance(kernel, ChannelsLast)), None)
        self._root = BlockScope()
        self._scope = self._root
        self._has_blocks = False  # whether a checkpointed block has run, so that there are several scopes
        self._is_entered = False
        self._sharded: Sequence[nn.Module] = ()
        self._gates: Sequence[nn.Module] = ()
        self._hidden: dict[int, Lazy] = {}  # outputs that pass FSDP's hook unseen, by the ids of their placeholders
        self.lineage = Lineage()

    @property
    def is_in_block(self) -> bool:
        """Whether a checkpointed block is running."""
        return self._scope is not self._root

    def checkpoint(self, start: Callable[..., Any], function: Any, args: Any, kwargs: Any) -> Iterator[None]:
        """Surround a block that is checkpointed with ``use_reentrant=False``.

        Args:
            start: Enters torch's checkpointing, given the function that recomputes the block and its arguments.
        """
        is_rewritten = torch.is_grad_enabled() and self._is_in_reach()
        if not is_rewritten:
            with start(function, *self._plain(args), **self._plain(kwargs)):
                yield
            return
        self._scope.flush()
        descents = list(map(self.lineage.descent, args))
        kept: set[int] = set()  # the first run fills it, and the recomputation reads it
        rewound = nullcontext if self._channels_last is None else self._channels_last.rewinding()

        def recompute(*inputs: Any, **named: Any) -> None:
            input_descents = descents[len(descents) - len(inputs) :]
            with self.ledger.not_counting(), rewound(), self._block(inputs, input_descents, kept):
                try:
                    delegate(function, *inputs, **named)
                except StopRecomputationError:  # in the context managers it would hold the graph in a cycle
                    self._scope.clear()

        with start(recompute, *self._plain(args), **self._plain(kwargs)), self._block((), (), kept):
            yield

    def apply(self, call: Callable[..., Any], function: type, args: Any, kwargs: Any) -> Any:
        """Apply a custom function to ordinary tensors. A reentrant checkpoint runs its block under the mode."""
        descents = list(map(self.lineage.descent, args))
        if function is CheckpointFunction and self._is_in_reach():
            self._scope.flush()
            block = args[0]

            def run_block(*inputs: Any) -> Any:
                with within_reach(), self._block(inputs, descents[_NUM_CHECKPOINT_OPTIONS:], set()):
                    outputs = self._plain(delegate(block, *inputs))
                if torch.is_grad_enabled():  # a recomputation has a graph of its own
                    with without_modes():
                        prepare_backward(self.kernels, self.ledger, cache(lambda: Graph(*tensors_in(outputs))))
                return outputs

            args = (run_block, *args[1:])
        args, kwargs = self._plain((args, kwargs))
        if self._channels_last is not None:
            self._channels_last.restore((args, kwargs))
        result = call(*args, **kwargs)
        if operands := [(arg, descent) for arg, descent in zip(args, descents, strict=True) if descent is not None]:
            with without_modes():
                self.lineage.follow_custom_function(operands, result)
        return result

    def hand_over(self, arguments: Any) -> tuple[Any, Callable[[Any], Layout | None]]:
        """Return a call's arguments as ordinary tensors, for code that runs without this mode, and their layouts."""
        self._scope.flush()
        return self._plain(arguments), self.lineage.layout_of_rows

    def adopt(self, tensor: Tensor, layout: Layout) -> None:
        """Treat a tensor that was computed without this mode as the activations of the tokens in ``layout``."""
        with without_modes():
            self.lineage.mark(tensor, at_start(layout, tensor))

    def _finish(self) -> None:
        """End the forward. Deferred tensors that hooks have kept are computed now, before the weights change."""
        for kernel in self.kernels:
            kernel.finish()
        with self.ledger.not_counting():  # what is still alive may depend on the garbage collector
            self._scope.flush()

    def _release(self) -> None:
        for kernel in self.kernels:
            kernel.release(is_in_block=self.is_in_block)

    @contextmanager
    def _block(self, inputs: Sequence[Any], descents: Sequence[Descent | None], kept: set[int]) -> Iterator[None]:
        """Surround one run of a checkpointed block with a scope of its own, and add what it flushes to ``kept``."""
        outer = self._scope
        self._scope = BlockScope(kept)
        self._has_blocks = True
        self._release()
        for block_input, descent in zip(inputs, descents, strict=True):
            self.lineage.mark(block_input, descent)  # a recomputation may get other tensor objects than the first run
        try:
            with self._entered():
                yield
            self._scope.flush()
            kept.update(self._scope.flushed)
        finally:
            self._scope.clear()
            self._scope = outer
            self._release()

    @contextmanager
    def _entered(self) -> Iterator[None]:
        """Turn the mode on, for the forward or for a block. Only the outermost use installs the hooks."""
        with ExitStack() as stack:
            was_entered = self._is_entered
            if not was_entered:
                self._hook_units(stack)
                for kernel in self.kernels:
                    stack.enter_context(kernel.replacing_modules(self._is_in_reach))
                # The compiler would trace this mode, and a recomputation must match its forward.
                stack.enter_context(noticing_compiled_calls(self.ledger.note_compiled_call))
            stack.callback(setattr, self, "_is_entered", was_entered)
            self._is_entered = True
            stack.enter_context(intercepting(self))
            yield

    def _hook_units(self, stack: ExitStack) -> None:
        """Hook the edges of the units. The two forward hooks of a sharded module surround FSDP's own."""
        for module in (*self._sharded, *self._gates):
            stack.enter_context(module.register_forward_pre_hook(self._enter_unit, prepend=True, with_kwargs=True))
        for module in self._sharded:
            stack.enter_context(module.register_forward_pre_hook(lambda *_: self._release(), prepend=True))
            stack.enter_context(module.register_forward_hook(self._leave_unit, prepend=True))
            stack.enter_context(module.register_forward_hook(self._after_unit))

    def _enter_unit(self, _module: nn.Module, args: Any, kwargs: Any) -> Any:
        self._scope.flush()
        return self._plain((args, kwargs))

    def _leave_unit(self, module: nn.Module, _args: Any, output: Any) -> Any:
        """Compute what is deferred before FSDP frees the weights of a module.

        The root's logits stay deferred, since the loss may not need them all. FSDP's hook would compute them, so it
        gets placeholders, which `_after_unit` swaps back.
        """
        self._release()  # a node that is fused across this edge would read the weights after FSDP has freed them
        may_stay_deferred = self._scope is self._root and may_return_lazily(module, own_hooks=2)
        if not may_stay_deferred:
            self._scope.flush()
            return self._plain(output)

        def hide(lazy: Lazy) -> Tensor:
            placeholder = torch.empty(0, device="cpu")
            self._hidden[id(placeholder)] = lazy
            self.ledger.note_lazy_root(module)
            return placeholder

        with without_modes():
            return computed(output, hide)

    def _after_unit(self, _module: nn.Module, _args: Any, output: Any) -> Any:
        """Put back the outputs that `_leave_unit` has hidden."""
        hidden = self._hidden
        self._hidden = {}
        if not hidden:
            return None
        with without_modes():
            return tree_map_only(Tensor, lambda tensor: hidden.get(id(tensor), tensor), output)

    def _is_in_reach(self) -> bool:
        """Whether operators may be rewritten here. Code that may be run again without this mode needs torch's own."""
        return not is_out_of_reach() and saved_tensor_hooks() == self._scope.hooks

    def _plain(self, value: Any) -> Any:
        """Return ``value`` with ordinary tensors in the place of lazy ones. They keep their descent."""
        with without_modes():
            return computed(value, lambda lazy: self.lineage.mark(lazy.value(), self.lineage.descent(lazy)))

    def _computed_unless_usable(self, lazy: Lazy) -> Any:
        """Compute a tensor whose tokens were moved, or one from another scope, so that no chain crosses its edge."""
        if self.lineage.has_overwritten and self.lineage.is_overwritten(lazy):
            return self._plain(lazy)
        if isinstance(lazy, Deferred) and lazy.source.scope is self._scope:
            return lazy
        if isinstance(lazy, Arranged) and lazy.step.scope is self._scope:
            return lazy
        return self._plain(lazy)
