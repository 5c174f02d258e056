"""Draws the measured memory and busy cores of four accumulated batches, in one wave and in two.

    OMP_WAIT_POLICY=PASSIVE python docs/pictures/valley.py DATA

DATA is a folder with gsm8k-test.jsonl. The model is SmolLM2-135M with LoRA, whose small gradient leaves the activations
in plain view. Skipping and the kernels are off. Each picture is the median of three rounds. Without that variable,
idle threads would spin and count as busy.
"""

from __future__ import annotations

import argparse
from itertools import islice
from pathlib import Path

import palette
import torch
from matplotlib.figure import Figure

from wavelet.jobs import FineTuning, load
from wavelet.tools.report.machine import machine
from wavelet.tools.report.usage import Usage, usage_of_waves

PNG = Path(__file__).with_suffix(".png")
COLORS = palette.BASELINE, palette.WAVELET
BATCHES, SAMPLES = 4, 2


def draw(usages: dict[str, Usage]) -> None:
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    memory_row, cores_row = figure.subplots(2, 2, sharex=True, sharey="row", height_ratios=(3, 1))
    for (name, usage), memory, cores, color in zip(usages.items(), memory_row, cores_row, COLORS, strict=True):
        mebibytes = [count / 2**20 for count in usage.allocated]
        memory.fill_between(usage.seconds, mebibytes, color=color, linewidth=0)
        memory.set_title(f"{name}: {usage.seconds[-1]:.1f} s, at most {max(mebibytes):.0f} MiB", fontsize=10)
        cores.plot(*usage.busy_cores(), color=color, linewidth=1)
        cores.set(xlabel="seconds", xlim=(0, None), ylim=(0, 1.15 * torch.get_num_threads()))
        for axes in (memory, cores):
            axes.spines[["top", "right"]].set_visible(False)
    memory_row[0].set(ylabel="allocated MiB", ylim=(0, None))
    cores_row[0].set_ylabel("busy cores")
    title = f"Four batches of SmolLM2 with LoRA, on {torch.get_num_threads()} {machine()['cpu']} cores"
    figure.suptitle(title, fontsize=11)
    figure.savefig(PNG, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    torch.set_flush_denormal(True)
    job = load("lora", seed=0, batch_size=SAMPLES, fine_tuning=FineTuning(parser.parse_args().data))
    draw(usage_of_waves(job, list(islice(job.loader, BATCHES))))


if __name__ == "__main__":
    main()
