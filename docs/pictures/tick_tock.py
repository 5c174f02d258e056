"""Draws one measured batch of MiniLM in one wave and in two.

    python docs/pictures/tick_tock.py DATA

DATA is a folder with banking77-train.csv. Both engines run the same batch as four microbatches and take turns. The
picture shows the round in which the ratio of their times is the median.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import palette
import torch
from matplotlib.figure import Figure

import wavelet
from wavelet.engine.runner.gradient import BatchGradient
from wavelet.jobs import FineTuning, load
from wavelet.tools.report.machine import machine
from wavelet.waves.backward import Backward

PNG = Path(__file__).parents[2] / "docs" / "pictures" / "tick_tock.png"
MICROBATCHES, ROUNDS = 4, 9
COLORS = {"forward": palette.FORWARD, "backward": palette.BACKWARD}


class TimedPass(NamedTuple):
    """A forward or backward, in milliseconds from the start of the batch."""

    kind: str
    start: float
    end: float


def record(engine: wavelet.Wavelet, batch: Any) -> list[TimedPass]:
    spans, began = [], time.perf_counter()

    def timed(kind: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any) -> Any:
            start, result = time.perf_counter(), function(*args)
            spans.append(TimedPass(kind, 1000 * (start - began), 1000 * (time.perf_counter() - began)))
            return result

        return run

    with (
        mock.patch.object(BatchGradient, "forward", timed("forward", BatchGradient.forward)),
        mock.patch.object(Backward, "run", timed("backward", Backward.run)),
    ):
        engine.backward(batch)
    return spans


def draw(one: list[TimedPass], two: list[TimedPass]) -> None:
    figure = Figure(figsize=(8, 2.6), layout="constrained")
    axes = figure.subplots()
    for spans, lanes in ((one, [0.0]), (two, [1.5, 2.5])):
        for kind, color in COLORS.items():
            for number, span in enumerate(sorted(each for each in spans if each.kind == kind)):
                lane, label = lanes[number % len(lanes)], kind if spans is one and not number else None
                axes.barh(lane, span.end - span.start, 0.8, span.start, color=color, edgecolor="white", label=label)
                axes.text((span.start + span.end) / 2, lane, str(number + 1), color="white", ha="center", va="center")
    axes.set_yticks([0, 1.5, 2.5], ["one wave", *palette.WAVES])
    axes.invert_yaxis()
    axes.set(xlabel="milliseconds", xlim=(0, None))
    axes.set_title(f"One batch of MiniLM as four microbatches, on two {machine()['cpu']} cores", fontsize=11)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)
    figure.legend(frameon=False, loc="outside right center")
    figure.savefig(PNG, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    torch.set_flush_denormal(True)
    job = load("minilm", seed=0, fine_tuning=FineTuning(parser.parse_args().data))
    engines = [wavelet.Wavelet(job.model, None, job.loss, waves=each, microbatches=MICROBATCHES) for each in (1, 2)]
    batch, rounds = next(iter(job.loader)), []
    while len(rounds) < ROUNDS:
        checks = [each.runtime.rehearsals.num_checks for each in engines]
        spans = [job.model.zero_grad() or record(each, batch) for each in engines]
        rounds += [spans] * (checks == [each.runtime.rehearsals.num_checks for each in engines])
    rounds.sort(key=lambda pair: max(each.end for each in pair[0]) / max(each.end for each in pair[1]))
    draw(*rounds[ROUNDS // 2])


if __name__ == "__main__":
    main()
