"""Provides a sampler that prefers high-loss samples, for slow ranks that see only part of the data."""

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import Sampler

from wavelet.exchange.choice import check_whole
from wavelet.exchange.groups import group_of


class HighLossSampler(Sampler[int]):
    """A sampler that draws ``candidates`` × ``quota`` samples per epoch, and yields those with the highest loss.

    It is meant for the slow ranks of `BiasedLocalSGD` (Lim et al., "Biased Local SGD", 2025). Samples without a
    recorded loss are preferred over all others.

    Args:
        num_samples: The size of the dataset.
        quota: The number of samples to yield per epoch.
        candidates: The oversampling factor. Candidates are drawn without replacement.
        seed: The seed for drawing candidates.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(self, num_samples: int, quota: int, *, candidates: int = 4, seed: int = 0) -> None:
        check_whole("num_samples", num_samples)
        check_whole("quota", quota)
        check_whole("candidates", candidates)
        if quota > num_samples:
            raise ValueError(f"quota={quota} is more than the {num_samples} samples: use at most as many.")
        self._quota, self._candidates = quota, candidates
        self._scores = torch.full((num_samples,), float("inf"))
        self._generator = torch.Generator().manual_seed(seed)

    def record(self, indices: Tensor, losses: Tensor) -> None:
        """Record per-sample losses.

        Args:
            indices: The samples' dataset indices, of shape (n,).
            losses: The samples' losses, of shape (n,).

        Raises:
            ValueError: The arguments are not vectors of equal length.
        """
        if indices.shape != losses.shape or indices.dim() != 1:
            raise ValueError(
                f"indices have the shape {tuple(indices.shape)} and losses {tuple(losses.shape)}: give one loss for "
                "each sample, in two vectors."
            )
        self._scores[indices.cpu()] = losses.detach().to("cpu", torch.float32)

    def share(self, group: Any = None) -> None:
        """Set each sample's loss to the lowest that any rank has recorded.

        All ranks of ``group`` must call this together, after `wavelet.Wavelet.flush`. Before the flush, a rank may
        still be waiting for an average that another has not reached.

        An unrecorded loss is stored as infinity, so the minimum fills in the samples that only other ranks have seen.
        """
        ranks = group_of(group)
        if "cpu:" in dist.get_backend_config(ranks):
            dist.all_reduce(self._scores, op=dist.ReduceOp.MIN, group=ranks)
            return
        members = None if ranks is None else dist.get_process_group_ranks(ranks)
        # NCCL cannot reduce CPU tensors.
        gloo = dist.new_group(members, backend="gloo", use_local_synchronization=ranks is not None)
        assert isinstance(gloo, dist.ProcessGroup)  # only a rank that is no member gets something else
        dist.all_reduce(self._scores, op=dist.ReduceOp.MIN, group=gloo)
        dist.destroy_process_group(gloo)

    def __iter__(self) -> Iterator[int]:
        num_samples = len(self._scores)
        drawn = torch.randperm(num_samples, generator=self._generator)[: self._candidates * self._quota]
        highest = self._scores[drawn].argsort(descending=True, stable=True)[: self._quota]
        # Keep the random order of the draw, or every epoch would begin with the highest losses.
        return iter(drawn[highest.sort().values].tolist())

    def __len__(self) -> int:
        return self._quota

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the recorded losses and the random state."""
        return {"scores": self._scores.clone(), "generator": self._generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._scores = state["scores"].clone()
        self._generator.set_state(state["generator"])
