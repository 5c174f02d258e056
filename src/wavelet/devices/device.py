"""Defines `Device`, the interface through which the engine uses the CPU or a GPU, and snapshots of random state."""

# ruff: noqa: B027  (the empty methods are defaults)
import ctypes
import random
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.draws import GlobalGenerator, between_draws, used_by_other_threads


class HostValue(ABC):
    """A scalar on its way to the host."""

    @abstractmethod
    def item(self) -> float:
        """Return the value, and wait for the copy to the host if necessary."""

    def without_waiting(self) -> Tensor | float:
        """The value as a number, or as a tensor on the device if the host would have to wait for it."""
        return self.item()


class Device(ABC):
    """One device and the waves that share it.

    A *turn* is a wave's exchange and update; turns run one at a time, in batch order. What one wave launches in a
    turn is ordered after the turn before it, and a forward after the forward before it; all else is free to overlap.

    The defaults suit a device whose kernels are synchronous, where nothing needs to be ordered or kept alive.
    """

    def __init__(self, device: torch.device, num_waves: int) -> None:
        self.device = device
        self.num_waves = num_waves
        self.forwards_wait = False  # whether a forward waits until no wave is in its backward

    def synchronize(self) -> None:
        """Return when everything that the waves have launched is done."""

    @abstractmethod
    def enter(self) -> None:
        """Prepare the caller's thread for forwards beside running waves."""

    @abstractmethod
    def leave(self) -> None:
        """Undo `enter` in the caller's thread, and wait until all launched work has finished."""

    @abstractmethod
    def enter_wave(self, wave: int) -> None:
        """Prepare the thread of ``wave``; called once in that thread."""

    def running(self, wave: int) -> AbstractContextManager[Any]:
        """Return a context in which the current thread launches kernels on behalf of ``wave``."""
        return nullcontext()

    @abstractmethod
    def forward(self, wave: int, *, after_turns: bool) -> AbstractContextManager[Any]:
        """Return a context in which the caller's thread runs a forward of ``wave``.

        The forward is ordered after the previous forward, and with ``after_turns`` also after all turns so far.
        """

    def with_all_threads(self) -> AbstractContextManager[Any]:
        """Return a context that gives the caller all waves' intra-op threads, for use while no other wave computes."""
        return nullcontext()

    def share(self, tensors: Iterable[Tensor]) -> None:
        """Let this thread safely read ``tensors`` that a wave has made, whichever thread frees them.

        The iterable is consumed only if the waves have separate streams.
        """

    def lend(self, tensors: Sequence[Tensor], wave: int) -> None:
        """Let ``wave`` safely read tensors that the caller's thread has made, and may free at any time."""

    def after_turns(self, wave: int) -> None:
        """Order what ``wave`` launches next after all turns so far."""

    def begin_turn(self, wave: int) -> None:
        """Order what ``wave`` launches next after the turn before this one."""

    def end_turn(self, wave: int) -> None:
        """Record that ``wave`` has launched all the work of its turn."""

    def retire(self, tensors: list[Tensor], *, turns: int = 1) -> None:
        """Keep the tensors that this turn reads alive for ``turns`` more turns.

        By then the wave that made the tensors is ordered after this turn, so their memory can be reused.
        """

    def keep(self, wave: int, batch: object) -> None:
        """Hold ``batch`` until all that ``wave`` has launched so far is done."""

    def order(self, wave: int) -> object:
        """Return a marker of the work that ``wave`` has launched so far, for `follow`. It is None on one stream."""
        return None

    def follow(self, order: object, wave: int) -> None:
        """Make the next launches of ``wave`` wait for a marker from `order`."""

    @abstractmethod
    def to_host(self, scalar: Tensor, wave: int) -> HostValue:
        """Begin to copy ``scalar`` (one element) to the host without stalling the launches of ``wave``."""

    @abstractmethod
    def moment(self, wave: int) -> Any:
        """Return a timestamp of when the device finishes what ``wave`` has launched so far. `seconds` reads it."""

    @abstractmethod
    def seconds(self, moments: list[Any]) -> list[float]:
        """Convert timestamps from `moment` to seconds since a common origin. This waits for the device."""

    def library_bytes(self) -> int:
        """Return the bytes that libraries such as cuBLAS keep for each launching thread, from its first batch on."""
        return 0

    @abstractmethod
    def give_back(self) -> None:
        """Release the allocator's unused memory to the system."""

    def random_state(self) -> Tensor | None:
        """The state of the device's own default generator; None where the CPU's is the only one."""
        return None

    def set_random_state(self, state: Tensor | None) -> None:
        """Restore a state that `random_state` has returned."""


def autocasting(device: torch.device, dtype: torch.dtype | None) -> AbstractContextManager[Any]:
    """Return an autocast context for ``dtype``, or a context that changes nothing if ``dtype`` is None."""
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype=dtype)


_MT19937_BYTES = 624 * 4 + 4
_known_states: dict[bytes, Any] = {}


def _numpy_state() -> Any:
    """Return NumPy's random state. Reading it takes 0.1 ms, so it is read again only if its memory has changed."""
    generator = numpy.random.get_bit_generator()  # type: ignore[attr-defined,unused-ignore]
    if type(generator) is not numpy.random.MT19937:
        return numpy.random.get_state(legacy=False)
    memory = ctypes.string_at(generator.ctypes.state_address, _MT19937_BYTES)
    state: Any = _known_states.get(memory)
    if state is None or state[3]:  # using up a cached normal draw does not change that memory
        _known_states.clear()
        state = _known_states[memory] = numpy.random.get_state(legacy=True)
    return state


def _comparable(numpy_state: Any) -> Any:
    """Make NumPy's state comparable by ``==``. It is a tuple with an array, or a dict for other bit generators."""
    if isinstance(numpy_state, dict):
        return {name: _comparable(value) for name, value in numpy_state.items()}
    if isinstance(numpy_state, tuple):
        return tuple(map(_comparable, numpy_state))
    return numpy_state.tobytes() if isinstance(numpy_state, numpy.ndarray) else numpy_state


def _storable(numpy_state: Any) -> Any:
    """Replace the arrays in NumPy's state, which ``weights_only=True`` would not load."""
    if isinstance(numpy_state, dict):
        return {name: _storable(value) for name, value in numpy_state.items()}
    if isinstance(numpy_state, tuple):
        kind, keys, *rest = numpy_state
        return str(kind), torch.from_numpy(keys.astype("int64")), *rest
    return numpy_state.tolist() if isinstance(numpy_state, numpy.ndarray) else numpy_state


def _from_stored(stored: Any) -> Any:
    """Undo `_storable`."""
    if not isinstance(stored, dict):
        kind, keys, *rest = stored
        return kind, keys.numpy().astype("uint32"), *rest
    nested = {name: _from_stored(value) for name, value in stored.items() if isinstance(value, dict)}
    arrays = {name: numpy.array(value, dtype="uint64") for name, value in stored.items() if isinstance(value, list)}
    return stored | nested | arrays


def _are_equal(first: Tensor | None, second: Tensor | None) -> bool:
    return first is second if first is None or second is None else torch.equal(first, second)


class RandomState:
    """A snapshot of the global random generators of Python, NumPy and torch, taken at construction.

    Args:
        device: The device whose default generator is included, or None for only the CPU's generators.
    """

    def __init__(self, device: Device | None = None) -> None:
        self._device = device
        self._python = random.getstate()
        self._numpy: Any = _numpy_state()
        with between_draws():
            self._torch = torch.get_rng_state()
        self._on_device = None if device is None else device.random_state()

    def restore(self, *, replays_dropout: bool = False) -> None:
        """Make the states current again, except for a generator that another thread is noticed to draw from.

        Args:
            replays_dropout: Rewinds torch's generators in any case, since a recomputation needs its forward's masks.
        """
        advanced = self.advanced()
        if GlobalGenerator.PYTHON in advanced:
            random.setstate(self._python)
        if GlobalGenerator.NUMPY in advanced:
            numpy.random.set_state(self._numpy)
            _known_states.clear()
        if GlobalGenerator.TORCH in advanced or replays_dropout:
            with between_draws():
                torch.set_rng_state(self._torch)
            if self._device is not None:
                self._device.set_random_state(self._on_device)

    def advanced(self) -> set[GlobalGenerator]:
        """Return the generators that have changed since the snapshot, except those that other threads draw from."""
        _known_states.clear()  # ``set_state`` can add a stored normal draw without a change of the memory
        now = RandomState(self._device)
        changed = set()
        if now._python != self._python:
            changed.add(GlobalGenerator.PYTHON)
        if _comparable(now._numpy) != _comparable(self._numpy):
            changed.add(GlobalGenerator.NUMPY)
        if not (_are_equal(now._torch, self._torch) and _are_equal(now._on_device, self._on_device)):
            changed.add(GlobalGenerator.TORCH)
        return changed - used_by_other_threads()

    def is_current(self) -> bool:
        """Whether the training has drawn no random number since the snapshot."""
        return not self.advanced()

    def state_dict(self) -> dict[str, Any]:
        """Return the snapshot as tensors and plain values, so that it loads with ``weights_only=True``."""
        return {
            "python": self._python,
            "numpy": _storable(self._numpy),
            "torch": self._torch,
            "device": self._on_device,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replace the states by saved ones; `restore` makes them current."""
        version, keys, gauss = state["python"]
        self._python = (version, tuple(keys), gauss)
        self._numpy = _from_stored(state["numpy"])
        self._torch = state["torch"]
        self._on_device = state["device"]
