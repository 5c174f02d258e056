"""Generates the arguments of each operator that has a rule. A generator takes a `Draw` and the operator."""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.kernels.cross_entropy import MIN_CLASSES

from .arguments import Arguments
from .operands import PACKED

GENERATORS = {}
"""By the operator's name without underscores. An operator in place has the generator of the one out of place."""
POSITIVE = 0.3, 2


def generates(names):
    def register(generator):
        GENERATORS.update(dict.fromkeys(names.split(), generator))
        return generator

    return register


def _any_dtype(draw):
    return draw.choice(*[draw.dtype] * 8, torch.float32, torch.long, torch.bool)


def _scalar(draw, *values):
    value = draw.choice(*values)
    return draw.tracked(draw.maybe_trained(torch.tensor(value))) if draw.chance(0.25) else value


def _pair(draw, dtype=None, bounds=None, scalars=(2, 0.5, -1.5)):
    """Return two operands that are broadcast, of which one is lazy."""
    letters = draw.layout()
    first = draw.lazy(letters if draw.chance(0.85) else draw.broadcast(letters), dtype or _any_dtype(draw), bounds)
    if draw.chance(0.2):
        return first, _scalar(draw, *scalars)
    if draw.chance(0.05):
        return first, first
    second = draw.either(draw.broadcast(letters), dtype or _any_dtype(draw), bounds)
    return (first, second) if draw.chance(0.75) else (second, first)


# Elementwise operators


@generates("""neg abs sign isnan isinf isfinite tanh sigmoid exp expm1 square sin cos erf floor ceil round logsigmoid
log_sigmoid logical_not""")
def unary(draw, operator):
    return Arguments(input=draw.lazy(draw.layout(), _any_dtype(draw)))


@generates("log log1p log2 sqrt rsqrt reciprocal")
def of_positive(draw, operator):
    return Arguments(input=draw.lazy(draw.layout(), None, POSITIVE))


@generates("relu silu mish elu selu celu leaky_relu relu6 hardtanh hardswish hardsigmoid")
def activation(draw, operator):
    is_functional = getattr(F, operator.__name__, None) is operator
    return Arguments(draw.some(inplace=True) if is_functional else {}, input=draw.lazy(draw.layout()))


@generates("gelu")
def gelu(draw, operator):
    return Arguments(draw.some(approximate="tanh"), input=draw.lazy(draw.layout()))


@generates("softplus")
def softplus(draw, operator):
    return Arguments(input=draw.lazy(draw.layout()), **draw.some(beta=2.0))


@generates("nan_to_num")
def nan_to_num(draw, operator):
    return Arguments(draw.some(neginf=-3.0), input=draw.lazy(draw.layout()), **draw.some(nan=1.0))


@generates("invert")
def invert(draw, operator):
    return Arguments(input=draw.lazy(draw.layout(), draw.choice(torch.bool, torch.long)))


@generates("add sub rsub")
def addition(draw, operator):
    options = {"alpha": draw.choice(2, -1, 0)} if draw.chance(0.15) else {}
    if draw.chance(0.3):
        letters = draw.layout()
        scores = draw.lazy(letters)
        low = draw.choice(torch.finfo(draw.dtype).min, -math.inf, -1e30, -1e4)
        bias = draw.tracked(draw.maybe_trained(torch.zeros((), dtype=draw.dtype).where(draw.mask(letters), low)))
        draw.has_extremes = True
        first, second = draw.choice((scores, bias), (scores, bias), (bias, scores))
    else:
        first, second = _pair(draw)
    return Arguments(options, input=first, other=second)


@generates("mul multiply")
def multiplication(draw, operator):
    if draw.chance(0.5):
        first, second = _pair(draw, scalars=(2, 0.5, -1.5, 0, 1e-30))
    else:
        letters = draw.layout()
        mask = draw.tracked(draw.mask(letters).to(_any_dtype(draw), copy=True))
        factors = draw.lazy(letters), draw.maybe_trained(mask) if draw.chance(0.3) else mask
        first, second = factors if draw.chance(0.7) else factors[::-1]
    return Arguments(input=first, other=second)


@generates("div true_divide truediv rdiv floordiv floor_divide remainder")
def division(draw, operator):
    if draw.chance(0.3):
        first, second = draw.lazy(draw.layout()), _scalar(draw, 2, 0.5, -1.5, 1e30)
    else:
        first, second = _pair(draw, draw.choice(draw.dtype, draw.dtype, torch.long), (0.3, 4))
    rounds = operator.__name__ in ("div", "div_") and draw.chance(0.25)
    return Arguments(
        {"rounding_mode": draw.choice("floor", "trunc", None)} if rounds else {}, input=first, other=second
    )


@generates("pow rpow")
def power(draw, operator):
    base, exponent = _pair(draw, draw.dtype, POSITIVE, scalars=(2, 0.5, 3))
    return Arguments(input=base, exponent=exponent)


@generates("eq ne lt le gt ge greater less maximum minimum")
def comparison(draw, operator):
    first, second = _pair(draw, scalars=(0, 0.5, -1e35))
    return Arguments(input=first, other=second)


@generates("and or xor logical_and logical_or")
def logical(draw, operator):
    dtype = draw.choice(torch.bool, torch.bool, torch.long, *[draw.dtype] * ("logical" in operator.__name__))
    if draw.chance(0.4):
        first, second = _pair(draw, dtype, scalars=(True, False))
    else:
        letters = draw.layout()
        mask = ~draw.mask(letters) if operator.__name__.strip("_").endswith("or") else draw.mask(letters)
        operands = draw.lazy(letters, dtype), draw.tracked(mask.to(draw.choice(torch.bool, dtype), copy=True))
        first, second = operands if draw.chance(0.7) else operands[::-1]
    return Arguments(input=first, other=second)


def _bound(draw, letters, *values):
    return draw.either(draw.broadcast(letters)) if draw.chance(0.25) else draw.choice(*values)


@generates("clamp clip")
def clamp(draw, operator):
    letters = draw.layout()
    low, high = _bound(draw, letters, -0.5, -1e35, None), _bound(draw, letters, 0.5, -1e35, None)
    if draw.chance(0.4):
        return Arguments(draw.choice({"min": low}, {"max": high}), input=draw.lazy(letters))
    return Arguments(input=draw.lazy(letters), min=low, max=high)


@generates("clamp_min clamp_max")
def clamp_one_side(draw, operator):
    letters, side = draw.layout(), operator.__name__.split("_")[1]
    return Arguments(input=draw.lazy(letters), **{side: _bound(draw, letters, 0.5, -1e35)})


def _condition(draw, letters):
    return draw.lazy(draw.broadcast(letters), torch.bool) if draw.chance(0.2) else draw.mask(letters)


def _fill(draw):
    fill = _scalar(draw, 0, 0.0, 1.5, -1e4, -math.inf, torch.finfo(torch.bfloat16).min)
    draw.has_extremes |= bool(fill < -1e4)
    return fill


@generates("masked_fill")
def masked_fill(draw, operator):
    letters = draw.layout()
    input = (draw.lazy if draw.chance(0.85) else draw.either)(letters if draw.chance(0.9) else draw.broadcast(letters))
    return Arguments(input=input, mask=~_condition(draw, letters), value=_fill(draw))


@generates("where")
def where(draw, operator):
    letters = draw.layout()
    condition, kept = _condition(draw, letters), draw.lazy(letters, _any_dtype(draw))
    other = _fill(draw) if draw.chance(0.5) else draw.either(draw.broadcast(letters))
    if draw.chance(0.3):
        condition, kept, other = ~condition, other, kept
    if operator is Tensor.where:
        return Arguments(input=kept, condition=condition, other=other)
    if draw.chance(0.05):
        return Arguments(condition=draw.lazy(letters, torch.bool))
    return Arguments(condition=condition, input=kept, other=other)


@generates("lerp addcmul")
def ternary(draw, operator):
    letters = draw.layout()
    operands = [draw.lazy(letters), draw.either(draw.broadcast(letters)), draw.either(draw.broadcast(letters))]
    draw.random.shuffle(operands)
    if operator.__name__.startswith("lerp"):
        return Arguments(input=operands[0], end=operands[1], weight=draw.choice(operands[2], 0.3))
    return Arguments(draw.some(value=0.5), input=operands[0], tensor1=operands[1], tensor2=operands[2])


@generates("mse_loss l1_loss smooth_l1_loss huber_loss kl_div binary_cross_entropy_with_logits")
def elementwise_loss(draw, operator):
    letters = draw.layout()
    target = draw.either(letters if draw.chance(0.9) else draw.broadcast(letters), None, (0.1, 0.9))
    options = {"reduction": draw.choice("none", "none", "none", "mean", "sum")}
    if operator is F.binary_cross_entropy_with_logits:
        options |= draw.some(pos_weight=draw.values(draw.shape(letters[-1]), draw.dtype, POSITIVE))
    if operator is F.kl_div:
        options |= draw.some(log_target=True)
    elif operator is not F.smooth_l1_loss:
        options |= draw.some(weight=draw.values(draw.shape(letters), draw.dtype, POSITIVE))
    return Arguments(options, input=(draw.lazy if draw.chance(0.8) else draw.either)(letters), target=target)


# Conversions


@generates("cpu float double half bfloat16 long int bool contiguous clone detach data is_contiguous")
def conversion(draw, operator):
    formats = torch.contiguous_format, torch.preserve_format, torch.channels_last
    options = {"memory_format": draw.choice(*formats)} if draw.chance(0.1) else {}
    input = draw.lazy(draw.layout(), _any_dtype(draw), (-9, 9) if operator in (Tensor.long, Tensor.int) else None)
    return Arguments(options, input=input)


@generates("to type type_as")
def cast(draw, operator):
    input = (draw.lazy if draw.chance(0.85) else draw.ordinary)(draw.layout())
    dtype = draw.choice(draw.dtype, torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.bool)
    if operator is Tensor.type:
        return Arguments(input=input, dtype=draw.choice(dtype, dtype, "torch.DoubleTensor", None))
    if operator is Tensor.type_as:
        return Arguments(input=input, other=draw.either(draw.layout(), dtype))
    target = draw.choice({"dtype": dtype}, {"device": "cpu", "dtype": dtype}, {"device": "cpu"}, None)
    options = draw.some(copy=True, non_blocking=True)
    return Arguments(options, input=input, **(target or {"_other": draw.either(draw.layout(), dtype)}))


@generates("requires_grad")
def requires_grad(draw, operator):
    return Arguments(input=draw.lazy(draw.layout()), **draw.some(requires_grad=draw.chance(0.5)))


@generates("zeros_like ones_like full_like empty_like")
def constant_like(draw, operator):
    options = draw.some(dtype=_any_dtype(draw), device="cpu")
    if draw.chance(0.1):
        options |= draw.choice({"requires_grad": True}, {"memory_format": torch.contiguous_format})
    fill = {"fill_value": 1.5} if operator is torch.full_like else {}
    return Arguments(options, input=draw.lazy(draw.layout()), **fill)


@generates("new_zeros new_ones new_full new_empty new_tensor")
def new_constant(draw, operator):
    size = draw.shape(draw.layout())
    given = {Tensor.new_full: {"size": size, "fill_value": 2}, Tensor.new_tensor: {"data": [1, 2.5]}}
    options = draw.some(dtype=_any_dtype(draw), device="cpu")
    return Arguments(options, input=draw.lazy(draw.layout(), _any_dtype(draw)), **given.get(operator, {"size": size}))


@generates("dropout")
def dropout(draw, operator):
    rate = draw.choice(0.3, 0.3, 0.3, 0.5, 0.0, 1.0)
    return Arguments(draw.some(inplace=True), input=draw.lazy(draw.layout()), p=rate, training=draw.chance(0.85))


@generates("tied")
def tied(draw, operator):
    return Arguments.positional(draw.lazy(draw.layout()), torch.zeros(0, requires_grad=True))


# Views


def _other_shape(draw, shape):
    """Merge, divide, insert and exchange some sizes."""
    sizes = list(shape)
    for _ in range(draw.choice(0, 1, 1, 1, 2, 3)):
        dim, kind = draw.random.randrange(len(sizes)), draw.choice("merge", "merge", "divide", "insert", "exchange")
        if kind == "merge":
            sizes[dim : dim + 2] = [math.prod(sizes[dim : dim + 2])]
        elif kind == "divide":
            factor = draw.choice(*[factor for factor in range(1, sizes[dim] + 1) if sizes[dim] % factor == 0])
            sizes[dim : dim + 1] = factor, sizes[dim] // factor
        elif kind == "insert":
            sizes.insert(dim + draw.chance(0.5), 1)
        else:
            sizes[dim : dim + 2] = sizes[dim : dim + 2][::-1]
    return sizes


def _with_sizes(draw, input, sizes, name):
    return Arguments.positional(input, *sizes) if draw.chance(0.4) else Arguments(input=input, **{name: tuple(sizes)})


@generates("view reshape")
def reshape(draw, operator):
    input = draw.lazy(draw.layout())
    sizes = _other_shape(draw, input.shape)
    if draw.chance(0.4):
        sizes[draw.random.randrange(len(sizes))] = -1
    if operator is Tensor.view and draw.chance(0.05):
        return Arguments(input=input, dtype=input.dtype)
    return _with_sizes(draw, input, sizes, "size" if operator is Tensor.view else "shape")


@generates("view_as reshape_as expand_as")
def as_other(draw, operator):
    letters = draw.layout()
    if operator is Tensor.expand_as:
        return Arguments(input=draw.either(draw.broadcast(letters)), other=draw.lazy(letters))
    input = draw.either(letters)
    other = draw.lazy(letters) if draw.chance(0.5) else draw.ordinary(_other_shape(draw, input.shape))
    return Arguments(input=input, other=other)


@generates("flatten")
def flatten(draw, operator):
    letters = draw.layout()
    start, end = sorted(draw.dim(letters) % len(letters) for _ in range(2))
    dims = draw.choice({}, {"start_dim": start}, *[{"start_dim": start, "end_dim": end}] * 2)
    return Arguments(input=draw.lazy(letters), **dims)


@generates("unflatten")
def unflatten(draw, operator):
    input = draw.lazy(letters := draw.layout())
    dim = draw.dim(letters)
    return Arguments(input=input, dim=dim, sizes=_other_shape(draw, [input.shape[dim]]))


@generates("unsqueeze")
def unsqueeze(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.lazy(letters), dim=draw.dim(letters + "1"))


@generates("squeeze")
def squeeze(draw, operator):
    letters = draw.choice(draw.layout(), "B1TD", "BT1", "1ND")
    return Arguments(input=draw.lazy(letters), **draw.choice({}, {"dim": draw.dim(letters)}, {"dim": (0, -1)}))


@generates("ravel t T mT")
def without_parameters(draw, operator):
    return Arguments(input=draw.lazy(draw.choice(draw.layout(), "ND", "BT")))


@generates("transpose swapaxes movedim moveaxis")
def exchange(draw, operator):
    names = {"transpose": ("dim0", "dim1"), "swapaxes": ("axis0", "axis1")}
    letters = draw.layout()
    dims = {name: draw.dim(letters) for name in names.get(operator.__name__, ("source", "destination"))}
    return Arguments(input=draw.lazy(letters), **dims)


@generates("permute")
def permute(draw, operator):
    letters = draw.layout()
    return _with_sizes(draw, draw.lazy(letters), draw.random.sample(range(len(letters)), len(letters)), "dims")


@generates("expand broadcast_to")
def expand(draw, operator):
    letters = draw.choice(draw.layout(), "BH1TD", "BT1", "1TD", "B1D")
    input = draw.lazy(letters)
    sizes = [draw.choice(1, 3) if size == 1 else draw.choice(size, -1) for size in input.shape]
    return _with_sizes(draw, input, [2] * draw.chance(0.2) + sizes, "size")


@generates("chunk split split_with_sizes tensor_split")
def split(draw, operator):
    input = draw.lazy(letters := draw.layout())
    dim = draw.dim(letters)
    first = draw.random.randint(0, input.shape[dim])
    widths = [first, input.shape[dim] - first]
    if operator.__name__ == "chunk":
        return Arguments(input=input, chunks=draw.choice(1, 2, 3), dim=dim)
    if operator.__name__ == "tensor_split":
        return Arguments(input=input, **draw.choice({"sections": 2}, {"indices": [first]}), dim=dim)
    if operator.__name__ == "split_with_sizes":
        return Arguments(input=input, split_sizes=widths, dim=dim)
    name = "split_size" if operator is Tensor.split else "split_size_or_sections"
    return Arguments(_input=input, **{name: draw.choice(1, 2, widths)}, **({"dim": dim} if dim else {}))


@generates("narrow select unbind")
def part_of_dim(draw, operator):
    input = draw.lazy(letters := draw.layout())
    dim = draw.dim(letters)
    start = draw.random.randrange(input.shape[dim])
    length = draw.random.randint(0, input.shape[dim] - start)
    given = {"narrow": {"start": start, "length": length}, "select": {"index": start}, "unbind": {}}
    return Arguments(input=input, dim=dim, **given[operator.__name__])


# Indexes


def _basic_index(draw, shape):
    slices = slice(1, None), slice(None, -1), slice(1), slice(None, None, 2), slice(0), slice(-2, None)
    items = [
        draw.choice(*[slice(None)] * 3, draw.choice(*slices), draw.random.randrange(-size, size)) for size in shape
    ]
    start = draw.random.randint(0, len(items))
    if draw.chance(0.3):
        items[start : draw.random.randint(start, len(items))] = [...]
    elif draw.chance(0.5):
        del items[max(1, start) :]
    if draw.chance(0.2):
        items.insert(draw.random.randint(0, len(items)), None)
    return items


def _positions(draw, size, shape):
    return draw.ordinary(shape, torch.long, (0, size))


def _index(draw, letters, *, is_written=False):
    """An index that is written to repeats no position, since torch does not say which value wins."""
    shape = draw.shape(letters)
    kind = draw.choice("basic", "basic", "basic", "mask", "mask", *["first tokens", "mixed"] * (not is_written))
    if kind == "mask":
        leading = letters[: draw.choice(1, 2, 2, len(letters))]
        mask = draw.mask(leading).expand(draw.shape(leading))
        items = [draw.lazy(leading, torch.bool) if draw.chance(0.1) and not is_written else mask]
        items += draw.choice([], [], [...], [slice(None)], [0])[: len(letters) - len(leading)]
    elif kind == "first tokens" and len(letters) > 1:
        items = [torch.arange(shape[0]), draw.real(letters[:2]).expand(shape[:2]).long().argmax(1)]
    else:
        items = _basic_index(draw, shape)
        for _ in range(draw.choice(1, 1, 2) * (kind != "basic")):
            dim = draw.random.randrange(min(len(items), len(shape)))
            positions = _positions(draw, shape[dim], draw.choice((), (2,), (2,), (2, 1), (0,)))
            items[dim] = draw.choice(positions, positions, positions - shape[dim], positions.tolist(), True)
    return items[0] if len(items) == 1 and draw.chance(0.5) else tuple(items)


@generates("getitem")
def getitem(draw, operator):
    letters = draw.layout()
    return Arguments.positional(draw.lazy(letters), _index(draw, letters))


@generates("setitem")
def setitem(draw, operator):
    letters = draw.layout()
    target = (draw.lazy if draw.chance(0.9) else draw.ordinary)(letters)
    if draw.chance(0.3):
        index = draw.choice(..., slice(None), (..., slice(1)))
        return Arguments.positional(target, index, draw.lazy(letters)[index])
    index = _index(draw, letters, is_written=True)
    shape = torch.empty(target.shape)[index].shape
    value = draw.ordinary(shape[draw.choice(0, 0, 1) :])
    return Arguments.positional(target, index, draw.choice(0, 1.5, value, value))


@generates("copy")
def copy(draw, operator):
    letters = draw.layout()
    target = (draw.lazy if draw.chance(0.9) else draw.ordinary)(letters)
    return Arguments.positional(target, draw.either(draw.broadcast(letters), _any_dtype(draw)))


def _index_like(draw, letters, dim):
    """Return an index along a dimension, and its letters."""
    size = draw.shape(letters)[dim]
    changed = list(letters)
    changed[dim] = draw.choice(letters[dim], "1", "E")
    if draw.chance(0.1):
        changed[draw.dim(letters)] = "1"
    changed = "".join(changed)
    return (draw.lazy if draw.chance(0.3) else draw.ordinary)(changed, torch.long, (0, size)), changed


@generates("gather take_along_dim")
def gather(draw, operator):
    letters = draw.layout()
    dim = draw.dim(letters)
    input = (draw.lazy if draw.chance(0.9) else draw.ordinary)(letters)
    index, of_index = _index_like(draw, letters, dim)
    if draw.chance(0.1):  # labels, which torch refuses at the padding too
        index = draw.ordinary(of_index, torch.long, (0, 1)).where(draw.real(of_index), -100)
    if operator.__name__ == "gather":
        return Arguments(input=input, dim=dim, index=index)
    return Arguments(input=input, indices=index, dim=dim).never_spoiling("dim")


@generates("scatter scatter_add")
def scatter(draw, operator):
    if "add" in operator.__name__ and draw.chance(0.3):
        return _counts_of_router(draw)
    letters = draw.layout()
    dim = draw.dim(letters)
    input, (index, of_index) = (
        (draw.lazy if draw.chance(0.7) else draw.ordinary)(letters),
        _index_like(draw, letters, dim),
    )
    takes_value = "add" not in operator.__name__ and draw.chance(0.3)
    return Arguments(
        input=input, dim=dim, index=index, **({"value": 1.5} if takes_value else {"src": draw.either(of_index)})
    )


def _counts_of_router(draw):
    letters = draw.choice("N", "BT", "ND")
    is_counted = draw.mask(letters).expand(draw.shape(letters)).to(draw.dtype, copy=True)
    source = draw.tracked(draw.maybe_trained(is_counted) if draw.chance(0.3) else is_counted)
    counts, chosen = draw.ordinary("E" + letters[1:]), draw.lazy(letters, torch.long, (0, draw.sizes["E"]))
    return Arguments(input=counts, dim=0, index=chosen, src=source)


@generates("one_hot")
def one_hot(draw, operator):
    return Arguments(input=draw.lazy(draw.layout(), torch.long, (0, 3)), num_classes=draw.choice(3, 4, 4, -1))


@generates("masked_scatter")
def masked_scatter(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.either(letters), mask=_condition(draw, letters), source=draw.either(letters))


@generates("masked_select")
def masked_select(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.lazy(letters), mask=_condition(draw, letters))


@generates("index_add index_copy")
def index_write(draw, operator):
    letters = draw.layout()
    dim = draw.dim(letters)
    size = draw.shape(letters)[dim]
    order = torch.tensor(draw.random.sample(range(size), size))
    adds = "add" in operator.__name__
    index = _positions(draw, size, (size,)) if adds else draw.tracked(order)
    options = {"alpha": 2} if adds and draw.chance(0.1) else {}
    return Arguments(options, input=draw.either(letters), dim=dim, index=index, source=draw.either(letters))


@generates("index_select")
def index_select(draw, operator):
    input = draw.lazy(letters := draw.layout())
    dim = draw.dim(letters)
    return Arguments(input=input, dim=dim, index=_positions(draw, input.shape[dim], draw.choice((), (1,), (3,))))


# Joining and moving


@generates("cat concat concatenate stack")
def join(draw, operator):
    letters = draw.layout()
    tensors = [draw.lazy(letters), *(draw.either(letters, _any_dtype(draw)) for _ in range(draw.choice(0, 1, 1, 2)))]
    if operator is not torch.stack and draw.chance(0.2):
        tensors.append(draw.ordinary((0,), _any_dtype(draw)))
    draw.random.shuffle(tensors)
    dim = draw.dim(letters + "1" * (operator is torch.stack))
    return Arguments(tensors=draw.choice(list, tuple)(tensors), **({"dim": dim} if dim else {}))


@generates("repeat_interleave")
def repeat_interleave(draw, operator):
    input = draw.lazy(letters := draw.layout())
    dim = draw.dim(letters)
    repeats = draw.choice(1, 2, 2, _positions(draw, 3, (input.shape[dim],)))
    return Arguments(input=input, repeats=repeats, dim=dim if draw.chance(0.9) else None)


@generates("repeat tile")
def repeat(draw, operator):
    letters = draw.layout()
    counts = [draw.choice(1, 1, 2) for _ in range(len(letters) + draw.choice(0, 0, 1, -1))] or [2]
    return _with_sizes(draw, draw.lazy(letters), counts, "dims" if operator.__name__ == "tile" else "repeats")


@generates("roll")
def roll(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.lazy(letters), shifts=draw.choice(1, -1, 0), **draw.some(dims=draw.dim(letters)))


@generates("flip")
def flip(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.lazy(letters), dims=[draw.dim(letters)])


@generates("tril triu")
def triangle(draw, operator):
    return Arguments(input=draw.lazy(draw.layout()), **draw.some(diagonal=draw.choice(1, -1)))


@generates("pad")
def pad(draw, operator):
    widths = [draw.choice(0, 0, 1, 2, -1) for _ in range(draw.choice(2, 2, 4))]
    mode = draw.choice(*["constant"] * 5, "reflect", "replicate", "circular")
    if mode == "circular":  # where it crops, torch may leave entries uninitialized
        widths = [abs(width) for width in widths]
    value = draw.choice(None, 0.0, 1.5) if mode == "constant" else None
    return Arguments(input=draw.lazy(draw.layout()), pad=widths, mode=mode, value=value)


# Reductions


def _dims(draw, letters):
    return draw.choice(*[draw.dim(letters)] * 6, (draw.dim(letters),), [0, -1], (-2, -1), None, ())


@generates("sum mean amax amin argmax argmin logsumexp any all prod")
def reduction(draw, operator):
    letters, name = draw.layout(), operator.__name__
    input = draw.lazy(letters, torch.bool if name in ("any", "all") else _any_dtype(draw))
    options = draw.some(dtype=torch.float64) if name in ("sum", "mean", "prod") else {}
    if draw.chance(0.05):
        return Arguments(options, input=input)
    return Arguments(options, input=input, dim=_dims(draw, letters), **draw.some(keepdim=draw.chance(0.8)))


@generates("max min")
def extreme(draw, operator):
    return draw.choice(reduction, comparison)(draw, operator)


@generates("var std")
def deviation(draw, operator):
    letters = draw.layout()
    options = draw.some(keepdim=True) | draw.choice({}, {"correction": 0}, {"unbiased": False})
    return Arguments(options, input=draw.lazy(letters), dim=draw.choice(*[_dims(draw, letters)] * 9, False))


@generates("norm linalg_norm linalg_vector_norm")
def norm(draw, operator):
    letters = draw.layout()
    order = {"p" if operator.__name__ == "norm" else "ord": draw.choice(2, 2, 1, 3, math.inf)}
    options = {"dim": _dims(draw, letters), **draw.some(keepdim=True)}
    return Arguments(options, _input=draw.lazy(letters), **(order if draw.chance(0.7) else {}))


@generates("cumsum glu")
def scan(draw, operator):
    letters = draw.layout()
    return Arguments(input=draw.lazy(letters), **({"dim": draw.dim(letters)} if draw.chance(0.9) else {}))


@generates("sort argsort")
def sort(draw, operator):
    letters = draw.layout()
    options = draw.some(descending=True, stable=True)
    return Arguments(options, input=draw.lazy(letters), **({"dim": draw.dim(letters)} if draw.chance(0.7) else {}))


@generates("topk")
def topk(draw, operator):
    letters = draw.layout()
    dim = {"dim": draw.dim(letters)} if draw.chance(0.7) else {}
    return Arguments(draw.some(largest=False), input=draw.lazy(letters), k=draw.choice(1, 1, 2), **dim)


@generates("softmax log_softmax")
def softmax(draw, operator):
    letters = draw.choice(draw.layout(), "BHTS")
    input = draw.lazy(letters, forms=("hidden",) if draw.chance(0.3) else None)
    return Arguments(draw.some(dtype=torch.float32), input=input, dim=draw.choice(-1, draw.dim(letters)))


@generates("layer_norm rms_norm")
def normalization(draw, operator):
    letters = draw.layout()
    features = letters[-draw.choice(1, 1, 1, 2) :]
    parameters = {"weight": draw.weight(features) if draw.chance(0.7) else None}
    if operator.__name__ == "layer_norm":
        parameters["bias"] = draw.weight(features) if draw.chance(0.7) else None
    return Arguments({"eps": 0.1}, input=draw.lazy(letters), normalized_shape=draw.shape(features), **parameters)


@generates("normalize")
def normalize(draw, operator):
    letters = draw.layout()
    bounds = POSITIVE if draw.dtype == torch.bfloat16 else None  # rounding would decide the gradient of a tiny norm
    return Arguments(input=draw.lazy(letters, None, bounds), p=draw.choice(2.0, 1.0), dim=draw.dim(letters))


# Layers and products


@generates("linear")
def linear(draw, operator):
    letters = draw.layout()
    input = draw.lazy(letters) if draw.chance(0.85) else draw.ordinary(letters)
    weight = draw.choice(draw.weight, draw.weight, draw.weight, draw.either)("E" * draw.chance(0.95) + letters[-1])
    return Arguments(input=input, weight=weight, **({"bias": draw.weight("E")} if draw.chance(0.6) else {}))


@generates("conv1d")
def conv1d(draw, operator):
    groups, width = draw.choice(1, draw.sizes["D"]), draw.choice(1, 2, 3)
    weight = draw.weight(("D", draw.sizes["D"] // groups, width))
    bias = draw.weight("D") if draw.chance(0.5) else None
    stride, dilation = draw.choice(1, 1, (1,), 2), draw.choice(1, 1, (1,), 2)
    padding = draw.choice(0, 1, (width - 1,), "same", "valid")
    options = {"stride": stride, "padding": padding, "dilation": dilation, "groups": groups}
    return Arguments(input=draw.lazy(draw.choice("BDT", "BDT", "BDT", "DN")), weight=weight, bias=bias, **options)


@generates("addmm")
def addmm(draw, operator):
    bias = draw.weight(draw.choice("E", "E", "E", "1", "NE"))
    options = draw.some(beta=0.5) if draw.chance(0.3) else {}
    return Arguments(options, input=bias, mat1=draw.lazy(draw.choice("ND", "ND", "DN")), mat2=draw.weight("DE"))


def _factors(draw, *pairs):
    """Return two factors. Weights over the keys are often those of a softmax, or a mask."""
    left, right = draw.choice(*pairs)
    if left[-1] in "ST" and draw.chance(0.7):
        if draw.chance(0.6):
            return draw.lazy(left, forms=("softmax zeros",)), draw.lazy(right)
        mask = draw.mask(left).expand(draw.shape(left)).to(draw.dtype, copy=True)
        return draw.tracked(draw.maybe_trained(mask) if draw.chance(0.3) else mask), draw.lazy(right)
    return (draw.lazy(left), draw.either(right)) if draw.chance(0.7) else (draw.either(left), draw.lazy(right))


_MATRICES = ("ND", "DE"), ("ND", "DN"), ("EN", "ND"), ("BT", "TE")
_BATCHES = ("BTD", "BDS"), ("BTS", "BSD"), ("B1T", "BTD"), ("BDT", "BTE")


@generates("matmul mm bmm")
def product(draw, operator):
    name = operator.__name__.strip("_")
    of_heads = ("BHTD", "BHDS"), ("BHTS", "BHSD"), ("BHTS", "B1SD")
    broadcast = ("BTD", "DE"), ("BHTD", "DE"), ("BTD", "D"), ("T", "BTD"), ("ET", "BTD"), ("TBD", "DE")
    pairs = {"mm": _MATRICES, "bmm": _BATCHES, "matmul": (*_MATRICES, *_BATCHES, *of_heads, *broadcast)}
    left, right = _factors(draw, *pairs[name])
    return Arguments(input=left, **{"other" if name == "matmul" else "mat2": right})


@generates("baddbmm")
def baddbmm(draw, operator):
    left, right = draw.choice(*_BATCHES)
    bias = draw.either(draw.broadcast(left[:2] + right[2]))
    first, second = _factors(draw, (left, right))
    return Arguments(draw.some(beta=draw.choice(0, 0.5), alpha=0.5), input=bias, batch1=first, batch2=second)


@generates("einsum")
def einsum(draw, operator):
    equation = draw.choice(
        *("BHTD,BHSD->BHTS", "BHTS,BHSD->BTHD", "BT,BTD->BD", "BTD,DE->BTE", "BTD,BTD->BT", "BTD,BSD->B"),
        *("BTD,BT,DE->BE", "BTD->BDT", "BTD->BT", "BTT,BTD->BD", "BTD,D", "BTS,BSD->TD"),
    )
    terms = equation.partition("->")[0].split(",")
    operands = _factors(draw, terms) if len(terms) == 2 else [draw.lazy(terms[0]), *map(draw.either, terms[1:])]
    if draw.chance(0.2):
        equation = equation.replace("B", "...")
    return Arguments.positional(equation, *([list(operands)] if draw.chance(0.2) else operands))


@generates("scaled_dot_product_attention")
def attention(draw, operator):
    forms = PACKED if draw.chance(0.6) else (*PACKED, "marked", "scattered marks", "known")
    if draw.chance(0.7):
        draw.resize(T=9, S=draw.choice(9, 9, 4), D=draw.choice(4, 16))  # the kernel takes no fewer than 8 queries
    heads, groups = draw.choice(*[("H", "G")] * 4, ("", ""))
    query = draw.lazy(f"B{heads}TD", forms=forms) if draw.chance(0.85) else draw.ordinary(f"B{heads}TD")
    key, value = (draw.lazy(f"B{groups}SD", forms=forms) for _ in range(2))
    scores = f"B{heads}TS"
    mask = draw.mask(scores)
    if draw.chance(0.3):
        mask = mask & torch.ones(draw.shape("TS"), dtype=torch.bool).tril()
    if draw.chance(0.4):
        bias = draw.values(mask.shape, draw.dtype) * draw.chance(0.5)
        low = draw.choice(torch.finfo(draw.dtype).min, -math.inf, -1e4, -2e30)
        mask = draw.tracked(draw.maybe_trained(bias.where(mask, low)))
    elif draw.chance(0.1):
        mask = draw.lazy(scores)
    masking = draw.choice(*[{"attn_mask": mask}] * 4, {"is_causal": True}, {})
    options = masking | draw.some(scale=0.3, dropout_p=0.3)
    if draw.sizes["G"] != draw.sizes["H"]:
        options["enable_gqa"] = draw.chance(0.8)
    return Arguments(options, query=query, key=key, value=value).never_spoiling("query", "key", "value")


@generates("multi_head_attention_forward")
def multi_head_attention(draw, operator):
    draw.resize(D=4)
    tokens = draw.lazy("TBD")
    projections = draw.weight((12, 4)), draw.weight((12,)), None, None, False, 0.0, draw.weight("DD"), draw.weight("D")
    options = {"key_padding_mask": ~draw.is_real["T"], "need_weights": draw.chance(0.5)}
    return Arguments.positional(tokens, tokens, tokens, 4, 2, *projections, **options)


@generates("cross_entropy nll_loss")
def cross_entropy(draw, operator):
    letters = draw.choice("ND", "ND", "BDT")
    if draw.chance(0.3):
        letters, scores = "ND", _logits_of_large_layer(draw)
    else:
        scores = draw.lazy(letters)
    of_target = letters.replace("D", "")
    num_classes, ignored = scores.shape[1], draw.choice(-100, -100, 0)
    target = draw.values(draw.shape(of_target), torch.long, (0, num_classes))
    target = draw.tracked(target.where(draw.mask(of_target), ignored))
    options = {"ignore_index": ignored, "reduction": draw.choice("mean", "sum", "none")}
    if draw.chance(0.2):
        options["weight"] = draw.tracked(draw.values((num_classes,), draw.dtype, POSITIVE))
    if operator is F.cross_entropy and draw.chance(0.2):
        options["label_smoothing"] = 0.1
    return Arguments(options, input=scores, target=target)


@generates("ctc_loss")
def ctc_loss(draw, operator):
    draw.resize(D=4)
    lengths = draw.is_real["T"].sum(1).clamp(min=1)
    targets, ones = draw.values(draw.shape("B1"), torch.long, (1, 4)), torch.ones_like(lengths)
    options = {"reduction": draw.choice("mean", "sum", "none"), **draw.some(zero_infinity=True)}
    given = draw.choice(lengths, tuple(lengths.tolist()))
    scores = draw.lazy("TBD")
    arguments = Arguments(options, log_probs=scores, targets=targets, input_lengths=given, target_lengths=ones)
    return arguments.never_spoiling("targets")


@generates("pack_padded_sequence")
def pack_padded_sequence(draw, operator):
    lengths = draw.is_real["T"].sum(1).clamp(min=1).cummin(0).values  # torch wants the longest first
    letters = draw.choice("BTD", "TBD", "BT")
    return Arguments(input=draw.lazy(letters), lengths=lengths, batch_first=letters[0] == "B").never_spoiling("lengths")


@generates("linear_cross_entropy")
def linear_cross_entropy(draw, operator):
    labels = draw.values(draw.shape("N"), torch.long, (0, draw.sizes["E"])).where(draw.mask("N"), -100)
    options = {"reduction": draw.choice("sum", "none"), **draw.some(linear_bias=draw.weight("E"))}
    return Arguments(options, input=draw.lazy("ND"), linear_weight=draw.weight("ED"), target=labels)


def _logits_of_large_layer(draw):
    bias = draw.weight((MIN_CLASSES,)) if draw.chance(0.5) else None
    hidden, weight = draw.lazy("BTD", forms=PACKED), draw.weight((MIN_CLASSES, "D"))
    with torch.autocast("cpu", enabled=draw.autocasts):
        logits = F.linear(hidden, weight, bias)
    return (logits.float() if draw.chance(0.3) else logits).reshape(-1, MIN_CLASSES)
