"""The dispatch mode of a check, under which a sample gets the same "random" numbers in any batch."""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.processor import HALVES
from wavelet._utils._torch.tensors import TorchDispatchMode, schema_of, tree_leaves
from wavelet.batch.operator_counts import OperatorCounts

_RATES = frozenset({"dropout_p", "dropout"})
"""The arguments with which fused attention and recurrent layers take their dropout."""
_CHOICES = frozenset({"randperm", "multinomial"})
"""These stay random. A permutation is how samples are mixed, which the check must notice."""
_WITH_KINKS = "relu", "leaky_relu", "hardtanh", "hardswish", "threshold", "max_pool"
_TYPICAL_DRAW = 0.5
"""It lies in the range of a uniform draw, and is no zero, which would hide a normal one."""


class ConstantNoise(TorchDispatchMode):
    """Replaces each random tensor by a constant, so that dropout keeps everything. It also counts the operators.

    Attributes:
        has_16_bits: Whether an operator has returned a 16-bit float.
        has_kinks: Whether an activation or a pooling has a derivative that jumps.
        num_rows_summed: The rows of all matrices down which a running total was taken.
    """

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = OperatorCounts()
        self.has_16_bits = False
        self.has_kinks = False
        self.num_rows_summed = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not hasattr(func, "overloadpacket"):  # a higher-order operator, such as flex attention
            return func(*args, **kwargs)
        name = func.overloadpacket.__name__
        is_random = torch.Tag.nondeterministic_seeded in func.tags and name not in _CHOICES
        result = _without_noise(func, name, args, kwargs) if is_random else func(*args, **kwargs)
        is_new = not any(returned.alias_info for returned in schema_of(func).returns)
        made = [leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)] if is_new else []
        self.counts.add(name, args, made)
        self.has_16_bits |= any(tensor.dtype in HALVES for tensor in made)
        self.has_kinks |= name.startswith(_WITH_KINKS)
        if name == "cumsum":
            self.num_rows_summed += _num_rows_summed(*args[:2])
        return result


class RepeatableNoise(ConstantNoise):
    """Also makes each permutation the same in every run, however many numbers dropout has drawn before it."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not hasattr(func, "overloadpacket") or func.overloadpacket.__name__ not in _CHOICES:
            return super().__torch_dispatch__(func, types, args, kwargs)
        kwargs = kwargs or {}
        device = args[0].device if isinstance(args[0], Tensor) else kwargs.get("device", "cpu")
        return func.overloadpacket(*args, **{**kwargs, "generator": torch.Generator(device).manual_seed(0)})


def _num_rows_summed(tensor: Tensor, dim: int) -> int:
    """Count the rows of a ``cumsum`` down a matrix. One along a vector mostly turns lengths into offsets."""
    is_down_matrix = tensor.dim() > 1 and dim % tensor.dim() == 0
    return len(tensor) if is_down_matrix else 0


def _without_noise(func: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    if name == "native_dropout":
        return args[0].clone(), torch.ones_like(args[0], dtype=torch.bool)
    parameters = [argument.name for argument in schema_of(func).arguments]
    if not _RATES.isdisjoint(parameters):
        args = [0.0 if parameter in _RATES else value for parameter, value in zip(parameters, args, strict=False)]
        return func(*args, **{key: 0.0 if key in _RATES else value for key, value in kwargs.items()})
    result = func(*args, **kwargs)
    if not isinstance(result, Tensor):
        return result
    if name.startswith("bernoulli"):
        return result.fill_(1)
    if result.is_floating_point():
        return result.fill_(_TYPICAL_DRAW)
    given = dict(zip(parameters, args, strict=False)) | kwargs
    lowest: Any = given.get("low", given.get("from", 0))
    return result.fill_(lowest)
