"""The behaviour of the Lightning strategies, independent of the name under which Lightning is imported."""

from __future__ import annotations

import warnings
from abc import ABC
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.signatures import signature_of
from wavelet.engine import Wavelet
from wavelet.engine.common.step import FinishedStep, Step
from wavelet.integrations.ddp import DDP_DEFAULTS, Buffers, keeping, obstacle_in, with_timeout
from wavelet.integrations.evaluation import OPTION, TrainerEvaluation
from wavelet.integrations.lightning_cli import declare_options
from wavelet.integrations.lightning_steps import LightningSteps, has_users_method
from wavelet.integrations.lightning_waves import AsynchronousLightningSteps
from wavelet.integrations.run import NAME, Run
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.tools import (
    check_options,
    failure_to_start,
    options_needing_engine,
    report_obstacle,
    rule_of,
    with_trainable_parameter,
)
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from lightning.pytorch.strategies import Strategy
else:
    Strategy = ABC  # the base of Lightning's own, without which the launcher could not change an instance's class

_TOLD = {
    "compile": "compile parts of the module, as self.net = torch.compile(self.net)",
    "accumulate": "set accumulate_grad_batches in the Trainer",
    "clip_grad_norm": "set gradient_clip_val in the Trainer",
    "autocast": "set precision='bf16-mixed' in the Trainer",
    "scheduler": "give it in configure_optimizers",
    "grad_scaler": "set precision='16-mixed' in the Trainer",
}
_MAX_CHOSEN_SEED = 2**32 - 1
"""The largest seed that ``seed_everything`` takes. A process that sets no seed gets one of 64 random bits."""


class _Mixin(Strategy):
    last_step: Step
    """The last batch's step, with its ``grad_norm``."""

    engine: Wavelet | None = None
    """The engine, during ``fit()``."""

    _is_overridden: Callable[[str, Any], bool]
    _isolate_rng: Callable[[], AbstractContextManager[None]]

    def __init__(self, *args: Any, **options: Any) -> None:
        own = {name: options.pop(name) for name, value in list(options.items()) if self._is_strategys(name, value)}
        super().__init__(*args, **own)
        self._set_up_wavelet(check_options(options, _TOLD, [OPTION]))

    declare_options(__init__, without={*_TOLD, "fused"})

    def _set_up_wavelet(self, options: dict[str, Any], *, is_unedited: bool = False) -> None:
        """The launcher calls this in place of the constructor, and afterwards removes the attributes that it adds."""
        self.engine = None
        self._evaluation = TrainerEvaluation(options)
        self._options = self._evaluation.engine_options
        self._is_unedited = is_unedited
        self._run: Run | None = None
        self._steps: LightningSteps | AsynchronousLightningSteps | None = None
        self._schedule_log = ScheduleLog()
        self._seed: int | None = None  # the seed with which fit() has begun

    def __getstate__(self) -> dict[str, Any]:
        """A copy has no engine until its own ``fit()``, and no step that belongs to the engine's waves."""
        state: dict[str, Any] = super().__getstate__() | dict.fromkeys(("engine", "_run", "_steps"))
        if not isinstance(state.get("last_step"), FinishedStep):
            state.pop("last_step", None)
        return state

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch ran, also after ``fit()``. It is None if Wavelet has not run a batch."""
        return self._schedule_log.last

    @property
    def last_evaluation_schedule(self) -> Schedule | None:
        """How the last evaluated batch ran. It is None before the first, and with ``fast_evaluation=False``."""
        return self._evaluation.last_schedule

    def setup_optimizers(self, trainer: Any) -> None:
        """Set up the optimizers, and start the engine."""
        self._end()
        self._schedule_log = ScheduleLog()
        self._seed = torch.initial_seed()
        super().setup_optimizers(trainer)
        if obstacle := self._obstacle() or self._start_run():
            report_obstacle(obstacle, self._options, is_unedited=self._is_unedited)

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the optimizer's state, adding the seed from which the saved random state descends."""
        state: dict[str, Any] = super().optimizer_state(optimizer)
        if NAME in state:
            state[NAME]["random"]["seed"] = self._seed
        return state

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizer and the engine, with the random state unless the script has set another seed."""
        if self._is_unedited:
            super().load_optimizer_state_dict(checkpoint)
            return
        if any(map(self._has_other_seed_than, checkpoint["optimizer_states"])):
            with self._isolate_rng():
                super().load_optimizer_state_dict(checkpoint)
            return
        super().load_optimizer_state_dict(checkpoint)
        fetcher = self.lightning_module.trainer.fit_loop._data_fetcher
        if fetcher is not None and any(NAME in state for state in checkpoint["optimizer_states"]):
            iter(fetcher)  # estimated_stepping_batches has begun the epoch with the earlier random state

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``training_step`` through the engine, unless no backward will follow it."""
        # StochasticWeightAveraging sets this for a last epoch that only measures the statistics of BatchNorm.
        skips_backward = self.lightning_module.trainer.fit_loop._skip_backward
        if skips_backward and isinstance(self._steps, AsynchronousLightningSteps):
            raise ValueError(
                "Lightning runs this batch without a backward, as StochasticWeightAveraging does for BatchNorm, but "
                "an asynchronous rule trains on every batch: use the default update rule."
            )
        if self._steps is None or skips_backward:
            return super().training_step(*args, **kwargs)
        output = self._steps.training_step(*args, **kwargs)
        self._schedule_log.note(self._steps.engine.schedule)
        return output

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``validation_step`` with skipping and the fast kernels."""
        return self._evaluation.run(super().validation_step, *args, **kwargs)

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``test_step`` with skipping and the fast kernels."""
        return self._evaluation.run(super().test_step, *args, **kwargs)

    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``predict_step`` with skipping and the fast kernels."""
        return self._evaluation.run(super().predict_step, *args, **kwargs)

    def on_validation_end(self) -> None:
        """End the evaluation, which the training may follow. Lightning ends the other kinds with `teardown`."""
        self._evaluation.end()
        super().on_validation_end()

    def backward(self, closure_loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Run the backward, unless the waves of an asynchronous rule do."""
        if isinstance(self._steps, AsynchronousLightningSteps):
            return self._steps.backward(closure_loss)
        with nullcontext() if self._steps is None else self._steps.around_backward():
            return super().backward(closure_loss, *args, **kwargs)

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], *args: Any, **kwargs: Any) -> Any:
        """Step the optimizer, unless the waves of an asynchronous rule do."""
        if isinstance(self._steps, AsynchronousLightningSteps):
            return self._steps.optimizer_step(optimizer, closure)
        with ExitStack() as stack:
            if self.engine is not None and not self.engine.runtime.exchange.alike:
                stack.enter_context(replaced_attributes(optimizer, step=partial(_step_after_closure, optimizer.step)))
            return super().optimizer_step(optimizer, closure, *args, **kwargs)

    def on_exception(self, exception: BaseException) -> None:
        """Let Lightning handle the exception, and close the engine."""
        super().on_exception(exception)
        self._end(exception)

    def teardown(self) -> None:
        """Close the engine, and tear the strategy down."""
        self._end()
        self._evaluation.end()
        super().teardown()

    def _is_strategys(self, name: str, value: Any) -> bool:
        """Whether an argument is for Lightning's strategy, and not for the engine."""
        return False

    def _has_other_seed_than(self, optimizer_state: Mapping[str, Any]) -> bool:
        saved = optimizer_state.get(NAME, {}).get("random", {}).get("seed")
        is_chosen = self._seed is not None and self._seed <= _MAX_CHOSEN_SEED
        return is_chosen and saved not in (None, self._seed)

    def _obstacle(self) -> str:
        if not self.lightning_module.automatic_optimization:
            return "manual optimization"
        if "dataloader_iter" in signature_of(self.lightning_module.training_step).parameters:
            return "a training_step that takes dataloader_iter"
        if next(self.lightning_module.parameters(), None) is None:
            return "a module that has no parameters"
        # Each of these may leave out the backward, or scale it, when the engine has already computed the gradient.
        if self._is_overridden("backward", self.lightning_module):
            return "a module that overrides backward()"
        if not (has_users_method(self, "backward") or has_users_method(self.precision_plugin, "backward")):
            return ""
        obstacle = "a strategy or a precision plugin that overrides backward()"
        if self._is_unedited:
            return obstacle
        if needed := options_needing_engine(self._options):  # an override that only watches must keep working
            warnings.warn(
                f"with {needed[0]}=, Wavelet computes the gradient in training_step, so {obstacle} can neither skip "
                "nor change it. Leave the option out if it must.",
                stacklevel=2,
            )
            return ""
        return obstacle

    def _start_run(self) -> str:
        """Start the engine. If that fails in an unedited script, return the obstacle."""
        try:
            options = with_timeout(self._options, getattr(self, "_timeout", None))
            # The engine's state includes the random state, which Lightning by itself does not restore.
            self._run = Run(self.optimizers[0], options, self._start, is_saved=not self._is_unedited)
        except Exception as error:
            if not self._is_unedited:
                raise
            self._end()
            return failure_to_start(error)
        return ""

    def _start(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        module = self.lightning_module
        with with_trainable_parameter(module):
            if rule_of(options) == "synchronous":
                self._steps = LightningSteps(module, options, self._is_overridden, stack)
            else:
                self._steps = AsynchronousLightningSteps(module, options, self._is_overridden)
        self.engine = self._steps.engine
        return self.engine

    def _end(self, error: BaseException | None = None) -> None:
        run, self._run, self._steps, self.engine = self._run, None, None, None
        if run is not None:
            run.close(error)


class SingleDeviceMixin(_Mixin):
    """Adds Wavelet to Lightning's ``SingleDeviceStrategy``."""

    parallel_devices: list[torch.device] | None = None  # the Trainer fills in its choice
    _root_device: torch.device  # the strategy's, which is the CPU unless Lightning has made the strategy itself

    @property
    def root_device(self) -> torch.device:
        """The device that the Trainer has chosen."""
        return self.parallel_devices[0] if self.parallel_devices else self._root_device


class DDPMixin(_Mixin):
    """Adds Wavelet to Lightning's ``DDPStrategy``. The engine synchronizes the ranks in place of DDP."""

    _buffers: Buffers

    # Attributes of DDPStrategy:
    _ddp_kwargs: dict[str, Any]
    _ddp_comm_hook: Any
    _ddp_comm_state: Any

    def configure_ddp(self) -> None:
        """Wrap the module in DDP only if no engine will synchronize the ranks."""
        if self._obstacle():
            super().configure_ddp()

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Broadcast the buffers if DDP would, and run the training step."""
        if self.engine is not None:
            syncs = not self.lightning_module.trainer.fit_loop._should_accumulate()
            if isinstance(self._steps, AsynchronousLightningSteps):
                self._buffers.note_batch(syncs=syncs)
            else:
                self._buffers.before_batch(self.engine, syncs=syncs)
        return super().training_step(*args, **kwargs)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Broadcast the buffers if DDP would, and run the validation step."""
        if self.engine is not None:
            self._buffers.before_batch(self.engine, syncs=False)
        return super().validation_step(*args, **kwargs)

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the optimizer's state with every rank's random state, since only rank 0's result is saved."""
        state: dict[str, Any] = super().optimizer_state(optimizer)
        if NAME in state:
            random_states = [None] * self.world_size
            dist.all_gather_object(random_states, state[NAME]["random"])
            state[NAME]["random_of_ranks"] = random_states
        return state

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizer and the engine, with this rank's own random state."""
        for state in checkpoint["optimizer_states"]:
            random_states = state.get(NAME, {}).get("random_of_ranks", ())
            if len(random_states) == self.world_size:
                state[NAME]["random"] = random_states[self.global_rank]
        super().load_optimizer_state_dict(checkpoint)

    def _is_strategys(self, name: str, value: Any) -> bool:
        if name == "timeout":
            return value is None or isinstance(value, timedelta)
        return name in DDP_DEFAULTS or name in signature_of(super(_Mixin, self).__init__).parameters

    def _obstacle(self) -> str:
        has_hook = self._ddp_comm_hook is not None or self._ddp_comm_state is not None
        return super()._obstacle() or obstacle_in(self._ddp_kwargs, self.lightning_module, has_hook=has_hook)

    def _start_run(self) -> str:
        obstacle = super()._start_run()
        if obstacle:  # `configure_ddp` has counted on the engine
            super().configure_ddp()
        return obstacle

    def _start(self, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        self._buffers = Buffers(self.lightning_module, self._ddp_kwargs)
        return keeping(self._buffers.local(), partial(super()._start, options, stack))


def _step_after_closure(step: Callable[..., Any], closure: Callable[[], Any] = lambda: None, **kwargs: Any) -> Any:
    """An exchange strategy acts in the optimizer's pre-step hook, so the gradient must exist by then."""
    result = closure()
    step(**kwargs)
    return result
