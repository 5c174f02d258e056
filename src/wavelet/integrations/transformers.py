"""The integration with transformers: use `WaveletTrainer` in place of ``Trainer``, or call `patch_trainers`."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.attributes import replaced_attributes
from wavelet.engine import Wavelet
from wavelet.integrations.ddp import Buffers, keeping, obstacle_in, with_timeout
from wavelet.integrations.evaluation import OPTION, TrainerEvaluation
from wavelet.integrations.extras import needing
from wavelet.integrations.launcher.trainers import evaluation_wrappers, training_wrapper
from wavelet.integrations.launcher.wrapping import FrameworkPatch
from wavelet.integrations.run import Run
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.tools import (
    check_options,
    failure_to_start,
    num_labels,
    obstacle_of,
    report_obstacle,
    rule_of,
    with_trainable_parameter,
)
from wavelet.waves.schedules import Schedule

with needing(__name__, "wavelet-train[transformers]"):
    from accelerate.optimizer import AcceleratedOptimizer
    from transformers import Trainer

    from wavelet.integrations.trainer_steps import TrainerSteps
    from wavelet.integrations.trainer_waves import AsynchronousTrainerSteps

_TOLD = {
    "accumulate": "set gradient_accumulation_steps in TrainingArguments",
    "clip_grad_norm": "set max_grad_norm in TrainingArguments",
    "autocast": "set bf16=True in TrainingArguments",
    "compile": "set torch_compile=True in TrainingArguments",
    "scheduler": "the Trainer steps its own",
    "grad_scaler": "set fp16=True in TrainingArguments",
}


class WaveletMixin:
    """Lets Wavelet compute the gradients of any Trainer: ``class Trainer(WaveletMixin, SFTTrainer): pass``.

    The Trainer keeps its optimizer step, clipping, scheduler, precision, callbacks, logging and checkpoints.
    ``compute_loss`` is called once for each batch, unless the options ask for microbatches or a budget. Under torchrun
    the engine synchronizes the ranks in place of DDP.

    Args:
        wavelet_options: Arguments of `wavelet.Wavelet`, such as ``{"budget": "2GiB"}``. With
            ``{"fast_evaluation": False}``, ``evaluate`` and ``predict`` run as in the unmodified Trainer.

    Raises:
        ValueError: At the start of ``train()``, if an option cannot be combined with the Trainer's arguments.
    """

    engine: Wavelet | None = None
    """The engine, during ``train()``."""

    # Attributes of the Trainer:
    args: Any
    accelerator: Any
    model: Any
    optimizer: Any

    def __init__(self, *args: Any, wavelet_options: Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        self._set_up_wavelet(check_options(wavelet_options or {}, _TOLD, [OPTION]))
        super().__init__(*args, **kwargs)

    def _set_up_wavelet(self, options: dict[str, Any], *, is_unedited: bool = False) -> None:
        """A patch calls this in place of the constructor, and afterwards removes the attributes that it adds."""
        self._is_unedited = is_unedited
        self.engine = None
        self._wavelet_evaluation = TrainerEvaluation(options)
        self._wavelet_options = self._wavelet_evaluation.engine_options
        self._wavelet_run: Run | None = None
        self._asynchronous: AsynchronousTrainerSteps | None = None
        self._has_loss_weight = type(self).loss_weight is not WaveletMixin.loss_weight
        self._schedule_log = ScheduleLog()

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch ran, also after ``train()``. It is None if Wavelet has not run a batch."""
        return self._schedule_log.last

    @property
    def last_evaluation_schedule(self) -> Schedule | None:
        """How the last evaluated batch ran. It is None before the first, and with ``fast_evaluation=False``."""
        return self._wavelet_evaluation.last_schedule

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train as the Trainer does. The engine starts as soon as there is an optimizer."""
        return self._train_with_engine(partial(super().train, *args, **kwargs), ScheduleLog())  # type: ignore[misc]

    def _train_with_engine(self, plain_train: Callable[[], Any], schedule_log: ScheduleLog) -> Any:
        self._schedule_log = schedule_log
        if obstacle := _obstacle(self):
            self._stand_aside(obstacle)
            return plain_train()
        prepare = self.accelerator.prepare_model
        stands_for_ddp = False

        def follow_optimizer() -> None:
            nonlocal obstacle
            if obstacle:
                return
            try:
                self._follow_optimizer()
            except Exception as error:
                if not self._is_unedited or stands_for_ddp:  # nothing else would synchronize the ranks
                    raise
                self._end_engine()
                obstacle = failure_to_start(error)
                self._stand_aside(obstacle)

        def create_and_start(create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self._end_engine()  # one is left if the Trainer retries after running out of memory
            created = create(*args, **kwargs)
            follow_optimizer()
            return created

        def without_ddp(model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
            nonlocal stands_for_ddp
            if model is not self.model or evaluation_mode:  # other models keep their DDP
                return prepare(model, device_placement, evaluation_mode)
            follow_optimizer()
            if self.engine is None:
                if not obstacle:
                    self._stand_aside("a trainer that prepares its model before it has an optimizer")
                changes.close()
                return prepare(model, device_placement, False)
            if self.accelerator.num_processes > 1:
                stands_for_ddp = True
                changes.callback(self._forget_preparation, model)
            return prepare(model, device_placement, True)

        try:
            with ExitStack() as changes:
                # Before transformers 5.1 the Trainer calls the second, whose override need not call the first.
                for name in ("create_optimizer", "create_optimizer_and_scheduler"):
                    starting = partial(create_and_start, getattr(self, name))
                    changes.enter_context(replaced_attributes(self, **{name: starting}))
                changes.enter_context(replaced_attributes(self.accelerator, prepare_model=without_ddp))
                output = plain_train()
        except BaseException as error:
            self._end_engine(error)
            raise
        self._end_engine()
        return output

    def _stand_aside(self, obstacle: str) -> None:
        report_obstacle(obstacle, self._wavelet_options, is_unedited=self._is_unedited)

    def _follow_optimizer(self) -> None:
        """Start an engine for the Trainer's optimizer, unless there is no optimizer or it has an engine already."""
        optimizer = self.optimizer
        while isinstance(optimizer, AcceleratedOptimizer):
            optimizer = optimizer.optimizer
        if optimizer is None or (self._wavelet_run is not None and self._wavelet_run.optimizer is optimizer):
            return
        self._end_engine()
        options = with_timeout(self._wavelet_options, timedelta(seconds=self.args.ddp_timeout))
        start = partial(self._start_engine, optimizer)
        self._wavelet_run = Run(optimizer, options, start, is_saved=not self._is_unedited)

    def _forget_preparation(self, model: nn.Module) -> None:
        """Unmark the model as prepared, or Accelerate would not wrap it in DDP for a later run without an engine."""
        vars(model).pop("_is_accelerate_prepared", None)
        self.model_wrapped = self.model

    def training_step(self, model: nn.Module, inputs: dict[str, Any], num_items_in_batch: Any = None) -> Any:
        """Compute a batch's gradient, and return what the batch adds to the logged loss."""
        if self._asynchronous is None:
            return self._base_training_step()(model, inputs, num_items_in_batch)
        loss = self._asynchronous.training_step(inputs, num_items_in_batch)
        self._schedule_log.note(self._asynchronous.engine.schedule)
        return loss

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate or predict as the Trainer does."""
        return self._evaluate_with_wavelet(partial(super().evaluation_loop, *args, **kwargs))  # type: ignore[misc]

    def _evaluate_with_wavelet(self, plain_call: Callable[[], Any]) -> Any:
        try:
            return plain_call()
        finally:
            self._wavelet_evaluation.end()

    def prediction_step(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Evaluate a batch with skipping and the fast kernels."""
        plain_step = super().prediction_step  # type: ignore[misc]
        return self._wavelet_evaluation.run(plain_step, model, inputs, *args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log as the Trainer does. Under an asynchronous rule the gradient norm comes from the waves."""
        if (steps := self._asynchronous) is not None:
            if steps.is_trying:
                return
            if steps.norm is not None and "loss" in logs and (norm := steps.norm()) is not None:
                logs["grad_norm"] = norm
        super().log(logs, *args, **kwargs)  # type: ignore[misc]

    def loss_weight(self, inputs: Mapping[str, Any]) -> float | None:
        """Return how many items the loss of a microbatch is a mean over.

        The check of microbatches tries samples, labels and tokens by itself. Override this for any other mean.
        """
        labels = inputs.get("shift_labels", inputs.get("labels"))
        has_classes = isinstance(labels, Tensor) and not labels.is_floating_point()
        return self._num_items(inputs) if has_classes else None

    def _num_items(self, inputs: Mapping[str, Any]) -> int | None:
        return num_labels(inputs, shifts=getattr(self, "_loss_shifts_labels", False))

    def _base_training_step(self) -> Any:
        return super().training_step  # type: ignore[misc]

    def _start_engine(self, optimizer: Optimizer, options: dict[str, Any], stack: ExitStack) -> Wavelet:
        is_default = rule_of(options) == "synchronous"
        buffers = Buffers(self.model, _ddp_arguments(self))

        def start() -> Wavelet:
            self._asynchronous = None if is_default else AsynchronousTrainerSteps(self, optimizer, options, stack)
            return (self._asynchronous or TrainerSteps(self, optimizer, options, buffers, stack)).engine

        with with_trainable_parameter(self.model):
            self.engine = keeping(buffers.local(), start)
        return self.engine

    def _end_engine(self, error: BaseException | None = None) -> None:
        run, self._wavelet_run, self._asynchronous, self.engine = self._wavelet_run, None, None, None
        if run is not None:
            run.close(error)


class WaveletTrainer(WaveletMixin, Trainer):
    """``transformers.Trainer`` with `WaveletMixin`."""


class TrainerPatch(FrameworkPatch):
    """What `patch_trainers` returns. The end of a ``with`` block calls `undo`."""


def patch_trainers(**options: Any) -> TrainerPatch:
    """Give every Trainer `WaveletMixin` while it trains or evaluates, until the result's ``undo()`` is called.

    This is for libraries that build their own Trainer, such as SetFit. It also holds for classes and trainers that
    already exist, except those that have the mixin. A further call replaces this one.

    Args:
        options: Arguments of `wavelet.Wavelet`, such as ``budget="2GiB"``, and ``fast_evaluation``.

    Raises:
        ValueError: An option is unknown, or belongs in the Trainer's arguments.
    """
    wrappers = [training_wrapper(WaveletMixin), *evaluation_wrappers(WaveletMixin)]
    return TrainerPatch(wrappers, check_options(options, _TOLD, [OPTION]), is_unedited=False)


def _obstacle(trainer: Any) -> str:
    args = trainer.args
    used = {
        "several GPUs in one process": args.n_gpu > 1,
        "DeepSpeed": args.deepspeed,
        "FSDP": args.fsdp,
        "a model that was sharded when it was loaded": getattr(
            trainer, "is_distributed_loading_by_transformers", False
        ),
        "Apex": getattr(trainer, "use_apex", False),
        "LOMO": args.optim in ("lomo", "adalomo"),
        "activation offloading": getattr(args, "activation_offloading", False),
    }
    accelerator = trainer.accelerator
    obstacle = next((name for name, is_used in used.items() if is_used), obstacle_of(accelerator))
    if obstacle or accelerator.num_processes == 1:
        return obstacle
    has_hook = accelerator.ddp_handler is not None and accelerator.ddp_handler.comm_hook.value != "no"
    return obstacle_in(_ddp_arguments(trainer), trainer.model, has_hook=has_hook)


def _ddp_arguments(trainer: Any) -> dict[str, Any]:
    handler, broadcasts = trainer.accelerator.ddp_handler, trainer.args.ddp_broadcast_buffers
    # Transformers 4.57 gives the handler this argument only after the engine has started.
    arguments = {} if broadcasts is None else {"broadcast_buffers": broadcasts}
    return arguments if handler is None else arguments | handler.to_kwargs()
