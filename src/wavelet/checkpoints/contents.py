"""Converts the saved objects to named tensors and back, and separates shared state from per-rank state.

An *outline* is the nested structure of a saved state, with a name in the place of each tensor. In an engine's state,
``"kept"`` holds what the update rule carries from one batch to the next, such as accumulated gradients.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy
import torch
from torch import Tensor

from wavelet._utils.formats import engine_state
from wavelet._utils.formats.versions import CHECKPOINT_VERSION, refuse_newer
from wavelet.checkpoints import open_update
from wavelet.checkpoints.outline import check, flatten, keys_in, packed, rebuild, unpacked
from wavelet.checkpoints.ranks import CheckpointError, SavingRanks
from wavelet.engine import Wavelet

if TYPE_CHECKING:
    from wavelet.checkpoints.storage import Stored


class Contents:
    """The data that this rank writes: its portion of the state that all ranks share, and its own state.

    Args:
        parts: The objects that were passed to `Checkpoints.save`, by name.
        copy: Whether to copy the tensors to the CPU, so that training can go on while they are written.

    Raises:
        ValueError: An object holds something that cannot be saved.
    """

    def __init__(self, parts: Mapping[str, Any], ranks: SavingRanks, *, copy: bool) -> None:
        self._ranks = ranks
        self._shared: dict[str, Tensor] = {}
        self._own: dict[str, Tensor] = {}
        self._kinds: dict[str, str] = {}
        self._outlines: dict[str, dict[str, Any]] = {"shared": {}, "own": {}}
        for name, part in sorted(parts.items(), key=lambda named: not isinstance(named[1], Wavelet)):
            # Engines come first, since other objects may change until the waves are idle.
            self._add(name, *kind_and_state(part, ranks.size))
        self._own |= share_of(self._shared, ranks.rank, ranks.size)
        if copy:
            self._own = {key: value.to("cpu", copy=True) for key, value in self._own.items()}
        entries = sorted((key, tuple(value.shape), str(value.dtype)) for key, value in self._shared.items())
        self.fingerprint = hashlib.sha256(repr((entries, self._kinds)).encode()).hexdigest()
        """A hash of the shared tensors' names, shapes and dtypes and of the entries, on which all ranks must agree."""

    def tensors(self) -> dict[str, Tensor]:
        """Hand over all tensors to write, by name. This object then drops them, so call it only once."""
        outlines: dict[str, Any] = {_outline_key(self._ranks.rank): self._outlines["own"]}
        if self._ranks.rank == 0:
            outlines["outline"] = {
                "version": CHECKPOINT_VERSION,
                "num_ranks": self._ranks.size,
                "kinds": self._kinds,
                "shared": self._outlines["shared"],
            }
        tensors, self._own, self._shared = self._own, {}, {}  # The writer thread frees them.
        return tensors | {key: packed(outline) for key, outline in outlines.items()}

    def _add(self, name: str, kind: str, state: Any) -> None:
        mine = None
        if kind == "engine":
            state, mine = split(state)
        elif kind == "stateful":
            state, mine = None, state
        elif self._ranks.rank > 0:
            state = None
        shared = flatten(state, f"shared/{name}", self._shared if kind == "engine" else self._own)
        own = flatten(mine, f"rank{self._ranks.rank}/{name}", self._own)
        check([shared, own], f"the entry {name!r}")
        self._kinds[name], self._outlines["shared"][name], self._outlines["own"][name] = kind, shared, own


class Found:
    """The contents of an opened checkpoint for this rank.

    Raises:
        CheckpointError: The checkpoint cannot be read.
    """

    def __init__(self, stored: Stored, ranks: SavingRanks) -> None:
        self._stored = stored
        self._rank, self._size = ranks.rank, ranks.size
        self._outline = self._unpack("outline")
        refuse_newer("the checkpoint", self._outline["version"], CHECKPOINT_VERSION)
        if self._outline["version"] != CHECKPOINT_VERSION:
            raise CheckpointError(
                f"it was written in version {self._outline['version']}, and this one reads {CHECKPOINT_VERSION}"
            )
        self.num_ranks: int = self._outline["num_ranks"]
        self._has_same_world_size = self.num_ranks == ranks.size
        self.names = set(self._outline["kinds"])

    def values(self) -> dict[str, Any]:
        """Return the entries that were saved as tensors or plain values, and not through ``state_dict``."""
        outlines, names = self._outline["shared"], self._outline["kinds"]
        return self._build({name: outlines[name] for name in names if self.kind(name) == "value"})

    def states(self, parts: Mapping[str, Any]) -> tuple[dict[str, Any], bool]:
        """Return this rank's state dict for each of ``parts``, and whether an asynchronous rule has lost gradients."""
        first = self._unpack(_outline_key(0))
        mine = self._unpack(_outline_key(self._rank)) if _outline_key(self._rank) in self._stored else None
        needed: dict[Any, Any] = {}
        for name in parts:
            needed[name, "shared"] = self._outline["shared"][name]
            needed[name, "own"] = (first if mine is None else mine)[name]
            if not self._has_same_world_size:
                needed[name, "first"] = first[name]
        found, states, dropped = self._build(needed), {}, False
        for name, part in parts.items():
            own = found[name, "own"]
            if self._outline["kinds"][name] == "engine":
                refuse_newer("the engine's state", found[name, "shared"]["version"], engine_state.VERSION)
                shared, is_open = found[name, "shared"], False
                if not self._has_same_world_size:
                    before = own if mine is not None else None
                    own, is_open = for_another_number(found[name, "first"], before, self._rank)
                states[name] = joined(shared, own)
                if is_open and shared["update"] == "synchronous":
                    states[name] = self._with_open_update(states[name], name, shared)
                elif is_open:
                    dropped = True
            else:
                states[name] = own if mine is not None else for_a_new_rank(part, own, self._rank)
        return states, dropped

    def kind(self, name: str) -> str:
        """Return whether an entry was saved as an ``"engine"``, a ``"stateful"`` object or a ``"value"``."""
        return str(self._outline["kinds"][name])

    def _with_open_update(self, state: dict[str, Any], name: str, shared: dict[str, Any]) -> dict[str, Any]:
        """Give an engine's state this rank's share of the gradients that all saved ranks had accumulated."""

        def saved_by(rank: int) -> dict[str, Any]:
            own = self._build({name: self._unpack(_outline_key(rank))[name]})[name]
            return engine_state.upgrade_engine_state(joined(shared, own))

        state = engine_state.upgrade_engine_state(state)
        entries = open_update.shared_among(map(saved_by, range(self.num_ranks)), self._size)
        return state | entries | {"kept": state["kept"] | entries["kept"]}

    def _unpack(self, key: str) -> Any:
        return unpacked(self._stored.read([key])[key])

    def _build(self, outlines: Mapping[Any, Any]) -> dict[Any, Any]:
        tensors = self._stored.read(key for outline in outlines.values() for key in keys_in(outline))
        return {name: rebuild(outline, tensors) for name, outline in outlines.items()}


def _outline_key(rank: int) -> str:
    return f"rank{rank}/outline"


_PER_RANK_KEYS = (
    "num_steps",
    "num_batches",
    "position",
    "unit",
    "buffers",
    "random",
    "exchange",
    "in_place",
    "verdicts",
)
_PER_RANK_RULE_KEYS = ("gradients", "total", "found", "share", "num_folded")
"""The per-rank keys in an update rule's state. They describe gradients that have not been exchanged yet."""


def is_stateful(part: object) -> bool:
    """Return whether an object has ``state_dict`` and ``load_state_dict``."""
    return all(callable(getattr(part, name, None)) for name in ("state_dict", "load_state_dict"))


def kind_and_state(part: Any, num_ranks: int) -> tuple[str, Any]:
    """Return an object's kind and the state to save, without copying it.

    An ``"engine"`` has the same weights on all ranks, which are saved once. A ``"stateful"`` object is saved by each
    rank, and so is an engine whose ranks train independently or make local updates. A ``"value"`` is saved by rank 0.

    Raises:
        ValueError: The engine's ranks are not the ranks that save.
    """
    if isinstance(part, Wavelet):
        state, num_exchanging = part.runtime.live_state(), part.runtime.exchange.num_ranks
        if num_exchanging not in (1, num_ranks):
            raise ValueError(
                f"the engine exchanges among {num_exchanging} ranks, and these checkpoints are of {num_ranks}: give "
                "both the same group."
            )
        return "engine" if num_exchanging == num_ranks and part.runtime.exchange.alike else "stateful", state
    return ("stateful", part.state_dict()) if is_stateful(part) else ("value", part)


def split(state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split an engine's state into the part that all ranks share and this rank's own part."""
    kept = state["kept"]
    own: dict[str, Any] = {name: state[name] for name in _PER_RANK_KEYS if name in state}
    own["kept"] = {name: kept[name] for name in _PER_RANK_RULE_KEYS if name in kept}
    shared = {name: value for name, value in state.items() if name not in own}
    shared["kept"] = {name: value for name, value in kept.items() if name not in own["kept"]}
    return shared, own


def joined(shared: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    """Merge the shared and the per-rank part of an engine's state, which `split` has separated."""
    return {**shared, **own, "kept": {**shared["kept"], **own["kept"]}}


def for_another_number(first: dict[str, Any], own: dict[str, Any] | None, rank: int) -> tuple[dict[str, Any], bool]:
    """Adapt an engine's per-rank state to another world size, without its gradients, and return whether it had any.

    Args:
        first: The saved state of rank 0, whose buffers all ranks get.
        own: The saved state of this rank, which supplies the random state, or None for a new rank.
    """
    kept = first["kept"]
    is_open = any(kept["num_folded"])
    closed = {
        "gradients": [[None] * len(wave) for wave in kept["gradients"]],
        "num_folded": [0] * len(kept["num_folded"]),
        **({"total": [None] * len(kept["total"]), "share": [0.0, 1.0]} if "total" in kept else {}),
    }
    position = 0 if is_open else first["position"]
    drawn = _seeded(first["random"], rank) if own is None else own["random"]
    return {**first, "position": position, "kept": closed, "random": drawn, "exchange": None}, is_open


def for_a_new_rank(part: Any, state: Any, rank: int) -> Any:
    """Adapt rank 0's ``state`` of a per-rank object for a ``rank`` that did not exist when it was saved.

    An engine must not draw the numbers that rank 0 draws.
    """
    return {**state, "random": _seeded(state["random"], rank)} if isinstance(part, Wavelet) else state


def _seeded(state: dict[str, Any], rank: int) -> dict[str, Any]:
    """A random state for ``rank``, which comes from rank 0's ``state`` and differs from that of every other rank."""
    digest = hashlib.sha256(state["torch"].numpy().tobytes() + str(rank).encode()).digest()
    seed = int.from_bytes(digest[:4], "little")
    kind, keys, *rest = numpy.random.RandomState(seed).get_state(legacy=True)
    device: Tensor | None = state["device"]
    if device is not None:  # CUDA's state is a seed and an offset of eight bytes each.
        device = torch.frombuffer(bytearray(digest[:8] + bytes(len(device) - 8)), dtype=torch.uint8)
    return {
        "python": random.Random(seed).getstate(),
        "numpy": (str(kind), torch.from_numpy(numpy.asarray(keys).astype("int64")), *rest),
        "torch": torch.Generator().manual_seed(seed).get_state(),
        "device": device,
    }


def share_of(tensors: dict[str, Tensor], rank: int, size: int) -> dict[str, Tensor]:
    """Divide the shared tensors among ``size`` ranks, evenly by bytes, and return those that ``rank`` writes."""
    loads = [0] * size
    mine = {}
    for key in sorted(tensors, key=lambda key: (-tensors[key].nbytes, key)):
        writer = loads.index(min(loads))
        loads[writer] += tensors[key].nbytes
        if writer == rank:
            mine[key] = tensors[key]
    return mine
