"""Runs Lightning's training step under an asynchronous update rule."""

import math
import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from wavelet._utils._torch.optimizers import mark_stepped
from wavelet._utils._torch.tensors import version_of
from wavelet._utils.attributes import replaced_attributes
from wavelet.engine import Wavelet
from wavelet.engine.common.tool import Tool, ToolLoss, Words
from wavelet.integrations.gradient import RecordedBatch
from wavelet.integrations.lightning_steps import recording_logs
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import is_trying, refuse_asynchronous
from wavelet.model.loss import detached
from wavelet.waves.update_rules import rule_named


class AsynchronousLightningSteps(Tool):
    """Takes over the strategy's training step, backward and optimizer step.

    The engine runs ``training_step`` for each wave's part of a batch, while the module has that wave's weights.

    Args:
        is_overridden: Lightning's function that tells whether a module overrides the named hook.

    Raises:
        ValueError: The module or the Trainer asks for something that the update rule cannot do.
    """

    words = Words(
        weight="return {} as 'weight' beside 'loss'",
        whole="accumulate_grad_batches={} and WaveletStrategy(divide=False)",
    )

    def __init__(self, module: Any, options: dict[str, Any], is_overridden: Callable[[str, Any], bool]) -> None:
        trainer = module.trainer
        unsupported = {
            "gradient_clip_algorithm='value'": trainer.gradient_clip_algorithm not in (None, "norm"),
            "configure_gradient_clipping": is_overridden("configure_gradient_clipping", module),
            "precision='16-mixed'": trainer.precision == "16-mixed",
        }
        refuse_asynchronous(options, trainer.optimizers[0], unsupported)
        readers = [hook for hook in ("on_after_backward", "on_before_optimizer_step") if is_overridden(hook, module)]
        for reader in readers:
            warnings.warn(
                f"{reader} finds no gradients in waves: for their norm use trainer.strategy.last_step.grad_norm.",
                stacklevel=2,
            )
        self._module, self._precision = module, trainer.precision_plugin
        self._num_open = 0  # batches since the last update
        self._is_stepping = False
        self.engine = Wavelet(
            module,
            trainer.optimizers[0],
            ToolLoss(self._loss, self),
            accumulate=trainer.accumulate_grad_batches,
            clip_grad_norm=trainer.gradient_clip_val or math.inf,
            **options,
        )

    def training_step(self, batch: Any, *numbers: int) -> Any:
        """Submit a batch to the waves, and return the result of ``training_step`` without its graph."""
        engine, module = self.engine, self._module
        if module.trainer.accumulate_grad_batches != engine.accumulate:
            raise ValueError(
                "accumulate_grad_batches has changed in training, maybe by a callback, as "
                "GradientAccumulationScheduler does: waves need it to stay as it is."
            )
        if not self._is_stepping and not module.trainer.fit_loop._should_accumulate():
            raise ValueError(
                "optimizer_step() of this module runs a batch without optimizer.step(), and in waves an update follows "
                "all the same: let it call optimizer.step(closure=closure) each time."
            )
        self._numbers = numbers
        self._num_open += 1
        self._num_losses = 0  # the parts of the batch for which the step returned a loss
        module.trainer.strategy.last_step = step = engine.step(batch)
        self._log_for(batch)
        if not self._num_losses:
            return None
        loss = torch.tensor(step.loss, device=module.device)
        return {"loss": loss, **step.outputs} if step.outputs else loss

    def backward(self, closure_loss: Tensor) -> Any:
        """Call the hooks around a backward, which the waves run."""
        version = version_of(closure_loss)
        loss = self._precision.pre_backward(closure_loss, self._module)
        if loss is not closure_loss or version_of(loss) != version:
            raise ValueError(
                f"update={self.engine.update!r} has begun the backward before on_before_backward or pre_backward "
                "changes the loss: change it in training_step, or use update='synchronous'."
            )
        return self._precision.post_backward(loss, self._module)

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        """Run the closure and the hooks that follow it, without the optimizer step, which the waves make."""
        self._is_stepping = True
        try:
            result = self._precision._wrap_closure(self._module, optimizer, closure)
        finally:
            self._is_stepping = False
        mark_stepped(optimizer)
        if self._num_open % self.engine.accumulate:
            self.engine.flush()  # the last update of an epoch has fewer batches
        self._num_open = 0
        return result

    def begin_part(self, batch: Any) -> None:
        self._log_for(batch)
        self._part = RecordedBatch(self.engine.runtime, batch, self._compute)

    def end_part(self, loss: Tensor, outputs: Mapping[str, Any], microbatches: int) -> Mapping[str, Any]:
        result, _ = self._part.finish(loss, outputs, microbatches)
        del self._part
        self._num_losses += result is not None
        if not isinstance(result, Mapping):
            return {}
        return {key: detached(value) for key, value in result.items() if key not in ("loss", "weight")}

    def _loss(self, module: Any, batch: Any) -> Any:
        if not is_trying(self.engine):
            return self._part.loss(batch)
        with replaced_attributes(module, log=_log_nothing, log_dict=_log_nothing):
            output = module.training_step(batch, *self._numbers)
        return output if isinstance(output, Mapping) else {"loss": output}

    def _compute(self, batch: Any, recording: Recording) -> Any:
        with recording_logs(self._module, self.engine.runtime, recording):
            output = self._module.training_step(batch, *self._numbers)
        if output is None:  # in Lightning this means that the samples are skipped
            if not rule_named(self.engine.update).whole_rounds:
                raise ValueError(f"{self.engine.update!r} cannot leave out a batch for which training_step gives None.")
            recording.notes["weight"] = 0.0
        elif isinstance(output, Mapping):
            recording.notes["weight"] = output.get("weight")
        return output

    def _log_for(self, batch: Any) -> None:
        """Make Lightning weigh the values that are logged next by the size of this batch, or part of a batch."""
        results: Any = self._module.trainer._results
        results.batch, results.batch_size = batch, None


def _log_nothing(*_: Any, **__: Any) -> None:
    pass
