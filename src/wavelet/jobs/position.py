"""Iterates over any data loader with a position that can be saved and restored."""

import threading
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import persistent_workers
from wavelet._utils.text.warnings import CheckpointWarning, warn
from wavelet.devices import num_samples, tensors_in
from wavelet.devices.device import RandomState
from wavelet.devices.fingerprint import fingerprints
from wavelet.jobs import own_generators
from wavelet.jobs.batches import num_ranks
from wavelet.jobs.job import kept_random_state

_WorkerStates = list[dict[str, Any]]
"""The random state of each persistent worker."""
_CHANGED_BATCHES_WARNING = (
    "the loader gives other batches in this pass than when the run was saved, so samples may come twice, never, or "
    "with other random numbers: let its data set shuffle a copy and not itself, or give the loader a state_dict."
)


class LoaderPosition[Batch](Iterator[Batch]):
    """Iterate over ``loader`` for ``epochs`` epochs, with a position that can be saved and restored.

    A loader with ``state_dict`` and ``load_state_dict``, such as torchdata's ``StatefulDataLoader``, keeps its own
    position. Any other loader is replayed: the random generators are reset to the start of the epoch, the consumed
    batches are read and discarded, and the generators are restored. These are the global generators and those of the
    loader's own objects, such as its dataset, transforms, sampler and ``collate_fn``. Persistent workers get back the
    seeds and the generators that they had.

    Replay is exact for a list, for a ``DataLoader``, and for any loader that draws its order at the start of an epoch
    from those generators. A loader that shuffles between batches needs its own state, as does one that keeps anything
    else from epoch to epoch, such as a list that it shuffles in place. Replay warns if the first batch has changed.

    Before each epoch, ``set_epoch`` is called on the loader or its samplers if they have it.

    Args:
        loader: An iterable of batches that is iterated once per epoch and needs no length.
        epochs: The number of epochs, or None to repeat forever.

    Raises:
        ValueError: The loader can be iterated only once, or ``epochs`` is below 1.
    """

    def __init__(self, loader: Iterable[Batch], epochs: int | None = None) -> None:
        if isinstance(loader, Iterator):
            raise ValueError("the loader is an iterator, which ends after one pass: give a DataLoader or a list.")
        if epochs is not None and epochs < 1:
            raise ValueError(f"epochs={epochs} is not possible: give a whole number from 1, or None.")
        self.epochs = epochs
        self.epoch = 0
        """The number of completed epochs."""
        self.num_batches = 0
        """The number of batches yielded in the current epoch."""
        self._num_samples = 0  # yielded in the current epoch
        self._loader: Any = loader
        self._pass: Iterator[Batch] | None = None
        self._start: RandomState | None = None  # the global random state at the start of the epoch
        self._drawn: list[Tensor] = []  # the states of the loader's generators at the start of the epoch
        self._roots = {"loader": loader}
        self._own_when_made = own_generators.states_in(self._roots)
        self._own_at_start: own_generators.GeneratorStates = {}  # those generators' states at the start of the epoch
        self._readers: set[threading.Thread] = set()  # the threads that the loader has started to read ahead
        self._had_workers = False  # whether persistent workers were running at the start of the epoch
        self._seeding: dict[str, Any] | None = None  # the generators' states from which those workers drew their seeds
        self._in_workers: _WorkerStates = []  # their random states at the start of the epoch
        self._for_workers: _WorkerStates = []  # the loaded ones, until a pass has begun with them
        self._first: list[int] | None = None  # fingerprints of the epoch's first batch
        self._loaded: dict[str, Any] | None = None

    def __next__(self) -> Batch:
        self._arrive()
        while self.epochs is None or self.epoch < self.epochs:
            earlier_threads = threading.enumerate() if self.num_batches == 0 else []
            if self._pass is None:
                self._set_epoch()
                self._own_at_start = own_generators.states_in(self._roots)
                self._start, self._drawn = RandomState(), self._generator_states()
                self._had_workers = persistent_workers.are_running(self._loader)
                self._pass = self._begin_pass()
            try:
                batch = next(self._pass)
            except StopIteration:
                if self.num_batches == 0:
                    raise ValueError("the job's loader has no batch") from None
                self._pass, self.num_batches, self._num_samples = None, 0, 0
                self.epoch += 1
            else:
                if self.num_batches == 0:
                    self._first = _fingerprints(batch)
                    self._note_readers(earlier_threads)
                self.num_batches += 1
                self._num_samples += num_samples(batch)
                return batch
        raise StopIteration

    def num_left(self) -> int | None:
        """The number of remaining batches, or None if ``epochs`` is None or the loader has no length."""
        if self.epochs is None:
            return None
        try:
            length = len(self._loader)
        except TypeError:
            return None
        if self._loaded is not None and self._loaded["num_ranks"] != num_ranks():
            self._arrive()
        return max(0, (self.epochs - self.epoch) * length - min(self.num_batches, length))

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the last batch that was yielded."""
        if self._loaded is not None:
            return self._loaded
        has_begun = self._pass is not None
        is_read_ahead = self._is_read_ahead()  # This comes first, since the thread may draw once more and then end.
        own_now = own_generators.states_in(self._roots)
        return {
            "epoch": self.epoch,
            "num_batches": self.num_batches,
            "num_samples": self._num_samples,
            "num_ranks": num_ranks(),
            "generators": self._drawn if has_begun else self._generator_states(),
            "own_generators": {
                "when_made": self._own_when_made,
                "at_start": self._own_at_start if has_begun else own_now,
                "now": {} if is_read_ahead else own_now,
            },
            "start": self._start.state_dict() if has_begun and self._start is not None else None,
            "had_workers": self._had_workers if has_begun else persistent_workers.are_running(self._loader),
            "seeding": self._seeding,
            "workers": self._in_workers if has_begun else self._for_workers or self._worker_states(),
            "first": self._first if has_begun and self.num_batches else None,
            "loader": self._loader.state_dict() if has_begun and self._keeps_position() else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved position, which takes effect when the next batch is requested.

        If the world size has changed, exact positions no longer apply. The ranks then skip as many samples of the epoch
        as they had seen together, rounded down to whole batches.
        """
        self._loaded = state
        self.epoch, self.num_batches = state["epoch"], state["num_batches"]
        self._pass = None

    def expect_changed_batches(self) -> None:
        """Do not compare the replayed batches with the loaded position's, since the caller knows why they differ."""
        if self._loaded is not None:
            self._loaded = {**self._loaded, "first": None}

    def _arrive(self) -> None:
        """Advance the loader to the position from `load_state_dict`, if that is still pending."""
        if self._loaded is not None:
            self._go_to(self._loaded)
            self._loaded = None

    def _go_to(self, state: dict[str, Any]) -> None:
        self._had_workers = state.get("had_workers", self.epoch > 0)  # an earlier version did not save it
        if self._replays_workers():
            self._restore_workers(state)
        own_at_start, own_now = self._saved_own_generators(state)
        self._restore_own_generators(own_at_start)
        self._restore_generators(state)
        self._drawn = self._generator_states()
        self._num_samples = state.get("num_samples", 0)  # an earlier version did not save it
        if state["start"] is None:  # saved between two epochs
            return
        world_size_changed = state["num_ranks"] != num_ranks()
        self._start = RandomState()
        self._start.load_state_dict(state["start"])
        self._first = state.get("first")  # an earlier version did not save it
        self._set_epoch()
        own_generators.restore(self._roots, own_at_start)  # They were saved after ``set_epoch``, which may draw.
        self._own_at_start = own_generators.states_in(self._roots)
        earlier_threads = threading.enumerate()
        with kept_random_state():
            if self._keeps_position() and not world_size_changed:
                own_generators.restore(self._roots, own_now)  # This comes first, so that the loader's own state wins.
                self._restore_generators(state)
                self._loader.load_state_dict(state["loader"])
                self._pass = iter(self._loader)
                return
            self._start.restore()
            self._pass = self._begin_pass()
            if world_size_changed:
                self._pass_over(self._num_samples * state["num_ranks"] // num_ranks())
                return
            for number in range(self.num_batches):
                batch = next(self._pass, self)
                if batch is self:  # a sentinel that no loader yields
                    raise ValueError(
                        f"the loader ended after {number} of the {self.num_batches} batches that had been handed out: "
                        "give the loader of the run that was saved."
                    )
                if number == 0 and self._first not in (None, _fingerprints(batch)):
                    warn(_CHANGED_BATCHES_WARNING, CheckpointWarning)
        self._note_readers(earlier_threads)
        if not self._is_read_ahead():  # The training may have drawn from the same generators, which no replay repeats.
            own_generators.restore(self._roots, own_now)

    def _saved_own_generators(
        self, state: dict[str, Any]
    ) -> tuple[own_generators.GeneratorStates, own_generators.GeneratorStates]:
        """Return the states of the loader's own generators at the start of the saved epoch, and at the save."""
        saved = state.get("own_generators")
        if saved is None:  # An earlier version did not save them.
            return {}, {}
        # A new rank loads the position of rank 0. If it has seeds of its own, it must not draw that rank's numbers.
        if state["num_ranks"] != num_ranks() and not own_generators.are_equal(saved["when_made"], self._own_when_made):
            return {}, {}
        return saved["at_start"], saved["now"]

    def _restore_own_generators(self, states: own_generators.GeneratorStates) -> None:
        if own_generators.restore(self._roots, states) or self._keeps_position() or self._replays_workers():
            return
        with kept_random_state():
            next(iter(self._loader), None)  # A dataset may make its generator when it is first read.
        own_generators.restore(self._roots, states)

    def _note_readers(self, earlier_threads: list[threading.Thread]) -> None:
        if not getattr(self._loader, "num_workers", 0):  # The threads of a loader with workers only pass data on.
            self._readers = {thread for thread in self._readers if thread.is_alive()}
            self._readers |= set(threading.enumerate()).difference(earlier_threads)

    def _is_read_ahead(self) -> bool:
        """Whether a thread of the loader runs, so that the present states of its generators depend on timing."""
        return any(thread.is_alive() for thread in self._readers)

    def _begin_pass(self) -> Iterator[Batch]:
        """Begin an epoch. Persistent workers take any loaded random states, and report those that they begin with."""
        loader: Iterable[Batch] = self._loader
        if not self._replays_workers():
            return iter(loader)
        if not self._had_workers:
            self._seeding = {"start": RandomState().state_dict(), "generators": self._drawn}
        exchange, self._for_workers = partial(_exchange_random_state, self._for_workers), []
        with persistent_workers.calling_at_next_pass(loader, exchange) as states:
            batches = iter(loader)
            first = list(islice(batches, 1))  # a subclass whose ``__iter__`` is a generator begins only now
        self._in_workers = [states[worker] for worker in sorted(states)]
        return chain(first, batches)

    def _worker_states(self) -> _WorkerStates:
        """Ask the workers for their random states between two epochs."""
        if not self._replays_workers():
            return []
        states = persistent_workers.call(self._loader, partial(_exchange_random_state, []))
        return [states[worker] for worker in sorted(states)]

    def _replays_workers(self) -> bool:
        return persistent_workers.is_persistent(self._loader) and not self._keeps_position()

    def _restore_generators(self, state: dict[str, Any]) -> None:
        for generator, drawn in zip(self._generators(), state.get("generators", ()), strict=False):
            generator.set_state(drawn)

    def _restore_workers(self, state: dict[str, Any]) -> None:
        """Have persistent workers run if they did at the start of the saved epoch, whose order depends on that."""
        persistent_workers.stop(self._loader)
        self._for_workers = []
        if not self._had_workers:
            return
        saved = state.get("workers", [])
        are_the_same = state["num_ranks"] == num_ranks() and len(saved) == getattr(self._loader, "num_workers", 0)
        self._seeding, self._for_workers = (state.get("seeding"), saved) if are_the_same else (None, [])
        with kept_random_state():
            # Other workers than the saved ones get a new seed, or they would repeat the first epoch's draws.
            self._restore_generators(self._seeding or state)
            if self._seeding is not None:
                _restore_random_state(self._seeding["start"])
            persistent_workers.start(self._loader)

    def _pass_over(self, seen: int) -> None:
        """Skip as many of the epoch's first batches as together hold at most ``seen`` samples."""
        assert self._pass is not None
        self.num_batches = self._num_samples = 0
        for batch in self._pass:
            count = num_samples(batch)
            if self._num_samples + count > seen:
                self._pass = chain([batch], self._pass)
                break
            self.num_batches += 1
            self._num_samples += count

    def _keeps_position(self) -> bool:
        return all(callable(getattr(self._loader, name, None)) for name in ("state_dict", "load_state_dict"))

    def _set_epoch(self) -> None:
        """Pass the epoch to a loader or sampler that shuffles by seed and epoch, as ``DistributedSampler`` does."""
        for owner in self._owners():
            set_epoch = getattr(owner, "set_epoch", None)
            if callable(set_epoch):
                set_epoch(self.epoch)

    def _owners(self) -> list[Any]:
        """The loader and its samplers."""
        inner = [getattr(self._loader, name, None) for name in ("sampler", "batch_sampler")]
        return [self._loader, *inner, getattr(inner[1], "sampler", None)]

    def _generators(self) -> list[torch.Generator]:
        """Return the distinct generators of the loader and its samplers."""
        found = (getattr(owner, "generator", None) for owner in self._owners())
        return list(
            {id(generator): generator for generator in found if isinstance(generator, torch.Generator)}.values()
        )

    def _generator_states(self) -> list[Tensor]:
        return [generator.get_state() for generator in self._generators()]


def _exchange_random_state(loaded: _WorkerStates, worker: int) -> dict[str, Any]:
    """In a worker, restore its loaded random state if there is one, and return its state."""
    roots = persistent_workers.objects_of_this_worker()
    if loaded:
        _restore_random_state(loaded[worker])
        own_generators.restore(roots, loaded[worker].get("own_generators", {}))
    return RandomState().state_dict() | {"own_generators": own_generators.states_in(roots)}


def _restore_random_state(state: dict[str, Any]) -> None:
    random_state = RandomState()
    random_state.load_state_dict(state)
    random_state.restore()


def _fingerprints(batch: Any) -> list[int]:
    return [fingerprints([tensor])[0] for tensor in tensors_in(batch) if tensor.layout is torch.strided]
