"""The engine: forward in ``step`` on the caller's thread, backward and update behind it in K waves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Literal

import torch
from torch import nn

from wavelet.engine.autotune import choose_waves
from wavelet.exchange import Alone, Choice, check_exchange
from wavelet.exchange.fsdp import is_sharded
from wavelet.formats.engine_state import upgrade_engine_state
from wavelet.memory import Request
from wavelet.memory.plan import Plan
from wavelet.replicas.runtime import ReplicaRuntime
from wavelet.training import arguments
from wavelet.training.arguments import LossFunction, Options
from wavelet.training.runtime import Runtime
from wavelet.training.state import cloned
from wavelet.training.step import Step
from wavelet.updates import Optimizers, together


class Wavelet:
    """Trains ``model`` in interleaved waves (Wavelet, MLSys 2021): one wave's forward beside another's backward.

    A batch is divided among the K waves, and one update follows; with ``accumulate`` of K or more each wave takes whole
    batches. Forwards run in `step` on the caller's thread, backward and update in the waves' threads, updates in the
    order of the batches. So results depend on the batches alone.

    Args:
        model: on one device, CPU or CUDA. It and ``optimizer`` stay yours: change rates, modes or ``requires_grad`` as
            ever; after `drain` the model holds the newest weights.
        optimizer: any ``torch.optim.Optimizer`` that needs no closure; or a list, such as Muon for the matrices and
            AdamW for the rest, of which each steps once an update.
        loss: ``loss(model, batch)`` gives a scalar tensor, or a mapping with ``"loss"`` whose other entries appear,
            detached, in ``step.outputs``. It must use the model that it is given.
        waves: K, at least 1; ``"auto"`` measures one and two with the first batch, and takes the better.
        update: ``"predicted"`` (the plain loop's updates; waves go on with a prediction of the next weights) or
            ``"synchronous"`` (the plain loop, bitwise, where waves wait for each other); for those who study them
            ``"neighbour"`` (the paper's: each wave steps with the mean of the last K gradients) and ``"delayed"``
            (serial SGD with delay K−1), under which a wave takes a whole batch.
        accumulate: batches for one update, which takes the mean over all of their samples.
        divide: share a batch among the waves, where an update has fewer than K. False hands whole batches to them, for
            losses that compare samples with each other; ``accumulate`` must then be a multiple of K.
        resync: under ``neighbour``, a wave averages with its predecessor at every so many updates of its own;
            ``"auto"``, a number, or None for never.
        clip_grad_norm: largest norm of the gradient that the optimizer uses; ``math.inf`` to know it alone, as
            ``step.grad_norm``.
        autocast: a dtype for the forward, such as ``torch.bfloat16``.
        grad_scaler: a ``torch.amp.GradScaler`` for fp16.
        scheduler: a learning-rate scheduler of ``optimizer``, stepped once an update.
        after_update: called with a model that has the newest weights after each update, in order, such as the
            ``update_parameters`` of a moving average; in a wave's thread, so drain before you read what it has made.
        compile: compile the model's forward.
        streams: on CUDA, ``"shared"`` (your current stream, also ``"auto"``) or ``"separate"`` (a stream a wave; what
            the loss uses must then be in the batch).
        replicate: ``() -> Module``, for models that ``copy.deepcopy`` cannot copy.
        timeout: seconds without progress before a wait raises `NoProgressError`.
        budget: bound on peak memory: ``"1.25x"`` of one wave's step memory, or bytes (``"2GiB"``) in all.
        plan: made by `wavelet.plan`, in place of a budget; ``waves="auto"`` takes the plan's.
        blocks: modules whose calls start the blocks between which batches wait; found if left out.
        exchange: how ranks agree, one of `wavelet.exchange`: `AllReduce`, which is the default once torch.distributed
            is initialised, `LocalSGD`, `DreamDDP`, …, or `Alone`; or a text, as ``"LocalSGD(period=8)"``. Making,
            flushing and closing then involve all ranks.

    Raises:
        ValueError: for arguments that make no sense, with what to do instead.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        loss: LossFunction,
        *,
        waves: int | Literal["auto"] = 2,
        update: str = "predicted",
        accumulate: int = 1,
        divide: bool = True,
        resync: int | Literal["auto"] | None = "auto",
        clip_grad_norm: float | None = None,
        autocast: torch.dtype | None = None,
        grad_scaler: torch.amp.GradScaler | None = None,
        scheduler: Any = None,
        after_update: Callable[[nn.Module], object] | None = None,
        compile: bool = False,
        streams: str = "auto",
        replicate: Callable[[], nn.Module] | None = None,
        timeout: float = 300.0,
        budget: str | int | None = None,
        plan: Plan | None = None,
        blocks: Sequence[str | nn.Module] | None = None,
        exchange: Choice | Alone | str | None = None,
    ) -> None:
        settings = arguments.check(
            waves, update, accumulate, divide, resync, clip_grad_norm, autocast, timeout, compile
        )
        optimizer = together(optimizer)
        arguments.check_objects(model, optimizer, loss, scheduler, grad_scaler, after_update, replicate)
        if is_sharded(model):
            unknown = {"budget": budget, "plan": plan, "compile": compile, "grad_scaler": grad_scaler}
            arguments.check_sharded(model, exchange, waves, update, {**unknown, "waves": waves == "auto" and waves})
            exchange = Alone()  # the ranks agree in each backward
        options = Options(
            update,
            settings,
            loss,
            autocast,
            grad_scaler,
            after_update,
            compile,
            streams,
            replicate,
            timeout,
            Request.of(model, waves, budget, plan, blocks),
            check_exchange(exchange, timeout, model, optimizer, update=update, waves=waves, clip=clip_grad_norm),
            waves == "auto" and plan is None,
        )
        if plan is not None:
            waves = plan.check(model, waves, update, accumulate)
        self.runtime: Runtime = ReplicaRuntime(
            model, optimizer, scheduler, options, choose_waves if waves == "auto" else waves
        )

    def step(self, batch: Any) -> Step:
        """Compute the gradient of ``batch``; after ``accumulate`` batches, clip it and update the weights."""
        return self.runtime.step(batch)

    @property
    def waves(self) -> int:
        """The number of waves that may run; 0 until ``waves="auto"`` has decided."""
        return self.runtime.waves

    @property
    def update(self) -> str:
        """The name of the update rule."""
        return self.runtime.update

    @property
    def accumulate(self) -> int:
        """The number of batches per update."""
        return self.runtime.accumulate

    @property
    def plan(self) -> Plan | None:
        """The memory plan under a budget, once the first batches have been measured; otherwise None."""
        return self.runtime.plan

    def drain(self) -> None:
        """Wait for the waves of an asynchronous rule, so that the model and the optimizer hold the newest state.

        Accumulated gradients are kept, and no later result changes.
        """
        self.runtime.drain()

    def flush(self) -> None:
        """Drain, update with the gradients that have been accumulated so far, and synchronize the ranks.

        Under an asynchronous rule, flush before you sample from a model that learns from its own samples.
        """
        self.runtime.flush()

    def close(self) -> None:
        """Flush and end all threads. Closing twice is allowed."""
        self.runtime.close()

    def __enter__(self) -> Wavelet:
        self.runtime.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.runtime.__exit__(kind, error, trace)

    def state_dict(self) -> dict[str, Any]:
        """Return clones of everything that the next batch depends on. It may be called after any batch.

        The state holds tensors and plain values only, so it loads with ``torch.load(..., weights_only=True)``.
        """
        return cloned(self.runtime.live_state())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from ``state``, bit for bit.

        Raises:
            ValueError: the state was saved with other ``waves``, ``update`` or ``accumulate``, or for another model.
        """
        self.runtime.load_state_dict(upgrade_engine_state(state))
