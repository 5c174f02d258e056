"""Each reason for which a module does not run as microbatches.

The planner of a budget takes seconds to measure a model, so these tests make the run that it would choose.
"""

import random
from contextlib import contextmanager, suppress

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from tests.support.texts import assert_close, gradients
from wavelet import BudgetWarning
from wavelet.devices import make_device
from wavelet.engine.runner.caches import CacheIsRead
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.modules import InsideModules, PlanAgain
from wavelet.engine.runner.model import Model
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.microbatches.split import SplitRequest
from wavelet.waves.executor import Executor

SAMPLES, WIDTH = 12, 3
UNCHECKED = 5
"""A sample that the check does not take."""
TIMEOUT = 60


class Encoder(nn.Module):
    """``finish`` gets the module, its features and its arguments, and returns its result."""

    def __init__(self, finish=lambda encoder, features, *arguments: features):
        super().__init__()
        torch.manual_seed(0)
        self.widen = nn.Linear(WIDTH, 16 * WIDTH)
        self.narrow = nn.Linear(16 * WIDTH, WIDTH)
        self.finish = finish

    def forward(self, inputs, *others):
        return self.finish(self, self.narrow(self.widen(inputs).tanh()), inputs, *others)


def samples():
    """The first feature of each is its number."""
    inputs = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(0))
    inputs[:, 0] = torch.arange(SAMPLES)
    return inputs


def has_unchecked(inputs):
    return bool((inputs[:, 0] == UNCHECKED).any())


_histories = []


@contextmanager
def replanned(reason="", error=PlanAgain):
    """The last run refuses the encoder for this reason, and ends with this error."""
    with pytest.raises(error):
        yield
    assert reason in _histories.pop().refused[""]


@contextmanager
def in_microbatches(encoder, known=None, **options):
    """Yield what runs the encoder as three microbatches, and asks for a new plan if it must not."""
    cpu = torch.device("cpu")
    model = Model(encoder, torch.optim.SGD(encoder.parameters()), compile=False)
    request = SplitRequest(3, min_count=1, trims=True, skips=False, overlaps=False, padding_ids=[0], arithmetic=None)
    executor, history = Executor(cpu, TIMEOUT), known or ModuleHistory()
    _histories[:] = [history]
    options = {"may_stop": True, **options}
    try:
        yield InsideModules(
            model, make_device(cpu, 1), executor, RehearsalClock(), TIMEOUT, history, request, 2**30, **options
        )
    finally:
        executor.close()


def contrast(features):
    return (features @ features.T).logsumexp(1).mean()


def usual_loss(encoder):
    result = encoder(samples())
    return contrast(result[0] if isinstance(result, tuple) else result)


def run_inside(encoder, loss=usual_loss, known=None, **options):
    with in_microbatches(encoder, known, **options) as inside:
        with inside.forward():
            value = loss(encoder)
        value.backward()
    return inside


def test_an_independent_module_runs_as_microbatches():
    encoder = Encoder()
    assert run_inside(encoder).describe() == "the model"
    found = gradients(encoder)
    usual_loss(encoder).backward()
    assert_close(found, gradients(encoder))


def keeping_features(encoder, features, inputs):
    encoder.kept = features.detach()
    return features


def with_a_rare_write_to_its_inputs(encoder, features, inputs):
    if has_unchecked(inputs):
        inputs.mul_(1)
    return features


def rarely(change):
    return lambda encoder, features, inputs: change(features) if has_unchecked(inputs) else features


REFUSED_MODULES = {
    "coupled outputs": (lambda encoder, features, inputs: features + inputs.mean(0), "depend on the other samples"),
    "coupled gradient": (
        lambda encoder, features, inputs: features + (features - features.detach()) * inputs.mean(0),
        "depend on the other samples",
    ),
    "no rows": (lambda encoder, features, inputs: encoder.narrow.bias * 1, "returns nothing for each sample"),
    "entry for each sample": (lambda encoder, features, inputs: features.unbind(), "another structure for fewer"),
    "pairs": (lambda encoder, features, inputs: (features, inputs @ inputs.T), "cannot be put together"),
    "statistic": (
        lambda encoder, features, inputs: (features, torch.tensor(has_unchecked(inputs))),
        "returns a value for the whole batch",
    ),
    "attribute": (keeping_features, "its forward changes 'kept'"),
    "rare write": (with_a_rare_write_to_its_inputs, "it changes its arguments"),
    "rare structure": (rarely(lambda features: {"features": features}), "another structure for other samples"),
    "rare dtype": (rarely(lambda features: features.double()), "other shapes than in the check"),
}


@pytest.mark.parametrize("case", REFUSED_MODULES)
def test_a_module_is_refused(case):
    finish, reason = REFUSED_MODULES[case]
    with replanned(reason):
        run_inside(Encoder(finish))


def test_a_module_that_changes_its_state_is_refused_before_it_is_measured():
    sizes = []

    def finish(encoder, features, inputs):
        sizes.append(has_unchecked(inputs))
        return keeping_features(encoder, features, inputs)

    with replanned():
        run_inside(Encoder(finish))
    assert not any(sizes)


def test_a_module_may_not_use_a_graph_that_is_none_of_its_arguments():
    encoder = Encoder(lambda encoder, features, inputs: features * (factor if has_unchecked(inputs) else 1))
    factor = encoder.narrow.bias * 2
    with replanned("a tensor with a gradient that is none of its arguments"):
        run_inside(encoder)


def test_batch_norm_and_hooks_inside_a_module_get_the_whole_batch():
    with_norm, with_hook = Encoder(), Encoder()
    with_norm.norm = nn.BatchNorm1d(WIDTH)
    with_hook.widen.register_forward_hook(lambda *_: None)
    with replanned("BatchNorm uses the statistics of the whole batch"):
        run_inside(with_norm)
    with replanned("a hook inside it expects the whole batch"):
        run_inside(with_hook)


@pytest.mark.parametrize(
    ("argument", "reason"),
    [(object(), "which cannot be split"), ([1] * SAMPLES, "a list that may have an entry for each sample")],
    ids=["object", "list"],
)
def test_an_argument_that_may_hold_samples_is_not_shared_by_the_microbatches(argument, reason):
    with replanned(reason):
        run_inside(Encoder(), lambda encoder: contrast(encoder(samples(), argument)))


def changing_the_inputs(encoder):
    features = encoder(inputs := samples())
    inputs.mul_(2)
    return contrast(features)


def with_a_gradient_penalty(encoder):
    value = usual_loss(encoder)
    return value + torch.autograd.grad(value, encoder.widen.weight, create_graph=True)[0].norm()


def replaying(encoder):
    value = usual_loss(encoder)
    torch.set_rng_state(torch.get_rng_state())
    return value


def catching_the_refusal(encoder):
    value = encoder.narrow.bias.sum()
    with suppress(Exception):
        value = value + contrast(encoder(samples(), object()))
    return value


REFUSED_LOSSES = {
    "changed inputs": (changing_the_inputs, "the loss changes its arguments after the call"),
    "gradient penalty": (with_a_gradient_penalty, "the loss takes gradients through it"),
    "replay": (replaying, "restores the random state"),
    "caught refusal": (catching_the_refusal, "which cannot be split"),
}


@pytest.mark.parametrize("case", REFUSED_LOSSES)
def test_a_loss_is_refused(case):
    loss, reason = REFUSED_LOSSES[case]
    with replanned(reason, RuntimeError if case == "changed inputs" else PlanAgain):  # a backward cannot begin again
        run_inside(Encoder(), loss)


def test_a_module_runs_whole_with_a_warning_where_other_ranks_wait():
    encoder = Encoder(REFUSED_MODULES["coupled outputs"][0])
    with pytest.warns(BudgetWarning, match="may exceed the budget: the model runs whole"):
        assert not run_inside(encoder, may_stop=False).ran
    found = gradients(encoder)
    usual_loss(encoder).backward()
    assert_close(found, gradients(encoder))


def test_a_refusal_stops_the_loss_at_once():
    def loss(encoder):
        features = encoder(samples(), object())
        continued.append(True)
        return contrast(features)

    continued = []
    with replanned():
        run_inside(Encoder(), loss)
    assert not continued


def test_a_write_to_outputs_that_share_their_memory_is_refused():
    def loss(encoder):
        features, view = encoder(samples())
        features.add_(1)
        return contrast(view)

    with replanned("writes to an output that shares its memory"):
        run_inside(Encoder(lambda encoder, features, inputs: (features, features[:, :2])), loss)


def test_an_activation_that_leaves_the_module_on_the_side_is_refused():
    def finish(encoder, features, inputs):
        kept.append(features)
        return features * 2

    def loss(encoder):
        return usual_loss(encoder) + kept[-1].sum()

    kept = []
    with pytest.raises(Exception, match="an activation that no module has returned"):
        run_inside(Encoder(finish), loss)


def test_a_forward_that_gives_another_result_the_second_time_is_refused():
    draw = random.Random(0)
    encoder = Encoder(lambda encoder, features, inputs: features * (1 + draw.random() * has_unchecked(inputs)))
    with replanned("another result when it is repeated", RuntimeError):
        run_inside(encoder)


def test_a_recomputation_has_the_masks_and_attributes_of_its_call():
    def finish(encoder, features, inputs):
        return F.dropout(features, 0.5) * encoder.factor

    def loss(encoder):
        encoder.factor = 1
        features = encoder(samples())
        encoder.factor = 3
        kept.append(features != 0)
        return features.sum()

    encoder, kept = Encoder(finish), []
    assert run_inside(encoder, loss).ran
    torch.testing.assert_close(encoder.narrow.bias.grad, kept[0].sum(0) / 0.5)


def reading_padding(encoder):
    mask = torch.arange(SAMPLES + 3) < torch.arange(3, SAMPLES + 3)[:, None]
    return encoder(torch.ones(*mask.shape, WIDTH) * mask[..., None], mask).square().mean()


def test_padding_stays_unless_a_measurement_has_shown_that_the_loss_does_not_read_it():
    encoder = Encoder()
    assert not run_inside(encoder, reading_padding).schedule().trimmed
    found = gradients(encoder)
    reading_padding(encoder).backward()
    assert_close(found, gradients(encoder))


def test_a_gradient_that_begins_to_reach_trimmed_padding_raises():
    with replanned("has begun to read its outputs at the padding", RuntimeError):
        run_inside(Encoder(), reading_padding, ModuleHistory(is_padding_read=False))


class TinyCache:
    keys = None


def caching(encoder, features, inputs, cache):
    cache.keys = features.detach()
    return features


def reading_the_cache(encoder):
    features = encoder(samples(), cache := TinyCache())
    return contrast(features + cache.keys)


def test_a_cache_that_microbatches_have_dropped_cannot_be_read():
    with pytest.raises(CacheIsRead):
        run_inside(Encoder(caching), reading_the_cache)


def test_a_module_whose_cache_the_loss_reads_is_refused():
    with replanned("the loss reads its key-value cache"):
        run_inside(Encoder(caching), reading_the_cache, keeps_caches=True)


def test_a_module_that_fills_a_dict_before_its_cache_is_refused():
    """The cache is found by its place among the arguments, which the new entry moves."""

    def finish(encoder, features, inputs, filled, cache):
        filled["features"] = features
        return filled

    with replanned("it changes its arguments"):
        run_inside(Encoder(finish), lambda encoder: contrast(encoder(samples(), {}, TinyCache())["features"]))
