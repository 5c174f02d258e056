"""Decides for each call of a repeated block whether a program runs in the place of its forward."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.ambient import has_no_modes
from wavelet._utils._torch.autograd import is_in_backward
from wavelet._utils._torch.interception import has_users_saved_tensor_hooks
from wavelet._utils._torch.lookups import are_updates_pending
from wavelet._utils._torch.modules import has_any_hooks, has_global_hooks
from wavelet.devices.graphs import is_on_default_stream
from wavelet.tape.entry.mode import inside
from wavelet.tape.forward import ForwardPass, here
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.operators.arguments import find_arguments, map_arguments
from wavelet.tape.programs.libraries import CHECKPOINT, checkpoints_itself, without_idle_hooks
from wavelet.tape.programs.on_cpu import run_on_cpu, tokens_on_cpu
from wavelet.tape.programs.on_gpu import StackPass
from wavelet.tape.programs.refusals import NoProgramError
from wavelet.tape.programs.stacks import PATIENCE, Place, Stack, Stacks, num_repaid_traces
from wavelet.tape.programs.tracing import TOO_EARLY, BlockCall

_OTHER_STREAM = "the model does not run on the current GPU's default stream"
_OBSERVED = "a mode or a hook on saved tensors watches the operators"
_GLOBAL_HOOK = "a hook is registered for all modules"
_WAVES = "exact waves are still updating the weights"
_REENTRANT = "the block is checkpointed without a graph, as by use_reentrant=True"
_AS_IN_FORWARD = "its forward had none"


class BlockCalls:
    """The calls of repeated blocks in one forward, and in its recomputations.

    Args:
        stacks: The model's blocks.
        obstacle: Why no layer of this forward may return a lazy tensor.
    """

    def __init__(self, stacks: Stacks, obstacle: str) -> None:
        self._stacks, self._obstacle = stacks, obstacle
        self._passes: dict[Stack, StackPass] = {}

    def call(self, forward: ForwardPass, original: Any, module: nn.Module, args: Any, kwargs: Any) -> Any:
        """Call a module by torch's ``original``, but with a program in the place of a repeated block's forward."""
        place = self._stacks.places.get(id(module))
        if place is None or place.block() is not module:
            return original(module, *args, **kwargs)
        attributes = vars(module)
        if checkpoints_itself(module) and torch.is_grad_enabled() and here.block is None:
            inside_checkpoint = partial(self._checkpoint, forward, place, module, attributes[CHECKPOINT])
            with _for_one_call(attributes, CHECKPOINT, inside_checkpoint):
                return original(module, *args, **kwargs)
        run = partial(self._run_method, forward, place, module, None)
        if not has_any_hooks(module):
            return run(*args, **kwargs)
        with _for_one_call(attributes, "forward", run):  # so that torch runs the block's own hooks around it
            return original(module, *args, **kwargs)

    def finish(self) -> None:
        """End the forward."""
        passes, self._passes = self._passes, {}
        with inside(None, is_idle=True):
            for stack_pass in passes.values():
                stack_pass.graphs.finish()

    def _checkpoint(
        self, forward: ForwardPass, place: Place, block: nn.Module, checkpoint: Any, function: Any, /, *args: Any
    ) -> Any:
        """Put the program inside a checkpoint that the block's forward makes, since Dynamo must not trace that."""
        if type(function) is partial and function.args == (block,):
            function = partial(self._run_method, forward, place, block, function.func, **function.keywords)
        return checkpoint(function, *args)

    def _run_method(
        self, forward: ForwardPass, place: Place, block: nn.Module, method: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        return self._run(forward, place, BlockCall(block, method, args, kwargs))

    def _run(self, forward: ForwardPass, place: Place, call: BlockCall) -> Any:
        tensors = find_arguments(call, Tensor)
        has_substitutes = any(isinstance(tensor, Substitute) for tensor in tensors)
        checkpoint, is_recomputation = here.block, is_in_backward()
        has_program = True
        try:
            if not tensors:
                raise NoProgramError("the block gets no tensor")
            if here.forward is not forward or (checkpoint is not None and not torch.is_grad_enabled()):
                raise NoProgramError(_REENTRANT)
            # A recomputation must save the tensors that its forward has saved.
            if is_recomputation and (checkpoint is None or not next(checkpoint.programs_to_repeat, False)):
                raise NoProgramError(_AS_IN_FORWARD)
            hiding = without_idle_hooks(call.block) if has_any_hooks(call.block) else nullcontext()
            with inside(None, is_idle=True), hiding:
                return self._run_program(forward, place, call, is_recomputation=is_recomputation)
        except NoProgramError as refusal:
            has_program = False
            if not is_recomputation:
                forward.savings.without_programs[str(refusal)] += 1
                if forward.is_passive and has_substitutes and place.stack.count_fallback():
                    for stack in self._passes:  # the rows may be another's, as a decoder's are its encoder's
                        stack.pause_packing(str(refusal))
        finally:
            if checkpoint is not None and not is_recomputation:
                checkpoint.programs.append(has_program)
        if not forward.is_passive or has_substitutes:
            return call.run_plainly()
        here.is_idle = True  # nothing inside it will pack
        try:
            return call.run_plainly()
        finally:
            here.is_idle = False

    def _run_program(self, forward: ForwardPass, place: Place, call: BlockCall, *, is_recomputation: bool) -> Any:
        stack = place.stack
        if here.block is not None:
            call = map_arguments(call, here.block.operand, Substitute)
        lead = find_arguments(call, Tensor)[0]
        if is_recomputation:
            stack_pass = StackPass(forward, stack, lead, is_recomputation=True)
        else:
            stack_pass = self._pass_for(forward, place, call, lead)
            if obstacle := stack_pass.obstacle or stack.traces.refusal(call.block, place.number) or _obstacle_here():
                raise NoProgramError(obstacle)
        if lead.is_cpu:
            execute = partial(run_on_cpu, forward, tokens_on_cpu(lead, place), is_recomputation=is_recomputation)
        else:
            execute = partial(stack_pass.execute, place, stack_pass.tokens_of(lead, place))
        num_repaid = num_repaid_traces(forward) if lead.is_cpu and not is_recomputation else math.inf
        return stack.traces.call(call, place.number, execute, num_repaid)

    def _pass_for(self, forward: ForwardPass, place: Place, call: BlockCall, lead: Tensor) -> StackPass:
        stack = place.stack
        stack_pass = self._passes.get(stack)
        if stack_pass is None or place.number <= stack_pass.last_number:
            if stack_pass is not None:
                stack_pass.graphs.finish()
            stack.num_calls += 1
            stack_pass = self._passes[stack] = StackPass(forward, stack, lead)
            stack_pass.obstacle = self._obstacle or _against_pass(stack, call, lead.device)
        stack_pass.last_number = place.number
        return stack_pass


def _against_pass(stack: Stack, call: BlockCall, device: torch.device) -> str:
    if device.type == "cpu":
        return ""
    if stack.num_calls <= (PATIENCE.calls_with_cache if call.has_cache else PATIENCE.calls_before_tracing):
        return TOO_EARLY
    return "" if device.type == "cuda" and is_on_default_stream(device) else _OTHER_STREAM


def _obstacle_here() -> str:
    if not here.may_pack or not has_no_modes() or has_users_saved_tensor_hooks():
        return _OBSERVED
    if has_global_hooks():  # for which Dynamo has no guard
        return _GLOBAL_HOOK
    return _WAVES if are_updates_pending() else ""


@contextmanager
def _for_one_call(attributes: dict[str, Any], name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Put a function among a module's attributes. It is gone again before it runs, so that no guard sees it."""
    before = {name: attributes[name]} if name in attributes else {}

    def restore() -> None:
        if attributes.get(name) is call:
            del attributes[name]
            attributes.update(before)

    def call(*args: Any, **kwargs: Any) -> Any:
        restore()
        return function(*args, **kwargs)

    attributes[name] = call
    try:
        yield
    finally:
        restore()
