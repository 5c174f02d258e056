"""Calls torch's public operators on lazy tensors whose entries are all known. Arguments are guessed by their names."""

import inspect

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import get_testing_overrides

from wavelet.tape.operators.rulebook import RULES

from .arguments import Arguments
from .subjects import Subject

_NAMESPACES = {"Tensor": Tensor, "torch": torch, "F": F, "linalg": torch.linalg, "special": torch.special}
_NOT_COMPARABLE = {
    "show an address": "data_ptr const_data_ptr __dlpack__ fbgemm_pack_gemm_matrix_fp16",
    "show the storage": "storage storage_type untyped_storage storage_offset share_memory_ slice_inverse",
    "give uninitialized memory": "resize_ resize_as_ resize resize_as new",
    "need another device or layout": "pin_memory cuda xpu ipu mtia to_mkldnn",
    "have several right results": "geqrf eig eigh svd lstsq",
    "change the graph": "backward",
    "have a dtype that torch cannot compare": "chalf",
    "fail in torch for some strides, or miss writes in their backward": "kron matrix_exp",
    "ask no tensor subclass": "set_",
}
_TENSORS = "other tensor1 tensor2 mat2 target end exponent x y x1 x2 input1 input2 b A B src weight"
_OTHER_ARGUMENTS = {
    **dict.fromkeys(["dim", "dim0", "axis", "start", "dimension"], 0),
    **dict.fromkeys(["dim1", "k", "n", "length", "step", "shifts", "output_size", "kernel_size"], 1),
    **dict.fromkeys(["p", "q", "value", "min", "max", "threshold", "lambd"], 0.5),
    **dict.fromkeys(["chunks", "repeats", "indices_or_sections", "sections"], 2),
    "dims": (0,),
}


def operators_on_known_values():
    """Return a subject for each operator that has no rule, and whose required parameters are all understood."""
    signatures, subjects = get_testing_overrides(), []
    left_out = " ".join(_NOT_COMPARABLE.values()).split()
    for prefix, space in _NAMESPACES.items():
        for name in dir(space):
            operator = getattr(space, name)
            is_public = not name.startswith("_") or (space is Tensor and name.endswith("__"))
            if not is_public or name in left_out or not callable(operator) or operator in RULES:
                continue
            if operator in signatures and (required := _required(signatures[operator])) is not None:
                subjects.append(
                    Subject(
                        f"known:{prefix}.{name}", operator, _generator(required), forms=("known",), may_be_spoiled=False
                    )
                )
    return subjects


def _required(signature):
    """Return the names of the required parameters after the first, or None if one is not understood."""
    parameters = list(inspect.signature(signature).parameters.values())
    names = [parameter.name for parameter in parameters[1:] if parameter.default is parameter.empty]
    are_understood = all(name in _OTHER_ARGUMENTS or name in _TENSORS.split() for name in names)
    return names if parameters and are_understood else None


def _generator(required):
    def generate(draw, operator):
        letters = draw.choice("DD", "DD", "BTD", "BHTD", "D", "1")
        dtype = draw.choice(*[draw.dtype] * 5, torch.long)
        bounds = draw.choice(None, (0.1, 0.9)) if dtype.is_floating_point else (1, 4)
        first = (draw.either if set(required) & set(_TENSORS.split()) else draw.lazy)(letters, dtype, bounds)
        others = [
            _OTHER_ARGUMENTS[name] if name in _OTHER_ARGUMENTS else draw.lazy(letters, dtype, bounds)
            for name in required
        ]
        return Arguments.positional(first, *others)

    return generate
