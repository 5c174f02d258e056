"""The integration with Accelerate: put ``with Waves(accelerator, model, optimizer):`` around your loop."""

import warnings
from contextlib import ExitStack
from functools import partial
from types import TracebackType
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.optimizers import as_step_of
from wavelet._utils._torch.wrappers import JOIN, broadcast_buffers_if_due, only_ddp_can
from wavelet._utils.attributes import replaced_attributes
from wavelet.engine import Wavelet
from wavelet.engine.common.options import LossFunction
from wavelet.engine.runner.model import ddp_modules, is_covered_by_ddp
from wavelet.integrations.ddp import averages_as_ddp, keeping, stands_for_ddp, with_timeout
from wavelet.integrations.extras import needing
from wavelet.integrations.gradient import ToolGradient
from wavelet.integrations.run import Run
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.tools import check_options, obstacle_of, rule_of, scale_of, stand_aside
from wavelet.optimizers import optimizer_step
from wavelet.waves.schedules import Schedule

with needing(__name__, "wavelet-train[accelerate]"):
    from accelerate import Accelerator

    from wavelet.integrations.accelerate_waves import AsynchronousLoop

_OF_THE_FORWARD = ("budget", "plan", "blocks", "autocast", "compile")
"""Options that need the engine to run the forward."""


class Waves:
    """Lets Wavelet run the backward of an Accelerate loop. Clipping and the optimizer step stay in the loop.

    Inside the block the model skips its padding and has the fast kernels. A loss that the loop has computed cannot be
    split any more, so for microbatches pass ``loss``, and call ``waves.backward(batch)`` in place of the forward and
    ``accelerator.backward``.

    Args:
        accelerator: The loop's ``Accelerator``.
        model: The model, as ``accelerator.prepare`` returned it.
        optimizer: The optimizer, as ``accelerator.prepare`` returned it.
        loss: The function ``loss(model, batch)``, as for `wavelet.Wavelet`.
        options: Other arguments of `wavelet.Wavelet`. Without ``loss``, the options that act on the forward, such as
            ``budget``, need an asynchronous rule.

    Raises:
        ValueError: An option cannot be combined with the accelerator's settings.
    """

    engine: Wavelet | None = None
    """The engine. It is None only where Accelerate runs a backward of its own, as with DeepSpeed."""

    def __init__(
        self,
        accelerator: Accelerator,
        model: nn.Module,
        optimizer: Any,
        *,
        loss: LossFunction | None = None,
        **options: Any,
    ) -> None:
        self._accelerator, self._model, self._optimizer, self._loss = accelerator, model, optimizer, loss
        self._plain_backward, self._plain_step = accelerator.backward, optimizer.step
        self._inputs: Any = None
        self._run: Run | None = None
        self._asynchronous: AsynchronousLoop | None = None
        self._replaced: Any = None  # the DDP module in whose place the engine synchronizes the ranks
        self._is_in_batch = self._has_given_way = False
        self._schedule_log = ScheduleLog()
        if obstacle := obstacle_of(accelerator):
            stand_aside(options, obstacle)
        else:
            self._run = Run(optimizer.optimizer, self._checked(options), self._start)

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch ran, also after the block. It is None if Wavelet has not run a batch."""
        return self._schedule_log.last

    def __enter__(self) -> Waves:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._run is not None:
            self._run.close(error)

    def backward(self, batch: Any) -> Any:
        """Do what ``accelerator.backward(loss(model, batch))`` does, and return the loss function's result.

        Raises:
            ValueError: No ``loss`` was given.
        """
        if (loss := self._loss) is None:
            raise ValueError("waves.backward(batch) needs the loss function: pass Waves(..., loss=loss).")
        if self.engine is not None and self.engine.update == "synchronous" and not self._gives_way():
            self._broadcast_buffers()  # once, since each rank may call the loss a different number of times
            self._is_in_batch = True
            try:
                return self._compute(batch, lambda microbatch, _: loss(self._model, microbatch))
            finally:
                self._is_in_batch = False
        if self._asynchronous is not None and self._asynchronous.takes_batch:
            self._follow_ddp(self._asynchronous.engine)
            result = self._asynchronous.backward(batch)
            self._schedule_log.note(self._asynchronous.engine.schedule)
            return result
        result = loss(self._model, batch)
        self._accelerator.backward(result if isinstance(result, Tensor) else result["loss"])
        return result

    def _checked(self, options: dict[str, Any]) -> dict[str, Any]:
        options = check_options(
            options,
            {"clip_grad_norm": "with fp16, call accelerator.clip_grad_norm_"} if self._accelerator.scaler else {},
        )
        if self._loss is None and (options.get("microbatches") not in (None, 1) or options.get("split")):
            raise ValueError("splitting needs the loss function: pass loss=, and call waves.backward(batch).")
        unmet = [name for name in ("grad_scaler", *(() if self._loss else _OF_THE_FORWARD)) if options.get(name)]
        if options.get("accumulate") not in (None, self._accelerator.gradient_accumulation_steps):
            unmet.append("accumulate")
        for name in unmet if rule_of(options) == "synchronous" else ():
            remedy = (
                "pass loss=, and call waves.backward(batch)" if name in _OF_THE_FORWARD else "set it in Accelerator"
            )
            warnings.warn(f"{name}= has no effect here under update='synchronous': {remedy}.", stacklevel=3)
            del options[name]
        return options

    def _start(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        wrappers, is_default = ddp_modules(self._model), rule_of(options) == "synchronous"
        self._options, self._replaced, self._asynchronous = options, None, None
        if obstacle := next(filter(None, map(only_ddp_can, wrappers)), ""):
            _refuse_beside_ddp(options, obstacle)
            options = {**options, "exchange": None}
        elif wrappers and (not is_default or (wrappers[0] is self._model and (self._loss or options.get("exchange")))):
            self._replaced = wrappers[0]
        if self._replaced is not None or options.get("exchange") or not is_covered_by_ddp(self._model):
            options = with_timeout(options)
        start = partial(self._start_default if is_default else self._start_asynchronous, options, stack)
        # DDP has already broadcast those buffers that it is meant to.
        self.engine = keeping([] if self._replaced is None else list(self._model.buffers()), start)
        return self.engine

    def _start_asynchronous(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        loop = AsynchronousLoop(self._accelerator, self._model, self._optimizer, self._loss, options, stack)
        self._asynchronous, engine = loop, loop.engine
        hand_to_waves = self._accelerator.backward

        def backward(*args: Any, **kwargs: Any) -> None:
            hand_to_waves(*args, **kwargs)
            self._schedule_log.note(engine.schedule)

        stack.enter_context(replaced_attributes(self._accelerator, backward=backward))
        if self._replaced is None:
            return engine
        forward = self._model.forward

        def run(*args: Any, **kwargs: Any) -> Any:
            self._follow_ddp(engine)
            return forward(*args, **kwargs)

        stack.enter_context(replaced_attributes(self._model, forward=run))
        return engine

    def _follow_ddp(self, engine: Wavelet) -> None:
        """Before a forward under an asynchronous rule, keep the replaced DDP module's buffer broadcasts in step."""
        if (wrapper := self._replaced) is None:
            return
        if obstacle := only_ddp_can(wrapper):
            _refuse_beside_ddp(self._options, obstacle)
        if wrapper.training and torch.is_grad_enabled():
            wrapper.require_forward_param_sync = wrapper.require_backward_grad_sync and stands_for_ddp(engine)
        elif wrapper.will_sync_module_buffers():  # an evaluation passes through DDP
            engine.drain()

    def _start_default(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        model = self._model if self._replaced is None else self._replaced.module
        options = dict(options)
        if self._loss is None and options.get("budget") is not None:  # the loop's own forward cannot be split
            options["microbatches"] = 1
        elif self._loss is None and options.get("microbatches") == "auto":
            del options["microbatches"]
        self._max_norm, self._scheduler = options.get("clip_grad_norm"), options.pop("scheduler", None)
        self._gradient = ToolGradient(model, self._optimizer.optimizer, options, stack)
        if model is not self._model:
            stack.enter_context(replaced_attributes(self._model, forward=partial(self._forward, self._model.forward)))
        if self._loss is None:
            stack.enter_context(model.register_forward_pre_hook(self._note_inputs, with_kwargs=True))
        stack.enter_context(replaced_attributes(self._accelerator, backward=self._backward))
        stack.enter_context(replaced_attributes(self._optimizer, step=as_step_of(self._optimizer, self._step)))
        return self._gradient.engine

    def _forward(self, through_ddp: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Stand in for the forward of DDP."""
        if not self._is_in_batch:
            if self._gives_way():
                return through_ddp(*args, **kwargs)
            self._broadcast_buffers()
        return self._replaced.module(*args, **kwargs)

    def _broadcast_buffers(self) -> None:
        """Broadcast the buffers if DDP's forward would, and note whether DDP's next forward would."""
        if (wrapper := self._replaced) is not None and stands_for_ddp(self._gradient.engine):
            broadcast_buffers_if_due(wrapper)
            wrapper.require_forward_param_sync = torch.is_grad_enabled() and wrapper.require_backward_grad_sync

    def _gives_way(self) -> bool:
        """Whether DDP must run in place of the engine after all, as when `Join` has been entered since the start."""
        if self._replaced is None or not (obstacle := only_ddp_can(self._replaced)):
            return False
        if not self._has_given_way:
            _refuse_beside_ddp(self._options, obstacle)
            if name := next(filter(self._options.get, ("budget", "plan", "autocast")), ""):
                raise ValueError(
                    f"{name}= cannot be combined with {obstacle} that begins inside Waves: start it first."
                )
            warnings.warn(f"Wavelet cannot run the backward with {obstacle}, so DDP runs without it.", stacklevel=3)
            self._has_given_way = True
        return True

    def _note_inputs(self, _: nn.Module, *inputs: Any) -> None:
        self._inputs = inputs

    def _compute(self, batch: Any, compute: Any) -> Any:
        scale = scale_of(self._plain_backward, self._accelerator.device)
        computed = self._gradient.backward(batch, compute, scale=scale, sync=self._accelerator.sync_gradients)
        self._schedule_log.note(self._gradient.engine.schedule)
        return computed.result

    def _backward(self, loss: Tensor, **kwargs: Any) -> None:
        inputs, self._inputs = self._inputs, None  # their size decides the schedule
        gives_way = self._gives_way()
        if self._loss is None and not kwargs and not gives_way:
            self._compute(inputs, lambda *_: loss)
            return
        self._plain_backward(loss, **kwargs)
        if self._accelerator.sync_gradients and not gives_way:
            self._gradient.synchronize()

    def _step(self, *args: Any, **kwargs: Any) -> Any:
        if updates := self._accelerator.sync_gradients:
            if not self._gives_way():
                self._gradient.finish_update()
            optimizer_step.clip(self._optimizer, self._max_norm)
        result = self._plain_step(*args, **kwargs)
        if updates and self._scheduler is not None:
            self._scheduler.step()
        return result


def _refuse_beside_ddp(options: dict[str, Any], obstacle: str) -> None:
    """Raise a ValueError if the options need the engine to synchronize the ranks, although DDP must."""
    exchange = options.get("exchange")
    if rule_of(options) != "synchronous":
        name = f"update={rule_of(options)!r}"
    elif exchange and not (obstacle == JOIN and averages_as_ddp(exchange)):
        name = "exchange="
    else:
        return
    raise ValueError(f"{name} takes the place of DDP, so it cannot be combined with {obstacle}: leave one of them out.")
