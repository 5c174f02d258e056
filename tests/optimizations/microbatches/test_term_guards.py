"""Each reason for which a microbatch's terms or outputs fail its verification.

A new check follows such a failure and replaces the reason, so these tests call the verification itself.
"""

import math

import pytest
import torch

from wavelet.decisions.refusal import Refused
from wavelet.exchange.counts import REPORTED, SAMPLES
from wavelet.model.graph import Graph
from wavelet.optimizations.microbatches.coefficients import Coefficients, matching_forms
from wavelet.optimizations.microbatches.merging import merge_outputs
from wavelet.optimizations.microbatches.microbatch import Microbatch, Result
from wavelet.optimizations.microbatches.terms import read_terms

SIZE = 4
"""The samples of a microbatch."""


def result_of(reduce, samples=SIZE, *, reported=None, outputs=None):
    """Return what a forward leaves, given how it reduces the losses of its samples."""
    losses = torch.ones(samples, requires_grad=True).sin()
    loss = reduce(losses)
    microbatch = Microbatch(None, list(range(samples)), {SAMPLES: float(samples)})
    return Result(microbatch, loss.detach(), reported, outputs or {}, read_terms(loss, Graph(loss)))


def form_of(reduce, weighting=SAMPLES):
    """Return what a check learns from two microbatches."""
    whole = result_of(reduce, 2 * SIZE, reported=2 * SIZE)
    return matching_forms(whole.terms, [result_of(reduce, reported=SIZE)] * 2)[weighting]


def two_means(weight):
    return lambda losses: losses.mean() + weight * losses.cos().mean()


def test_a_microbatch_like_the_checked_ones_passes_until_one_has_another_divisor():
    coefficients = Coefficients(form_of(torch.mean))
    coefficients.verify(result_of(torch.mean))
    with pytest.raises(Refused, match="different divisors"):
        coefficients.verify(result_of(lambda losses: losses.sum() / 7))


def test_a_loss_must_go_on_reporting_its_count():
    with pytest.raises(Refused, match="no longer tells what it is a mean over"):
        Coefficients(form_of(torch.mean, REPORTED)).verify(result_of(torch.mean, reported=None))


def test_a_microbatch_that_counts_for_nothing_must_add_nothing():
    with pytest.raises(Refused, match="without targets still adds to the loss"):
        Coefficients(form_of(torch.mean, REPORTED)).verify(result_of(torch.mean, reported=0))


def test_a_term_may_not_become_another_kind_with_the_same_coefficient():
    def hardest(losses):
        return losses.max() / len(losses)

    with pytest.raises(Refused, match="now has other terms"):
        Coefficients(form_of(torch.mean)).verify(result_of(hardest))


def test_a_factor_must_be_finite_even_if_it_may_change():
    form = form_of(torch.mean)._replace(rescales=True, reweighs=True)
    with pytest.raises(Refused, match="different divisors"):
        Coefficients(form).verify(result_of(lambda losses: losses.mean() * math.inf))


def test_new_weights_of_the_terms_need_a_check():
    with pytest.raises(Refused, match="weighs its terms differently"):
        Coefficients(form_of(two_means(0.01))).verify(result_of(two_means(0.02)))


def test_a_weight_that_follows_a_schedule_needs_a_check_when_it_has_grown_much():
    form = form_of(two_means(0.01))._replace(reweighs=True)
    Coefficients(form).verify(result_of(two_means(0.02)))
    with pytest.raises(Refused, match="weighs its terms differently"):
        Coefficients(form).verify(result_of(two_means(0.5)))


@pytest.mark.parametrize("number", [torch.tensor, int], ids=["tensor", "integer"])
def test_a_divisor_of_one_may_be_a_clamped_count(number):
    form = form_of(lambda losses: losses.sum() / number(len(losses)), REPORTED)
    with pytest.raises(Refused, match="divided by one"):
        Coefficients(form._replace(rescales=True)).verify(
            result_of(lambda losses: losses.sum() / number(1), reported=2)
        )


def test_outputs_must_have_one_structure_in_all_microbatches():
    parts = [result_of(torch.mean, outputs={"counts": dict.fromkeys(keys, 1)}) for keys in ("a", "ab")]
    with pytest.raises(Refused, match="different structure in each microbatch"):
        merge_outputs(parts, {"counts": [["sum"]]})


def test_an_output_is_not_merged_in_one_of_two_ways_that_now_disagree():
    parts = [result_of(torch.mean, outputs={"errors": 1.0})] * 2
    with pytest.raises(Refused, match="could not tell how to put the output 'errors' together"):
        merge_outputs(parts, {"errors": [["same", "sum"]]})
