"""Calls of modules: where an optimized forward begins, and the modules of libraries that count as one operator."""

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parametrize

from wavelet._utils._torch.ambient import dynamo_callback, has_usual_dispatch, never_compiled, num_function_modes
from wavelet._utils._torch.interception import (
    has_forward_derivatives,
    has_users_saved_tensor_hooks,
    is_in_checkpoint,
    is_in_transform,
    is_saving_on_cpu,
)
from wavelet._utils._torch.modules import child_table, forward_hooks_of, has_any_hooks, is_cache, parameter_table
from wavelet._utils._torch.replacements import replaced_operator
from wavelet.batch import cost
from wavelet.tape import causes
from wavelet.tape.boundaries import types_in_hooks
from wavelet.tape.entry.mode import inside, without_mode
from wavelet.tape.entry.scopes import MARK, Claim, scope_of
from wavelet.tape.forward import ForwardPass, ModelState, here
from wavelet.tape.hints.learning import Trial, layer_of
from wavelet.tape.hints.padding import CallFrame, named_tensors
from wavelet.tape.images.gate import are_large_images
from wavelet.tape.kernels import repeated_masks
from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.substitute import unwrapped
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.dispatch import run_lazily
from wavelet.tape.operators.rulebook import library_rule
from wavelet.tape.programs.libraries import WRITTEN_OUT_GELUS
from wavelet.tape.programs.stacks import (
    against_programs,
    is_due_on_cpu,
    may_have_attention_dropout,
    stacks_of,
)
from wavelet.tape.recording import aging
from wavelet.tape.rules.operands import as_rows, leading_part

_MIN_LAYER_WORK = 20
"""The work of a mean layer, in `cost.MIN_WORK`, from which a forward pays for intercepting its operators."""
_MIN_LAYER_WORK_ON_GPU = 20_000
"""The same for packing on a GPU. Such a layer's forward and backward take about as long as its operators' rules."""
_MAX_FEATURES = 1024
"""An input whose last dimension is longer, such as a waveform, counts as several tokens."""
_OBJECTS_PER_COLLECTION = 100_000
"""More than the tape of a model with a hundred layers has."""

_Call = Callable[..., Any]


def intercepting(original: _Call) -> _Call:
    """Return the replacement for ``Module._call_impl``, as `Interceptors.module`."""

    @never_compiled(callees_too=False)
    def call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or here.is_idle or dynamo_callback():
            return original(module, *args, **kwargs)
        for hook in forward_hooks_of(module):
            types_in_hooks.watch(hook)
        if here.forward is not None and (num_function_modes() or here.forward.is_passive):
            return _call_inside(original, module, args, kwargs)
        mark = module.__dict__.get(MARK)
        claim = scope_of(module)(module, None if mark is None else mark.state)
        if claim is None:
            return original(module, *args, **kwargs)
        return _call_outermost(original, module, claim, args, kwargs)

    return call_module


def _call_outermost(original: _Call, module: Any, claim: Claim, args: Any, kwargs: Any) -> Any:
    model, savings = claim.model, claim.savings
    tensors = [tensor for _, tensor in named_tensors((args, kwargs), depth=4)]
    if not tensors and not claim.obstacle:  # the batch is an object of the user's, so the submodules decide
        return original(module, *args, **kwargs)
    has_cache = kwargs.get("past_key_values") is not None or any(is_cache(arg.__class__) for arg in kwargs.values())
    shows_all_tokens = has_cache or _returns_attention_weights(module, kwargs)
    if shows_all_tokens:  # or each generated token would unpack an encoder's output again
        unwrapped(tuple(tensors), {}, "a forward with a cache or with output_attentions")
    large = [tensor for tensor in tensors if _is_large(module, model, tensor)]
    if not large and not claim.obstacle and _holds_texts((*args, *kwargs.values())):  # which it may yet tokenize
        return original(module, *args, **kwargs)
    is_on_gpu = bool(large) and all(tensor.is_cuda for tensor in large)
    is_passive = is_on_gpu and not _gains_from_rules_on_gpu(model, large)
    obstacle = claim.obstacle or _obstacle(module, model, large, has_cache=has_cache)
    if obstacle := obstacle or (against_programs(model, module) if is_passive else ""):
        savings.unoptimized[obstacle] += 1
        if savings.unoptimized[obstacle] == repeated_masks.CALLS_ON_TRIAL:
            repeated_masks.end_trials()
        here.is_idle = True
        try:
            with repeated_masks.noting_torchs_masks(model) if _may_be_repeated(module, obstacle) else nullcontext():
                return original(module, *args, **kwargs)
        finally:
            here.is_idle = False
    if not is_on_gpu:
        repeated_masks.keep_watching(model)
    against_packing = _against_packing(model, shows_all_tokens=shows_all_tokens)
    watches_attention = is_on_gpu and (not is_passive or may_have_attention_dropout(model, module))
    forward = ForwardPass(model, savings, is_passive=is_passive, watches_attention=watches_attention)
    if not against_programs(model, module) if is_on_gpu else is_due_on_cpu(forward, module):
        from wavelet.tape.programs.blocks import BlockCalls  # which spares the first step on a CPU these imports

        forward.programs = BlockCalls(stacks_of(model), against_packing)
    if here.block is None:
        aging.end_old_tapes(model)
    calls = CallFrame(None, model, module, args, kwargs)
    try:
        with _with_fewer_collections(), inside(forward, calls=calls, may_pack=not against_packing):
            return _rule_for(module.__class__)(original, module, args, kwargs)
    finally:
        if forward.programs is not None:
            forward.programs.finish()
        forward.forget_masks()
        if not forward.has_lazy_layers and not is_passive:
            has_tokens = not all(tensor.dtype.is_floating_point for tensor in tensors)
            _note_unpacked(forward, against_packing or forward.against_packing, has_tokens=has_tokens)


def _note_unpacked(forward: ForwardPass, cause: str, *, has_tokens: bool) -> None:
    paused = forward.paused
    if isinstance(paused, Trial) and paused.layer is not None:
        forward.experience.note_unpacked(paused)
        if has_tokens:
            forward.savings.unskipped[cause or causes.ON_TRIAL] += 1
    elif has_tokens or paused:
        forward.savings.unskipped[cause or (causes.PAUSED if paused else causes.NO_PADDING)] += 1


def _may_be_repeated(module: nn.Module, obstacle: str) -> bool:
    """Whether an optimized forward must get the masks of a call that torch runs, if it has the same random state.

    Within an engine's call, a mode is the engine's own. Its measurements must not change the masks of the step.
    """
    if obstacle == causes.OBSERVED:
        return here.scope is None or is_in_transform() or has_forward_derivatives()
    return obstacle == causes.GENERATES and module.training


def _holds_texts(arguments: Sequence[Any]) -> bool:
    """Whether an argument is a list of strings, or a list of such lists."""
    lists = [argument for argument in arguments if type(argument) in (list, tuple) and argument]
    return any(isinstance(first, str) or _holds_texts([first]) for first, *_ in lists)


def _returns_attention_weights(module: nn.Module, kwargs: Any) -> bool:
    """Transformers takes that wish from the call, or else from the model's configuration."""
    wish = kwargs.get("output_attentions")
    if wish is None:
        wish = getattr(vars(module).get("config"), "output_attentions", None)
    return wish is True


def _obstacle(module: nn.Module, model: ModelState, large: list[Tensor], *, has_cache: bool) -> str:
    """Return why torch runs a call alone. The values of its inputs do not count, since dropout masks depend on this."""
    if not large:
        return causes.TOO_SMALL
    if not model.switches.skip and not any(tensor.is_cpu for tensor in large):  # the kernels are for the CPU
        return causes.NOT_ASKED if model.switches.skip is None and large[0].is_cuda else causes.NOT_ON_CPU
    if has_cache and not (module.training and torch.is_grad_enabled()):
        return causes.GENERATES
    if name := replaced_operator():
        return f"the program has replaced {name}"
    return "" if has_usual_dispatch() else causes.OBSERVED


def _gains_from_rules_on_gpu(model: ModelState, large: list[Tensor]) -> bool:
    """Whether a GPU's layers should pack one by one where they have no program, which triples the host's work."""
    work = 2 * max(map(_num_tokens, large)) * model.mean_weight_size
    return bool(model.switches.skip) and (not model.allows_programs or work >= _MIN_LAYER_WORK_ON_GPU * cost.MIN_WORK)


def _against_packing(model: ModelState, *, shows_all_tokens: bool) -> str:
    """Return why no layer of a forward may return a lazy tensor."""
    if model.switches.skip is False:
        return causes.TURNED_OFF
    if model.note_caller():  # a weight that a tape shares moves when it is written, perhaps while a thread reads it
        return causes.SHARED
    if has_users_saved_tensor_hooks() and not is_saving_on_cpu():
        return causes.OFFLOADED
    if is_in_checkpoint() or here.block is not None:  # a recomputation would not get the same hints
        return causes.CHECKPOINTED
    return causes.SHOWS_ALL_TOKENS if shows_all_tokens else ""


@contextmanager
def _with_fewer_collections() -> Iterator[None]:
    """Postpone Python's garbage collection, for which a tape's thousands of objects would count as long-lived.

    They would set off a search of all the program's objects every few steps, and so take a fifth of the host's time.
    """
    threshold, *others = gc.get_threshold()
    is_raised = 0 < threshold < _OBJECTS_PER_COLLECTION  # another thread may have raised it already
    if is_raised:
        gc.set_threshold(_OBJECTS_PER_COLLECTION, *others)
    try:
        yield
    finally:
        if is_raised:
            gc.set_threshold(threshold, *others)


def _is_large(module: Any, model: ModelState, tensor: Tensor) -> bool:
    are_large = are_large_images(module, tensor)
    num_tokens = _num_tokens(tensor) if are_large is None else len(tensor)  # an image is one token for a linear layer
    return are_large or 2 * num_tokens * model.mean_weight_size >= _MIN_LAYER_WORK * cost.MIN_WORK


def _num_tokens(tensor: Tensor) -> float:
    if tensor.is_nested or not tensor.dim():
        return 0
    shape = tensor.shape
    return shape.numel() / min(shape[-1] or 1, _MAX_FEATURES) if tensor.is_floating_point() else shape.numel()


def _call_inside(original: _Call, module: Any, args: Any, kwargs: Any) -> Any:
    call = _rule_for(module.__class__)
    if not child_table(module):
        return call(original, module, args, kwargs)
    forward, outer = here.forward, here.calls
    assert forward is not None
    here.calls = CallFrame(outer, forward.model, module, args, kwargs)
    try:
        if forward.programs is not None and call is _call_plainly:
            return forward.programs.call(forward, original, module, args, kwargs)
        return call(original, module, args, kwargs)
    finally:
        here.calls = outer


@lru_cache(maxsize=1024)  # more than any program has classes of modules, and yet a bound for those made at run time
def _rule_for(kind: type) -> _Call:
    if any(base.__name__ == "FSDPModule" for base in kind.__mro__):
        return _call_sharded
    if issubclass(kind, nn.TransformerEncoder):
        return _call_torchs_encoder
    if kind.__module__ == "transformers.activations" and kind.__name__ in WRITTEN_OUT_GELUS:
        return _call_gelu
    if kind.__module__ == parametrize.__name__ and _rule_for(kind.__bases__[0]) is _call_experts:
        return _call_experts
    # Transformers gives the experts of all its models one interface, whose decorator adds this method.
    if kind.__module__.startswith("transformers.") and hasattr(kind, "_apply_gate"):
        return _call_experts
    return _call_plainly


def _call_plainly(original: _Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    return original(module, *args, **kwargs)


def _is_unobserved(module: nn.Module) -> bool:
    """Whether a call of the module runs its class's forward, and nothing of the user's."""
    return not any("forward" in vars(inner) or has_any_hooks(inner) for inner in module.modules())


def _call_sharded(original: _Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    """FSDP2 frees each weight after its use, which a tape would prevent."""
    assert here.forward is not None
    here.forward.against_packing = causes.SHARDED
    with inside(here.forward, may_pack=False):
        with without_mode():
            args, kwargs = unwrapped(args, kwargs, "a module that FSDP shards")
        return original(module, *args, **kwargs)


def _call_torchs_encoder(original: _Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    """In evaluation it returns zeros at the padding, but only if it finds neither a mode nor a tensor subclass."""
    if module.training:
        return original(module, *args, **kwargs)
    with inside(None, is_idle=True):
        args, kwargs = unwrapped(args, kwargs, "nn.TransformerEncoder in evaluation")
        return original(module, *args, **kwargs)


def _call_gelu(original: _Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    is_only_counted = getattr(module.forward, "may_be_bypassed", False) and not has_any_hooks(module)  # by a budget
    is_usual_call = len(args) == 1 and not kwargs
    may_bypass = is_only_counted or _is_unobserved(module)
    if not (is_usual_call and may_bypass and args[0].is_floating_point()):
        return original(module, *args, **kwargs)
    assert here.forward is not None
    here.forward.savings.kernels["fused GELU"] += 1
    return F.gelu(args[0], approximate="tanh")


def _call_experts(original: _Call, module: nn.Module, args: Any, kwargs: Any) -> Any:
    is_lazy = len(args) == 3 and not kwargs and any(type(arg) is LazyTensor for arg in args)
    if not is_lazy or not _is_unobserved(module) or (bare := _with_own_weights(module)) is None:
        return original(module, *args, **kwargs)
    with without_mode():
        return run_lazily(partial(run_experts, bare), (*args, *parameter_table(bare).values()), {}, run_experts)


def _with_own_weights(experts: nn.Module) -> nn.Module | None:
    """Return a shallow copy whose own table holds all the tensors that it reads, or None if that is impossible.

    PEFT's LoRA parametrizes the weights for the length of a forward, in which it computes each of them once.
    """
    children = dict(child_table(experts))
    parametrizations: Any = children.pop("parametrizations", {})
    kinds = (type(step) for steps in parametrizations.values() for step in steps)
    has_other_weights = any(list(child.parameters()) for child in children.values() if child is not None)
    if has_other_weights or list(experts.buffers()) or not all(kind.__module__.startswith("peft.") for kind in kinds):
        return None
    weights = parameter_table(experts) | {name: getattr(experts, name) for name in parametrizations}
    bare: nn.Module = object.__new__(parametrize.type_before_parametrizations(experts))
    vars(bare).update(vars(experts), _modules=children, _parameters=weights)
    return bare


def run_experts(module: nn.Module, tokens: Tensor, chosen: Tensor, shares: Tensor, *weights: Tensor) -> Any:
    """Run a shallow copy of the experts with these weights, which may be those of an earlier step."""
    vars(module)["_parameters"] = dict(zip(parameter_table(module), weights, strict=True))
    with inside(None, is_idle=True):
        return module.forward(tokens, chosen, shares)


@library_rule("wavelet.run_experts")
def experts(call: OperatorCall, tokens: Tensor, chosen: Tensor, shares: Tensor, *weights: Tensor) -> Packed | None:
    """Give the experts the real tokens, each with its choice of experts and their shares."""
    lead = leading_part(call)
    if not call.is_usual or lead is None or lead.dims != (0,) or tokens.dim() != 2:
        return None
    rows = [as_rows(tensor, lead, broadcasts=False).get() for tensor in (tokens, chosen, shares)]
    for weight in weights:
        call.hold(weight)
    result = call.func(*rows, *weights)
    work_per_token = chosen.size(1) * sum(weight.shape[1:].numel() for weight in weights if weight.dim() == 3)
    call.count_layer(layer_of(weights[0]), len(tokens), work_per_token).add(len(result), are_all=True)
    return lead.with_rows(LazyRows(result), CONTIGUOUS)
