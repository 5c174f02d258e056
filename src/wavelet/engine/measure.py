"""Measures a step's memory and time (`wavelet.profile`) and the curvature of the loss, on copies of the weights."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet.budget.profile import Profile, Smaller
from wavelet.budget.request import block_names
from wavelet.devices import make_device, map_tensors, move, tensors_in
from wavelet.devices.device import RandomState, autocasting
from wavelet.engine import Wavelet
from wavelet.engine.asynchronous.runtime import AsynchronousRuntime
from wavelet.engine.autotune import Make, merged, profile_with, trial, undoing_writes, untouched
from wavelet.engine.common.options import LossFunction
from wavelet.exchange import Alone
from wavelet.model.loss import split_result
from wavelet.optimizers import Optimizers, together
from wavelet.tape.entry.scopes import leave_alone, on_this_thread


def profile(
    model: nn.Module,
    loss: LossFunction,
    batch: Any,
    *,
    optimizer: Optimizers | None = None,
    waves: Sequence[int] = (1, 2),
    autocast: torch.dtype | None = None,
    compile: bool = False,
    blocks: Sequence[str | nn.Module] | None = None,
) -> Profile:
    """Measure the memory and time of one training step, per block and for each number of waves.

    Runs about 45 steps on copies of the weights; the model, its optimizer and random state stay as they are.

    Args:
        model: The model, which must be on the CPU or on one CUDA device.
        loss: The loss function ``loss(model, batch)``, as for `wavelet.Wavelet`.
        batch: The largest batch that training will use.
        optimizer: An optimizer or a list of them, whose step is measured too. The default is SGD without state.
        waves: The numbers of waves to measure; 1 is the baseline.
        autocast: The autocast dtype for the forward, such as ``torch.bfloat16``.
        compile: Whether to compile the model's forward.
        blocks: The modules, or their names, at which a forward may wait for memory. By default they are detected.

    Raises:
        ValueError: An argument is invalid.
    """
    if not isinstance(waves, Sequence) or not waves or any(type(count) is not int or count < 1 for count in waves):
        raise ValueError(f"waves={waves!r} makes no sense: give the numbers of waves to measure, such as (1, 2).")

    def make(model: nn.Module, optimizer: Optimizer, count: int) -> AsynchronousRuntime:
        options: dict[str, Any] = {"autocast": autocast, "compile": compile, "blocks": names}
        options |= {"accumulate": count, "exchange": Alone()}  # each wave takes the whole batch
        runtime = Wavelet(
            model, optimizer, watched, waves=count, update="predicted", budget=f"{count}x", **options
        ).runtime
        assert isinstance(runtime, AsynchronousRuntime)
        return runtime

    given = None if optimizer is None else together(optimizer)
    names = block_names(model, blocks)
    batch = move(batch, None, copy=True)  # the loss function may modify the batch in place
    profiles: dict[int, Profile] = {}
    with untouched(model), undoing_writes(loss) as watched, on_this_thread(leave_alone):
        for count in sorted(set(waves)):
            profiles[count] = profile_with(make, model, given, batch, count, profiles)
        smaller = _smaller(make, model, given, batch, profiles[min(profiles)].samples)
    return merged(profiles, smaller)


def rate_times_curvature(
    model: nn.Module, optimizer: Optimizer, loss: LossFunction, batch: Any, autocast: torch.dtype | None = None
) -> float:
    """Measure the optimizer's first step against the loss's curvature: 1 reaches the minimum, and 2 is unstable.

    The result is Δ·(g′ − g) / −Δ·g, where Δ is the step on a copy of the weights, and g and g′ are the gradients before
    and after the step. For SGD this is the learning rate times the curvature along the gradient. The curvature may be
    higher in other directions.
    """
    with untouched(model), trial(model, optimizer) as optimizer_copy:
        weights = [weight for weight in model.parameters() if weight.requires_grad]
        batch = move(batch, weights[0].device, copy=True)

        def gradients() -> Tensor:
            state = RandomState(make_device(weights[0].device, 1))
            with autocasting(weights[0].device, autocast):
                value, *_ = split_result(loss(model, batch))
            value.backward()
            state.restore()  # both gradients must use the same dropout masks
            return flat(
                [torch.zeros_like(weight) if weight.grad is None else weight.grad.to_dense() for weight in weights]
            )

        def flat(tensors: Sequence[Tensor]) -> Tensor:
            return torch.cat([tensor.detach().flatten().double() for tensor in tensors])

        start, before = flat(weights), gradients()
        optimizer_copy.step()
        optimizer_copy.zero_grad()
        step = flat(weights) - start
        return float(step @ (gradients() - before) / -(step @ before))


def _smaller(make: Make, model: nn.Module, optimizer: Optimizer | None, batch: Any, samples: int) -> Smaller | None:
    """Measure the memory of half a batch; return None if the batch cannot be halved."""
    half = samples // 2
    smaller = first_samples(batch, half, samples)
    if smaller is None:
        return None
    try:
        with trial(model, optimizer) as own, make(model, own, 1) as engine:
            while engine.plan is None:
                engine.step(smaller)
            return Smaller(half, engine.plan.profile.peak)
    except Exception:  # the model may accept only one batch size
        return None


def first_samples(batch: Any, count: int, samples: int) -> Any:
    """Return the first ``count`` samples, or None if ``count`` is 0 or a tensor does not have ``samples`` rows."""
    if not count or any(tensor.dim() == 0 or len(tensor) != samples for tensor in tensors_in(batch)):
        return None
    return map_tensors(batch, lambda item: item[:count] if isinstance(item, Tensor) else item)
