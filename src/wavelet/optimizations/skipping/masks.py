"""Reads the padding from the mask that a module is called with, where the batch does not show it.

A loss may tokenize its texts, join prompts and completions, or put trained tokens before the embeddings. What it then
passes as ``attention_mask`` is only a hint, since it may also hide a real token whose output the loss reads. So it is
used only if all that it hides at the ends is one and the same token, and only in a call that gets a gradient, which
shows such a read. Features of audio are not equal there, so for them it must hide nothing but the batch's padding.

For example, ``model(input_ids=[[0, 7, 8, 0]], attention_mask=[[0, 1, 1, 0]])`` has two real tokens.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import next_node_number, node_number
from wavelet._utils._torch.interception import without_modes
from wavelet.batch.layouts import MASK, Layout, Padding, without_edge_run
from wavelet.decisions.refusal import Code
from wavelet.model.graph import Graph
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.skipping.lineage import at_start
from wavelet.optimizations.skipping.mirror import Mirror
from wavelet.optimizations.skipping.mode import Rewriting
from wavelet.optimizations.skipping.uses import PaddingUses

_INVERTED_MASK = "src_key_padding_mask"
"""The mask argument of torch's own transformer, which is True at the padding."""


class MaskedTokens(NamedTuple):
    """The ids, embeddings or features that a module is called with, and the mask beside them."""

    tokens: Tensor
    mask: Tensor


class MaskReader:
    """Hooks the modules that take an attention mask, so that one forward skips the padding which their masks show.

    Args:
        mode: The forward's function mode, which is told the padding of the embeddings that a module gets.
        padding: The batch's known padding, which is told the padding of the token ids that a module gets.
        mirror: Has CPU copies of the masks and ids on a GPU, so that reading them needs no wait.
        uses: Gives each new padding a name that is the same in every batch.
        skips_floats: Whether padded sequences of floats are skipped too.
    """

    def __init__(
        self,
        mode: Rewriting,
        padding: Padding,
        mirror: Mirror,
        uses: PaddingUses,
        *,
        skips_floats: bool,
    ) -> None:
        self._skips_floats = skips_floats
        self._mode = mode
        self._padding = padding
        self._mirror = mirror
        self._uses = uses
        self._endings: dict[int, ExitStack] = {}  # what follows each running call, by its module's id

    @contextmanager
    def reading(self, modules: Iterable[nn.Module]) -> Iterator[None]:
        """Surround a forward that may call these modules."""
        with ExitStack() as stack:
            for module in modules:
                stack.enter_context(module.register_forward_pre_hook(self._begin_call, with_kwargs=True))
                stack.enter_context(module.register_forward_hook(self._end_call))
            yield

    def _begin_call(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        if self._mode.is_in_block:  # its recomputation would not find the same padding
            return
        with without_modes():
            given = masked_tokens(module, args, kwargs, skips_floats=self._skips_floats)
            ending = self._endings[id(module)] = ExitStack()
            if given is None:
                return
            if _records_gradient(module, given.tokens) and self._use_mask(given, ending):
                first_node = next_node_number()
                ending.callback(lambda: self._mode.ledger.note_masked_call(range(first_node, next_node_number())))

    def _end_call(self, module: nn.Module, _args: Any, _output: Any) -> None:
        self._padding.end_call()
        if ending := self._endings.pop(id(module), None):
            ending.close()

    def _use_mask(self, given: MaskedTokens, ending: ExitStack) -> bool:
        """Have the call skip by its mask, and return whether that shows other padding than was known."""
        mask = self._mirror.guess(given.mask)
        real = None if mask is None else real_tokens_of(mask)
        if real is None:
            return False
        if given.tokens.is_floating_point():
            return self._adopt_embeddings(given.tokens, real, ending)
        ids = self._mirror.guess(given.tokens)
        return ids is not None and _is_one_token(ids[~real]) and self._padding.note_call(ids, real)

    def _adopt_embeddings(self, embeddings: Tensor, real: Tensor, ending: ExitStack) -> bool:
        """Give a new layout to embeddings that were joined with others, or looked up before their mask was known."""
        name = self._uses.count_input()
        lineage = self._mode.lineage
        known = lineage.layout_of_rows(embeddings)
        if real.all() or (known is not None and len(known.live) < known.size):
            return False
        if self._skips_floats and self._padding.pads_features_like(real):
            self._mode.ledger.note_downsampled_padding(~real)
        elif not (embeddings.is_cpu and _is_one_token(embeddings.detach()[~real])):  # a GPU would make the host wait
            return False
        # Another module may get the same embeddings with another mask, or without a gradient.
        before = lineage.descent(embeddings) or at_start(Layout(torch.ones_like(real), 0), embeddings)
        ending.callback(lineage.mark, embeddings, before)
        vocabulary = sys.maxsize  # so that this layout holds where positions are added
        self._mode.adopt(embeddings, Layout(real, vocabulary, device=embeddings.device, name=name, is_of_batch=True))
        return True


def require_gradient_in_masked_calls(ledger: Ledger, graph: Graph) -> None:
    """Fail if the last forward has skipped by the mask of a call, and then detached that call's result."""
    while ledger.masked_calls:
        nodes = ledger.masked_calls.pop()
        if not any(node_number(node) in nodes for node in graph.nodes):
            text = "the loss detaches the result of a call whose mask it has made (call that under torch.no_grad())"
            ledger.stop(Code.READS_PADDING, text)


def takes_mask(module: nn.Module) -> bool:
    """Whether a module's forward has an argument for an attention mask."""
    names = _argument_names(type(module))  # type: ignore[arg-type]
    return MASK in names or _INVERTED_MASK in names


def masked_tokens(module: nn.Module, args: Any, kwargs: dict[str, Any], *, skips_floats: bool) -> MaskedTokens | None:
    """Return the tokens and the mask of a call; None unless the mask has an entry for each token.

    Features are expected in the first argument, as ids are.
    """
    names = _argument_names(type(module))  # type: ignore[arg-type]
    arguments = dict(zip(names, args, strict=False)) | kwargs
    mask = arguments.get(MASK)
    inverted = arguments.get(_INVERTED_MASK)
    if skips_floats and type(inverted) is Tensor and inverted.dtype == torch.bool:
        mask = ~inverted
    if type(mask) is not Tensor or mask.dim() != 2 or not mask.numel():
        return None
    for name in ("inputs_embeds", "input_ids", names[0]):  # ids under another name come first
        tokens = arguments.get(name)
        if type(tokens) is not Tensor or tokens is mask or tokens.is_nested:
            continue
        are_embeddings = name == "inputs_embeds" or (skips_floats and tokens.is_floating_point())
        grid = tokens.shape[:-1] if are_embeddings else tokens.shape
        if grid == mask.shape and tokens.is_floating_point() == are_embeddings:
            return MaskedTokens(tokens, mask)
    return None


def real_tokens_of(mask: Tensor) -> Tensor | None:
    """Return the tokens from each row's first 1 to its last; None if a row has none, or the mask has other values.

    A zero between them is not padding. It hides a token from attention, whose own output the loss may well read.
    """
    shown = mask == 1
    if not ((shown | (mask == 0)).all() and shown.any(1).all()):
        return None
    return without_edge_run(shown, left=True) & without_edge_run(shown, left=False)


def _is_one_token(hidden: Tensor) -> bool:
    """Whether some ids or embeddings are all equal, as padding is."""
    return bool((hidden == hidden[:1]).all())


def _records_gradient(module: nn.Module, tokens: Tensor) -> bool:
    if not torch.is_grad_enabled():
        return False
    return tokens.requires_grad or any(parameter.requires_grad for parameter in module.parameters())


@lru_cache(maxsize=1024)  # more than any model has classes, and a bound for those that are made at run time
def _argument_names(kind: type[nn.Module]) -> list[str]:
    forward = inspect.getattr_static(kind, "forward")  # a scripted module's forward raises unless it is bound
    return list(inspect.signature(forward).parameters)[1:] if inspect.isfunction(forward) else []
