"""Training one side of a program through each front end, with Wavelet or with the unmodified tool.

Each function takes a `Training` and the engine's options, which are None for the tool alone. It returns the values that
the tool has logged, and the schedules. The `Training` follows the updates by itself, through a hook on its optimizer.
"""

import contextlib
import io
import tempfile

import torch

import wavelet
from wavelet.integrations.launcher.patch import ScriptPatch
from wavelet.integrations.summary import SUMMARY


def _split(result):
    """Return the loss, and what a user would log beside it."""
    if not isinstance(result, dict):
        return result, {}
    logged = {"score": result["logits"].float().square().mean()} if "logits" in result else {}
    return result["loss"], logged


def _images_in(result):
    """Return the images that a step has returned, if any. They join its logged values as they are."""
    return {"images": result["images"]} if isinstance(result, dict) and "images" in result else {}


def own_loop(side, options):
    logs, schedules = [], []
    engine = None if options is None else wavelet.Wavelet(side.model, None, side.loss, **options)
    with engine or contextlib.nullcontext():
        for step, batch in enumerate(side.batches()):
            if engine is None:
                result = side.loss(side.model, batch)
                loss, logged = _split(result)
                loss.backward()
            else:
                finished = engine.backward(batch)
                result = {**finished.outputs, "loss": finished.loss}
                loss, logged = _split(result)
                schedules.append(engine.schedule)
            logs.append({name: torch.as_tensor(value).item() for name, value in {"loss": loss, **logged}.items()})
            logs[-1] |= _images_in(result)
            if (step + 1) % side.program.accumulate == 0:
                side.optimizer.step()
                side.optimizer.zero_grad()
    return logs, schedules


def trainer(side, options, *, is_launched=False):
    import transformers

    from tests.integrations.compare import ARGUMENTS, reset_accelerate
    from wavelet.integrations.transformers import WaveletTrainer

    is_edited = options is not None and not is_launched

    class Trainer(WaveletTrainer if is_edited else transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            loss, logged = _split(self.objective(model, inputs))
            if logged:
                self.log({name: value.item() for name, value in logged.items()})
            return loss

    class Watches(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            if options is not None:
                schedules.append(made.last_schedule)

    schedules, batches = [], side.batches()
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        arguments = transformers.TrainingArguments(
            folder,
            **ARGUMENTS,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=side.program.accumulate,
            max_grad_norm=0,
            remove_unused_columns=False,
            lr_scheduler_type="constant",
        )
        made = Trainer(
            side.model,
            arguments,
            train_dataset=range(side.num_batches),
            data_collator=lambda _: next(batches),
            optimizers=(side.optimizer, None),
            callbacks=[Watches()],
            **({"wavelet_options": options} if is_edited else {}),
        )
        made.objective = side.loss
        try:
            made.train()
        finally:
            reset_accelerate()
    logs = [
        {name: entry[name] for name in entry.keys() & {"loss", "score", "step"}} for entry in made.state.log_history
    ]
    return logs, schedules


def lightning(side, options, metric=None, *, is_launched=False):
    from lightning import pytorch
    from torchmetrics import MeanMetric

    from wavelet.integrations.lightning import WaveletStrategy

    class Module(pytorch.LightningModule):
        def __init__(self):
            super().__init__()
            self.network, self.objective, self.mean_class = side.model, side.loss, MeanMetric()
            self.metric = metric

        def training_step(self, batch, index):
            self.mean_class.update(batch["classes"])
            self.log("class", self.mean_class, on_step=False, on_epoch=True, batch_size=1)
            result = self.objective(self.network, batch)
            loss, logged = _split(result)
            self.log_dict({"loss": loss, **logged}, on_epoch=True, batch_size=1)
            if self.metric is not None:
                self.metric(self.log, result["images"])
            return result if _images_in(result) else loss

        def configure_optimizers(self):
            return side.optimizer

    class Watches(pytorch.Callback):
        def on_train_batch_end(self, trainer, module, result, *_):
            self.on_train_epoch_end(trainer)
            logs[-1] |= _images_in(result)
            if options is not None:
                schedules.append(trainer.strategy.last_schedule)

        def on_train_epoch_end(self, trainer, *_):
            logs.append({name: value.item() for name, value in trainer.callback_metrics.items()})

    logs, schedules = [], []
    made = pytorch.Trainer(
        accelerator="cpu",
        strategy="auto" if options is None or is_launched else WaveletStrategy(**options),
        max_epochs=1,
        accumulate_grad_batches=side.program.accumulate,
        callbacks=[Watches()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    made.fit(Module(), torch.utils.data.DataLoader(list(side.batches()), batch_size=None))
    return logs, schedules


def accelerate(side, options):
    from accelerate import Accelerator

    from tests.integrations.compare import reset_accelerate
    from wavelet.integrations.accelerate import Waves

    logs, schedules = [], []
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=side.program.accumulate)
    model, optimizer = accelerator.prepare(side.model, side.optimizer)
    with contextlib.ExitStack() as stack:
        stack.callback(reset_accelerate)
        waves = None if options is None else Waves(accelerator, model, optimizer, loss=side.loss, **options)
        stack.enter_context(waves or contextlib.nullcontext())
        for batch in side.batches():
            with accelerator.accumulate(model):
                result = side.loss(model, batch) if waves is None else waves.backward(batch)
                loss, logged = _split(result)
                if waves is None:
                    accelerator.backward(loss)
                else:
                    schedules.append(waves.last_schedule)
                optimizer.step()
                optimizer.zero_grad()
            logs.append({name: value.item() for name, value in {"loss": loss, **logged}.items()})
            logs[-1] |= _images_in(result)
    return logs, schedules


def launched(tool, side, options):
    """Train as a script that does not know of Wavelet. With a budget, the patch takes all of the engine's options."""
    if options is None:
        return tool(side, None)
    try:
        if "budget" in options and tool in (trainer, lightning):
            with ScriptPatch(options):
                return tool(side, options, is_launched=True)
        schedules = []
        with wavelet.patch() as patch:
            side.optimizer.register_step_post_hook(lambda *_: schedules.append(patch.last_schedule))
            logs, _ = tool(side, None)
        return logs, list(filter(None, schedules))
    finally:
        with contextlib.redirect_stderr(io.StringIO()):
            SUMMARY.report()  # which forgets the counts


def launcher(side, options):
    """Consecutive seeds take the four tools in turn."""
    return launched(EDITED[front_end_of(side.program.seed)], side, options)


EDITED = {function.__name__: function for function in (own_loop, trainer, lightning, accelerate)}
FRONT_ENDS = {**EDITED, "launcher": launcher}


def front_end_of(seed):
    """Consecutive seeds take the four in turn."""
    return list(EDITED)[seed % len(EDITED)]
