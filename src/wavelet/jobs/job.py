"""Defines `Job`, which holds and validates everything that one training run needs."""

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from math import inf
from typing import Any, NamedTuple, Protocol, cast

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.tensors import tree_leaves
from wavelet.devices import move
from wavelet.devices.device import RandomState, autocasting


class _Scheduler(Protocol):
    def step(self) -> None: ...


@dataclass(frozen=True, eq=False)
class Job:
    """A model with its optimizer, loss and data, as the command line trains it.

    Args:
        model: The model, which may be pretrained.
        optimizer: Any torch optimizer over the model's parameters.
        loss: ``loss(model, batch)`` returns a scalar tensor, or a mapping with one under ``"loss"``.
        loader: An iterable of batches that is iterated once per epoch and needs no length. It must give each rank
            different samples, for example through a `torch.utils.data.DistributedSampler`.

    Keyword Args:
        samples_per_batch: The batch size per rank; ``loader.batch_size`` by default.
        validation: Held-out batches, which must be the same in every evaluation and on every rank.
        metric: ``metric(model, batch)`` returns a scalar tensor, which is reported as "accuracy".
        seed: The seed that was set before the job was built.
        name: The job's name in tables and files. `wavelet.jobs.load` fills in an empty one.
        scheduler: A learning-rate scheduler, which steps once per update.
        clip_grad_norm: The L2 norm to which gradients are clipped.
        autocast: ``torch.bfloat16`` or ``torch.float16``, to run the forward and the loss under autocast.

    Raises:
        ValueError: An argument is invalid.
    """

    model: nn.Module
    optimizer: Optimizer
    loss: Loss
    loader: Iterable[Any]
    _: KW_ONLY
    samples_per_batch: int = cast("int", None)
    validation: Iterable[Any] | None = None
    metric: Metric | None = None
    seed: int = 0
    name: str = ""
    scheduler: _Scheduler | None = None
    clip_grad_norm: float | None = None
    autocast: torch.dtype | None = None

    def __post_init__(self) -> None:
        _check_objects(self)
        _check_settings(self)
        object.__setattr__(self, "samples_per_batch", _count_samples(self.samples_per_batch, self.loader))

    def evaluate(self) -> Evaluation:
        """Return the model's mean loss and accuracy on the validation data.

        Each batch is weighted by the length of its first tensor. The model runs in eval mode without gradients, and its
        modes and all random states are restored afterwards.

        Raises:
            ValueError: The validation data is missing or empty.
        """
        if self.validation is None:
            raise ValueError("This job has no validation data: pass held-out batches as validation=.")
        return evaluate(self.model, self.loss, self.validation, metric=self.metric, autocast=self.autocast)


def _check_objects(job: Job) -> None:
    _require(isinstance(job.model, nn.Module), "model", job.model, "a torch.nn.Module")
    _require(isinstance(job.optimizer, Optimizer), "optimizer", job.optimizer, "a torch.optim.Optimizer")
    _require(callable(job.loss), "loss", job.loss, "a function loss(model, batch)")
    _require(_repeats(job.loader), "loader", job.loader, "a loader or a list, which can be iterated again and again")
    _require(
        job.metric is None or callable(job.metric), "metric", job.metric, "a function metric(model, batch) or None"
    )
    repeating = "a loader or a list of at least one batch, which can be iterated again and again, or None"
    validation: object = job.validation
    some = len(validation) > 0 if isinstance(validation, Sized) else _repeats(validation)
    _require(validation is None or (some and _repeats(validation)), "validation", validation, repeating)
    steps = callable(getattr(job.scheduler, "step", None))
    _require(job.scheduler is None or steps, "scheduler", job.scheduler, "a learning-rate scheduler or None")
    if getattr(job.scheduler, "optimizer", job.optimizer) is not job.optimizer:
        raise ValueError("The scheduler belongs to another optimizer: build it with the optimizer of this job.")


def _repeats(batches: object) -> bool:
    return isinstance(batches, Iterable) and not isinstance(batches, Iterator)


def _check_settings(job: Job) -> None:
    check_seed(job.seed)
    _require(isinstance(job.name, str), "name", job.name, "a string")
    clip: object = job.clip_grad_norm
    positive = isinstance(clip, float | int) and not isinstance(clip, bool) and 0 < clip < inf
    _require(clip is None or positive, "clip_grad_norm", clip, "a finite number above 0, or None")
    allowed = job.autocast in (None, torch.bfloat16, torch.float16)
    _require(allowed, "autocast", job.autocast, "torch.bfloat16, torch.float16 or None")


def _count_samples(given: int | None, loader: Iterable[Any]) -> int:
    count = getattr(loader, "batch_size", None) if given is None else given
    if count is None:
        raise ValueError("The loader does not say how many samples a batch has: pass samples_per_batch=.")
    whole = isinstance(count, int) and not isinstance(count, bool)
    _require(whole and count >= 1, "samples_per_batch", count, "a whole number from 1")
    return int(count)


def _require(good: bool, name: str, given: object, wanted: str) -> None:
    if not good:
        text = repr(given)
        shown = text if len(text) <= 60 and "\n" not in text else f"<{type(given).__name__}>"
        raise ValueError(f"{name}={shown} is not possible: give {wanted}.")


type Loss = Callable[[nn.Module, Any], Tensor | Mapping[str, Any]]
type Metric = Callable[[nn.Module, Any], Tensor]


class Evaluation(NamedTuple):
    """A model's mean loss and accuracy on the validation data. The accuracy is None if there is no metric."""

    loss: float
    accuracy: float | None


def evaluate(
    model: nn.Module,
    loss: Loss,
    batches: Iterable[Any],
    *,
    metric: Metric | None,
    autocast: torch.dtype | None,
    weigh: Callable[[Any], int] | None = None,
) -> Evaluation:
    """Mean of `loss` and `metric` over one pass of `batches`, without gradients.

    Each batch is weighted by `weigh(batch)`, by default the length of its first tensor, so that a short last batch
    counts less. The model runs in eval mode, and its modes and all random states are restored afterwards.

    Raises:
        ValueError: There is no batch.
    """
    device = next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
    weights, losses, accuracies = [], [], []
    with kept_random_state(), _eval_mode(model), torch.no_grad():
        for batch in (move(loaded, device) for loaded in batches):
            with autocasting(device, autocast):
                outcome = loss(model, batch)
                if metric is not None:
                    accuracies.append(float(metric(model, batch)))
            losses.append(float(outcome["loss"] if isinstance(outcome, Mapping) else outcome))
            weights.append((weigh or _num_samples)(batch))
    if not weights:
        raise ValueError("The validation data yielded no batch: pass a loader that yields batches in every pass.")
    return Evaluation(_mean(losses, weights), _mean(accuracies, weights) if accuracies else None)


@contextmanager
def _eval_mode(model: nn.Module) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, training in modes:
            module.training = training


def _num_samples(batch: Any) -> int:
    tensors = (leaf for leaf in tree_leaves(batch) if isinstance(leaf, Tensor) and leaf.ndim)
    return next((len(tensor) for tensor in tensors), 1)


def _mean(values: list[float], weights: list[int]) -> float:
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)


def check_seed(seed: int) -> None:
    """Check that the generators of PyTorch, NumPy and Python all accept `seed`.

    Raises:
        ValueError: `seed` is not a whole number from 0 to 2**32 - 1 (NumPy's range).
    """
    if not isinstance(seed, int) or isinstance(seed, bool) or not 0 <= seed < 2**32:
        raise ValueError(f"seed={seed!r} is not possible: give a whole number from 0 to {2**32 - 1}.")


def set_seeds(seed: int) -> None:
    """Set PyTorch's, NumPy's and Python's global generators to `seed`.

    Raises:
        ValueError: `seed` is not a whole number from 0 to 2**32 - 1.
    """
    check_seed(seed)
    torch.manual_seed(seed)
    numpy.random.seed(seed)
    random.seed(seed)


@contextmanager
def kept_random_state() -> Iterator[None]:
    """Restore the states of the global random generators, including CUDA's, on exit."""
    state = RandomState()
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    try:
        yield
    finally:
        state.restore()
        torch.cuda.set_rng_state_all(cuda)
