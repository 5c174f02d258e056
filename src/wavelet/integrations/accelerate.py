"""The integration with Accelerate: put ``with Waves(accelerator, model, optimizer):`` around your loop."""

from __future__ import annotations

import warnings
from contextlib import ExitStack
from types import TracebackType
from typing import Any

from accelerate import Accelerator
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from wavelet.devices.allocator import MemoryReuse
from wavelet.engine import Wavelet
from wavelet.in_place import update
from wavelet.integrations.asynchronous.accelerate import AsynchronousLoop
from wavelet.integrations.gradient import ToolGradient
from wavelet.integrations.run import Run
from wavelet.integrations.tools import check_options, obstacle_of, replaced, rule_of, scale_of, stand_aside
from wavelet.microbatches.check import elements_of
from wavelet.microbatches.cost import is_tiny
from wavelet.training.arguments import LossFunction

_OF_THE_FORWARD = ("budget", "plan", "blocks", "autocast", "compile")
"""Options that need the engine to run the forward."""


class Waves:
    """Lets Wavelet run the backward of an Accelerate loop. Clipping and the optimizer step stay in the loop.

    A loss that the loop has computed cannot be split any more. For microbatches, pass ``loss`` and call
    ``waves.backward(batch)`` in place of the forward and ``accelerator.backward``.

    Args:
        accelerator: yours.
        model: as ``accelerator.prepare`` returned it.
        optimizer: likewise.
        loss: ``loss(model, batch)``, as for `wavelet.Wavelet`.
        options: other arguments of `wavelet.Wavelet`. Without ``loss``, those that act on the forward, such as
            ``budget``, select ``update="predicted"``.

    Raises:
        ValueError: an option cannot be combined with the accelerator's settings.
    """

    engine: Wavelet | None = None
    """None only where Accelerate runs a backward of its own, as with DeepSpeed."""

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
        if obstacle := obstacle_of(accelerator):
            stand_aside(options, obstacle)
        else:
            self._run = Run(optimizer.optimizer, self._checked(options), self._start)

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
            ValueError: no ``loss`` was given.
        """
        if (loss := self._loss) is None:
            raise ValueError("waves.backward(batch) needs the loss function: pass Waves(..., loss=loss).")
        if self.engine is not None and self.engine.update == "synchronous":
            return self._compute(batch, lambda microbatch, _: loss(self._model, microbatch))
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
        if unmet and not (options.get("update") or options.get("plan") or self._loss):
            options["update"] = "predicted"
        for name in unmet if rule_of(options) == "synchronous" else ():
            remedy = (
                "pass loss=, and call waves.backward(batch)" if name in _OF_THE_FORWARD else "set it in Accelerator"
            )
            warnings.warn(f"{name}= has no effect here under update='synchronous': {remedy}.", stacklevel=3)
            del options[name]
        return options

    def _start(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        model = self._model
        if rule_of(options) != "synchronous":
            self.engine = AsynchronousLoop(self._accelerator, model, self._optimizer, options, stack).engine
            return self.engine
        options = {**options, **({} if self._loss else {"microbatches": 1})}
        self._max_norm, self._scheduler = options.get("clip_grad_norm"), options.pop("scheduler", None)
        if isinstance(model, nn.parallel.DistributedDataParallel) and (self._loss or options.get("exchange")):
            model = model.module  # the engine synchronizes the ranks in place of DDP
        self._gradient = ToolGradient(model, self._optimizer.optimizer, options, stack)
        if model is not self._model:
            stack.enter_context(replaced(self._model, "forward", model.__call__))
        if self._loss is None:
            self._watch_forwards(model, stack)
        stack.enter_context(replaced(self._accelerator, "backward", self._backward))
        stack.enter_context(replaced(self._optimizer, "step", self._step))
        self.engine = self._gradient.engine
        return self.engine

    def _watch_forwards(self, model: nn.Module, stack: ExitStack) -> None:
        reuse, size = MemoryReuse(), sum(each.numel() for each in model.parameters() if not is_lazy(each))

        def before(_: nn.Module, *inputs: Any) -> None:
            self._inputs = inputs
            # The engine would start its allocator only after the first forward, whose memory it then could not reuse.
            if self._accelerator.device.type == "cpu" and not is_tiny(size, elements_of(inputs)):
                reuse.start()

        stack.callback(reuse.stop)
        stack.enter_context(model.register_forward_pre_hook(before, with_kwargs=True))

    def _compute(self, batch: Any, compute: Any) -> Any:
        scale = scale_of(self._plain_backward, self._accelerator.device)
        return self._gradient.backward(batch, compute, scale=scale, sync=self._accelerator.sync_gradients).result

    def _backward(self, loss: Tensor, **kwargs: Any) -> None:
        inputs, self._inputs = self._inputs, None  # their size decides the schedule
        if self._loss is None and not kwargs:
            self._compute(inputs, lambda *_: loss)
            return
        self._plain_backward(loss, **kwargs)
        if self._accelerator.sync_gradients:
            self._gradient.synchronize()

    def _step(self, *args: Any, **kwargs: Any) -> Any:
        if updates := self._accelerator.sync_gradients:
            self._gradient.finish_update()
            update.clip(self._optimizer, self._max_norm)
        result = self._plain_step(*args, **kwargs)
        if updates and self._scheduler is not None:
            self._scheduler.step()
        return result
