"""What Trainer, Lightning and Accelerate cost in waves: each against the engine in a loop of its own.

python benchmarks/trainers.py

All train the same GPT-2 with the same batches. A tool and the engine take turns of a few batches in one process: a
machine whose speed changes from minute to minute is then as fast for one as for the other. Accelerate's loop computes
the loss itself, so each wave takes a whole batch: the engine beside it does so too.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import math
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn
from torch.utils.data import DataLoader

import wavelet
from wavelet.report.progress import Bar
from wavelet.text.tables import Table, as_text, significant

BATCH, LENGTH = 16, 64
TURN = 6
"""Batches."""


def model() -> nn.Module:
    """Small, and the same each time."""
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    size = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 128, "n_layer": 4, "n_head": 4}
    made: nn.Module = GPT2LMHeadModel(GPT2Config(**size, bos_token_id=0, eos_token_id=0))
    return made


def adamw(net: nn.Module) -> torch.optim.Optimizer:
    """For all."""
    return torch.optim.AdamW(net.parameters(), lr=1e-4)


def loss(net: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    """GPT-2's own."""
    found: Tensor = net(**batch).loss
    return found


def texts(num_batches: int) -> list[dict[str, Tensor]]:
    """Samples for so many batches."""
    drawn = torch.randint(1, 256, (num_batches * BATCH, LENGTH), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": text, "labels": text} for text in drawn]


Tick = Callable[[], None]


def engine(data: Any, tick: Tick, **options: Any) -> None:
    """The loop that the others are compared with."""
    net = model()
    with wavelet.Wavelet(net, adamw(net), loss, clip_grad_norm=1.0, **options) as waves:
        for batch in DataLoader(data, BATCH):
            waves.step(batch)
            tick()


def engine_with_whole_batches(data: Any, tick: Tick) -> None:
    """Each wave takes a batch."""
    engine(data, tick, accumulate=2, divide=False)


def trainer(data: Any, tick: Tick) -> None:
    """transformers'."""
    from transformers import TrainerCallback, TrainingArguments

    from wavelet.integrations.transformers import WaveletTrainer

    class Ticks(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            tick()

    net = model()
    with tempfile.TemporaryDirectory() as folder:
        quiet: dict[str, Any] = {"report_to": [], "disable_tqdm": True, "save_strategy": "no", "logging_strategy": "no"}
        told = TrainingArguments(folder, per_device_train_batch_size=BATCH, num_train_epochs=1, use_cpu=True, **quiet)
        WaveletTrainer(net, told, train_dataset=data, optimizers=(adamw(net), None), callbacks=[Ticks()]).train()


def lightning(data: Any, tick: Tick) -> None:
    """Its Trainer."""
    from lightning.pytorch import Callback, LightningModule, Trainer

    from wavelet.integrations.lightning import WaveletStrategy

    class Ticks(Callback):
        def on_train_batch_end(self, *_: Any, **__: Any) -> None:
            tick()

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = model()

        def training_step(self, batch: Any, _: int) -> Tensor:
            return loss(self.net, batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return adamw(self.net)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    told = Trainer(
        accelerator="cpu", strategy=WaveletStrategy(), max_epochs=1, gradient_clip_val=1.0, callbacks=[Ticks()], **quiet
    )
    told.fit(Module(), DataLoader(data, BATCH))


def accelerate(data: Any, tick: Tick) -> None:
    """Its loop."""
    from accelerate import Accelerator

    from wavelet.integrations.accelerate import Waves

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    net = model()
    net, optimizer, loader = accelerator.prepare(net, adamw(net), DataLoader(data, BATCH))
    with Waves(accelerator, net, optimizer, clip_grad_norm=1.0):
        for batch in loader:
            with accelerator.accumulate(net):
                accelerator.backward(loss(net, batch))
                accelerator.clip_grad_norm_(net.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            tick()


TOOLS = {
    "Trainer": (trainer, engine),
    "Lightning": (lightning, engine),
    "Accelerate": (accelerate, engine_with_whole_batches),
}
"""Each with the engine's loop that it is compared with."""


def wait_for_waves() -> None:
    """Return when the process is idle: the last batches of one loop are not to run beside the next one's first."""
    before = -math.inf
    while time.process_time() - before > 0.002:
        before = time.process_time()
        time.sleep(0.01)


def in_turns(loops: Sequence[Callable[[Any, Tick], None]], num_turns: int, on_turn: Tick) -> list[list[float]]:
    """Of each loop the seconds a batch in each turn but the first, in which everything is set up."""
    referee, data = getcurrent(), texts((1 + num_turns) * TURN)

    def player(train: Callable[[Any, Tick], None]) -> greenlet:
        num_batches = 0

        def tick() -> None:
            nonlocal num_batches
            num_batches += 1
            if num_batches % TURN == 0:
                referee.switch()

        return greenlet(lambda: train(data, tick))

    players = [player(loop) for loop in loops]
    found: list[list[float]] = [[] for _ in loops]
    for number in range(1 + num_turns):
        for place in range(len(loops))[:: (-1) ** number]:  # nobody always comes first
            start = time.perf_counter()
            players[place].switch()
            found[place].append((time.perf_counter() - start) / TURN)
            wait_for_waves()
            on_turn()
    for each in players:
        each.switch()  # to its end
    return [seconds[1:] for seconds in found]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=50, help="of each loop")
    num_turns = parser.parse_args().turns
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    columns = ("ms a batch", "the engine's loop", "speed", "middle half")
    table = Table("Through the tools", ("", *columns), numbers=columns)
    with Bar("trainers", 2 * (1 + num_turns) * len(TOOLS)) as bar:
        done = itertools.count(1)
        for name, loops in TOOLS.items():
            tools, engines = in_turns(loops, num_turns, lambda: bar.update(next(done)))
            low, middle, high = statistics.quantiles(own / its for own, its in zip(engines, tools, strict=True))
            in_ms = (significant(statistics.median(seconds) * 1e3) for seconds in (tools, engines))
            table.row(name, *in_ms, f"{middle:.2f}", f"{low:.2f}–{high:.2f}")
    print(as_text(table))


if __name__ == "__main__":
    main()
