"""Each reason for which a module does not run as microbatches.

The planner of a budget takes seconds to measure a model, so these tests make the attempt that it would choose.
"""

import random
from contextlib import contextmanager, suppress

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from tests.support.texts import assert_close, gradients
from wavelet.decisions.refusal import Code, Feature, Refused
from wavelet.devices import make_device
from wavelet.engine.runner.inside import independence
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.engine.runner.model import Model
from wavelet.optimizations.microbatches.split import SplitRequest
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


def replanned(reason=None):
    return pytest.raises(Refused, match=reason, check=lambda error: error.refusal.feature is Feature.PLAN)


@contextmanager
def attempting(encoder, known=None, **options):
    """Yield an attempt that runs the encoder as three microbatches, and asks for a new plan if it must not."""
    cpu = torch.device("cpu")
    model = Model(encoder, torch.optim.SGD(encoder.parameters()), compile=False)
    request = SplitRequest(count=3, min_count=1, trim=True, threads=1, overlaps=False, padding_ids=[0], sides_of=None)
    executor = Executor(cpu, TIMEOUT)
    try:
        yield InsideModules(
            model, make_device(cpu, 1), executor, TIMEOUT, known or ModuleHistory(), request, 2**30, **options
        )
    finally:
        executor.close()


def contrast(features):
    return (features @ features.T).logsumexp(1).mean()


def usual_loss(encoder):
    result = encoder(samples())
    return contrast(result[0] if isinstance(result, tuple) else result)


def run_inside(encoder, loss=usual_loss, known=None, **options):
    with attempting(encoder, known, **options) as attempt:
        with attempt.forward(None, ()):
            value = loss(encoder)
        value.backward()
        attempt.verify()
    return attempt


def test_an_independent_module_runs_as_microbatches():
    encoder = Encoder()
    assert run_inside(encoder).describe() == "the model"
    found = gradients(encoder)
    usual_loss(encoder).backward()
    assert_close(found, gradients(encoder))


def keeping_features(encoder, features, inputs):
    encoder.kept = features.detach()
    return features


def keeping_rare_features(encoder, features, inputs):
    return keeping_features(encoder, features, inputs) if has_unchecked(inputs) else features


def with_a_caught_side_effect(encoder, features, inputs):
    with suppress(Exception):
        torch.rand((), generator=torch.Generator())
    return features


def with_a_rare_write_to_its_inputs(encoder, features, inputs):
    if has_unchecked(inputs):
        inputs.mul_(1)
    return features


def rarely(change):
    return lambda encoder, features, inputs: change(features) if has_unchecked(inputs) else features


REFUSED_MODULES = {
    "coupled outputs": (lambda encoder, features, inputs: features + inputs.mean(0), "its outputs depend on the other"),
    "coupled gradient": (
        lambda encoder, features, inputs: features + (features - features.detach()) * inputs.mean(0),
        "its gradient depends on the other samples",
    ),
    "no rows": (lambda encoder, features, inputs: encoder.narrow.bias * 1, "returns nothing for each sample"),
    "entry for each sample": (lambda encoder, features, inputs: features.unbind(), "another structure for fewer"),
    "pairs": (lambda encoder, features, inputs: (features, inputs @ inputs.T), "cannot be put together"),
    "statistic": (
        lambda encoder, features, inputs: (features, torch.tensor(has_unchecked(inputs))),
        "returns a value for the whole batch",
    ),
    "attribute": (keeping_features, "the forward changes 'kept'"),
    "caught side effect": (with_a_caught_side_effect, "a random generator of its own"),
    "rare attribute": (keeping_rare_features, "its forward changes 'kept'"),
    "rare write": (with_a_rare_write_to_its_inputs, "it changes its arguments"),
    "rare structure": (rarely(lambda features: {"features": features}), "another structure for other samples"),
    "rare dtype": (rarely(lambda features: features.double()), "other shapes than in the check"),
    "rare operator": (rarely(lambda features: features.cumsum(0)), "make it use CumsumBackward0"),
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


@pytest.mark.parametrize("is_rare", [False, True], ids=["always", "rarely"])
def test_a_module_may_not_use_a_graph_that_is_none_of_its_arguments(is_rare):
    def finish(encoder, features, inputs):
        return features * (factor if has_unchecked(inputs) or not is_rare else 1)

    encoder = Encoder(finish)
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
    with replanned(reason):
        run_inside(Encoder(), loss)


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
    with replanned("another result when it is repeated"):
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


def test_padding_of_the_outputs_stays_unless_a_check_of_skipping_has_passed():
    assert not run_inside(Encoder(), reading_padding).is_trimmed


def test_a_gradient_at_trimmed_padding_is_refused(monkeypatch):
    # As when the check of skipping has found that the loss does not read the padding.
    monkeypatch.setattr(independence, "_is_padding_unread", lambda *_: True)
    with replanned("the loss depends on the padding"):
        run_inside(Encoder(), reading_padding)


@pytest.mark.parametrize(("earlier", "width"), [(8, 1), (1, 9)], ids=["after some batches", "for wider samples"])
def test_the_check_is_repeated(earlier, width):
    def loss(encoder):
        return contrast(encoder(samples(), torch.ones(SAMPLES, width if strength else 1)))

    def couple(encoder, features, inputs, _):  # without a new node, and not through a factor of zero
        return features + (inputs.mean(0) if strength else torch.zeros(WIDTH))

    encoder, known = Encoder(couple), ModuleHistory()
    strength = 0
    for _ in range(earlier):
        run_inside(encoder, loss, known)
    strength = 1
    with pytest.warns(UserWarning, match="passed an earlier check"), replanned("other samples"):
        run_inside(encoder, loss, known)


class TinyCache:
    keys = None


def caching(encoder, features, inputs, cache):
    cache.keys = features.detach()
    return features


def reading_the_cache(encoder):
    features = encoder(samples(), cache := TinyCache())
    return contrast(features + cache.keys)


def test_a_cache_that_microbatches_have_dropped_cannot_be_read():
    with pytest.raises(Refused, check=lambda error: error.refusal.code is Code.READS_CACHE):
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
