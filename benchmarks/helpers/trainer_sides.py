"""Lets the sides of a comparison between trainers take turns, each in its own process."""

import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import transformers

from wavelet._utils.turns import take_turns
from wavelet.jobs.loops import Loop
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.report.machine import peak_resident_bytes

from . import harness

BANKING = "banking77-train.csv"


@dataclass
class TrainerSide:
    """One side of a case, in its own process."""

    in_waves: bool
    data: Path
    folder: str
    steps: int
    per_round: int
    name: str
    done: int = 0
    started: float = 0.0

    @classmethod
    def begin(cls, fields: dict[str, Any]) -> TrainerSide:
        """In a worker, rebuild the side that `run_sides` has described, and set the seeds."""
        transformers.set_seed(0)
        return cls(**{**fields, "data": Path(fields["data"])})

    def wait(self, report: Any = None) -> None:
        """Report, and wait for the next turn."""
        pause("round", report=report)
        self.started = time.perf_counter()

    def stepped(self, loss: float, engine: Any) -> None:
        """End a step. The last one of a round reports, and waits for the next turn."""
        self.done += 1
        if self.done % self.per_round == 0:
            seconds = (time.perf_counter() - self.started) / self.per_round
            report = {"seconds": seconds, "loss": loss, "peak_bytes": peak_resident_bytes()}
            if engine is not None:
                report["schedule"] = str(engine.schedule)
            self.wait(report)

    def run(self, loop: Loop, run: Iterator[Any]) -> None:
        """Train on the first batches of a run."""
        batches = list(itertools.islice(run, self.steps))
        with loop:
            self.wait()
            for batch in batches:
                self.stepped(loop.step(batch)(), getattr(loop, "engine", None))

    def train(self, kind: Any, config: Any, batch: int, **given: Any) -> None:
        """Run a Trainer with its default settings, but quietly and in float32."""
        if self.in_waves:
            from wavelet.integrations.transformers import WaveletMixin

            kind = type(kind.__name__, (WaveletMixin, kind), {})
        side = self

        class Turns(transformers.TrainerCallback):
            def on_train_begin(self, *_: Any, **__: Any) -> None:
                side.wait()

            def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
                if "loss" in logs:
                    side.stepped(logs["loss"], getattr(made, "engine", None))

        quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no", "logging_steps": 1, "bf16": False}
        args = config(self.folder, per_device_train_batch_size=batch, max_steps=self.steps, use_cpu=True, **quiet)
        made = kind(args=args, callbacks=[Turns()], **given)
        made.train()


def run_sides(
    worker: Callable[..., None],
    uses_wavelet: Mapping[str, bool],
    data: Path,
    turns: int,
    per_round: int,
    **arguments: Any,
) -> dict[str, list[Any]]:
    """Let the sides take turns, each in ``worker(side, **arguments)``, and return their reports.

    ``uses_wavelet`` has an entry for each side.

    Raises:
        RunFailed: a side has failed.
    """
    sides: dict[str, Workers] = {}

    def turn(name: str, number: int) -> Any:
        time.sleep(0.05)  # until the other side's OpenMP threads stop spinning
        return sides[name].turn()[0]["report"]

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for name, in_waves in uses_wavelet.items():
            side = TrainerSide(in_waves, data, f"{folder}/{name}", turns * per_round, per_round, name)
            launch = harness.launch_of(worker, os.environ, side=asdict(side), **arguments)
            sides[name] = stack.enter_context(Workers([launch], timeout=None))
        for workers in sides.values():
            workers.receive()
        return take_turns(sides, turns, turn)
