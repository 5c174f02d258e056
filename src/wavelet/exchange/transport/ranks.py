"""Creates an engine's private process group, and checks before training that all ranks have the same settings."""

import os
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet._utils._torch.distributed import default_store
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.groups import next_name, private_group

NUM_GLOO_THREADS = 2
PATIENCE = 600.0
"""The seconds within which all ranks must create their engines, unless the exchange's timeout is longer."""


Ordering = Literal["none", "launch", "execution"]


def prefer_launch_order() -> None:
    """Enable NCCL's implicit launch order so that waves can overlap, unless the user has set the variable.

    NCCL reads the variable once, so call this before any communicator exists.
    """
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")


def ordering_of(backend: str) -> Ordering:
    """Return whether collectives of different groups need the same launch or execution order on all ranks."""
    if backend == "gloo":
        return "none"
    if backend == "nccl" and os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1":
        nccl: Any = torch.cuda.nccl
        if nccl.version() >= (2, 26):  # it then derives the order on the device from the order of the launches
            return "launch"
    return "execution"


def _meet(members: Sequence[int], patience: float) -> None:
    """Wait for all ranks through the store, since one may still be loading data for longer than a collective waits.

    Raises:
        ExchangeError: A rank has not arrived within ``patience`` seconds.
    """
    store, meeting = default_store(), next_name("meeting", members)
    names = {rank: f"{meeting} {rank}" for rank in members}
    store.set(names[dist.get_rank()], "here")
    deadline = time.monotonic() + patience
    missing = [rank for rank in members if rank != dist.get_rank()]
    while missing := [rank for rank in missing if not store.check([names[rank]])]:
        time.sleep(0.02)  # store.wait would warn at each timeout, and delay Ctrl-C
        if time.monotonic() > deadline:
            raise ExchangeError(
                f"rank {missing[0]} has not made its engine within {patience:g} s: all ranks make one together.",
                missing[0],
            )


class Ranks:
    """A process group that no other code uses. ``ordering`` says how it must be ordered against the user's groups.

    Args:
        group: The user's group whose ranks take part, or None for all ranks.
        timeout: The seconds after which a collective fails.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device, timeout: float) -> None:
        members = dist.get_process_group_ranks(group or dist.group.WORLD)
        self.size = len(members)
        self._device = device
        self.rank = members.index(dist.get_rank())
        _meet(members, max(PATIENCE, timeout))
        self._on_cpu = device.type == "cpu"
        own = "gloo" if self._on_cpu else _accelerators_backend(group, device)
        self.ordering = ordering_of(own)
        backend = own if self._on_cpu else f"cpu:gloo,{device.type}:{own}"
        self.group = private_group(group, backend, timedelta(seconds=timeout))

    def check_alike(self, facts: Mapping[str, Any]) -> None:
        """Check that all ranks have the same ``facts``.

        Raises:
            ValueError: A rank differs from rank 0. Every rank raises, and names the first differing fact.
        """
        per_rank = self.gather(dict(facts))
        for rank, theirs in enumerate(per_rank):
            for name, value in per_rank[0].items():
                if theirs.get(name) != value:
                    raise ValueError(
                        f"rank {rank} has {name}={theirs.get(name)!r} and rank 0 has {value!r}: all ranks must use "
                        "the same model and settings."
                    )

    @torch.no_grad()
    def first_that_differs(self, weights: Sequence[Tensor]) -> int | None:
        """Return the first rank whose weights differ from rank 0's by more than rounding, or None."""
        real = (weight for weight in weights if weight.is_floating_point())
        wide = (weight.float() if weight.itemsize < 4 else weight for weight in real)
        # Passing a dtype to these reductions would copy the weight.
        sums = [torch.stack([weight.sum().double(), torch.linalg.vector_norm(weight, 1).double()]) for weight in wide]
        per_rank = self.gather(torch.stack(sums).cpu() if sums else torch.zeros(0, 2))
        first = per_rank[0]
        differ = (((first - theirs)[:, 0].abs() > 1e-6 * first[:, 1]).any() for theirs in per_rank)
        return next((rank for rank, differs in enumerate(differ) if differs), None)

    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite ``tensors`` in place with rank 0's values."""
        with torch.no_grad():
            for tensor in tensors:
                real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
                sent = real.contiguous()
                dist.broadcast(sent, group=self.group, group_src=0)
                if sent.data_ptr() != real.data_ptr():
                    real.copy_(sent)

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's ``value``."""
        per_rank: list[Any] = [None] * self.size
        dist.all_gather_object(per_rank, value, group=self.group)
        return per_rank

    def of_first(self, value: Any) -> Any:
        """Return rank 0's ``value``."""
        box = [value]
        dist.broadcast_object_list(box, group=self.group, group_src=0)
        return box[0]

    def link(self) -> tuple[float, float]:
        """Measure an all-reduce on this rank, and return its latency in seconds and its seconds per byte."""
        small, large = (self._all_reduce_seconds(numel) for numel in (256, 2**18))
        return small, max(0.0, large - small) / 2**20

    def _all_reduce_seconds(self, numel: int) -> float:
        tensor, durations = torch.zeros(numel, device=self._device), []
        for _ in range(3):
            start = time.perf_counter()
            dist.all_reduce(tensor, group=self.group)
            tensor[0].item()  # synchronizes with a GPU
            durations.append(time.perf_counter() - start)
        return min(durations[1:])

    def transport_bytes(self, largest: int) -> int:
        """Return the peak device memory that the backend needs to all-reduce tensors of up to ``largest`` bytes.

        Each gloo thread copies part of the tensor while it sums (seen with memray), and releases the tensor itself some
        time after the collective completes. NCCL's memory is outside torch's allocator, and is not counted.
        """
        return NUM_GLOO_THREADS * largest if self._on_cpu else 0

    def leave(self) -> None:
        """Destroy the process group."""
        if dist.is_initialized():
            dist.destroy_process_group(self.group)


def _accelerators_backend(group: dist.ProcessGroup | None, device: torch.device) -> str:
    """Return the user's backend for this device type, or else the default. Ranks that share a GPU need gloo."""
    chosen = dict(pair.split(":") for pair in dist.get_backend_config(group).split(","))
    return chosen.get(device.type) or str(dist.get_default_backend_for_device(device))
