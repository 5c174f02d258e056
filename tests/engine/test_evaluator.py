"""`wavelet.Evaluator` against the function that it is given, called under ``no_grad``."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, classify, logits, next_token, pooled, texts
from tests.tape.models import BATCH, IDS, MASK, llama
from wavelet.devices.allocator import pool_in_use
from wavelet.tape.lazy.tensor import LazyTensor

pytestmark = pytest.mark.usefixtures("large_models")


def unlabelled(seed, **options):
    return {name: field for name, field in texts(seed, **options).items() if name != "labels"}


def images(seed, size=8):
    return torch.randn(size, 3, 12, 12, generator=torch.Generator().manual_seed(seed))


def convolutional():
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 32, 3), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.ReLU(), nn.Conv2d(32, 32, 3)]
    return nn.Sequential(*layers).eval()


def call(model, batch):
    return model(batch)


def evaluated_like_plain(model, function, batches):
    """Assert that all results are the plain loop's, and return the schedules."""
    schedules, plain = [], copy.deepcopy(model)
    with wavelet.Evaluator(model, function) as evaluator:
        for batch in batches:
            found = evaluator(batch)
            with torch.no_grad():
                torch.testing.assert_close(found, function(plain, batch), rtol=1e-4, atol=1e-4)
            schedules.append(evaluator.schedule)
    return schedules


def skipping_in(schedules):
    return [schedule.computed < 1 for schedule in schedules]


@pytest.mark.parametrize(
    "function",
    [
        classify,
        next_token,
        pooled,
        pytest.param(lambda model, batch: classify(model, batch).item(), id="a number"),
        pytest.param(lambda model, batch: pooled(model, batch).numpy(), id="an array"),
        pytest.param(lambda model, batch: pooled(model, batch).argmax(1).tolist(), id="a list"),
        pytest.param(lambda model, batch: logits(model, batch)[:, 0], id="a view of real tokens"),
        pytest.param(lambda model, batch: {"both": (pooled(model, batch), None)}, id="containers"),
    ],
)
def test_a_frozen_model_skips_its_padding_from_the_first_batch_on(function):
    schedules = evaluated_like_plain(Text().eval().requires_grad_(False), function, map(texts, range(3)))
    assert all(skipping_in(schedules)), schedules
    assert "skipping: on" in schedules[-1].explain()
    assert "microbatches" not in schedules[-1].explain()


def test_images_get_the_kernels_and_come_back_in_the_usual_layout():
    model = convolutional()
    schedules = evaluated_like_plain(model, call, map(images, range(3)))
    assert all("fast convolutions" in schedule.rewritten for schedule in schedules)
    result = wavelet.Evaluator(model, call)(images(0))
    assert result.is_contiguous()
    assert not result.requires_grad


@pytest.mark.parametrize(
    "function",
    [
        logits,
        pytest.param(lambda model, batch: logits(model, batch).argmax(-1), id="classes"),
    ],
)
def test_a_result_for_each_token_has_the_plain_values_at_the_padding_and_says_what_has_read_them(function):
    schedules = evaluated_like_plain(Text().eval(), function, map(texts, range(3)))
    assert not any(skipping_in(schedules))
    assert "the padding was computed for" in str(schedules[0])
    assert "skipping: off, because replays have paused" in schedules[2].explain()


def test_results_that_are_kept_pause_the_skipping_at_their_second_replay():
    model, kept, skipping = Text().eval(), [], []
    with wavelet.Evaluator(model, logits) as evaluator:
        for seed in range(14):
            kept.append(evaluator(texts(seed)))
            skipping.append("paused" not in evaluator.schedule.reason)
    assert skipping == [True] * 11 + [False] * 3
    torch.testing.assert_close(kept, [logits(model, texts(seed)) for seed in range(14)])


def test_the_real_tokens_of_such_a_result_need_no_replay():
    model, batch = Text().eval(), texts()
    is_real = batch["attention_mask"].bool()
    wanted = logits(model, batch)[is_real]
    with wavelet.Evaluator(model, logits) as evaluator:
        torch.testing.assert_close(evaluator(batch)[is_real], wanted)
    assert evaluator.schedule.computed < 1


def weighted(model, batch):
    weights = torch.maximum(batch["attention_mask"], batch["reads"][:, None])
    return logits(model, batch) * weights[..., None]


LATE_READS = {
    "a tensor": lambda scores: scores.sum(1),
    "a maximum": lambda scores: scores.amax(1),
    "a number": lambda scores: scores.square().sum().item(),
    "a list": lambda scores: scores.sum(1).tolist(),
    "an array": lambda scores: scores.sum(1).numpy().copy(),
    "a write": lambda scores: torch.ones(2, *scores.shape)[1].add_(scores).sum(1),
    "an out argument": lambda scores: torch.sum(scores, 1, out=torch.empty(0)),
    "a shape": lambda scores: len(scores.masked_select(scores > 0.5)),
    "a comparison": lambda scores: (scores > 1e6).sum(),
    "a class that is never predicted": lambda scores: (scores.argmax(-1) == 1000).sum(),
    "an equality of tensors": lambda scores: torch.equal(scores, scores + 1),
    "a maximum that the padding loses": lambda scores: F.pad(scores.tanh(), (0, 0, 0, 1), value=2.0).amax(1),
    "a random draw": lambda scores: 0 * torch.normal(scores.sum(1)),
}


@pytest.mark.parametrize("read", LATE_READS)
def test_one_batch_that_reads_its_padding_gets_the_plain_result(read):
    batches = [{**unlabelled(seed), "reads": torch.full((12,), int(seed == 2))} for seed in range(4)]
    schedules = evaluated_like_plain(Text().eval(), lambda *given: LATE_READS[read](weighted(*given)), batches)
    assert not skipping_in(schedules)[2]


@pytest.mark.parametrize("grad_mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_the_functions_own_state_changes_once_for_each_batch(grad_mode):
    model, totals = Text().eval(), SimpleNamespace(losses=[], samples=0, loss=torch.zeros(()))

    def function(model, batch):
        loss = classify(model, batch)
        totals.losses.append(loss.item())
        totals.samples += len(batch["ids"])
        totals.loss += loss

    evaluator = wavelet.Evaluator(model, function)
    with grad_mode():
        for seed in range(3):
            evaluator(texts(seed))
            assert evaluator.schedule.computed < 1, evaluator.schedule
    wanted = [classify(Text(), texts(seed)).item() for seed in range(3)]
    assert totals.losses == pytest.approx(wanted)
    assert (totals.samples, totals.loss.item()) == (36, pytest.approx(sum(wanted)))


def test_a_forward_hook_collects_each_samples_activations_once():
    model, features = convolutional(), []
    model[3].register_forward_hook(lambda _module, _inputs, output: features.append(output))
    evaluator = wavelet.Evaluator(model, call)
    for seed in range(3):
        evaluator(images(seed))
    assert evaluator.schedule.rewritten
    torch.testing.assert_close(features, [convolutional()[:4](images(seed)) for seed in range(3)])


def test_the_pooling_of_splade_skips_the_padding():
    """An audit's outliers would be NaN after ``log1p``, which the mask's zeros do not remove."""

    def function(model, batch):
        mask = batch["attention_mask"]
        return (torch.log1p(model(batch["ids"], mask).relu()) * mask[..., None]).amax(1)

    schedules = evaluated_like_plain(Text().eval(), function, map(texts, range(3)))
    assert all(schedule.computed < 1 for schedule in schedules)


def test_dropout_has_the_plain_loops_masks_and_leaves_its_random_state():
    model, plain = Text(dropout=0.3), Text(dropout=0.3)
    evaluator = wavelet.Evaluator(model, pooled)
    torch.manual_seed(1)
    found = [evaluator(texts(seed)) for seed in range(3)], torch.rand(3)
    torch.manual_seed(1)
    torch.testing.assert_close(found, ([pooled(plain, texts(seed)) for seed in range(3)], torch.rand(3)))
    assert evaluator.schedule.computed < 1


@pytest.mark.parametrize(
    "options", [{}, {"waves": 1}, {"accumulate": 2}, {"budget": "8MiB"}, {"update": "predicted"}], ids=str
)
def test_an_open_engine_trains_to_the_same_bits(options):
    def train(is_fast):
        model = Text(dropout=0.1)
        evaluator = wavelet.Evaluator(model if is_fast else Text(), classify)
        losses = []
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), classify, **options) as engine:
            for seed in range(6):
                engine.step(texts(seed))
                model.eval()
                with torch.no_grad():
                    losses.append(evaluator(texts(9)) if is_fast else classify(model, texts(9)))
                assert (evaluator.schedule.computed < 1) == is_fast, evaluator.schedule
                model.train()
        return model.state_dict(), losses

    (weights, losses), (plain_weights, plain_losses) = train(True), train(False)
    torch.testing.assert_close(weights, plain_weights, rtol=0, atol=0)
    torch.testing.assert_close(losses, plain_losses)


def test_accumulated_gradients_stay_the_same_objects():
    model = Text()
    classify(model, texts()).backward()
    gradient, values = model.words.weight.grad, model.words.weight.grad.clone()
    assert all(skipping_in(evaluated_like_plain(model, classify, [texts()])))
    assert model.words.weight.grad is gradient
    assert gradient.equal(values)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("place", ["inside", "outside"])
def test_torchs_own_encoder_keeps_its_zeros_at_the_padding(place):
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), 2)
    model = nn.Sequential(nn.Embedding(23, 16, padding_idx=0), nn.Linear(16, 16), encoder).eval()
    if place == "outside":
        del model[2]

    def function(model, batch):
        return encoder(model[1](model[0](batch["ids"])), src_key_padding_mask=batch["attention_mask"] == 0)

    assert len(evaluated_like_plain(model, function, map(texts, range(3)))) == 3


def test_a_function_may_take_gradients_of_its_own():
    def saliency(model, batch):
        with torch.enable_grad():
            batch = batch.clone().requires_grad_()
            return torch.autograd.grad(model(batch).square().sum(), batch)[0]

    assert evaluated_like_plain(convolutional(), saliency, map(images, range(2)))[-1].rewritten


def test_an_error_of_the_function_is_its_own_and_leaves_the_evaluator_usable():
    model = Text().eval()
    evaluator = wavelet.Evaluator(model, classify)
    evaluator(texts())
    with pytest.raises(IndexError, match="out of bounds"):
        evaluator({**texts(), "classes": torch.full((12,), 99)})
    torch.testing.assert_close(evaluator(texts(1)), classify(Text(), texts(1)))
    assert evaluator.schedule.computed < 1


def test_an_evaluator_inside_a_loss_gives_the_plain_result():
    model, teacher = Text(), Text(depth=1).eval()
    plain_teacher, evaluator = copy.deepcopy(teacher), wavelet.Evaluator(teacher, pooled)
    with wavelet.Wavelet(
        model, None, lambda model, batch: F.mse_loss(pooled(model, batch), evaluator(batch))
    ) as engine:
        for batch in map(texts, range(3)):
            wanted = F.mse_loss(pooled(model, batch), pooled(plain_teacher, batch))
            assert engine.backward(batch).loss == pytest.approx(wanted.item(), rel=1e-5)
    assert evaluator.schedule.computed < 1


def test_the_function_runs_once_for_each_batch_and_gets_the_callers_own_batch(capsys):
    def function(model, batch):
        print(len(batch["ids"]))
        batch["scores"] = pooled(model, batch)

    batches = [texts(seed, size=9 + seed) for seed in range(3)]
    with wavelet.Evaluator(Text().eval(), function) as evaluator:
        for batch in batches:
            evaluator(batch)
            assert evaluator.schedule.computed < 1
    assert capsys.readouterr().out.split() == ["9", "10", "11"]
    torch.testing.assert_close([batch["scores"] for batch in batches], [pooled(Text(), batch) for batch in batches])


def test_the_model_is_optimized_outside_the_function_until_the_evaluator_closes_and_keeps_no_trace():
    model, had_pool = Text().eval(), pool_in_use()
    saved = pickle.dumps(model)
    with wavelet.Evaluator(model, classify) as evaluator:
        assert type(logits(model, texts())) is LazyTensor
        assert type(logits(Text(), texts())) is torch.Tensor
        assert b"wavelet" not in pickle.dumps(model)
    assert type(logits(model, texts())) is torch.Tensor
    assert pool_in_use() <= had_pool
    torch.testing.assert_close(evaluator(texts()), classify(pickle.loads(saved), texts()))
    assert evaluator.schedule.computed < 1


def test_a_model_keeps_the_options_that_optimize_has_given_it():
    model = wavelet.optimize(Text().eval(), skip=False)
    assert "skipping is turned off" in str(evaluated_like_plain(model, classify, [texts()])[0])


def test_generation_is_left_to_torch():
    def generate(model, batch):
        return model.generate(batch["input_ids"], attention_mask=batch["attention_mask"], max_new_tokens=3)

    (schedule,) = evaluated_like_plain(
        llama().eval(), generate, [{**BATCH, "input_ids": IDS.flip(1), "attention_mask": MASK.flip(1)}]
    )
    assert "generation" in schedule.reason


def test_threads_that_share_a_model_get_the_plain_results_without_lazy_tensors():
    model, batches = Text().eval(), [texts(seed) for seed in range(8)]
    with wavelet.Evaluator(model, pooled) as evaluator:
        evaluator(batches[0])
        assert evaluator.schedule.computed < 1
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(evaluator, batches))
            evaluator(batches[0])
            assert "several threads" in evaluator.schedule.reason
        evaluator(batches[0])
    assert evaluator.schedule.computed < 1
    torch.testing.assert_close(found, [pooled(model, batch) for batch in batches])


def test_a_model_without_weights_runs_as_it_is():
    (schedule,) = evaluated_like_plain(nn.Tanh(), call, [images(0)])
    assert not schedule.rewritten


@pytest.mark.parametrize(("arguments", "message"), [((call, call), "model is a"), ((nn.Tanh(), 3), "function is a")])
def test_a_wrong_argument_is_named(arguments, message):
    with pytest.raises(ValueError, match=message):
        wavelet.Evaluator(*arguments)


def test_an_evaluator_inside_the_plain_loops_loss_skips_nothing():
    evaluator = wavelet.Evaluator(Text(depth=1).eval(), pooled)
    with (
        evaluator,
        wavelet.Wavelet(Text(), None, lambda *call: F.mse_loss(pooled(*call), evaluator(call[1])), waves=1) as engine,
    ):
        engine.backward(texts())
    assert evaluator.schedule.computed == 1
