"""A loader with persistent workers resumes in the order of a run that never stopped."""

import itertools
import sys

import pytest
import torch
from torch.utils.data import DataLoader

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


def test_persistent_workers_that_draw_keep_the_order_and_get_a_warning():
    state, _, rest = saved_and_rest(with_persistent_workers(Jittered()), 8)
    again = LoaderPosition(with_persistent_workers(Jittered()), epochs=3)
    again.load_state_dict(state)
    with pytest.warns(UserWarning, match="random state of its persistent workers"):
        assert next(again)[:, 0].tolist() == [sample[0] for sample in rest[0]]
