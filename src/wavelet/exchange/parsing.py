"""Reads an exchange from text such as ``LocalSGD(period=8)``. Nothing is evaluated."""

import ast
import functools
import inspect
import unicodedata
from typing import Any

from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.algorithms.biased import BiasedLocalSGD
from wavelet.exchange.algorithms.bmuf import BMUF
from wavelet.exchange.algorithms.celgc import CELGC
from wavelet.exchange.algorithms.diloco import DiLoCo
from wavelet.exchange.algorithms.dream_ddp import DreamDDP
from wavelet.exchange.algorithms.easgd import EASGD
from wavelet.exchange.algorithms.gossip import Gossip
from wavelet.exchange.algorithms.parzen import ParzenSGD
from wavelet.exchange.algorithms.private import PrivateGossip
from wavelet.exchange.algorithms.server import ParameterServer
from wavelet.exchange.algorithms.ssd_sgd import SSDSGD
from wavelet.exchange.algorithms.strategy import LocalSGD
from wavelet.exchange.choice import Choice

KINDS: tuple[type[Choice], ...] = (
    AllReduce,
    BiasedLocalSGD,
    BMUF,
    CELGC,
    DiLoCo,
    DreamDDP,
    EASGD,
    Gossip,
    LocalSGD,
    ParameterServer,
    ParzenSGD,
    PrivateGossip,
    SSDSGD,
)
MAX_LENGTH = 10_000
_EXAMPLE = "'LocalSGD(period=8)'"
_WORDS = {"true": True, "false": False, "none": None, "inf": float("inf")}


def choice_of(text: str) -> functools.partial[Choice]:
    """Return a function that creates the exchange which ``text`` names, such as ``LocalSGD(period=8)``.

    Letter case does not matter, and words need no quotes: ``localsgd(8, compress=int8)``.

    Raises:
        ValueError: The name or an argument is unknown, or the text is not one call with plain values.
    """
    if len(text) > MAX_LENGTH:
        raise ValueError(f"{text[:20]}… is too long: an exchange has at most {MAX_LENGTH:,} characters")
    name, bracket, rest = unicodedata.normalize("NFKC", text).strip().lower().partition("(")
    kind = next((cls for cls in KINDS if cls.__name__.lower() == name.strip()), None)
    if kind is None:
        names = ", ".join(cls.__name__ for cls in KINDS)
        raise ValueError(f"{text} is not known: give one of {names}, as {_EXAMPLE}")
    try:
        positional, named = _arguments(f"call({rest}" if bracket else "call()")
        inspect.signature(kind.__init__).bind_partial(None, *positional, **named)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{text} makes no sense: {error}") from None
    return functools.partial(kind, *positional, **named)


def complete_choice_of(text: str) -> functools.partial[Choice]:
    """Like `choice_of`, but also raise a ValueError if a required argument is missing."""
    make = choice_of(text)
    try:
        inspect.signature(make.func).bind(*make.args, **make.keywords)
    except TypeError as error:
        raise ValueError(f"{text} makes no sense: {error}") from None
    return make


def _arguments(source: str) -> tuple[list[Any], dict[str, Any]]:
    try:
        call = ast.parse(source, mode="eval").body
    except SyntaxError, ValueError, RecursionError, MemoryError:
        call = None
    if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
        raise ValueError(f"give one name with its arguments in one pair of brackets, as {_EXAMPLE}")
    named = {keyword.arg: _value(keyword.value, source) for keyword in call.keywords if keyword.arg}
    if len(named) < len(call.keywords):
        raise ValueError("give each argument once, as name=value")
    return [_value(argument, source) for argument in call.args], named


def _value(node: ast.expr, source: str) -> Any:
    if isinstance(node, ast.Name):
        return _WORDS.get(node.id, node.id)
    try:
        return ast.literal_eval(node)
    except TypeError, ValueError, RecursionError:
        raise ValueError(f"{ast.get_source_segment(source, node)} is not a number, a word or a list") from None
