"""A loader with persistent workers resumes with the order and the random numbers of a run that never stopped."""

import itertools
import random
import sys

import numpy
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import wavelet
from wavelet.jobs.job import set_seeds
from wavelet.jobs.position import LoaderPosition

from .test_position import Jittered

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="a worker that is not forked takes seconds to import torch"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]


def with_persistent_workers(data=range(16), **options):
    return DataLoader(
        data, 4, shuffle=True, num_workers=1, persistent_workers=True, multiprocessing_context="fork", **options
    )


def saved_and_rest(loader, num_taken):
    """Returns the position and the random state after some batches, and all batches that follow."""
    position = LoaderPosition(loader, epochs=3)
    list(itertools.islice(position, num_taken))
    return position.state_dict(), torch.get_rng_state(), [batch.tolist() for batch in position]


@pytest.mark.filterwarnings("error::wavelet.CheckpointWarning")
@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("num_taken", [0, 2, 4, 6, 8])
@pytest.mark.parametrize("resumed", ["new", "used", "by an earlier version"])
def test_persistent_workers_keep_the_order(num_taken, has_generator, resumed):
    """Only a loader's first pass draws a seed for them, and the sampler draws after that."""

    def new_loader():
        return with_persistent_workers(generator=torch.Generator().manual_seed(1) if has_generator else None)

    loader = new_loader()
    state, random_state, rest = saved_and_rest(loader, num_taken)
    if resumed == "by an earlier version":
        del state["had_workers"]
    again = LoaderPosition(loader if resumed == "used" else new_loader(), epochs=3)
    again.load_state_dict(state)
    torch.set_rng_state(random_state)
    assert [batch.tolist() for batch in again] == rest


def test_a_loader_that_was_read_before_its_first_epoch_keeps_the_order():
    """Its workers already run, although the position is in epoch 0."""
    loader = with_persistent_workers()
    next(iter(loader))
    state, random_state, rest = saved_and_rest(loader, 2)
    again = LoaderPosition(with_persistent_workers(), epochs=3)
    again.load_state_dict(state)
    torch.set_rng_state(random_state)
    assert [batch.tolist() for batch in again] == rest


class OwnPosition:
    """Has persistent workers and its own state, as torchdata's loader does, and counts its passes."""

    persistent_workers = True
    num_passes = 0

    def __iter__(self):
        self.num_passes += 1
        return iter([torch.zeros(1)] * 2)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def test_a_loader_with_its_own_position_is_not_read_to_start_its_workers():
    state, *_ = saved_and_rest(OwnPosition(), 3)
    loader = OwnPosition()
    again = LoaderPosition(loader, epochs=3)
    again.load_state_dict({**state, "had_workers": True})
    next(again)
    assert loader.num_passes == 1


@pytest.mark.filterwarnings("ignore::wavelet.CheckpointWarning")
@pytest.mark.parametrize("has_generator", [False, True])
def test_resumed_workers_do_not_repeat_the_first_epochs_random_numbers(has_generator):
    def new_position():
        set_seeds(0)
        generator = torch.Generator().manual_seed(1) if has_generator else None
        return LoaderPosition(with_persistent_workers(Jittered(), generator=generator), epochs=2)

    first = new_position()
    before = torch.cat(list(itertools.islice(first, 7)))  # one batch into the second epoch
    state, random_state = first.state_dict(), torch.get_rng_state()
    again = new_position()
    again.load_state_dict(state)
    torch.set_rng_state(random_state)
    after = torch.cat(list(again))
    assert len(after) == 18
    assert not torch.isin(after[:, 1:], before[:, 1:]).any()


def test_persistent_workers_go_on_after_the_last_epoch():
    set_seeds(0)
    *_, whole = saved_and_rest(with_persistent_workers(), 4)
    set_seeds(0)
    first, again = LoaderPosition(with_persistent_workers(), epochs=1), LoaderPosition(with_persistent_workers(), 3)
    list(first)
    again.load_state_dict(first.state_dict())
    assert [batch.tolist() for batch in again] == whole


class Drawing:
    """Each sample has a number from each global generator, and one that follows from its worker's seed."""

    def __len__(self):
        return 16

    def __getitem__(self, index):
        drawn = torch.rand(()).item(), numpy.random.randn(), random.random()
        return torch.tensor([index, *drawn, get_worker_info().seed % 1000])


class DrawingStream(IterableDataset):
    """Shuffles when a pass begins, and not only when its first sample is read."""

    def __iter__(self):
        return map(Drawing().__getitem__, random.sample(range(8), 8))


class BeginningLate(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


def drawing_loader(kind=DataLoader, data=Drawing, **options):
    options = {"num_workers": 2, "shuffle": data is Drawing, "multiprocessing_context": "fork", **options}
    return kind(data(), 4, persistent_workers=True, **options)


DRAWING = {
    "samples": drawing_loader,
    "own generator": lambda: drawing_loader(generator=torch.Generator().manual_seed(1)),
    "stream": lambda: drawing_loader(data=DrawingStream),
    "late": lambda: drawing_loader(BeginningLate),
}


def plain_batches(make, epochs=3):
    set_seeds(0)
    loader = make()
    return [batch.tolist() for _ in range(epochs) for batch in loader]


@pytest.mark.filterwarnings("error::wavelet.CheckpointWarning")
@pytest.mark.parametrize("case", DRAWING)
def test_resumed_workers_draw_the_numbers_of_the_plain_loop(case, tmp_path):
    """The run stops in the first epoch, at its end, twice in the second, and in the third."""
    wanted, found = plain_batches(DRAWING[case]), []
    for number, count in enumerate([2, 2, 1, 2, 3, 2]):
        set_seeds(number)
        position = LoaderPosition(DRAWING[case](), epochs=3)
        with wavelet.Checkpoints(tmp_path) as checkpoints:
            if number:
                random_state = checkpoints.load(batches=position).values["random"]
                torch.set_rng_state(random_state)
            found += [batch.tolist() for batch in itertools.islice(position, count)]
            checkpoints.save(len(found), batches=position, random=torch.get_rng_state())
    assert found == wanted


@pytest.mark.parametrize("case", ["samples", "stream"])
def test_workers_draw_the_same_numbers_when_a_finished_run_gets_more_epochs(case):
    wanted, found, state = plain_batches(DRAWING[case]), [], None
    set_seeds(0)
    for epochs in (1, 2, 2, 3):  # one of these runs has nothing to do
        position = LoaderPosition(DRAWING[case](), epochs)
        if state is not None:
            position.load_state_dict(state)
        found += [batch.tolist() for batch in position]
        state = position.state_dict()
    assert found == wanted


@pytest.mark.filterwarnings("ignore::wavelet.CheckpointWarning")
@pytest.mark.parametrize("change", ["another number of workers", "saved by 0.9.0"])
def test_workers_whose_states_are_unknown_keep_the_order_and_draw_new_numbers(change):
    set_seeds(0)
    state, random_state, rest = saved_and_rest(drawing_loader(), 5)
    if change == "saved by 0.9.0":
        del state["workers"], state["seeding"]
    again = LoaderPosition(drawing_loader(num_workers=2 if "workers" not in state else 1), epochs=3)
    again.load_state_dict(state)
    torch.set_rng_state(random_state)
    found, first_epoch = torch.cat(list(again)), torch.tensor(plain_batches(drawing_loader, epochs=1))
    assert found[:, 0].tolist() == [sample[0] for batch in rest for sample in batch]
    assert not torch.isin(found[:, 1], first_epoch[..., 1]).any()
