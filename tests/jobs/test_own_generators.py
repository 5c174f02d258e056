"""A loader whose objects have random generators of their own resumes with the batches of the plain loop."""

import itertools
import queue
import random
import sys
import threading
from functools import partial

import numpy
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset

import wavelet
from wavelet.jobs import own_generators
from wavelet.jobs.job import set_seeds

from .test_position import pretend

pytestmark = [
    pytest.mark.filterwarnings("error::wavelet.CheckpointWarning"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]
forks = pytest.mark.skipif(sys.platform != "linux", reason="a worker that is not forked takes seconds to import torch")

GENERATORS = {
    "python": lambda: random.Random(1),
    "torch": lambda: torch.Generator().manual_seed(1),
    "numpy": lambda: numpy.random.default_rng(1),
    "legacy numpy": lambda: numpy.random.RandomState(1),
    "philox": lambda: numpy.random.Generator(numpy.random.Philox(1)),
    "sfc": lambda: numpy.random.Generator(numpy.random.SFC64(1)),
}
module_generator = random.Random(1)


def draw(generator):
    return torch.rand((), generator=generator).item() if isinstance(generator, torch.Generator) else generator.random()


class Noisy(Dataset):
    def __init__(self, noise, length=8):
        self.noise, self.length = noise, length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return torch.tensor([index, self.noise()], dtype=torch.float64)


class Noise:
    __slots__ = ("generator",)

    def __init__(self, generator):
        self.generator = generator

    def __call__(self):
        if self.generator is None:
            self.generator = random.Random(1)
        return draw(self.generator)


class UsesGlobal(Noisy):
    def __init__(self):
        super().__init__(None)
        module_generator.seed(1)

    def __getitem__(self, index):
        return torch.tensor([index, module_generator.random()])


class Stream(IterableDataset):
    def __init__(self, seed=1):
        self.generator = numpy.random.default_rng(seed)

    def __iter__(self):
        for index in self.generator.permutation(8):
            yield torch.tensor([index, self.generator.random()])


class Prefetching:
    """A thread reads one or two batches ahead."""

    def __init__(self):
        self.generator = random.Random(1)

    def __iter__(self):
        batches, stop = queue.Queue(1), threading.Event()

        def read():
            for _ in range(4):
                if not stop.is_set():
                    batches.put(torch.tensor(self.generator.random()))

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        try:
            yield from (batches.get() for _ in range(4))
        finally:
            stop.set()
            if batches.full():
                batches.get()
            thread.join()


def collate(samples, generator):
    return torch.stack(samples) + draw(generator)


def with_closure():
    generator = random.Random(1)
    return DataLoader(Noisy(lambda: generator.random() + 1), 2)


def noisy(kind, **options):
    return DataLoader(Subset(Noisy(Noise(GENERATORS[kind]())), range(8)), 2, shuffle=True, **options)


def collating(**options):
    return DataLoader(Noisy(float), 2, collate_fn=partial(collate, generator=GENERATORS["torch"]()), **options)


WORKERS = {"num_workers": 2, "multiprocessing_context": "fork" if sys.platform == "linux" else None}
PERSISTENT = WORKERS | {"persistent_workers": True}
LOADERS = {kind: partial(noisy, kind) for kind in GENERATORS} | {
    "bound method": lambda: DataLoader(Noisy(numpy.random.default_rng(1).random), 2),
    "closure": with_closure,
    "global variable": lambda: DataLoader(UsesGlobal(), 2),
    "made at the first read": lambda: DataLoader(Noisy(Noise(None)), 2, shuffle=True),
    "many shards": lambda: DataLoader(ConcatDataset(Noisy(Noise(random.Random(seed)), 1) for seed in range(80)), 20),
    "stream": lambda: DataLoader(Stream(), 2),
    "collate_fn": collating,
    "thread": Prefetching,
}
WITH_WORKERS = {
    "workers": partial(noisy, "numpy", **WORKERS),
    "persistent": partial(noisy, "numpy", **PERSISTENT),
    "persistent collate_fn": partial(collating, **PERSISTENT),
    "persistent stream": lambda: DataLoader(Stream(), 4, **PERSISTENT),
}


def assert_resumes_exactly(make, folder, train=lambda loader, batch: batch.tolist()):
    """The run stops in the first epoch, at its end, twice in the second, and in the third."""
    set_seeds(0)
    loader = make()
    wanted, found = [train(loader, batch) for _ in range(3) for batch in loader], []
    for number, count in enumerate([2, 2, 1, 2, 3, 2]):
        set_seeds(number)
        loader = make()
        position = wavelet.LoaderPosition(loader, epochs=3)
        with wavelet.Checkpoints(folder) as checkpoints:
            if number:
                torch.set_rng_state(checkpoints.load(batches=position).values["random"])
            found += [train(loader, batch) for batch in itertools.islice(position, count)]
            checkpoints.save(len(found), batches=position, random=torch.get_rng_state())
    assert found == wanted


@pytest.mark.parametrize("case", LOADERS)
def test_a_resumed_run_has_the_batches_of_the_plain_loop(case, tmp_path):
    assert_resumes_exactly(LOADERS[case], tmp_path)


@forks
@pytest.mark.parametrize("case", WITH_WORKERS)
def test_resumed_workers_have_the_batches_of_the_plain_loop(case, tmp_path):
    assert_resumes_exactly(WITH_WORKERS[case], tmp_path)


def test_the_training_draws_from_the_datasets_generator(tmp_path):
    assert_resumes_exactly(
        LOADERS["stream"], tmp_path, lambda loader, batch: (batch.tolist(), loader.dataset.generator.random())
    )


def test_a_finished_run_gets_more_epochs():
    loader = LOADERS["stream"]()
    wanted = [batch.tolist() for _ in range(2) for batch in loader]
    first, again = (wavelet.LoaderPosition(LOADERS["stream"](), epochs) for epochs in (1, 2))
    found = [batch.tolist() for batch in first]
    again.load_state_dict(first.state_dict())
    assert found + [batch.tolist() for batch in again] == wanted


@pytest.mark.parametrize("seed", [1, 2])
def test_a_new_rank_takes_the_generator_of_rank_0_only_if_it_has_the_same_seed(seed, monkeypatch):
    loader = DataLoader(Stream(seed), 2)
    epochs = [[batch.tolist() for batch in loader] for _ in range(2)]
    first = wavelet.LoaderPosition(DataLoader(Stream(1), 2), epochs=1)
    list(first)
    state = first.state_dict()
    pretend(monkeypatch, 1, 2)
    again = wavelet.LoaderPosition(DataLoader(Stream(seed), 2), epochs=2)
    again.load_state_dict(state)
    assert [batch.tolist() for batch in again] == epochs[1 if seed == 1 else 0]


def test_the_search_runs_no_code_of_the_dataset_and_leaves_out_the_global_generators():
    class Guarded(list):
        def __iter__(self):
            raise AssertionError

        def __getattr__(self, name):
            raise AssertionError

        @property
        def samples(self):
            raise AssertionError

    dataset = Guarded([random.random, numpy.random.rand, torch.default_generator, random.SystemRandom()])
    dataset.itself, dataset.own = dataset, random.Random(1)
    assert list(own_generators.states_in({"dataset": dataset})) == ["dataset.own: Random"]
