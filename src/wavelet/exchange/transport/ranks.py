"""Creates an engine's private process group, and checks before training that all ranks have the same settings."""

from __future__ import annotations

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
"""Seconds in which all ranks must make their engines, unless an exchange may take even longer."""


Ordering = Literal["none", "launch", "execution"]


def prefer_launch_order() -> None:
    """Let waves overlap under NCCL, unless the user has decided. NCCL reads this once, so no communicator may exist."""
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")


def ordering_of(backend: str) -> Ordering:
    """Return what must have one order on all ranks among the collectives of different groups of this backend."""
    if backend == "gloo":
        return "none"
    if backend == "nccl" and os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1":
        nccl: Any = torch.cuda.nccl
        if nccl.version() >= (2, 26):  # it then derives the order on the device from the order of the launches
            return "launch"
    return "execution"


def _meet(members: Sequence[int], patience: float) -> None:
    """Return when all ranks are here: one may still load its data, for longer than any collective should take.

    Raises:
        ExchangeError: some do not come, naming them.
    """
    store, meeting = default_store(), next_name("meeting", members)
    names = {rank: f"{meeting} {rank}" for rank in members}
    store.set(names[dist.get_rank()], "here")
    deadline = time.monotonic() + patience
    missing = [rank for rank in members if rank != dist.get_rank()]
    while missing := [rank for rank in missing if not store.check([names[rank]])]:
        time.sleep(0.02)  # a wait of the store's own would warn each time that it ends, and keep Ctrl-C waiting
        if time.monotonic() > deadline:
            raise ExchangeError(
                f"rank {missing[0]} has not made its engine within {patience:g} s: all ranks make one together.",
                missing[0],
            )


class Ranks:
    """A process group that no other code uses. ``ordering`` says how it must be ordered against the user's groups.

    Args:
        group: whose ranks; None for all.
        device: where the gradients are.
        timeout: seconds after which a collective fails.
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
            ValueError: naming the first fact in which a rank differs from rank 0, on every rank.
        """
        everyones = self.gather(dict(facts))
        for rank, theirs in enumerate(everyones):
            for name, value in everyones[0].items():
                if theirs.get(name) != value:
                    raise ValueError(
                        f"rank {rank} has {name}={theirs.get(name)!r} and rank 0 has {value!r}: all ranks must use "
                        "the same model and settings."
                    )

    @torch.no_grad()
    def first_that_differs(self, weights: Sequence[Tensor]) -> int | None:
        """The first rank with other weights than rank 0; what processors round differently does not count."""
        real = (weight for weight in weights if weight.is_floating_point())
        wide = (weight.float() if weight.itemsize < 4 else weight for weight in real)
        # With a dtype of their own these would copy the weight.
        sums = [torch.stack([each.sum().double(), torch.linalg.vector_norm(each, 1).double()]) for each in wide]
        everyones = self.gather(torch.stack(sums).cpu() if sums else torch.zeros(0, 2))
        first = everyones[0]
        differ = (((first - theirs)[:, 0].abs() > 1e-6 * first[:, 1]).any() for theirs in everyones)
        return next((rank for rank, differs in enumerate(differ) if differs), None)

    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Make ``tensors`` those of rank 0, in place."""
        with torch.no_grad():
            for tensor in tensors:
                whole = torch.view_as_real(tensor) if tensor.is_complex() else tensor
                sent = whole.contiguous()
                dist.broadcast(sent, group=self.group, group_src=0)
                if sent.data_ptr() != whole.data_ptr():
                    whole.copy_(sent)

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's ``value``."""
        everyones: list[Any] = [None] * self.size
        dist.all_gather_object(everyones, value, group=self.group)
        return everyones

    def of_first(self, value: Any) -> Any:
        """Return rank 0's ``value``."""
        box = [value]
        dist.broadcast_object_list(box, group=self.group, group_src=0)
        return box[0]

    def link(self) -> tuple[float, float]:
        """Seconds that an all-reduce takes whatever its size, and for each byte more; as seen by this rank."""
        small, large = (self._all_reduce_seconds(numel) for numel in (256, 2**18))
        return small, max(0.0, large - small) / 2**20

    def _all_reduce_seconds(self, numel: int) -> float:
        tensor, found = torch.zeros(numel, device=self._device), []
        for _ in range(3):
            start = time.perf_counter()
            dist.all_reduce(tensor, group=self.group)
            tensor[0].item()  # a GPU is waited for
            found.append(time.perf_counter() - start)
        return min(found[1:])

    def transport_bytes(self, largest: int) -> int:
        """The most bytes on the device that the transport itself takes to sum tensors of up to ``largest`` bytes.

        Each of gloo's threads has a part of the tensor in memory of its own while it sums (seen with memray), and lets
        go of the tensor itself some time after it has arrived. What NCCL takes is outside of torch's allocator, and not
        counted.
        """
        return NUM_GLOO_THREADS * largest if self._on_cpu else 0

    def leave(self) -> None:
        """Destroy the process group."""
        if dist.is_initialized():
            dist.destroy_process_group(self.group)


def _accelerators_backend(group: dist.ProcessGroup | None, device: torch.device) -> str:
    """That of the user's group, where it has one for such devices: two ranks that share a GPU need gloo."""
    chosen = dict(pair.split(":") for pair in dist.get_backend_config(group).split(","))
    return chosen.get(device.type) or str(dist.get_default_backend_for_device(device))
