"""Using the user's model while the waves train gives the newest weights, without an explicit drain."""

import copy
import gc
import io
import threading

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import wavelet
from tests.support.models import assert_same, batches, loss, trained_weights
from tests.support.timing import Delays

from .user_changes import EngineTrainer, adam, each_rule, small

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


def evaluated(trainer, data):
    trainer.model.eval()
    with torch.no_grad():
        value = loss(trainer.model, data[0])
    trainer.model.train()
    return [value]


def averaged(trainer, data):
    average = AveragedModel(small())
    average.update_parameters(trainer.model)
    return list(average.module.parameters())


def pickled(trainer, data):
    file = io.BytesIO()
    torch.save(trainer.model, file)
    file.seek(0)
    return list(torch.load(file, weights_only=False).state_dict().values())


def taught(trainer, data):
    """A mean teacher: written by the user between the batches."""
    with torch.no_grad():
        trainer.model[0].bias.lerp_(trainer.model[1][0].bias, 0.5)
    return [trainer.model[0].bias]


USES = {
    "an evaluation": evaluated,
    "a state": lambda trainer, data: list(trainer.model.state_dict().values()),
    "a copy": lambda trainer, data: list(copy.deepcopy(trainer.model).state_dict().values()),
    "an average": averaged,
    "a file": pickled,
    "a norm": lambda trainer, data: [sum(p.norm() for p in trainer.model.parameters())],
    "a teacher": taught,
    "the optimizer's state": lambda trainer, data: [
        value for state in trainer.optimizer.state_dict()["state"].values() for value in state.values()
    ],
}


@pytest.mark.ci_cases("*predicted*", "*delayed*")
@pytest.mark.parametrize("use", USES.values(), ids=USES)
@each_rule
def test_a_use_without_a_drain(rule, use):
    def run(*, drains):
        torch.manual_seed(3)
        delay, used = Delays(1), []
        with EngineTrainer(small(dropout=0.0), adam, update=rule) as trainer:
            for number, batch in enumerate(batches(8, size=6)):
                trainer.step(batch)
                delay()
                if number % 3 == 2:
                    if drains:
                        trainer.engine.drain()
                    used += [tensor.detach().clone() for tensor in use(trainer, batches(1))]
        return used, trained_weights(trainer.model)

    for found, expected in zip(run(drains=False), run(drains=True), strict=True):
        assert_same(found, expected)


def test_a_compiled_model_needs_an_explicit_drain():
    with EngineTrainer(small(), adam) as trainer:
        compiled = torch.compile(trainer.model, backend="eager")
        trainer.step(batches(1)[0])
        with pytest.raises(Exception, match=r"call engine.drain\(\) first"):
            compiled(batches(1)[0][0])
        trainer.engine.drain()
        assert compiled(batches(1)[0][0]).shape == (12, 4)


def test_reading_a_tensors_metadata_does_not_wait():
    with EngineTrainer(small(), adam) as trainer:
        trainer.step(batches(1)[0])
        for parameter in trainer.model.parameters():
            assert parameter.shape and parameter.grad is None and parameter.requires_grad
            parameter.requires_grad_(True)
        torch.nn.utils.clip_grad_norm_(trainer.model.parameters(), 1.0)  # left over from the plain loop
        trainer.optimizer.zero_grad()
        assert trainer.engine.runtime._lifecycle.running
        repr(trainer.model[0].weight)
        assert not trainer.engine.runtime._lifecycle.running


def test_a_backward_and_a_step_left_in_the_loop_are_reported():
    with EngineTrainer(small(), adam) as trainer:
        for batch in batches(2):
            trainer.step(batch)
        loss(trainer.model, batches(1)[0]).backward()
        trainer.optimizer.step()
        with pytest.warns(UserWarning, match="left in your loop, delete them") as told:
            trainer.engine.step(batches(1)[0])
    assert told[0].filename == __file__


def test_tensors_are_of_their_own_class_again():
    model = small()
    with EngineTrainer(model, adam) as trainer:
        trainer.step(batches(1)[0])
    assert {type(parameter) for parameter in model.parameters()} == {nn.Parameter}
    assert {type(buffer) for buffer in model.buffers()} == {torch.Tensor}


def test_another_thread_is_told_what_to_do():
    errors = []

    def read():
        try:
            trainer.model.state_dict()
        except RuntimeError as error:
            errors.append(str(error))

    with EngineTrainer(small(), adam) as trainer:
        trainer.step(batches(1)[0])
        thread = threading.Thread(target=read)
        thread.start()
        thread.join()
    assert errors == [
        "the model is used in another thread while it is trained: call engine.drain() first, in the thread that calls "
        "engine.step()."
    ]


def test_the_thread_that_trained_has_ended():
    with EngineTrainer(small(), adam) as trainer:
        thread = threading.Thread(target=trainer.step, args=(batches(1)[0],))
        thread.start()
        thread.join()
        trainer.model.state_dict()
        assert not trainer.engine.runtime._lifecycle.running


def test_two_threads_in_one_engine():
    inside, done = threading.Event(), threading.Event()

    def slow(model, batch):
        inside.set()
        done.wait()
        return loss(model, batch)

    with EngineTrainer(small(), adam, loss=slow) as trainer:
        thread = threading.Thread(target=trainer.step, args=(batches(1)[0],))
        thread.start()
        inside.wait()
        try:
            with pytest.raises(RuntimeError, match="use it from one thread at a time"):
                trainer.engine.drain()
        finally:
            done.set()
            thread.join()
        assert trainer.step(batches(1)[0]).number == 1


def test_an_engine_that_is_forgotten_leaves_the_newest_weights():
    model, data = small(dropout=0.0), batches(4)
    engine = wavelet.Wavelet(model, adam(model.parameters()), loss)
    for batch in data:
        engine.step(batch).wait()
    del engine
    with EngineTrainer(small(dropout=0.0), adam) as trainer:
        for batch in data:
            trainer.step(batch)
    assert_same(trained_weights(model), trained_weights(trainer.model))


@pytest.mark.filterwarnings("ignore:To copy construct from a tensor")
@pytest.mark.filterwarnings("ignore:the batch is split")  # the model has BatchNorm
def test_functions_that_bypass_the_guard_see_no_stale_values():
    with EngineTrainer(nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 4)), adam) as trainer:
        for batch in batches(3):
            trainer.step(batch)
            norm = trainer.model[0]
            for stale in (torch.tensor(norm.running_mean), torch.vmap(lambda row: row * 1)(norm.running_mean)):
                assert stale.isnan().all()
            assert torch.tensor(norm.num_batches_tracked) < 0
        assert trainer.model[0].num_batches_tracked == 6  # halves of batches


def test_buffers_and_parameters_that_are_replaced_while_waves_train():
    class Scaled(nn.Linear):
        def __init__(self):
            super().__init__(8, 4)
            self.register_buffer("scale", torch.ones(()))

        def forward(self, x):
            return super().forward(x) * self.scale

    with EngineTrainer(Scaled(), adam) as trainer:
        for number, batch in enumerate(batches(4)):
            seen = trainer.step(batch)
            if number == 1:
                trainer.model.scale = torch.zeros(())
        assert seen.loss == pytest.approx(torch.tensor(4.0).log().item())
        assert trainer.model.scale == 0
        trainer.step(batch)
        trainer.model.weight = nn.Parameter(torch.ones(4, 8))
        with pytest.raises(ValueError, match="replaced by others: make a new engine"):
            trainer.engine.drain()
        trainer.engine.runtime._lifecycle.end()


class Recurrent(nn.Module):
    """Its forward puts its state in the place of the one before."""

    def __init__(self, state):
        super().__init__()
        self.cell = nn.GRUCell(8, 4)
        self.register_buffer("state", state)

    def forward(self, x):
        state = self.cell(x, self.state)
        self.state = state.detach()
        return state


@pytest.mark.parametrize("drained", [False, True])
@pytest.mark.parametrize("start", [None, torch.zeros(6, 4)], ids=["None", "zeros"])
def test_a_state_that_is_set_back_to_what_it_was(start, drained):
    """By the very object that was there at first, which is the user's and stays as it is."""

    def states(step, model, engine=None):
        for number, batch in enumerate(batches(7, size=6)):
            if number % 3 == 0:
                if engine and drained:
                    engine.drain()
                model.state = start
            if number == 5:
                kept = model.state
            if number == 6:
                model.state = kept
            step(batch)
            yield model.state.clone()
        assert start is None or not start.any()

    torch.manual_seed(0)
    model = Recurrent(start)
    optimizer = adam(model.parameters())

    def step(batch):
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()

    expected = list(states(step, model))
    torch.manual_seed(0)
    with EngineTrainer(Recurrent(start), adam, waves=1) as trainer:
        assert_same(list(states(trainer.step, trainer.model, trainer.engine)), expected)


def test_what_is_written_last_stays_when_an_exception_ends_the_engine():
    """As early stopping does it."""
    model = small()
    with pytest.raises(KeyError), EngineTrainer(model, adam) as trainer:
        trainer.step(batches(1)[0])
        best = copy.deepcopy(model.state_dict())
        for batch in batches(4):
            trainer.step(batch)
        model.load_state_dict(best)
        raise KeyError
    assert_same(list(model.state_dict().values()), list(best.values()))


def test_an_engine_that_is_collected_later_writes_nothing():
    model = small()
    first = wavelet.Wavelet(model, adam(model.parameters()), loss)
    first.step(batches(1)[0])
    with EngineTrainer(model, adam) as trainer:
        trainer.step(batches(1)[0])
    trained = copy.deepcopy(model.state_dict())
    del first
    gc.collect()
    assert_same(list(model.state_dict().values()), list(trained.values()))


@pytest.mark.parametrize("waves", [1, 2])
def test_a_hook_that_uses_the_original_model_gets_a_clear_error(waves):
    model = small()
    optimizer, average = adam(model.parameters()), AveragedModel(model)
    optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
    engine = wavelet.Wavelet(model, optimizer, loss, waves=waves)
    with pytest.raises(ValueError, match=r"move its work into after_update"):
        for batch in batches(3):
            engine.step(batch)
