"""Estimates on the meta device how much GPU memory an experiment needs. No GPU has confirmed the figures."""

from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor, nn

from wavelet.tools.bench.paper.data_parallel import BATCHES_PER_UPDATE
from wavelet.tools.bench.paper.models import PaperModel

WEIGHT_COPIES = 13
"""The weights, momenta and gradients of all systems on one GPU at their peak, as counted on the emulated GPU."""
_EXCHANGED_COPIES = 4
"""What several ranks are assumed to add: a gradient's buffer for DDP, overlapped accumulation and each of two waves."""
_NUM_POOLS = 2
"""The system whose turn it is has two streams, and torch's allocator keeps a batch's peak for each."""
_PEAK_OVER_SAVED = 1.25
"""An assumed allowance for the gradients of activations, cuDNN's workspaces and fragmentation."""
_LIBRARY_BYTES = 2**30
"""An assumed allowance for CUDA's context and NCCL's buffers."""


class GpuNeed(NamedTuple):
    """The bytes that the fullest GPU needs in any case, and for each sample of a rank's batch."""

    fixed: int
    per_sample: int

    def bytes_for(self, samples: int) -> int:
        """Return the need with batches of this size."""
        return self.fixed + samples * self.per_sample

    def fitted(self, samples: int, gpu_bytes: int) -> int:
        """Halve a batch size until it fits, or is one."""
        while samples > 1 and self.bytes_for(samples) > gpu_bytes:
            samples //= 2
        return samples


def gpu_need(paper_model: PaperModel, num_ranks: int, *, is_partitioned: bool = False) -> GpuNeed:
    """Return the memory that data parallelism needs, or with ``is_partitioned`` model parallelism.

    Model parallelism has fewer copies of the weights. ``paper_model`` builds the network as a sequence of *units*,
    between which it can be partitioned, and ``paper_model.on_gpu`` is the size of its batch on a GPU.

    Raises:
        ImportError: The model's library is missing.
    """
    meta = torch.device("meta")
    with meta:
        model = paper_model.build(meta)
    inputs, _ = paper_model.batch(paper_model.on_gpu, 0, meta)
    saved = _saved_by_units(model, inputs)
    if is_partitioned:
        from wavelet.tools.bench.paper.model_parallel import cuts_for, works_of  # it needs torch.distributed

        # A stage keeps its activations for the batches of all ranks, which it has both apart and joined.
        cuts = cuts_for(works_of(model, inputs), min(num_ranks, len(model)))
        activations = num_ranks * max(sum(saved[start:end]) for start, end in pairwise(cuts))
        num_batches = 2 * num_ranks
    else:
        activations = _NUM_POOLS * sum(saved)
        num_batches = BATCHES_PER_UPDATE
    copies = WEIGHT_COPIES + (_EXCHANGED_COPIES if num_ranks > 1 and not is_partitioned else 0)
    return GpuNeed(
        fixed=_LIBRARY_BYTES + copies * sum(weight.nbytes for weight in model.parameters()),
        per_sample=round((_PEAK_OVER_SAVED * activations + num_batches * inputs.nbytes) / len(inputs)),
    )


def _saved_by_units(model: nn.Sequential, inputs: Tensor) -> list[int]:
    """Return the bytes of the activations that each unit keeps for the backward."""
    counted = {weight.untyped_storage() for weight in model.parameters()}
    saved: list[int] = []

    def count(tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage not in counted:
            counted.add(storage)
            saved[-1] += storage.nbytes()

    with torch.autograd.graph.saved_tensors_hooks(count, lambda packed: packed):
        for unit in model:
            saved.append(0)
            inputs = unit(inputs)
    return saved
