"""Decides from the coefficients of the loss's terms whether microbatches add up to the whole batch.

1. They do if, for every term, a microbatch's share times its coefficient is the whole batch's coefficient.
2. The gradient check reads the whole batch's coefficients and learns a `Form`. It writes each as a *scale* over the
   microbatch's count, or as the scale alone for a term that the count does not divide, such as a penalty.
3. Later batches never run whole. So all microbatches of a batch must have the same scales, and those must be the
   form's, or differ from them in a way that a check has confirmed.

For example, a mean over 40 tokens has the coefficient 1/40. Microbatches of 30 and 10 tokens have 1/30 and 1/10, which
the shares 3/4 and 1/4 turn into 1/40. Each has the scale 1. A second term that is a mean over samples would need other
shares, unless the samples happen to be divided 3 to 1 as well.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from wavelet.decisions.refusal import Code, Mismatch, Refused, Scope
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.terms import OPAQUE, PARAMETERS, Term, Terms
from wavelet.optimizations.microbatches.weighting import DIVISOR, SUM, all_shares, count_of

_CHANGED = "the loss has changed since it was checked, and"
DIFFERENT_DIVISORS = "the terms of the loss have different divisors, or a factor that depends on the batch"
_MAX_GROWTH = 8
"""How much a term whose weight follows a schedule may gain on the others before it is checked again. A term that was
small at the check could hide an error there; a lower limit finds that sooner, and costs more checks."""
_CHANGE_BETWEEN_CHECKS = 1e-4
"""The relative difference above which the scales of two checks count as changed, rather than just rounded."""
_ROUNDING_MARGIN = 5
"""How many times its rounding a scale may differ from the checked one before it asks for a check. With the default
rounding that is `_CHANGE_BETWEEN_CHECKS`, so that the check confirms the change that has caused it."""


class Form(NamedTuple):
    """The terms of a loss whose microbatches add up. Checkpoints store the fields in this order.

    Args:
        weighting: The name of the weighting that gives a microbatch's count, such as its number of labels.
        counted: Whether each term's coefficient is its scale divided by the count, rather than the scale itself.
        scales: Each term's scale at the last check.
        ones: The number of each term's divisors that are the constant 1.
        per_sample: Whether the terms are read as those of a loss that loops over its samples; see `read_terms`.
        counts_samples: Whether a term may be divided by one in a microbatch of one sample.
        rescales: Whether a check has confirmed that the scales may change together.
        reweighs: Whether a check has confirmed that the scales may change relative to each other.
    """

    weighting: str
    kinds: list[str]
    counted: list[bool]
    scales: list[float]
    ones: list[int]
    per_sample: bool = False
    counts_samples: bool = False
    rescales: bool = False
    reweighs: bool = False


def require_same_terms(whole: Terms, parts: Sequence[Terms], *, is_trimmed: bool) -> None:
    """Raise `Mismatch` unless the parts divide the elements of the whole batch's terms among them.

    ``is_trimmed`` says that the parts have lost padding, so that together they may have fewer elements.
    """
    if any(part.kinds != whole.kinds for part in parts):
        raise Mismatch(Code.TERMS, "the loss has other terms in a microbatch than in the whole batch")

    # A statistic of the batch is computed once in each part, and so more often than in the whole batch.
    is_divided = sum(part.hidden for part in parts) == whole.hidden
    for term, *part_terms in zip(whole.terms, *(part.terms for part in parts), strict=True):
        if not _elements_add_up(term, part_terms, is_trimmed=is_trimmed):
            is_divided = False
    if not is_divided:
        text = "a term of the loss is computed from statistics of the whole batch, not from single samples"
        raise Mismatch(Code.BATCH_STATISTICS, text)


def _elements_add_up(whole: Term, parts: Sequence[Term], *, is_trimmed: bool) -> bool:
    """Whether the parts sum as many elements as the whole batch, as far as known. A sum over pairs does not."""
    if not whole.uses_samples or whole.elements is None:
        return True
    if any(part.elements is None for part in parts):
        return True
    num_elements = sum(part.elements or 0 for part in parts)
    if is_trimmed:  # the elements at trimmed padding are gone
        return num_elements <= whole.elements
    return num_elements == whole.elements


def matching_forms(whole: Terms, parts: Sequence[Result]) -> dict[str, Form]:
    """Return the form of the loss under each weighting that gives every term the whole batch's coefficient."""
    forms = {}
    for weighting, shares in all_shares(parts).items():
        weighted_parts = [(share, part) for share, part in zip(shares, parts, strict=True) if share]
        form = _form_under(weighting, whole, weighted_parts)
        if form is not None:
            forms[weighting] = form
    return forms


def _form_under(weighting: str, whole: Terms, weighted_parts: Sequence[tuple[float, Result]]) -> Form | None:
    """Return the form of the loss if the parts add up with these shares, none of which is zero."""
    counted = []
    for index, term in enumerate(whole.terms):
        weighted_terms = [(share, _terms(part)[index]) for share, part in weighted_parts]
        is_counted = _is_counted(term, weighted_terms, weighting)
        if is_counted is None:
            return None
        counted.append(is_counted)

    parts = [part for _, part in weighted_parts]
    ones = [0 if weighting == SUM else term.python_ones for term in whole.terms]
    form = Form(weighting, whole.kinds, counted, _scales(parts[0], weighting, counted), ones)
    single_samples = [part for part in parts if len(part.microbatch.rows) == 1]
    counts_samples = weighting == DIVISOR or any(_may_be_clamped(form, part) for part in single_samples)
    return form._replace(counts_samples=counts_samples)


def updated_form(old: Form | None, new: Form) -> Form:
    """Return ``new``, with the changes of scale that a comparison with an earlier check's form confirms.

    ``old`` is the form that the earlier check found, or None if there is no such form.
    """
    if old is None or old.kinds != new.kinds:
        return new
    is_comparable = old.weighting == new.weighting and old.counted == new.counted
    is_rescaled = is_comparable and _is_rescaled(old.scales, new.scales, _CHANGE_BETWEEN_CHECKS)
    is_reweighed = is_comparable and _is_reweighed(old.scales, new.scales, _CHANGE_BETWEEN_CHECKS)
    return new._replace(
        counts_samples=old.counts_samples or new.counts_samples,
        rescales=old.rescales or is_rescaled,
        reweighs=old.reweighs or is_reweighed,
    )


class Coefficients:
    """Verifies the microbatches of one batch, each after its forward.

    Args:
        form: The terms and scales that the gradient check has found, which each microbatch's loss must have too.
    """

    def __init__(self, form: Form) -> None:
        self._form = form
        self._first_scales: list[float] | None = None  # the scales of the first microbatch that has targets

    def verify(self, result: Result) -> None:
        """Raise `Refused` unless this microbatch is known to add up with the others."""
        assert result.terms is not None
        form = self._form
        terms = result.terms.terms
        count = count_of(result, form.weighting)
        if count is None:
            raise Refused(Code.LOSS_CHANGED, f"{_CHANGED} no longer tells what it is a mean over")
        if self._is_compiled_loss(result.terms):
            return
        if result.terms.kinds != form.kinds:
            raise Refused(Code.LOSS_CHANGED, f"{_CHANGED} now has other terms")
        if not count:
            # Its share is zero, so whatever it adds to the whole batch's loss would be lost.
            if not all(map(_is_empty, terms)) and float(result.loss) != 0:
                raise Refused(Code.NO_TARGETS, "a microbatch without targets still adds to the loss")
            return

        scales = _scales(result, form.weighting, form.counted)
        rounding = max(term.rounding for term in terms)
        if self._first_scales is None:
            self._require_checked(scales, _ROUNDING_MARGIN * rounding)
            self._first_scales = scales
        if not _are_close(scales, self._first_scales, rounding):
            raise Refused(Code.TERMS, DIFFERENT_DIVISORS)
        # A loss that divides by ``count.clamp(min=1)`` shows the same divisor for no targets as for one.
        if _may_be_clamped(form, result) and not self._has_one_item(result, count):
            text = "a microbatch's loss is divided by one, which may stand for a count of zero"
            raise Refused(Code.NO_TARGETS, text, scope=Scope.THIS_BATCH)

    def _is_compiled_loss(self, terms: Terms) -> bool:
        """Whether the only checked term now shows as one fused node, as the check runs a compiled loss uncompiled."""
        form = self._form
        has_become_opaque = terms.kinds == [OPAQUE] and form.kinds != [OPAQUE]
        needs_divisor = form.weighting == DIVISOR
        return has_become_opaque and len(form.kinds) == 1 and not needs_divisor

    def _require_checked(self, scales: list[float], rounding: float) -> None:
        """Raise unless the scales are the checked ones, or have changed in a way that a check has confirmed."""
        form = self._form
        if not all(map(math.isfinite, scales)):
            raise Refused(Code.TERMS, DIFFERENT_DIVISORS)
        if _is_reweighed(form.scales, scales, rounding):
            is_confirmed = form.reweighs and not _has_outgrown(form.scales, scales)
            if not is_confirmed:
                raise Refused(Code.LOSS_CHANGED, f"{_CHANGED} now weighs its terms differently")
        if _is_rescaled(form.scales, scales, rounding) and not form.rescales:
            raise Refused(Code.LOSS_RESCALED, f"{_CHANGED} now has another factor")

    def _has_one_item(self, result: Result, count: float) -> bool:
        """Whether a count that is known apart from the divisor confirms that a divisor of one is a true count."""
        if self._form.weighting in (SUM, DIVISOR) or count != 1:
            return False
        terms = [term for term in _terms(result) if term.uses_samples]
        may_be_length = not any(term.ones for term in terms)  # a tensor divisor would count something in the data
        if len(result.microbatch.rows) == 1 and may_be_length:
            return all(term.elements != 0 for term in terms)
        # A sum of nothing would be zero, but another term could hide that.
        return len(self._form.kinds) == 1 and float(result.loss) != 0


def _terms(result: Result) -> list[Term]:
    assert result.terms is not None
    return result.terms.terms


def _is_counted(whole: Term, parts: Sequence[tuple[float, Term]], weighting: str) -> bool | None:
    """Say how a term adds up, given each part's share and its version of the term.

    Returns:
        True if the coefficient follows the shares, False if it is the same everywhere, and None if neither adds up.
    """
    expected = whole.coefficient
    rounding = max([whole.rounding, *(term.rounding for _, term in parts)])
    follows_shares = all(math.isclose(share * term.coefficient, expected, rel_tol=rounding) for share, term in parts)
    is_active_penalty = whole.kind == PARAMETERS and whole.factor != 0
    if follows_shares and not is_active_penalty:
        return True

    # A penalty counts once if the shares add up to one. A fused loss has a divisor of its own, which values must show.
    may_be_constant = whole.kind == OPAQUE or (whole.kind == PARAMETERS and weighting != SUM)
    is_constant = all(math.isclose(term.coefficient, expected, rel_tol=rounding) for _, term in parts)
    if may_be_constant and is_constant:
        return False
    return None


def _scales(result: Result, weighting: str, counted: Sequence[bool]) -> list[float]:
    """Return each term's coefficient without the division by the microbatch's count."""
    count = count_of(result, weighting) or 0.0
    return [
        term.coefficient * count if is_counted else term.coefficient
        for term, is_counted in zip(_terms(result), counted, strict=True)
    ]


def _largest(scales: Sequence[float]) -> float:
    return max(map(abs, scales), default=0.0)


def _proportions(scales: Sequence[float]) -> list[float]:
    """Return the scales relative to the largest one."""
    largest = _largest(scales) or 1.0
    return [scale / largest for scale in scales]


def _are_close(first: Sequence[float], second: Sequence[float], rounding: float) -> bool:
    return all(math.isclose(*pair, rel_tol=rounding) for pair in zip(first, second, strict=True))


def _is_rescaled(old: Sequence[float], new: Sequence[float], rounding: float) -> bool:
    """Whether the largest scale has changed."""
    return not math.isclose(_largest(old), _largest(new), rel_tol=rounding)


def _is_reweighed(old: Sequence[float], new: Sequence[float], rounding: float) -> bool:
    """Whether the proportions between the scales have changed."""
    return not _are_close(_proportions(old), _proportions(new), rounding)


def _has_outgrown(old: Sequence[float], new: Sequence[float]) -> bool:
    """Whether a term has gained so much on the others that the last check says too little about it."""
    proportions = zip(_proportions(old), _proportions(new), strict=True)
    return any(abs(now) > _MAX_GROWTH * abs(then) for then, now in proportions)


def _may_be_clamped(form: Form, result: Result) -> bool:
    """Whether a term has more divisors equal to 1 than the loss's constants explain, as from a clamped count."""
    for term, constant_ones in zip(_terms(result), form.ones, strict=True):
        if term.uses_samples and term.ones + term.python_ones > constant_ones:
            return True
    return False


def _is_empty(term: Term) -> bool:
    """Whether a term may appear in a microbatch without targets: nothing shows that it sums any of its samples."""
    if not term.uses_samples or term.kind == OPAQUE:
        return True
    return term.divisor == 0 or term.elements == 0
