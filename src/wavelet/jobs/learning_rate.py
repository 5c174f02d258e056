"""The learning rates of a job: their defaults, schedules with a warm-up, and changes in a run that is under way."""

import math
from collections.abc import Collection
from dataclasses import dataclass

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from wavelet.jobs.job import Job


@dataclass(frozen=True)
class DefaultRates:
    """The learning rates that ``wavelet train`` gives to a classifier if the user names none.

    A job is made with one parameter group, so that optimizer states which programs have saved for it keep loading.

    Args:
        pretrained: The learning rate of the pretrained weights.
        head: The learning rate of the new head. It has everything to learn, so this rate is higher.
        head_names: The names of the randomly initialized weights, if there are any.
    """

    pretrained: float
    head: float
    head_names: Collection[str]

    def apply_to(self, job: Job) -> None:
        """Set the rates, and move the head into a second group. The job must not have a scheduler or an engine yet."""
        (group,) = job.optimizer.param_groups
        in_head = {id(weight) for name, weight in job.model.named_parameters() if name in self.head_names}
        head = [weight for weight in group["params"] if id(weight) in in_head]
        group["params"] = [weight for weight in group["params"] if id(weight) not in in_head]
        group["lr"] = self.pretrained
        if head:
            job.optimizer.add_param_group({"params": head, "lr": self.head})


@dataclass(frozen=True)
class RateSchedule:
    """Rises linearly from 0 to the full learning rate, and then stays there or falls to 0.

    Args:
        shape: The curve after the warm-up: ``"constant"``, ``"linear"`` or ``"cosine"``.
        num_warmup: The number of warm-up updates.
        num_updates: The number of updates in the whole run. It may be None only for a constant rate.
    """

    shape: str
    num_warmup: int
    num_updates: int | None

    def factor(self, num_done: int) -> float:
        """Return the fraction of the full learning rate to use after `num_done` updates."""
        if num_done < self.num_warmup:
            return num_done / self.num_warmup
        if self.shape == "constant":
            return 1.0
        assert self.num_updates is not None
        progress = min(1.0, (num_done - self.num_warmup) / max(1, self.num_updates - self.num_warmup))
        return 1 - progress if self.shape == "linear" else (1 + math.cos(math.pi * progress)) / 2

    def scheduler(self, optimizer: Optimizer) -> LambdaLR:
        """Return a scheduler whose state holds only its position and the full rates."""
        return LambdaLR(optimizer, lambda num_done: self.factor(num_done))  # noqa: PLW0108  # torch saves other callables

    def __str__(self) -> str:
        length = "" if self.shape == "constant" else f" over {self.num_updates} updates"
        return f"{self.shape}{length}, with {self.num_warmup} to warm up"


def full_rates(job: Job) -> list[float]:
    """Return the distinct learning rates of the job's parameter groups in their order, before any schedule."""
    return list(dict.fromkeys(float(group.get("initial_lr", group["lr"])) for group in job.optimizer.param_groups))


def set_full_rate(job: Job, rate: float) -> None:
    """Change the base learning rate of all groups. The job's scheduler, if any, must come from a `RateSchedule`."""
    scheduler = job.scheduler
    for index, group in enumerate(job.optimizer.param_groups):
        if isinstance(scheduler, LambdaLR):
            group["initial_lr"] = scheduler.base_lrs[index] = rate
            group["lr"] = rate * scheduler.lr_lambdas[index](scheduler.last_epoch)
        else:
            group["lr"] = rate
