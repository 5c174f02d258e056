"""Code that takes tensors past ``__torch_function__``: custom functions, TorchScript, transforms and DDP's search."""

from collections.abc import Callable
from functools import partial
from types import CellType, FunctionType
from typing import Any

from torch import Tensor
from torch.utils.checkpoint import CheckpointFunction

from wavelet._utils._torch.ambient import has_usual_dispatch, is_in_function
from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.boundaries import tensors_for_ddp, tree_flatten, tree_unflatten
from wavelet._utils._torch.interception import apply_own, without_transforms
from wavelet.tape.boundaries.reentrant import checkpoint_reentrant
from wavelet.tape.entry.mode import inside, without_mode
from wavelet.tape.forward import here
from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.strides import without_gaps
from wavelet.tape.lazy.substitute import Substitute, replaced, substitutes_in, unwrapped
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.dispatch import run_lazily
from wavelet.tape.operators.rulebook import LIBRARY_RULES, library_name, rule
from wavelet.tape.rules.layers import begin_packing

_HIGHER_ORDER = "an operator such as torch.cond"


def apply_function(apply: Any, function: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Apply a custom autograd function, by a rule or to ordinary tensors, as `Interceptors.function`."""
    run = partial(_apply_outside_forward, apply)
    forward = here.forward
    has_substitutes = bool(substitutes_in((args, kwargs)))
    if forward is None and not has_substitutes:
        return run(*args, **kwargs)
    if function is CheckpointFunction and _can_pack_block(args):
        return checkpoint_reentrant(run, *args)
    with without_mode():
        if has_substitutes:
            return run_lazily(run, args, kwargs, function)
        assert forward is not None
        rules = LIBRARY_RULES.get(library_name(function))
        result = begin_packing(forward, run, args, kwargs, rules, args[1]) if rules and len(args) > 1 else None
        return run(*args, **kwargs) if result is None else result


def _can_pack_block(args: tuple[Any, ...]) -> bool:
    with without_mode():
        is_on_cpu = all(arg.is_cpu for arg in args if isinstance(arg, Tensor))  # a GPU's random state is not rewound
        return is_on_cpu and not is_in_function() and has_usual_dispatch()


def _apply_outside_forward(apply: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The function's backward may repeat code of its forward, which must then get the same dropout masks."""
    with inside(None, is_idle=False):
        return apply(*args, **kwargs)


def call_script(script: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call TorchScript with ordinary tensors, as `Interceptors.script`."""
    with inside(None):
        args, kwargs = unwrapped(args, kwargs, "TorchScript")
        return script(*args, **kwargs)


def ordinary(value: Any, cause: str) -> Any:
    """Return the true tensor of a substitute, and any other value as it is, as `Interceptors.ordinary`."""
    if not isinstance(value, Substitute):
        return value
    with without_mode(), without_transforms():  # the true tensor outlives a transform
        return value.plain(cause)


def call_higher_order(run: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an operator such as ``torch.cond`` on ordinary tensors, as `Interceptors.higher_order`."""
    with inside(None, is_idle=True):
        args, kwargs = unwrapped(args, kwargs, _HIGHER_ORDER)
        return run(tuple(_with_ordinary_closure(arg) if type(arg) is FunctionType else arg for arg in args), kwargs)


def _with_ordinary_closure(branch: FunctionType) -> FunctionType:
    """Return a copy of a function that has the true tensors of the substitutes that it closes over."""
    cells = tuple(map(_with_ordinary_content, branch.__closure__ or ()))
    return FunctionType(branch.__code__, branch.__globals__, None, branch.__defaults__, cells, branch.__kwdefaults__)


def _with_ordinary_content(cell: CellType) -> CellType:
    is_empty = cell == CellType()
    if is_empty or not substitutes_in((cell.cell_contents,)):
        return cell
    return CellType(replaced(cell.cell_contents, partial(ordinary, cause=_HIGHER_ORDER)))


def pass_through_ddp(finish: Callable[[Any], Any], output: Any) -> Any:
    """Let DDP see the graphs of lazy outputs without a replay, as `Interceptors.ddp_output`.

    DDP searches the graph behind each output, and then puts a node of its own there, which the backward must reach.
    It gets an empty *anchor* in the place of each lazy tensor, which then depends on what DDP makes of that anchor.
    """
    with without_mode():  # the wrapper itself may be the optimized module
        return _pass_anchors(finish, output)


def _pass_anchors(finish: Callable[[Any], Any], output: Any) -> Any:
    leaves, structure = tree_flatten(output)
    found = {id(tensor): tensor for tensor in (*leaves, *tensors_for_ddp(output)) if isinstance(tensor, Substitute)}
    if not found:
        return finish(output)
    lazies = {key: tensor for key, tensor in found.items() if type(tensor) is LazyTensor and tensor.cell.value is None}
    anchors = {key: tensor.part.like.flatten()[:0] for key, tensor in lazies.items()}
    anchors |= {key: tensor.plain("DistributedDataParallel") for key, tensor in found.items() if key not in lazies}
    passed, _ = finish(([anchors.get(id(leaf), leaf) for leaf in leaves], list(anchors.values())))
    for place, leaf in enumerate(leaves):
        if id(leaf) in lazies:
            passed[place] = run_lazily(tied, (leaf, passed[place]), {}, tied) if leaf.requires_grad else leaf
    return tree_unflatten(passed, structure)


class Tie(SelfContainedFunction):
    """Copies a tensor, and makes the copy's backward reach an anchor, which gets no gradient."""

    @staticmethod
    def forward(ctx: Any, values: Tensor, anchor: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        return values.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, None]:
        return gradient, None


def tied(values: Tensor, anchor: Tensor) -> Tensor:
    """Apply `Tie`."""
    return apply_own(Tie, values, anchor)


@rule("", tied)
def tie(call: OperatorCall, input: LazyTensor, anchor: Tensor) -> KnownPart:
    """Tie what is known."""
    part = input.part
    strides = without_gaps(part.shape, part.strides)
    if isinstance(part, Packed):
        return part.with_rows(call.rows(lambda _, rows, anchor: tied(rows, anchor), part.rows, anchor), strides)
    return Marked(tied(part.values, anchor), part.unknown, part.tokens, strides)
