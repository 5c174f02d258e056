"""Each tool on two ranks, against the same tool with its own DDP. One pair of processes runs all cases."""

import copy
import os
import tempfile
import traceback
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path

import lightning
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, DDPCommunicationHookType, DistributedDataParallelKwargs
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback, TrainingArguments

import wavelet
from tests.exchange.ranks import command
from wavelet.exchange import AllReduce
from wavelet.integrations.accelerate import Waves
from wavelet.integrations.lightning import WaveletDDPStrategy
from wavelet.integrations.transformers import WaveletTrainer
from wavelet.testing import as_large_model

from .compare import ARGUMENTS, PREDICTED, SPLIT, reset_accelerate

GROUP_SECONDS = 2345
CASES = {}
assert_close = partial(torch.testing.assert_close, rtol=1e-4, atol=1e-6)


def case(**variants):
    """Run a function on both ranks, once for each set of arguments."""

    def add(function):
        for name, arguments in (variants or {"": {}}).items():
            CASES[f"{function.__name__} {name}".strip()] = partial(function, **arguments)
        return function

    return add


class Centered(nn.Module):
    """Its buffer starts differently on each rank, follows the data, and changes the outputs also in training."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.center = nn.Linear(4, 1), nn.Buffer(torch.full((4,), float(dist.get_rank())))

    def forward(self, x):
        if self.training:
            self.center.lerp_(x.mean(0), 0.5)
        return {"loss": self.linear(x - self.center).square().mean()}


class Stateless(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.linear = nn.Embedding(8, 4), nn.Linear(4, 1)

    def forward(self, x):
        return {"loss": self.linear(self.table(x.gt(0).sum(1)) + x).square().mean()}


def batches(count=4):
    return torch.randn(count, 8, 4, generator=torch.Generator().manual_seed(dist.get_rank()))


def samples():
    return torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


def loss_of(model, batch):
    return model(batch)["loss"]


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def prepared(model, accumulate=2, **arguments):
    handlers = [DistributedDataParallelKwargs(**arguments)]
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulate, kwargs_handlers=handlers)
    return accelerator, *accelerator.prepare(model, sgd(model))


def accelerate_loop(make, options, *, join="", hook=False, accumulate=2, **arguments):
    """Return the state and the evaluation losses. Without options there are no waves."""
    accelerator, model, optimizer = prepared(make(), accumulate, **arguments)
    evaluations = []
    with ExitStack() as stack:
        stack.enter_context(Join([model]) if join == "first" else nullcontext())
        waves = None if options is None else stack.enter_context(Waves(accelerator, model, optimizer, **options))
        stack.enter_context(Join([model]) if join == "last" else nullcontext())
        if hook:
            model.register_comm_hook(None, fp16_compress_hook)
        for number, batch in enumerate(batches(4 + 2 * dist.get_rank() if join else 6)):
            with accelerator.accumulate(model):
                waves.backward(batch) if "loss" in (options or ()) else accelerator.backward(loss_of(model, batch))
                optimizer.step()
                optimizer.zero_grad()
            if number in (2, 3) and not join:  # within an accumulation, and after it
                with torch.no_grad():
                    evaluations += [loss_of(model.eval(), batch) for _ in range(2)]
                model.train()
    return model.state_dict(), evaluations


WITH_LOSS, FP16 = {"loss": loss_of}, DDPCommunicationHookType.FP16


@case(
    buffers={"make": Centered},
    own_forward={"make": Centered, "options": {"exchange": "AllReduce()"}},
    local_buffers={"make": Centered, "broadcast_buffers": False},
    same_result={"static_graph": True, "gradient_as_bucket_view": True, "accumulate": 1},
    hook={"comm_hook": FP16},
    hook_with_microbatches={"comm_hook": FP16, "options": {**WITH_LOSS, "microbatches": 2}, "tolerance": 1e-3},
    late_hook={"hook": True},
    join_first={"join": "first"},
    join_first_with_budget={"join": "first", "options": {**WITH_LOSS, "budget": "1GiB"}},
    join_last={"join": "last"},
    join_with_buffers={"make": Centered, "join": "last", "accumulate": 1},
    join_without_loss={"join": "last", "options": {}},
)
def accelerate(make=Stateless, options=WITH_LOSS, tolerance=1e-6, **arguments):
    assert_close(*(accelerate_loop(make, each, **arguments) for each in (options, None)), atol=tolerance)


@case()
def accelerate_refuses_what_needs_the_place_of_ddp():
    for options, arguments, message in [
        ({"exchange": "LocalSGD(period=2)"}, {"comm_hook": FP16}, "exchange= .* communication hook: leave"),
        (PREDICTED, {"comm_hook": FP16}, "update='predicted' .* communication hook: leave"),
        ({**WITH_LOSS, "exchange": "LocalSGD(period=2)"}, {"join": "last"}, "exchange= .* Join: leave"),
        ({**WITH_LOSS, "budget": "1GiB"}, {"join": "last"}, "budget= .* Join .*: start it first"),
        (PREDICTED, {"join": "last"}, "update='predicted' .* Join: leave"),
    ]:
        with pytest.raises(ValueError, match=message):
            accelerate_loop(Stateless, options, **arguments)


@case()
def accelerate_waits_as_long_as_the_group():
    for options, seconds in [
        (WITH_LOSS, GROUP_SECONDS),
        (PREDICTED, GROUP_SECONDS),
        ({"exchange": "LocalSGD(period=2)"}, GROUP_SECONDS),
        ({"exchange": AllReduce(timeout=90)}, 90),
    ]:
        with Waves(*prepared(Stateless()), **options) as waves:
            assert waves.engine.runtime.options.exchange.timeout == seconds


@case()
def accelerate_evaluates_with_the_buffers_of_rank_0_under_an_asynchronous_rule():
    accelerator, model, optimizer = prepared(Centered())
    with Waves(accelerator, model, optimizer, **PREDICTED):
        for _ in range(2):
            for batch in batches(2):
                with accelerator.accumulate(model):
                    accelerator.backward(loss_of(model.train(), batch))
                    optimizer.step()
            with torch.no_grad():
                assert_close(*accelerator.gather(loss_of(model.eval(), samples())[None]))


@case(default={}, split=SPLIT, late={"first_use": 2})
def second_model(first_use=0, **options):
    def train(in_waves):
        torch.manual_seed(0)
        both = nn.ModuleList([nn.Linear(4, 4), Stateless()])
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        encoder, head, optimizer = accelerator.prepare(*both, sgd(both))
        calls, number = [], 0
        encoder.module.register_forward_pre_hook(lambda _, inputs: calls.append(len(inputs[0])))

        def loss(model, batch):
            return loss_of(model, encoder(batch) if number >= first_use else batch)

        with Waves(accelerator, head, optimizer, loss=loss, **options) if in_waves else nullcontext() as waves:
            for number, batch in enumerate(batches(6)):  # noqa: B007  (the loss reads it)
                with accelerator.accumulate(encoder, head):
                    waves.backward(batch) if in_waves else accelerator.backward(loss(head, batch))
                    optimizer.step()
                    optimizer.zero_grad()
                assert not in_waves or ("DistributedDataParallel" in waves.engine.schedule.reason) == bool(options)
        return both.state_dict(), calls

    assert_close(train(True), train(False))


@case()
def engine_with_ddp_outside_its_model():
    model, teacher = Stateless(), DistributedDataParallel(nn.Linear(4, 4))
    with (
        pytest.raises(ValueError, match="no part of the model, so its memory cannot be measured"),
        wavelet.Wavelet(model, sgd(model), lambda model, x: loss_of(model, teacher(x)), budget="1GiB") as engine,
    ):
        engine.backward(batches()[0])
    with wavelet.Wavelet(model, None, lambda model, x: loss_of(model, torch.no_grad()(teacher)(x)), **SPLIT) as engine:
        engine.backward(batches()[0])
        assert engine.schedule.microbatches > 1, "this call involves no other rank"


@case()
def engine_that_joins_later():
    def train(in_waves):
        model = DistributedDataParallel(Stateless())
        optimizer = sgd(model)
        with wavelet.Wavelet(model, None, loss_of) as engine:
            for joins in (False, True):
                with Join([model], enable=joins):
                    for batch in batches(2 + joins * dist.get_rank()):
                        engine.backward(batch) if in_waves else loss_of(model, batch).backward()
                        optimizer.step()
                        optimizer.zero_grad()
        return model.state_dict()

    assert_close(train(True), train(False))


class Module(lightning.LightningModule):
    def __init__(self, make, ignored=()):
        super().__init__()
        self.net, self.evaluations, self.timeouts = make(), [], set()
        self._ddp_params_and_buffers_to_ignore = ignored

    def training_step(self, batch, _):
        return loss_of(self.net, batch)

    def validation_step(self, batch, _):
        self.evaluations.append(loss_of(self.net, samples()))
        if engine := getattr(self.trainer.strategy, "engine", None):
            self.timeouts.add(engine.runtime.options.exchange.timeout)

    def configure_optimizers(self):
        return sgd(self)


def fitted(strategy, module, interval=3):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    arguments = {"max_epochs": 2, "accumulate_grad_batches": 2, "val_check_interval": interval, **quiet}
    loader = torch.utils.data.DataLoader(samples(), 8)
    lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, **arguments).fit(module, loader, loader)
    return module


@case(
    buffers={"interval": 2, "find_unused_parameters": True, "process_group_backend": "gloo"},
    within_accumulation={},
    local_buffers={"broadcast_buffers": False},
    ignored_buffer={"ignored": ["net.center"]},
    ignored_parameter={"ignored": ["net.linear.bias"], "timeouts": set()},
    timeout={"timeout": timedelta(hours=2), "timeouts": {7200}},
    no_initial_broadcast={"init_sync": False, "timeouts": set()},
)
def lightning_strategy(interval=3, ignored=(), timeouts=frozenset({GROUP_SECONDS}), **arguments):
    wanted, found = (
        fitted(kind(**arguments), Module(Centered, ignored), interval) for kind in (DDPStrategy, WaveletDDPStrategy)
    )
    assert_close((found.state_dict(), found.evaluations), (wanted.state_dict(), wanted.evaluations))
    assert found.timeouts == timeouts


@case()
def lightning_keeps_ddp_for_a_hook():
    arguments = {"ddp_comm_state": PostLocalSGDState(None, None, 1), "model_averaging_period": 2}
    wanted, found = (fitted(kind(**arguments), Module(Stateless)) for kind in (DDPStrategy, WaveletDDPStrategy))
    assert_close(found.state_dict(), wanted.state_dict())
    assert not found.timeouts
    with pytest.raises(ValueError, match=r"exchange= cannot be combined with a DDP communication hook"):
        fitted(WaveletDDPStrategy(ddp_comm_hook=fp16_compress_hook, exchange="LocalSGD(period=2)"), Module(Stateless))


@case()
def lightning_validates_with_the_buffers_of_rank_0_under_an_asynchronous_rule():
    own = fitted(WaveletDDPStrategy(**PREDICTED, timeout=100), Module(Centered), interval=2)
    everyones = [None, None]
    dist.all_gather_object(everyones, own.evaluations)
    assert_close(*everyones)
    assert own.timeouts == {50}, "a number is the engine's timeout"


@case(buffers={}, local_buffers={"ddp_broadcast_buffers": False}, hook={"hook": FP16})
def trainer(hook=DDPCommunicationHookType.NO, **arguments):
    def train(kind):
        seen = []

        class Prepares(TrainerCallback):
            def on_step_end(self, *_, **__):
                seen.append(copy.deepcopy(made.model.state_dict()))

            def on_train_begin(self, *_, **__):
                assert isinstance(made.accelerator.prepare(nn.Linear(1, 1)), DistributedDataParallel)
                if kind is WaveletTrainer:
                    assert (made.engine is None) == (hook == FP16)
                    assert hook == FP16 or made.engine.runtime.options.exchange.timeout == GROUP_SECONDS

        with tempfile.TemporaryDirectory() as folder:
            own = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 2, **arguments}
            data = [{"x": each} for each in samples()]
            made = kind(Centered(), TrainingArguments(folder, **ARGUMENTS, **own), train_dataset=data)
            # Transformers 4.57 has no handler before it trains.
            made.accelerator.ddp_handler = made.accelerator.ddp_handler or DistributedDataParallelKwargs()
            made.accelerator.ddp_handler.comm_hook = hook
            made.add_callback(Prepares())
            made.train()
        return seen

    assert_close(train(WaveletTrainer), train(Trainer))


def trained_by(kind, model=None):
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(folder, **ARGUMENTS, per_device_train_batch_size=8)
        made = kind(model or Stateless(), arguments, train_dataset=[{"x": each} for each in samples()])
        made.train()
    return made


@case(before_the_model={}, after_the_model={"is_late": True})
def trainer_that_makes_its_optimizer_elsewhere(is_late=False):
    """Transformers 4.57 does not call ``create_optimizer`` if ``create_optimizer_and_scheduler`` is overridden."""

    class Own:
        def _prepare_for_training(self, max_steps, train_dataloader, resume_from_checkpoint):
            self.optimizer = None if is_late else sgd(self.model)
            self.model_wrapped = self.accelerator.prepare(self.model)
            self.optimizer = self.accelerator.prepare(self.optimizer or sgd(self.model))
            self.create_scheduler(max_steps)
            return self.model_wrapped, train_dataloader

        def create_optimizer_and_scheduler(self, num_training_steps):
            self.optimizer = sgd(self.model)
            self.create_scheduler(num_training_steps)

    if is_late and not hasattr(Trainer, "_prepare_for_training"):
        return
    with pytest.warns(UserWarning, match="before it has an optimizer") if is_late else nullcontext():
        made = trained_by(type("InWaves", (Own, WaveletTrainer), {}))
    assert (made.last_schedule is None) == is_late
    assert_close(made.model.state_dict(), trained_by(type("Plain", (Own, Trainer), {})).model.state_dict())


@case()
def plain_trainer_after_wavelets():
    found, wanted = (trained_by(Trainer, trained_by(kind).model).model for kind in (WaveletTrainer, Trainer))
    assert_close(found.state_dict(), wanted.state_dict())


def on_ranks(folder):
    """Write which cases have passed. After a failure the ranks are out of step, so the others do not run."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=GROUP_SECONDS))
    with as_large_model(), Path(folder, str(dist.get_rank())).open("w", buffering=1) as passed:
        for name, run in CASES.items():
            try:
                run()
            except BaseException:
                print(f"{name} has failed:\n{traceback.format_exc()}", flush=True)
                os._exit(1)
            print(name, file=passed)
            reset_accelerate()
    dist.barrier()
    os._exit(0)  # DDP's hooks may abort the interpreter while it ends


@pytest.mark.distributed
def test_two_ranks_behave_as_under_the_tools_own_ddp(tmp_path):
    command(tmp_path, function=on_ranks)
    for rank in range(2):
        assert (tmp_path / str(rank)).read_text().splitlines() == list(CASES)
