"""Runs convolutions on channels-last activations, which spares the CPU's kernels two reorderings each.

"Our layout" is channels-last where the plain loop has the usual, contiguous strides. No code sees it unless that code
is known to be safe with it:

1. A large convolution converts a copy of its input, and from then on so does a large normalization. The result is
   *private*: it has our layout, and not the plain loop's.
2. The result of a safe operator on private images is private too. `devices/convolutional/safe.py` lists those.
3. Before any other code gets a private tensor, the tensor is restored: its memory is replaced by a copy with the usual
   strides. So is each private tensor that is still held where a checkpointed block begins or ends, and where the
   forward ends.
4. Gradients get the usual strides where they leave the nodes of safe operators.
5. A C++ extension or another thread may get a private tensor unseen. If its node, an alias or an audit shows that,
   the batch is repeated without the layout.

For example, in ``conv(conv(x).relu().flip(3))`` the ReLU's result is restored for ``flip``, and the outer convolution
converts its input again. Weights keep their layout, and images that the user has made channels-last are not private.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.autograd import next_node_number
from wavelet._utils._torch.scripts import noticing_scripts
from wavelet._utils._torch.tensors import base_of, is_operator
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.devices.convolutional import calls
from wavelet.devices.convolutional.safe import COMBINING, SPLITS, SUMS, is_safe_call
from wavelet.devices.convolutional.strides import has_usual_order, is_channels_last, with_usual_strides
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels.interface import Handler, Kernel
from wavelet.optimizations.kernels.layout.nodes import Gradients, PrivateNodes
from wavelet.optimizations.kernels.layout.tensors import PrivateTensors
from wavelet.optimizations.kernels.own_results import OwnResults
from wavelet.optimizations.kernels.reasons import against_image_kernels, against_precision
from wavelet.optimizations.ledger import CHANNELS_LAST, Ledger
from wavelet.optimizations.uncounted_writes import UNCOUNTED_ACCESS

GET_NODE = Tensor.grad_fn.__get__  # type: ignore[union-attr]
GRADIENT_ACCESS = frozenset({Tensor.register_hook, Tensor.retain_grad, GET_NODE})
"""The ways in which a forward can arrange to see the gradient of an activation."""
_UNSEEN = "the forward passes an activation to code that Wavelet cannot see ({})"
_CONVERTING = frozenset({torch.conv2d, F.batch_norm, F.group_norm})
_SETTINGS = frozenset({int, float, bool, str, type(None)})
"""The types of most arguments. ``isinstance`` is slow to find that a value is not a tensor."""
MIN_CHANNELS = calls.MIN_CHANNELS
_TOO_SMALL = Refusal(Code.TOO_LITTLE_TO_SKIP, "no convolution has had enough channels and work for so many threads")
_OWN_LAYOUT = Refusal(Code.NOT_FASTER, "the images or the weights are channels-last already, or are permuted")
_UNSAFE_CALL = Refusal(Code.TOO_LITTLE_TO_SKIP, "torch's own kernel for its convolutions is not safe in that layout")


class ChannelsLast(Kernel):
    """Manages the memory layout in one forward. Unlike other kernels it sees every operator, through `call`."""

    feature = CHANNELS_LAST
    option = "channels_last"
    nothing_to_do = "the forward has called no 2-D convolution on a batch of images"
    interfaces = self_tests.CHANNELS_LAST
    changes_layout = True

    def __init__(self, ledger: Ledger) -> None:
        super().__init__(ledger)
        self._nodes = PrivateNodes()
        self._private = PrivateTensors(self._nodes, ledger.uncounted_writes)
        # Each forward has its own kernel, but the microbatches of a batch share the ledger. A conversion in an earlier
        # one has already shown that the network gains from the layout. It is a copy, which `rewinding` can reset.
        self._has_converted = CHANNELS_LAST in ledger.used

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        """One convolution alone would not pay for its conversions."""
        wide = (module for module in modules if isinstance(module, nn.Conv2d) and module.out_channels >= MIN_CHANNELS)
        first_two = list(islice(wide, 2))  # every step asks, also one that runs plainly
        return len(first_two) == 2

    @staticmethod
    def gains_in_small_forward(work: float) -> bool:
        """Each convolution decides for itself, so it is enough that one may be large."""
        return work >= _least_work()

    def call(self, run: Handler, func: Any, args: Any, kwargs: Any, *, is_in_reach: bool) -> Any:
        """Give the operands of any operator the layout that it may see, and return the operator's result.

        Args:
            run: Executes ``func`` with the prepared ``args`` and ``kwargs``, in a fast kernel or in torch.
            is_in_reach: Whether the call may get our layout. That is not so where the call may be repeated without
                Wavelet's function mode, as inside a custom autograd function.
        """
        operands = _tensors_in((*args, *kwargs.values()))
        public = self._private.others_among(operands)
        may_have_layout = len(public) < len(operands) or func in _CONVERTING
        if may_have_layout and is_in_reach and args and self._is_safe(func, args, kwargs, public):
            first_node = next_node_number()
            if func in _CONVERTING and self._gains_from_conversion(func, operands):
                args = self._converted(args[0]), *args[1:]
            if func in SPLITS:
                if args[0] in self._private and base_of(args[0]) is None:
                    return self._split(run, func, args, kwargs)
            elif func in COMBINING or args[0] in self._private:
                return self._run_privately(run, func, args, kwargs, first_node)
        if any(map(self._private.is_alias, public)):
            self._note_unseen_code("it has made an alias")
        if may_have_layout:
            if is_operator(func) and _is_in_dispatch_mode():
                self._note_unseen_code(f"it calls {func}")
            self._private.restore(operands)
        self._before_other_operator(func, operands)
        return run(func, args, kwargs)

    def restore(self, arguments: Iterable[Any]) -> None:
        """Give the usual strides to the arguments of a call whose operators may be hidden."""
        self._private.restore(_tensors_in(arguments))

    def rewinding(self) -> Callable[[], AbstractContextManager[None]]:
        """Return a factory of context managers, each of which temporarily resets this kernel to its present state.

        Call this where a checkpointed block begins, and run each recomputation of the block in one of those contexts.
        A normalization converts its input only after a convolution has. Without the reset, a recomputation would also
        count the convolutions that came later, and so could save other tensors than the block's first run.
        """
        return partial(replaced_attributes, self, _has_converted=self._has_converted)

    def handlers(self) -> dict[Any, Handler]:
        """Return handlers for the safe operators that no faster kernel has taken."""
        handlers: dict[Any, Handler] = {
            F.batch_norm: self._normalization,
            F.group_norm: self._normalization,
            F.dropout: self._dropout,
        }
        if self._ledger.stand_ins is not None:
            handlers |= {func: partial(self._compared, handlers.get(func)) for func in SUMS}
        return handlers

    def replacing_modules(self, is_in_reach: Callable[[], bool]) -> AbstractContextManager[Any]:
        return noticing_scripts(self.restore)

    def release(self, *, is_in_block: bool) -> None:
        self._private.restore_held(is_in_block=is_in_block)

    def before_backward(self, graph: Callable[[], Graph]) -> None:
        if name := self._nodes.unseen_reader(graph()):
            self._ledger.stop(Code.HIDDEN_CODE, _UNSEEN.format(f"its node is {name}"), CHANNELS_LAST)
        self._nodes.enclose(graph())

    def _is_safe(self, func: Any, args: Any, kwargs: dict[str, Any], public: list[Tensor]) -> bool:
        """Whether a call shows our layout to no other code, and its result has the usual strides in the plain loop."""
        reason = against_image_kernels()
        if reason is None and not is_safe_call(func, args, kwargs):
            reason = _UNSAFE_CALL
        if reason is None and not all(map(has_usual_order, public)):
            reason = _OWN_LAYOUT
        if reason is not None:
            self._decline(func, reason)
        return reason is None

    def _decline(self, func: Any, reason: Refusal) -> None:
        if func is torch.conv2d:  # the layout gains nothing in the other operators alone
            self._ledger.decline(CHANNELS_LAST, reason)

    def _note_unseen_code(self, sign: str) -> None:
        self._ledger.note(Code.HIDDEN_CODE, _UNSEEN.format(sign), CHANNELS_LAST)

    def _split(self, run: Handler, func: Any, args: Any, kwargs: Any) -> Any:
        first_node = next_node_number()
        parts = run(func, args, kwargs)
        self._private.add_parts(args[0], parts, self._nodes.add(first_node, parts[0]))
        return parts

    def _run_privately(self, run: Handler, func: Any, args: Any, kwargs: Any, first_node: int) -> Any:
        self._ledger.note_layout(is_ours=True)
        try:
            result = run(func, args, kwargs)
        finally:
            self._ledger.note_layout(is_ours=False)
        if result is NotImplemented:  # Python goes on to ask the other operand
            return result
        if result is args[0] and result not in self._private:  # a handler has restored it
            return result
        self._private.add(result, self._nodes.add(first_node, result))
        if result.dim() != 4 or not result.is_cpu:
            self._private.restore([result])
        return result

    def _gains_from_conversion(self, func: Any, operands: list[Tensor]) -> bool:
        images = operands[0]
        if images.dim() != 4 or is_channels_last(images) or not images.numel():
            return False
        if reason := against_precision(images.dtype):
            self._decline(func, reason)
            return False
        if func is torch.conv2d:
            weight_shape = operands[1].shape
        elif Feature.FAST_CONVOLUTIONS in self._ledger.parts and self._has_converted:
            # A normalization gets its kernel, for a conversion that a convolution like this would make next anyway.
            # It never makes the first one, since the network may have only depthwise and pointwise convolutions.
            weight_shape = torch.Size((images.size(1), images.size(1), 3, 3))
        else:
            return False
        num_pixels = images.numel() // images.size(1)
        work = 2 * num_pixels * weight_shape.numel()  # a multiplication and an addition for each pixel and weight
        is_large = self._ledger.is_bounded or work >= _least_work()  # a budget measures one size for all others
        gains = len(weight_shape) == 4 and weight_shape[0] >= calls.MIN_CONVERTED_CHANNELS and is_large
        if not gains:
            self._decline(func, _TOO_SMALL)
        return gains

    def _converted(self, images: Tensor) -> Tensor:
        self._ledger.used.add(CHANNELS_LAST)
        self._has_converted = True
        self._ledger.uncounted_writes.rely_on(CHANNELS_LAST, images)  # the backward reads the copy
        converted = images.clone(memory_format=torch.channels_last)
        self._private.add(converted)
        return converted

    def _before_other_operator(self, func: Any, operands: list[Tensor]) -> None:
        """Prepare for a call that affects the backward: raw memory access, a gradient hook or ``autograd.grad``."""
        if func in UNCOUNTED_ACCESS:
            self._ledger.uncounted_writes.watch(func, operands[0])
        elif func in GRADIENT_ACCESS:
            self._nodes.note_hook(operands[0], is_on_node=func == GET_NODE)
        elif func is torch.autograd.grad and any(node in self._nodes for node in Graph(*operands).nodes):
            # Neither second derivatives nor the gradients of only some operands are known to be safe.
            self._ledger.stop(Code.OWN_BACKWARD, "the loss function takes a gradient of its own", CHANNELS_LAST)

    def _normalization(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Avoid two faults of torch's backwards.

        GroupNorm's backward crashes on channels-last images that need no gradient. BatchNorm's misreads images or a
        gradient with an unusual stride for a size of one.
        """
        images = args[0]
        if images not in self._private:
            return None
        may_crash = func is F.group_norm and torch.is_grad_enabled() and not images.requires_grad
        if may_crash or not is_channels_last(images):
            self._private.restore([images])
        result = delegate(func, *args, **kwargs)
        if 1 in images.shape and result.grad_fn is not None:
            result.grad_fn.register_prehook(_all_with_usual_strides)
        return result

    def _dropout(self, func: Any, args: Any, kwargs: Any) -> None:
        """Restore the usual strides, since torch's dropout, unlike ours, draws its mask in memory order."""
        self._private.restore(args)

    def _compared(self, handler: Handler | None, func: Any, args: Any, kwargs: Any) -> Any:
        """In an audit, give an operator that adds in another order the values that it has in the usual layout."""
        audit = OwnResults.in_audit(self._ledger, CHANNELS_LAST)
        if audit is None or args[0] not in self._private:
            return None
        result = delegate(func, *args, **kwargs) if handler is None else handler(func, args, kwargs)

        def in_torch(*operands: Any) -> Any:
            return func(*operands[: len(args)], **dict(zip(kwargs, operands[len(args) :], strict=True)))

        if result.dtype == torch.float32 and not torch.is_autocast_enabled("cpu"):
            audit.replace(f"result of {func.__name__}", result, in_torch, *args, *kwargs.values())
        return result


def _least_work() -> float:
    """Return the least work at which a convolution is converted, given the current number of intra-op threads."""
    return calls.least_converted_work() * cost.MIN_WORK


def _is_in_dispatch_mode() -> bool:
    """Whether an operator is seen only because a dispatch mode, such as an audit's, repeats it in Python."""
    return any(frame.f_code.co_name == "__torch_dispatch__" for frame, _ in traceback.walk_stack(sys._getframe()))


def _tensors_in(values: Iterable[Any]) -> list[Tensor]:
    """This runs for every operator, so it does not use torch's slower pytrees."""
    tensors = []
    for value in values:
        if type(value) in _SETTINGS:
            continue
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, (tuple, list)):
            tensors += _tensors_in(value)
        elif isinstance(value, dict):
            tensors += _tensors_in(value.values())
    return tensors


def _all_with_usual_strides(gradients: Gradients) -> Gradients:
    return tuple(None if gradient is None else with_usual_strides(gradient) for gradient in gradients)
