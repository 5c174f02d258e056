"""Data loaders of the built-in jobs: random batches for training, and ordered batches for validation."""

from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from torch import Tensor


class RandomBatches[Batch]:
    """A loader that samples with replacement from PyTorch's global generator, with one draw per batch.

    Sampling with replacement needs hardly any state. The generator's state and `state_dict`, which counts the epoch's
    batches, let a resumed run see exactly the batches of an uninterrupted run. An epoch has as many batches as the
    samples would fill.

    When torch.distributed is initialised, rank r of w draws from the samples r, r + w, r + 2w, …: whatever the ranks'
    generators do, no two ranks share a sample, and all have equally many batches.

    Args:
        num_samples: The size of the dataset, over all ranks.
        batch_size: The batch size per rank.
        gather: Builds a batch from sample indexes, given as an int64 tensor of shape ``(batch_size,)``.

    Raises:
        ValueError: `batch_size` is below 1 or above the number of samples of one rank.
    """

    def __init__(self, num_samples: int, batch_size: int, gather: Callable[[Tensor], Batch]) -> None:
        self.batch_size = batch_size
        self._num_samples = num_samples
        self._gather = gather
        self._num_handed_out = self._first = 0
        len(self)

    def __len__(self) -> int:
        num_own = self._num_samples // num_ranks()
        if not 1 <= self.batch_size <= num_own:
            raise ValueError(
                f"batch_size={self.batch_size} is not possible: give 1 to {num_own}, the number of samples of one rank."
            )
        return num_own // self.batch_size

    def __iter__(self) -> Iterator[Batch]:
        self._num_handed_out, self._first = self._first, 0
        return self._rest_of_pass(self._num_handed_out)

    def state_dict(self) -> dict[str, int]:
        """Return how many batches the current epoch has yielded."""
        return {"num_batches": self._num_handed_out}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Make the next iteration yield the rest of the saved epoch."""
        self._num_handed_out = self._first = state["num_batches"]

    def _rest_of_pass(self, first: int) -> Iterator[Batch]:
        rank, world_size = own_rank(), num_ranks()
        num_own = self._num_samples // world_size
        for number in range(first, len(self)):
            self._num_handed_out = number + 1
            yield self._gather(rank + world_size * torch.randint(num_own, (self.batch_size,)))


def ordered_batches[Batch](num_samples: int, batch_size: int, gather: Callable[[Tensor], Batch]) -> list[Batch]:
    """All samples in order, in batches of one size; samples that do not fill a last batch are left out."""
    starts = range(0, num_samples - batch_size + 1, batch_size)
    return [gather(torch.arange(start, start + batch_size)) for start in starts]


def _is_distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def own_rank() -> int:
    """Return this process's rank, or 0 if torch.distributed is not initialised."""
    return dist.get_rank() if _is_distributed() else 0


def num_ranks() -> int:
    """Return the world size, or 1 if torch.distributed is not initialised."""
    return dist.get_world_size() if _is_distributed() else 1
