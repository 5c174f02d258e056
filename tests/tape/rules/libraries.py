"""Stand-ins for the functions of other libraries that have a rule. Each has the name by which its rule finds it."""

from types import SimpleNamespace

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import handle_torch_function, has_torch_function

from .arguments import Arguments
from .calls import generates


def _named(qualified_name, *bases, **members):
    package, _, name = qualified_name.partition(".")
    return type(name, bases, {"__module__": package, **members})


def _autograd_function(qualified_name, compute):
    """Return the ``apply`` of a custom function that computes with ordinary operators."""

    def forward(ctx, *args):
        ctx.args = [None if isinstance(arg, Tensor) else arg for arg in args]
        ctx.save_for_backward(*[arg if isinstance(arg, Tensor) else None for arg in args])
        ctx.autocasts = torch.is_autocast_enabled("cpu")
        results = compute(*args)
        return tuple(map(_own, results)) if isinstance(results, tuple) else _own(results)

    def backward(ctx, *gradients):
        args = [arg if saved is None else saved for saved, arg in zip(ctx.saved_tensors, ctx.args, strict=True)]
        with torch.enable_grad(), torch.autocast("cpu", enabled=ctx.autocasts):
            results = compute(*args)
        results = results if isinstance(results, tuple) else (results,)
        pairs = [pair for pair in zip(results, gradients, strict=True) if pair[0] is not None]
        trained = [arg for arg, is_needed in zip(args, ctx.needs_input_grad, strict=True) if is_needed]
        outputs, weights = zip(*pairs, strict=True)
        found = iter(torch.autograd.grad(outputs, trained, weights, create_graph=True, materialize_grads=True))
        return tuple(next(found) if is_needed else None for is_needed in ctx.needs_input_grad)

    members = {"forward": staticmethod(forward), "backward": staticmethod(backward)}
    function = _named(qualified_name, torch.autograd.Function, **members)
    return lambda *args: function.apply(*args)  # noqa: PLW0108  # The libraries look it up at each call too.


def _own(result):
    """Torch refuses writes to a view that a custom function returns."""
    return None if result is None else result.clone()


def _quantized_product(input, weight, out, bias, state):
    """With a threshold, it treats the columns that have an outlier in any token in another way."""
    if state.threshold:
        input = input * (1 + (input.reshape(-1, input.size(-1)).abs() > state.threshold).any(0))
    return F.linear(input, state.scale * weight.to(input.dtype), bias)


def _gemm_4bit(input, weight, scale, bias=None):
    if has_torch_function((input, weight, bias)):
        return handle_torch_function(_gemm_4bit, (input, weight, bias), input, weight, scale, bias=bias)
    return F.linear(input, scale * weight.to(input.dtype), bias)


_gemm_4bit.__module__, _gemm_4bit.__name__ = "torch._ops.bitsandbytes", "gemm_4bit.default"


def _multiply_by_torchao(cls, func, types, args=(), kwargs=None):
    """With quantized activations, all tokens share one scale."""
    if func is not F.linear:
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))
    input, weight, *bias = args
    if weight.act_quant_kwargs is not None:
        input = input / input.abs().max()
    return F.linear(input, weight.values_as_floats, *bias)


_Int8Tensor = type(
    "Int8Tensor",
    (Tensor,),
    {"__module__": "torchao.quantization", "__torch_function__": classmethod(_multiply_by_torchao)},
)


def _label_scores(hidden, weight, bias, labels, temperature, wants_entropy):
    scores = (F.linear(hidden, weight, bias).float() / temperature).log_softmax(-1)
    entropy = -(scores.exp() * scores).sum(-1) if wants_entropy else None
    is_label = torch.arange(len(weight)) == labels.view(len(hidden), 1)
    return (scores * is_label).sum(-1), entropy


class _Experts(nn.Module):
    __module__ = "transformers.models"
    _apply_gate = staticmethod(F.silu)

    def __init__(self, up, down):
        super().__init__()
        self.up, self.down = up, down

    def forward(self, tokens, chosen, shares):
        inner = self._apply_gate(torch.einsum("nd,nkde->nke", tokens, self.up[chosen]))
        return torch.einsum("nke,nked,nk->nd", inner, self.down[chosen], shares).contiguous()


_BITSANDBYTES = "bitsandbytes.MatMul4Bit", "bitsandbytes.MatMul8bitFp", "bitsandbytes.MatMul8bitLt"
_TRL = "trl.ChunkedLogProbFunction", "trl._ChunkedLogProbFunction"
STAND_INS = {
    **{name: _autograd_function(name, _quantized_product) for name in _BITSANDBYTES},
    **{name: _autograd_function(name, _label_scores) for name in _TRL},
    "bitsandbytes.gemm_4bit.default": _gemm_4bit,
    "torch.linear": F.linear,
    "wavelet.run_experts": lambda up, down, *args: _Experts(up, down)(*args),
}


def _input_and_bias(draw):
    letters = draw.choice("BTD", "BTD", "ND", "TBD", "BTHD")
    return (draw.lazy if draw.chance(0.85) else draw.ordinary)(letters), draw.weight("E") if draw.chance(0.5) else None


@generates(" ".join(_BITSANDBYTES))
def bitsandbytes_function(draw, operator):
    input, bias = _input_and_bias(draw)
    has_outliers = operator is STAND_INS["bitsandbytes.MatMul8bitLt"] and draw.chance(0.3)
    state = SimpleNamespace(scale=0.5, threshold=2.0 if has_outliers else 0)
    return Arguments.positional(input, draw.values(draw.shape("ED"), torch.int8), None, bias, state)


@generates("bitsandbytes.gemm_4bit.default")
def bitsandbytes_operator(draw, operator):
    input, bias = _input_and_bias(draw)
    return Arguments.positional(input, draw.values(draw.shape("ED"), torch.int8), 0.5, bias=bias)


@generates("torch.linear")
def torchao_linear(draw, operator):
    input, bias = _input_and_bias(draw)
    values = draw.values(draw.shape("ED"), draw.dtype)
    weight = values.as_subclass(_Int8Tensor)
    weight.values_as_floats, weight.act_quant_kwargs = values, draw.choice(None, None, None, {})
    return Arguments.positional(input, weight, bias).never_spoiling("_1")


@generates(" ".join(_TRL))
def fused_head(draw, operator):
    bias = draw.weight("E") if draw.chance(0.5) else None
    labels = draw.ordinary("N", torch.long, (0, draw.sizes["E"]))
    return Arguments.positional(draw.lazy("ND"), draw.weight("ED"), bias, labels, 0.7, draw.chance(0.5))


@generates("wavelet.run_experts")
def experts(draw, operator):
    draw.is_in_forward = True
    chosen = draw.either("NG", torch.long, (0, draw.sizes["H"]))
    return Arguments.positional(draw.weight("HDE"), draw.weight("HED"), draw.lazy("ND"), chosen, draw.either("NG"))
