"""The public engine: it checks the arguments, and passes every call on to the runtime of its update rule.

The asynchronous engine and the memory planner are imported only when an argument asks for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeGuard

import torch
from torch import Tensor, nn

from wavelet._utils.formats.engine_state import VERSION, upgrade_engine_state
from wavelet.batch.rows import SplitFunction
from wavelet.devices import check_streams
from wavelet.engine.common import validation
from wavelet.engine.common.options import LossFunction, Options, Tuning
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.state import cloned, waves_of
from wavelet.engine.common.step import Step
from wavelet.engine.common.tool import tool_of
from wavelet.engine.runner.model import is_covered_by_ddp
from wavelet.engine.synchronous.runtime import SynchronousRuntime
from wavelet.exchange import Alone, Choice, check_exchange
from wavelet.exchange.factory import asks_only_for_overlap, averages_all_ranks, choice_with_overlap
from wavelet.exchange.tensor_parallel import is_tensor_parallel
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.optimizers import Optimizers, together
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from wavelet.budget.plan import Plan
    from wavelet.budget.request import Request


class Wavelet:
    """Trains ``model`` faster and in less memory, with the gradient of the plain loop.

    While the engine is open, the model is optimized as by `wavelet.optimize`, and the loss is called once for each
    batch. On request it is called on microbatches instead, and one microbatch's forward overlaps another's backward
    (MLSys 2021). `schedule` says what has run and why.

    ```python
    engine = wavelet.Wavelet(model, optimizer, loss)
    for batch in loader:
        engine.step(batch)  # or engine.backward(batch), followed by your own clipping and optimizer.step()
    ```

    ``microbatches=1`` and ``divide=False`` ask for the plain loop's forward, and so does ``waves=1`` without
    ``microbatches`` or a budget. They turn skipping and the kernels off, unless you pass ``skip=True``.

    Args:
        model: Any module. Waves need it on the CPU or on one CUDA device; elsewhere batches run serially.
        optimizer: An optimizer, or a list of them that each step once per update. It may be None with `backward`.
        loss: ``loss(model, batch)`` returns a scalar tensor, or a mapping with ``"loss"``. An optional ``"weight"``
            says how many items the loss is a mean over; the other entries appear in ``step.outputs``.
        waves: How many microbatches may overlap, from 1 to 64. ``waves=1`` alone is the plain loop, bit for bit.
            Under an asynchronous rule ``"auto"`` times one and two waves; otherwise it means 2.
        update: The update rule. None takes the rule of a plan or a loaded state, and otherwise means ``"synchronous"``.
            Asynchronous rules give each wave its own weights: ``"predicted"`` (waves continue from a prediction of the
            next weights), ``"neighbour"`` (the paper's rule: each wave steps with the mean of the last ``waves``
            gradients) and ``"delayed"`` (each gradient is computed at weights that are ``waves - 1`` updates old).
        accumulate: The number of batches per update in `step`, which takes the mean over all their samples.
        microbatches: The number of microbatches per batch, or ``"auto"``. By default batches stay whole unless a budget
            needs microbatches, and 1 keeps them whole even then. A number splits even if the check finds that the loss
            couples its samples, with a warning. Under an asynchronous rule, 1 also gives staggered waves, in which
            each forward overlaps another wave's backward.
        trim: Whether padding may be left out. Microbatches that cannot skip it have it removed, if the check shows that
            the gradient stays the same.
        skip: Whether layers compute only the tokens that are needed. By default they do on a CPU, unless
            ``trim=False``.
        fast_dropout: Whether dropout draws its masks from a faster generator, which is seeded from torch's.
        chunk_loss: Whether a large output layer is fused with its cross-entropy.
        channels_last: Whether the activations of a convolutional network get a faster layout.
        fast_attention: Whether attention runs in Wavelet's kernel.
        fast_products: Whether linear layers run in Wavelet's kernels.
        fast_convolutions: Whether convolutional networks run in Wavelet's kernels.
        audit: With N, every Nth forward compares each result with torch's, and raises `AuditError` if they differ.
        split: A function that splits batches which do not have one sample per row. ``split(batch)`` returns the number
            of samples and a function that makes a batch from a list of sample indexes.
        fused: Whether `step` uses the fused kernel of Adam and AdamW where you have set neither ``fused`` nor
            ``foreach``. It does by default, unless ``waves=1``.
        all_threads: Whether a forward or backward that runs alone takes all threads, rather than one wave's share.
        divide: Whether batches may be split. False implies ``microbatches=1``, and differs from it only under
            ``update="predicted"``. That rule divides a batch among the waves unless ``accumulate`` is a multiple of
            ``waves``, so False then requires such a multiple.
        resync: Under ``update="neighbour"``, the number of updates after which a wave averages its weights with the
            previous wave's. ``"auto"`` means 32, and None means never.
        clip_grad_norm: The norm to which `step` clips the gradient; ``math.inf`` only computes ``step.grad_norm``.
        autocast: The autocast dtype for the forward, such as ``torch.bfloat16``.
        grad_scaler: A ``torch.amp.GradScaler`` for fp16.
        scheduler: A learning-rate scheduler of ``optimizer``, which `step` advances once per update.
        after_update: Called with the model after each update of `step`. Under an asynchronous rule it may run on a
            wave's thread, and the model then has that wave's weights.
        compile: Whether to compile the model's forward.
        streams: On CUDA, ``"separate"`` gives each wave a stream of its own, in `step_many`, in `backward_many` and
            under an asynchronous rule. With ``"auto"`` or ``"shared"``, all waves use the caller's stream.
        timeout: The number of seconds without progress after which a wait raises `NoProgressError`.
        budget: A bound on memory: bytes such as ``"2GiB"``, ``"auto"`` for what is free, or a multiple of one wave's
            step memory such as ``"1.25x"``.
        plan: A memory plan from `wavelet.plan`, to use in place of a budget.
        blocks: The modules, or their names, at which a forward may wait for memory. By default they are detected.
        exchange: How ranks synchronize: an object from `wavelet.exchange`, or a string such as
            ``"LocalSGD(period=8)"``. The default is `AllReduce` once torch.distributed is initialized, unless DDP or
            FSDP wraps the model or it is tensor-parallel. With an exchange, all ranks must create, flush and close the
            engine together.

    Raises:
        ValueError: An argument is invalid. The message says what to do instead.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizers | None,
        loss: LossFunction,
        *,
        waves: int | Literal["auto"] = 2,
        update: str | None = None,
        accumulate: int = 1,
        microbatches: int | Literal["auto"] | None = None,
        trim: bool = True,
        skip: bool | None = None,
        fast_dropout: bool | None = None,
        chunk_loss: bool = True,
        channels_last: bool | None = None,
        fast_attention: bool | None = None,
        fast_products: bool | None = None,
        fast_convolutions: bool | None = None,
        audit: int | None = None,
        split: SplitFunction | None = None,
        fused: bool | None = None,
        all_threads: bool = True,
        divide: bool = True,
        resync: int | Literal["auto"] | None = "auto",
        clip_grad_norm: float | None = None,
        autocast: torch.dtype | None = None,
        grad_scaler: torch.amp.GradScaler | None = None,
        scheduler: Any = None,
        after_update: Callable[[nn.Module], object] | None = None,
        compile: bool = False,
        streams: str = "auto",
        timeout: float = 300.0,
        budget: str | int | None = None,
        plan: Plan | None = None,
        blocks: Sequence[str | nn.Module] | None = None,
        exchange: Choice | Alone | str | None = None,
    ) -> None:
        optimizer = together(optimizer)
        validation.check_objects(model, optimizer, loss, scheduler, grad_scaler, after_update)
        check_streams(streams)
        tuning = Tuning.of(
            {
                "waves": waves,
                "microbatches": microbatches,
                "divide": divide,
                "budget": budget,
                "trim": trim,
                "split": split,
                "fused": fused,
                "all_threads": all_threads,
                "skip": skip,
                "fast_dropout": fast_dropout,
                "chunk_loss": chunk_loss,
                "channels_last": channels_last,
                "fast_attention": fast_attention,
                "fast_products": fast_products,
                "fast_convolutions": fast_convolutions,
                "audit": audit,
            },
            wants_fast_path=tool_of(loss).wants_fast_path,
        )
        if update is None and _is_plan(plan) and plan.asked is None:
            update = plan.update

        overlapping = choice_with_overlap(exchange)

        def make_runtime(rule: str, accumulate: int, waves: int | Literal["auto"]) -> Runtime:
            settings = validation.check(
                waves, rule, accumulate, divide, resync, clip_grad_norm, autocast, timeout, compile
            )
            in_place, wanted = rule == "synchronous", exchange
            if not in_place and waves != 1:
                from wavelet.engine.asynchronous.validation import check_torch_allows_waves

                check_torch_allows_waves(rule)
            if is_sharded(model):
                unsupported = {
                    "budget": not in_place and budget,
                    "plan": plan,
                    "compile": compile,
                    "grad_scaler": grad_scaler,
                    "waves": not in_place and waves == "auto" and waves,
                }
                if not in_place:
                    from wavelet.engine.asynchronous.validation import check_sharded_model

                    check_sharded_model(model, waves)
                validation.check_sharded(None if asks_only_for_overlap(overlapping) else exchange, unsupported)
            elif is_tensor_parallel(model):
                is_bounded = budget is not None or plan is not None
                validation.check_tensor_parallel(rule, exchange, grad_scaler, is_bounded=is_bounded)
            is_left_to_ddp = exchange is None or (overlapping is not None and averages_all_ranks(overlapping))
            if is_sharded(model) or (in_place and is_left_to_ddp and is_covered_by_ddp(model)):
                wanted = Alone()  # the wrapper synchronizes the ranks in each backward
            planned = plan.for_rule(rule) if _is_plan(plan) else plan
            options = Options(
                rule,
                settings,
                loss,
                autocast,
                grad_scaler,
                after_update,
                compile,
                streams,
                timeout,
                _memory_request(model, waves, budget, planned, blocks),
                check_exchange(
                    wanted,
                    timeout,
                    model,
                    optimizer,
                    update=rule,
                    waves=waves,
                    clip=clip_grad_norm,
                    grad_scaler=grad_scaler,
                ),
                waves == "auto" and plan is None,
                tuning,
                overlap_forward=overlapping is not None,
            )
            if planned is not None:
                waves = planned.check(model, waves, rule, accumulate)
            if in_place:
                return SynchronousRuntime(model, optimizer, scheduler, options, 2 if waves == "auto" else waves)

            from wavelet.engine.asynchronous.runtime import AsynchronousRuntime
            from wavelet.engine.autotune import choose_waves

            return AsynchronousRuntime(model, optimizer, scheduler, options, choose_waves if waves == "auto" else waves)

        self._given, self._make_runtime = (update, accumulate, waves), make_runtime
        self.runtime = make_runtime("synchronous" if update is None else update, accumulate, waves)

    def step(self, batch: Any) -> Step:
        """Compute the gradient of ``batch``; after ``accumulate`` batches, clip it and update the weights.

        What your loop has added to ``.grad``, as by the backward of a penalty, goes into the update too, which leaves
        ``.grad`` None. An error is raised here with its own traceback, and leaves the weights and the optimizer's state
        as they were. Under an asynchronous rule ``.grad`` is ignored, the call may return after the forward, and a
        later call then raises the error of a backward.

        Raises:
            ValueError: The loss function returned no scalar that requires a gradient.
            NoProgressError: The engine has made no progress for ``timeout`` seconds.
        """
        return self.runtime.step(batch)

    def backward(self, batch: Any, *, scale: float | Tensor = 1.0, sync: bool = True) -> Step:
        """Add the gradient of ``batch`` to ``.grad``, in place of ``loss(model, batch).backward()``.

        Clipping, the optimizer step and ``zero_grad()`` stay in your loop. With ``grad_scaler`` the gradient is scaled.

        Args:
            batch: The batch to pass to the loss function.
            scale: A factor for the gradient, such as one over the number of accumulated batches. A scalar tensor
                on a GPU stays there.
            sync: Whether to average ``.grad`` over the ranks afterwards. False is like DDP's ``no_sync()``.

        Raises:
            ValueError: The update rule is asynchronous.
        """
        return self.runtime.backward(batch, scale if isinstance(scale, Tensor) else float(scale), sync=sync)

    def step_many(self, batches: Iterable[Any]) -> list[Step]:
        """Do what `step` does for each of ``batches``, and overlap the batches that belong to one update.

        Each batch's forward overlaps the previous batch's backward, unless the model is small or convolutional. With
        ``microbatches=1`` those overlap too. No batch is split for this, so it works with BatchNorm and contrastive
        losses. Pass a list of ``accumulate`` batches.

        A loader or an iterator is read between the batches, as in the plain loop, so its batches do not overlap. If a
        forward raises, the earlier batches still count.
        """
        batches = validation.several_batches(batches)
        return self.runtime.step_many(batches) if isinstance(batches, list) else self.runtime.step_in_turn(batches)

    def backward_many(
        self, batches: Iterable[Any], *, scale: float | Tensor | Sequence[float | Tensor] = 1.0, sync: bool = True
    ) -> list[Step]:
        """Add the gradients of all ``batches`` to ``.grad``, and overlap them as `step_many` does.

        Args:
            batches: The batches whose gradients you accumulate for one update.
            scale: The factor for each batch's gradient, such as ``1 / len(batches)``, or a list of one per batch.
            sync: Whether to average ``.grad`` over the ranks after the last batch.

        Raises:
            ValueError: The update rule is asynchronous, or ``scale`` is a list of another length than ``batches``.
        """
        batches = validation.several_batches(batches)
        scaled = validation.with_scales(batches, scale)
        if not isinstance(batches, list):
            return self.runtime.backward_in_turn(scaled, sync=sync)
        return self.runtime.backward_many(batches, [factor for _, factor in scaled], sync=sync)

    @property
    def schedule(self) -> Schedule:
        """How the last batch ran, and why."""
        return self.runtime.schedule

    @property
    def checking(self) -> bool:
        """True while the loss function runs only for a check or a memory measurement; skip logging then."""
        return self.runtime.checking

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
        """Resume from ``state``, bit for bit. Unless ``update`` was given, the engine adopts the saved update rule.

        Raises:
            ValueError: The state was saved with other ``waves``, ``update`` or ``accumulate``, or for another model.
        """
        state = upgrade_engine_state(state)
        current = self.update, self.accumulate, self.waves or waves_of(state)
        wanted = self._settings_for(state) if isinstance(state, dict) and state.get("version") == VERSION else current
        if wanted == current:
            self.runtime.load_state_dict(state)
            return
        self.runtime.drain()
        runtime = self._make_runtime(*wanted)
        try:
            runtime.load_state_dict(state)
        except BaseException as error:
            runtime.abandon(None if isinstance(error, ValueError) else error)
            raise
        self.runtime.abandon(None)
        self.runtime = runtime

    def _settings_for(self, state: dict[str, Any]) -> tuple[str, int, int]:
        """Return ``(update, accumulate, waves)``, taking from ``state`` whatever the arguments have left open."""
        update, accumulate, waves = self._given
        if state.get("accumulate_argument") == accumulate:
            accumulate = state["accumulate"]
        return update or state["update"], accumulate, waves_of(state) if waves == "auto" else waves


def _is_plan(plan: object) -> TypeGuard[Plan]:
    if plan is None:
        return False

    from wavelet.budget.plan import Plan

    return isinstance(plan, Plan)


def _memory_request(model: nn.Module, waves: int | str, budget: object, plan: object, blocks: object) -> Request | None:
    if budget is None and plan is None and blocks is None:
        return None

    from wavelet.budget.request import Request

    return Request.of(model, waves, budget, plan, blocks)
