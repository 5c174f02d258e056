"""`wavelet.Evaluator` against the function that it is given, called under ``no_grad``."""

import copy
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.texts import WORDS, Text, classify, logits, next_token, pooled, texts
from wavelet.batch import cost
from wavelet.batch.cost import SHORT_EVALUATION
from wavelet.engine.evaluation import runtime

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
    schedules = []
    with wavelet.Evaluator(model, function) as evaluator:
        for batch in batches:
            found = evaluator(batch)
            with torch.no_grad():
                torch.testing.assert_close(found, function(model, batch), rtol=1e-4, atol=1e-4)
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
        pytest.param(lambda model, batch: logits(model, batch).cumsum(2)[:, 0], id="a view of real tokens"),
        pytest.param(lambda model, batch: {"both": (pooled(model, batch), None)}, id="containers"),
    ],
)
def test_a_frozen_model_skips_its_padding_from_the_first_batch_on(function):
    schedules = evaluated_like_plain(Text().eval().requires_grad_(False), function, map(texts, range(3)))
    assert all(skipping_in(schedules)), schedules
    assert schedules[-1].audit.batch == 0
    assert "skipping: on" in schedules[-1].explain()
    assert "microbatches" not in schedules[-1].explain()


@pytest.mark.parametrize(("num_prompts", "shares"), [(4, False), (1, True)])
def test_prefixes_are_shared_only_if_most_tokens_repeat_one(num_prompts, shares):
    def prompted(seed):
        batch = texts(seed, 8, longest=6)
        prompts = texts(seed + 1, num_prompts, longest=20, padding="none")["ids"].repeat(8 // num_prompts, 1)
        ids = torch.cat([prompts, batch["ids"]], 1)
        return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}

    def loss(model, batch):
        words, first, head = model
        heads = first(words(batch["input_ids"]))[:, None]
        attended = F.scaled_dot_product_attention(heads, heads, heads, is_causal=True)[:, 0]
        return F.cross_entropy(head(attended).flatten(0, 1), batch["labels"].flatten())

    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Linear(8, WORDS)]).eval()
    schedule = evaluated_like_plain(model, loss, map(prompted, range(3)))[-1]
    assert schedule.computed < 1
    assert ("shared prefixes" in schedule.rewritten) == shares


def test_images_get_the_kernels_and_come_back_in_the_usual_layout():
    model = convolutional()
    schedules = evaluated_like_plain(model, call, map(images, range(3)))
    assert all("fast convolutions" in schedule.rewritten for schedule in schedules)
    result = wavelet.Evaluator(model, call)(images(0))
    assert type(result) is torch.Tensor
    assert result.is_contiguous()
    assert not result.requires_grad


@pytest.mark.parametrize(
    "function",
    [
        logits,
        pytest.param(lambda model, batch: logits(model, batch).argmax(-1), id="classes"),
    ],
)
def test_a_result_for_each_token_is_whole_unless_the_labels_ignore_the_padding(function):
    model = Text().eval()
    assert not any(skipping_in(evaluated_like_plain(model, function, map(unlabelled, range(3)))))

    evaluator = wavelet.Evaluator(model, function)
    for batch in map(texts, range(3)):
        found, is_real = evaluator(batch), batch["attention_mask"].bool()
        with torch.no_grad():
            wanted = function(model, batch)
        assert type(found) is type(wanted)
        torch.testing.assert_close(found[is_real], wanted[is_real])
        assert evaluator.schedule.computed < 1


MIXING_HEADS = {
    "a sum from the end": lambda scores: torch.ones(scores.size(1), scores.size(1)).triu() @ scores,
    "a convolution": lambda scores: F.avg_pool1d(scores.mT, 3, 1, 1).mT.contiguous(),
    "a roll": lambda scores: scores.roll(-1, 1),
    "a mean in the last column": lambda scores: torch.cat(
        [scores[:, 0, : scores.size(1) - 1], scores.mean((1, 2))[:, None]], 1
    ),
}


@pytest.mark.parametrize("finder", ["shadows", "audit"])
@pytest.mark.parametrize("head", MIXING_HEADS)
def test_labels_excuse_nothing_after_a_head_that_mixes_positions(head, finder, monkeypatch):
    def function(model, batch):
        return MIXING_HEADS[head](weighted(model, batch))

    def batch_at(seed):
        batch = texts(seed)
        reads = torch.full((12,), int(finder == "audit" or seed == 2))
        return {**batch, "labels": torch.full_like(batch["labels"], -100), "reads": reads}

    if finder == "audit":
        monkeypatch.setattr("wavelet.optimizations.shadows.mode.Shadows.verify_survivors", lambda _: None)
    schedules = evaluated_like_plain(Text().eval(), function, map(batch_at, range(3)))
    assert skipping_in(schedules) == [finder == "shadows", finder == "shadows", False]


def test_padding_whose_logits_predict_a_label_is_computed():
    model, batch = Text().eval(), texts(padding="left")
    evaluator = wavelet.Evaluator(model, logits)
    is_read = batch["labels"][:, 1:] != -100
    torch.testing.assert_close(evaluator(batch)[:, :-1][is_read], logits(model, batch)[:, :-1][is_read])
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
def test_one_batch_that_reads_its_padding_without_a_new_line_of_code_is_computed_whole(read):
    batches = [{**unlabelled(seed), "reads": torch.full((12,), int(seed == 2))} for seed in range(4)]
    schedules = evaluated_like_plain(Text().eval(), lambda *given: LATE_READS[read](weighted(*given)), batches)
    assert skipping_in(schedules) == [True, True, False, True]
    assert "padding" in str(schedules[2])


def test_so_is_one_whose_padding_reaches_a_real_token_through_the_attention_kernel():
    def function(model, batch):
        values = weighted(model, batch)[:, None]
        ones = torch.ones(values.shape)
        return F.scaled_dot_product_attention(ones, ones, values, is_causal=True)[:, 0, -1]

    batches = [{**unlabelled(seed), "reads": torch.full((12,), int(seed == 2))} for seed in range(3)]
    schedules = evaluated_like_plain(Text().eval(), function, batches)
    assert skipping_in(schedules) == [True, True, False]
    assert "fast attention" in schedules[1].rewritten


@pytest.mark.parametrize("export", ["numpy", "tolist"])
def test_so_is_one_that_reads_ignored_positions_outside_of_torch(export):
    def function(model, batch):
        return numpy.mean(getattr(weighted(model, batch), export)())

    batches = [{**texts(seed), "reads": torch.full((12,), int(seed == 2))} for seed in range(3)]
    assert skipping_in(evaluated_like_plain(Text().eval(), function, batches)) == [True, True, False]


def test_so_is_one_whose_values_are_only_kept_somewhere():
    model, kept = Text().eval(), []
    batches = [{**unlabelled(seed), "reads": torch.full((12,), int(seed == 2))} for seed in range(3)]
    evaluator = wavelet.Evaluator(model, lambda model, batch: kept.append(weighted(model, batch)))
    for batch, skips in zip(batches, [True, True, False], strict=True):
        assert evaluator(batch) is None
        assert (evaluator.schedule.computed < 1) == skips
    torch.testing.assert_close(kept, [weighted(model, batch) for batch in batches])


def test_padding_in_a_reference_cycle_that_nothing_holds_is_not_read():
    def function(model, batch):
        cycle = [logits(model, batch).cumsum(2)]
        cycle.append(cycle)
        return cycle[0][:, 0].clone()

    gc.disable()
    try:
        assert all(skipping_in(evaluated_like_plain(Text().eval(), function, map(unlabelled, range(2)))))
    finally:
        gc.enable()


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
    wanted = [classify(model, texts(seed)).item() for seed in range(3)]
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


def test_a_librarys_accumulator_gets_each_sample_once():
    scaler = pytest.importorskip("sklearn.preprocessing").StandardScaler()

    def function(model, batch):
        scaler.partial_fit(pooled(model, batch).numpy())

    evaluator = wavelet.Evaluator(Text().eval(), function)
    for seed in range(4):
        evaluator(texts(seed))
    assert scaler.n_samples_seen_ == 48
    assert "only once" in evaluator.schedule.reason


def test_the_pooling_of_splade_skips_the_padding():
    """An audit's outliers would be NaN after ``log1p``, which the mask's zeros do not remove."""

    def function(model, batch):
        mask = batch["attention_mask"]
        return (torch.log1p(model(batch["ids"], mask).relu()) * mask[..., None]).amax(1)

    schedules = evaluated_like_plain(Text().eval(), function, map(texts, range(3)))
    assert all(schedule.computed < 1 for schedule in schedules)


@pytest.mark.parametrize("first_write", [0, 2])
def test_a_write_to_an_inference_tensor_counts_once(first_write):
    model, seed = Text().eval(), 0
    with torch.inference_mode():
        total = torch.zeros(())

        def function(model, batch):
            loss = classify(model, batch)
            if seed >= first_write:
                total.add_(loss)

        evaluator = wavelet.Evaluator(model, function)
        for seed in range(4):
            evaluator(texts(seed))
        torch.testing.assert_close(total, sum(classify(model, texts(seed)) for seed in range(first_write, 4)))


def test_dropout_has_the_plain_loops_masks_and_leaves_its_random_state():
    model = Text(dropout=0.3)
    evaluator = wavelet.Evaluator(model, pooled)
    torch.manual_seed(1)
    found = [evaluator(texts(seed)) for seed in range(3)], torch.rand(3)
    torch.manual_seed(1)
    torch.testing.assert_close(found, ([pooled(model, texts(seed)) for seed in range(3)], torch.rand(3)))
    assert evaluator.schedule.computed < 1


@pytest.mark.parametrize("options", [{}, {"accumulate": 2}, {"budget": "8MiB"}, {"update": "predicted"}], ids=str)
def test_an_open_engine_trains_to_the_same_bits(options):
    def train(is_fast):
        model = Text(dropout=0.1)
        evaluator = wavelet.Evaluator(model, classify)
        losses = []
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), classify, **options) as engine:
            for seed in range(6):
                engine.step(texts(seed))
                model.eval()
                with torch.no_grad():
                    losses.append(evaluator(texts(9)) if is_fast else classify(model, texts(9)))
                assert (evaluator.schedule.computed < 1) == is_fast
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


@pytest.mark.parametrize("writer", ["BatchNorm", "a later batch"])
def test_buffers_get_the_plain_loops_bits(writer):
    def function(model, batch):
        output = model(batch)
        if writer == "a later batch" and len(batch) == 9:
            model[1].running_mean.add_(output[0, :, 0, 0])

    model = convolutional().train(writer == "BatchNorm")
    plain, evaluator = copy.deepcopy(model), wavelet.Evaluator(model, function)
    for size in (8, 9, 9):
        evaluator(images(size, size))
        with torch.no_grad():
            function(plain, images(size, size))
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("place", ["inside", "outside"])
def test_torchs_own_encoder_keeps_its_fused_path(place):
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), 2)
    model = nn.Sequential(nn.Embedding(23, 16, padding_idx=0), nn.Linear(16, 16), encoder).eval()
    if place == "outside":
        del model[2]

    def function(model, batch):
        return encoder(model[1](model[0](batch["ids"])), src_key_padding_mask=batch["attention_mask"] == 0)[:, 0]

    assert all("fused path" in str(each) for each in evaluated_like_plain(model, function, map(texts, range(3))))


def test_generation_runs_once_and_as_it_is_written():
    class Generating(Text):
        def generate(self, batch):
            assert not torch.overrides.has_torch_function([batch["ids"]])
            return pooled(self, batch)

    model = Generating().eval()
    schedules = evaluated_like_plain(model, lambda model, batch: model.generate(batch), map(texts, range(3)))
    assert all("generation" in str(schedule) for schedule in schedules)
    assert "generate" not in vars(model)


def test_a_function_may_take_gradients_of_its_own():
    def saliency(model, batch):
        with torch.enable_grad():
            batch = batch.clone().requires_grad_()
            return torch.autograd.grad(model(batch).square().sum(), batch)[0]

    assert "backward of its own" in str(evaluated_like_plain(convolutional(), saliency, map(images, range(2)))[-1])


def test_an_error_of_the_function_is_its_own_and_leaves_the_evaluator_usable():
    model = Text().eval()
    evaluator = wavelet.Evaluator(model, classify)
    evaluator(texts())
    with pytest.raises(IndexError, match="out of bounds"):
        evaluator({**texts(), "classes": torch.full((12,), 99)})
    torch.testing.assert_close(evaluator(texts(1)), classify(model, texts(1)))
    assert evaluator.schedule.computed < 1


def test_two_batches_run_plainly_and_the_third_audits_a_quarter_of_its_samples():
    cost.SHORT_EVALUATION = SHORT_EVALUATION  # which the fixture has lifted
    schedules = evaluated_like_plain(Text().eval(), classify, map(texts, range(3)))
    assert skipping_in(schedules) == [False, False, True]
    assert schedules[1].audit is None
    assert (schedules[2].audit.batch, schedules[2].audit.share) == (2, 0.25)


def test_a_forward_that_has_always_stayed_packed_may_begin_to_read_its_padding(monkeypatch):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(23, 8, padding_idx=0), nn.Linear(8, 23))

    def function(model, batch):
        scores = model(batch["ids"])
        return scores if reads else scores[:, 0]

    evaluator = wavelet.Evaluator(model, function)
    for reads in (False, False, True):
        if reads:  # the new use of the padding would otherwise cause an audit
            monkeypatch.setattr("wavelet.model.program.Program.add", lambda *_: None)
        torch.testing.assert_close(evaluator(unlabelled(0)), function(model, unlabelled(0)))
        assert (evaluator.schedule.computed == 1) == reads


def test_a_function_that_prints_does_so_once_for_each_batch(capsys):
    def function(model, batch):
        print(len(pooled(model, batch)))

    evaluator = wavelet.Evaluator(Text().eval(), function)
    evaluator(texts())
    assert "prints" in str(evaluator.schedule)
    evaluator(texts(size=9))
    assert capsys.readouterr().out == "12\n9\n"


def test_the_callers_batch_gets_the_functions_edits_once():
    def function(model, batch):
        text, notes = batch
        notes.scores = pooled(model, text)
        notes.counts += 1
        text["classes"].numpy()[:] += 1  # a write that torch sees would make the batch run plainly
        text["renamed"] = text.pop("classes")
        batch.append("seen")

    def batch_at(seed):
        return [texts(seed), SimpleNamespace(counts=numpy.zeros(12))]

    model = Text().eval()
    evaluator = wavelet.Evaluator(model, function)
    for seed in range(3):
        found, wanted = batch_at(seed), batch_at(seed)
        classes = found[0]["classes"]
        evaluator(found)
        function(model, wanted)
        torch.testing.assert_close((found[0], vars(found[1])), (wanted[0], vars(wanted[1])))
        assert found[0]["renamed"] is classes
        assert found[2:] == ["seen"]
        assert evaluator.schedule.computed < 1


@pytest.mark.parametrize("first", ["a plain call", "a check"])
@pytest.mark.parametrize("num_evaluators", [1, 2])
def test_a_second_thread_waits_for_its_turn(first, num_evaluators, monkeypatch):
    class AnnouncingLock:
        """Tells the first thread that the second has arrived."""

        def __init__(self):
            self.lock = threading.RLock()

        def __enter__(self):
            if has_started():
                has_arrived.set()
            self.lock.acquire()

        def __exit__(self, *_):
            self.lock.release()

    class Pausing(Text):
        def forward(self, ids, mask):
            if not has_started():
                pauses[0]()
            return super().forward(ids, mask)

    def function(model, batch):
        sizes.append(len(batch["ids"]))
        return pooled(model, batch)

    second, sizes, has_arrived = Log(), [], threading.Event()
    of_second = texts(1, size=9)
    monkeypatch.setattr(cost, "SHORT_EVALUATION", int(first == "a plain call"))
    model = Pausing().eval()
    monkeypatch.setitem(runtime._LOCKS, model, AnnouncingLock())
    evaluators = [wavelet.Evaluator(model, function) for _ in range(num_evaluators)]
    with ThreadPoolExecutor(1) as pool:

        def has_started():
            return len(second) > 0

        def start_second():
            second.append(None)
            second.append(pool.submit(evaluators[-1], of_second))
            assert has_arrived.wait(60)

        pauses = Log([start_second])  # Wavelet would find its effects, and call the function only once
        found = evaluators[0](texts()), second[1].result()
    torch.testing.assert_close(found, (pooled(model, texts()), pooled(model, of_second)))
    assert sizes == [12, 9]
    evaluators[0](texts(2))
    assert evaluators[0].schedule.computed < 1


@pytest.mark.filterwarnings("ignore:.*(quantiz|reduce_range)")
def test_layers_that_torch_has_quantized_are_named_as_the_cause():
    model = nn.Sequential(nn.Embedding(WORDS, 8, padding_idx=0), nn.Linear(8, 8)).eval()
    model = torch.ao.quantization.quantize_dynamic(model, {nn.Linear})
    schedules = evaluated_like_plain(model, lambda model, batch: model(batch["ids"])[:, 0], map(texts, range(2)))
    assert "quantized" in schedules[-1].reason


def test_a_model_without_linear_layers_is_not_said_to_have_them_out_of_order():
    model = nn.Sequential(nn.Embedding(WORDS, 8, padding_idx=0), nn.LayerNorm(8)).eval()
    schedules = evaluated_like_plain(model, lambda model, batch: model(batch["ids"])[:, 0], map(texts, range(2)))
    assert "has no linear layer" in schedules[-1].reason


def test_a_closed_evaluator_keeps_its_audit():
    with wavelet.Evaluator(Text().eval(), classify) as evaluator:
        evaluator(texts())
    evaluator(texts(1))
    assert (evaluator.schedule.audit.batch, evaluator.schedule.computed < 1) == (0, True)


def test_an_evaluator_inside_a_loss_gives_the_plain_result():
    model, teacher = Text(), Text(depth=1).eval()
    evaluator = wavelet.Evaluator(teacher, pooled)
    with wavelet.Wavelet(
        model, None, lambda model, batch: F.mse_loss(pooled(model, batch), evaluator(batch))
    ) as engine:
        for batch in map(texts, range(3)):
            wanted = F.mse_loss(pooled(model, batch), pooled(teacher, batch))
            assert engine.backward(batch).loss == pytest.approx(wanted.item(), rel=1e-5)
    assert "inside a forward" in str(evaluator.schedule)


def test_a_model_without_weights_runs_as_it_is():
    (schedule,) = evaluated_like_plain(nn.Tanh(), call, [images(0)])
    assert not schedule.rewritten


@pytest.mark.parametrize(("arguments", "message"), [((call, call), "model is a"), ((nn.Tanh(), 3), "function is a")])
def test_a_wrong_argument_is_named(arguments, message):
    with pytest.raises(ValueError, match=message):
        wavelet.Evaluator(*arguments)
