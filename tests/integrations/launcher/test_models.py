"""``wavelet.patch()`` with a loop of the script's own, against the same loop without the patch."""

import copy
import gc
import io
import pickle
import re
import threading
import warnings
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.engine.test_evaluator import convolutional, images
from tests.integrations.compare import reset_accelerate
from tests.support.texts import Text, classify, logits, next_token, pooled, texts
from tests.support.torch_versions import needs_torchscript
from tests.tape.test_boundaries import Reversed
from wavelet._utils._torch.functions import APPLY
from wavelet.devices.allocator import pool_in_use
from wavelet.tape.lazy.tensor import LazyTensor

pytestmark = pytest.mark.usefixtures("large_models")


def own_loop(model, loss):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for seed in range(3):
        loss(model, texts(seed)).backward()
        optimizer.step()
        optimizer.zero_grad()


def with_accelerate(model, loss):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for seed in range(3):
        accelerator.backward(loss(model, texts(seed)))
        optimizer.step()
        optimizer.zero_grad()
    reset_accelerate()


def with_fabric(model, loss):
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu")
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
    for seed in range(3):
        fabric.backward(loss(model, texts(seed)))
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("train", [own_loop, with_accelerate, with_fabric])
def test_a_loop_skips_from_its_first_batch_and_its_code_runs_once_for_each(train, summary):
    def loss(model, batch):
        sizes.append(len(batch["ids"]))
        return next_token(model, batch)

    sizes, plain, model = [], Text(), Text()
    train(plain, next_token)
    with wavelet.patch() as patch:
        train(model, loss)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert sizes == [12, 12, 12]
    assert patch.last_schedule.computed < 1
    lines = summary().splitlines()
    assert lines[:2] == ["Wavelet, in training:", "  Optimized forwards: 3"]
    assert lines[-1] == "  Replays: 0"


def test_fabric_still_notices_a_backward_that_is_not_its_own():
    from lightning.fabric import Fabric

    with wavelet.patch() as patch:
        loss = next_token(Fabric(accelerator="cpu", precision="bf16-mixed").setup(Text()), texts())
        with pytest.raises(RuntimeError, match=r"fabric\.backward"):
            loss.backward()
    assert patch.last_schedule.reason == ""


def test_the_last_schedule_is_of_the_last_update_and_the_summary_names_the_line_that_reads_the_padding(summary):
    def loss(model, batch):
        calls.append(None)
        return logits(model, batch).square().mean() if len(calls) == 1 else next_token(model, batch)

    calls = []
    with wavelet.patch() as patch:
        own_loop(Text(), loss)
    assert (patch.last_schedule.computed < 1, patch.last_schedule.reason) == (True, "")
    assert f"1 for mean at {__file__}:" in summary()


def test_a_teacher_and_separately_called_parts_are_optimized_and_a_loss_module_does_not_count(summary):
    def run():
        student, teacher, head, criterion = Text(), Text(depth=1).eval(), nn.Linear(23, 23), nn.MSELoss()
        batch = texts()
        with torch.no_grad():
            targets = pooled(teacher, batch)
        is_real = batch["attention_mask"][..., None]
        criterion((head(logits(student, batch)) * is_real).sum(1), targets).backward()
        return [weight.grad for weight in (*student.parameters(), *head.parameters())]

    wanted = run()
    with wavelet.patch():
        torch.testing.assert_close(run(), wanted, rtol=1e-4, atol=1e-4)
    training, evaluation = summary().split("Wavelet, in evaluation:")
    part = r"\n  (\w+), first called at (.*):\d+:\n    Optimized forwards: 1\n"
    assert [name for name, _ in re.findall(part, training)] == ["Text", "Linear"]
    assert re.findall(part, training)[1][1] == __file__
    assert [name for name, _ in re.findall(part, evaluation)] == ["Text"]


def test_models_that_one_line_makes_in_a_loop_share_a_part_of_the_summary(summary):
    with wavelet.patch():
        for _ in range(3):
            next_token(Text(), texts())
    assert summary().startswith("Wavelet, in training:\n  Optimized forwards: 3\n")


def evaluated(read, num_batches, summary):
    """Return the share of the multiplications, and the summary."""
    model, batch = Text().eval(), texts()
    wanted = read(model, batch).detach()
    with wavelet.patch(), torch.no_grad():
        for _ in range(num_batches):
            torch.testing.assert_close(read(model, batch), wanted, rtol=1e-4, atol=1e-5)
    printed = summary()
    return int(re.search(r"Linear layers: (\d+)%", printed)[1]), printed


@pytest.mark.parametrize("num_batches", [1, 4, 50])
def test_an_evaluation_that_exports_every_position_does_the_plain_loops_work(num_batches, summary):
    share, printed = evaluated(lambda *given: torch.tensor(logits(*given).tolist()), num_batches, summary)
    assert share == 100
    assert "--no-fast-evaluation" not in printed


def test_another_evaluation_skips_in_all_layers_after_its_first_batches(summary):
    first, later = (evaluated(next_token, count, summary)[0] for count in (1, 10))
    assert later < first - 10


def test_an_evaluation_that_loses_by_its_replays_gets_the_switch(summary):
    def read_inside(model, batch):
        layer = model.layers[-1]
        with layer.register_forward_hook(lambda _, __, output: output + 0 * output.mean()):
            return next_token(model, batch)

    share, printed = evaluated(read_inside, 5, summary)
    assert share > 100
    assert "--no-fast-evaluation" in printed


def test_images_get_the_kernels():
    model, plain = convolutional().train(), convolutional().train()
    with wavelet.patch() as patch:
        model(images(0)).square().mean().backward()
    plain(images(0)).square().mean().backward()
    torch.testing.assert_close(model[0].weight.grad, plain[0].weight.grad, rtol=1e-3, atol=1e-5)
    assert "fast convolutions" in patch.last_schedule.rewritten


def test_neither_the_model_nor_torch_keeps_a_trace():
    model, had_pool, call = Text(), pool_in_use(), nn.Module.__call__
    names = [set(vars(module)) for module in model.modules()]
    with wavelet.patch():
        assert type(logits(model, texts())) is LazyTensor
        assert nn.Module.__call__ is call
        assert b"wavelet" not in pickle.dumps(model)
        assert type(logits(copy.deepcopy(model), texts())) is LazyTensor
    assert [set(vars(module)) for module in model.modules()] == names
    assert type(logits(model, texts())) is torch.Tensor
    assert pool_in_use() <= had_pool
    with wavelet.patch():
        pass
    assert nn.Module.__call__ is call
    assert type(logits(model, texts())) is torch.Tensor


def test_pretrained_weights_can_be_trained_after_a_first_call_in_inference_mode(tmp_path):
    torch.save(Text().state_dict(), tmp_path / "weights.pt")
    model, plain = Text(), Text()
    model.load_state_dict(torch.load(tmp_path / "weights.pt", mmap=True), assign=True)
    with wavelet.patch():
        with torch.inference_mode():
            classify(model.eval(), texts())
        own_loop(model.train(), classify)
    own_loop(plain, classify)
    assert not any(weight.is_inference() for weight in model.parameters())
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("is_reentrant", [True, False])
def test_the_first_call_may_be_a_checkpointed_one(is_reentrant):
    def gradient():
        batch, model = texts(), nn.Sequential(Text().words, nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 4))
        scale = torch.ones((), requires_grad=True)
        outputs = checkpoint(lambda scale: scale * model(batch["ids"]), scale, use_reentrant=is_reentrant)
        outputs[batch["attention_mask"].bool()].square().sum().backward()
        return model[1].weight.grad

    wanted = gradient()
    with wavelet.patch():
        torch.testing.assert_close(gradient(), wanted)


@pytest.mark.parametrize("fast_evaluation", [True, False])
def test_a_first_pass_without_gradients_has_the_dropout_masks_of_the_second(fast_evaluation):
    model = Text(dropout=0.3)
    with wavelet.patch(fast_evaluation=fast_evaluation):
        with torch.random.fork_rng(), torch.no_grad():
            first = pooled(model, texts())
        torch.testing.assert_close(pooled(model, texts()), first)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_evaluation_can_be_left_to_torch(summary, is_wrapped):
    class Wrapper(nn.Sequential):
        def forward(self, *inputs):
            return self[0](*inputs)

    model = Wrapper(Text().eval(), nn.MSELoss()) if is_wrapped else Text().eval()
    with wavelet.patch(fast_evaluation=False), torch.no_grad():
        found = logits(model, texts())
    assert type(found) is torch.Tensor
    assert "1 left to torch, since fast evaluation is turned off" in summary()


@pytest.mark.parametrize("way", ["a wrapper", "a layer", "a function"])
def test_compiled_code_is_left_alone(summary, way):
    torch.compiler.reset()
    graphs, model, loss = [], Text(), classify

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph

    with wavelet.patch():
        if way == "a wrapper":
            model = torch.compile(model, backend=backend)
        elif way == "a layer":
            model.layers[0].compile(backend=backend)
        else:
            loss = torch.compile(classify, backend=backend)
        found = loss(model, texts())
        report = summary()
    assert graphs
    assert found.equal(classify(Text(), texts()))
    assert ("leaves compiled code alone" if way == "a function" else "since the model is compiled") in report


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.lstm = nn.Linear(4, 4), nn.LSTM(4, 4)

    def forward(self, x):
        return self.lstm(self.linear(x))[0]


def test_a_model_may_store_the_apply_of_a_custom_function_before_the_first_call():
    def gradients():
        torch.manual_seed(0)
        model, reverse, are_lazy = Text().eval(), Reversed.apply, set()
        first = next(layer for layer in model.modules() if isinstance(layer, nn.Linear))
        first.register_forward_hook(
            lambda _, __, output: are_lazy.add(isinstance(output, LazyTensor)) or reverse(output)
        )
        return torch.autograd.grad(next_token(model, texts(0)), first.weight), are_lazy

    wanted, _ = gradients()
    gc.collect()
    earlier_users = APPLY._num_users  # such as the models of other tests
    with wavelet.patch():
        assert APPLY._num_users == earlier_users + 1, "only torch 2.14 and later would fail without this"
        found, are_lazy = gradients()
    assert True in are_lazy
    torch.testing.assert_close(found, wanted)


@needs_torchscript
@pytest.mark.parametrize("way", ["script", "trace"])
def test_torchscript_may_be_the_first_to_call_a_model(way):
    model, x = Recurrent().eval(), torch.ones(3, 2, 4)
    with wavelet.patch():
        found = (torch.jit.script(model) if way == "script" else torch.jit.trace(model, x))(x)
    torch.testing.assert_close(found, model(x))


def test_a_small_model_and_one_on_another_device_say_why_they_gain_nothing(summary, monkeypatch):
    with wavelet.patch():
        nn.Linear(4, 4, device="meta")(torch.ones(2, 4, device="meta"))
        monkeypatch.setattr("wavelet.batch.cost.MIN_WORK", 1e6)
        nn.Linear(4, 4)(torch.ones(2, 4))
    assert [line.strip() for line in summary().splitlines() if line.startswith(6 * " ")] == [
        "1 left to torch, since the model is not on the CPU",
        "1 left to torch, since the model and the batch are too small to gain",
        "Nothing can be gained here.",
    ]


def test_per_sample_gradients_with_expanded_weights():
    from torch.nn.utils._per_sample_grad import call_for_per_sample_grads

    def per_sample():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        call_for_per_sample_grads(model)(torch.randn(4, 5, 8)).square().sum().backward()
        return [weight.grad_sample for weight in model.parameters()]

    wanted = per_sample()
    with wavelet.patch():
        torch.testing.assert_close(per_sample(), wanted)


def test_a_batch_without_padding_says_so(summary):
    with wavelet.patch():
        own_loop(Text(), lambda model, _: logits(model, texts(padding="none")).square().mean())
    assert "without skipping, since no padding was found" in summary()


@pytest.mark.parametrize("options", [{"waves": 1}, {"microbatches": 2}, {"update": "predicted"}], ids=str)
def test_an_engine_of_the_scripts_has_the_same_bits(options, summary):
    def train():
        model, teacher = Text(dropout=0.1, reentrant=False), Text(depth=1).eval().requires_grad_(False)

        def loss(model, batch):
            return F.mse_loss(pooled(model, batch), pooled(teacher, batch))

        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), loss, **options) as engine:
            for seed in range(4):
                engine.step(texts(seed))
                classify(model, texts())
        return model.state_dict()

    wanted = train()
    with wavelet.patch():
        torch.testing.assert_close(train(), wanted, rtol=0, atol=0)
        assert "forwards" not in summary()


def test_a_model_that_the_script_has_optimized_keeps_its_options_and_its_counts():
    model = wavelet.optimize(Text(), skip=False)
    with wavelet.patch() as patch:
        assert type(logits(model, texts())) is torch.Tensor
    assert (wavelet.savings(model).forwards, patch.last_schedule) == (1, None)


@pytest.mark.parametrize("has_engine", [False, True])
def test_a_budget_says_at_the_first_step_that_it_does_not_hold(has_engine):
    model = Text()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with (
        wavelet.patch(budget="2GiB"),
        wavelet.Wavelet(model, optimizer, classify) if has_engine else nullcontext() as engine,
    ):
        step = engine.step if has_engine else lambda batch: classify(model, batch).backward()
        with pytest.warns(wavelet.BudgetWarning, match="of the script's own"):
            step(texts())
        with warnings.catch_warnings():
            warnings.simplefilter("error", wavelet.BudgetWarning)
            step(texts())


def test_another_thread_keeps_what_it_adds_and_draws(summary):
    """The thread runs while the forward is under way."""

    def act(*_):
        actor = threading.Thread(target=lambda: buffer.append(classify(Text(), texts()).item()))
        actor.start()
        actor.join()

    model, buffer = Text(), []
    model.layers[0].register_forward_hook(act)
    with wavelet.patch():
        own_loop(model, classify)
    assert buffer == pytest.approx([classify(Text(), texts()).item()] * 3)
    assert "Optimized forwards: 6" in summary()


def test_a_lazy_tensor_is_saved_as_an_ordinary_one():
    with wavelet.patch(), torch.no_grad():
        torch.save(logits(Text().eval(), texts()), file := io.BytesIO())
    torch.testing.assert_close(torch.load(io.BytesIO(file.getvalue())), logits(Text(), texts()))
