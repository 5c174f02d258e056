"""Shows the engine's options to ``LightningCLI``, which makes its flags from the signature of a strategy."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Collection
from inspect import Parameter
from typing import Any, Literal, Union

from wavelet.engine import Wavelet
from wavelet.integrations.evaluation import OPTION

_TYPES = {"bool": bool, "int": int, "str": str, "Literal['auto']": Literal["auto"], "None": type(None)}
"""The types that a command line can express, by their text in an annotation.

``LightningCLI`` passes each default on. So ``timeout``, the only float, is left out, since its default is Lightning's.
"""


def declare_options(constructor: Callable[..., None], *, without: Collection[str]) -> None:
    """Name the engine's options in the signature of a constructor that ends in ``**options``."""
    declared = [Parameter(OPTION, Parameter.KEYWORD_ONLY, default=True, annotation=bool)]
    for option in inspect.signature(Wavelet, annotation_format=Format.STRING).parameters.values():
        alternatives = option.annotation.split(" | ")
        types = tuple(kind for text, kind in _TYPES.items() if text in alternatives)
        can_be_spelled = any(kind is not type(None) for kind in types)
        if option.kind is Parameter.KEYWORD_ONLY and can_be_spelled and option.name not in without:
            union: Any = Union
            declared.append(option.replace(annotation=union[types]))
    signature = inspect.signature(constructor)
    *leading, other_options = signature.parameters.values()
    vars(constructor)["__signature__"] = signature.replace(parameters=[*leading, *declared, other_options])
