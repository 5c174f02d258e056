"""Draws the stored memory and busy cores of four accumulated batches, in one wave and in two.

python docs/pictures/valley.py
"""

import json
from pathlib import Path

import palette
from matplotlib.figure import Figure

from wavelet.tools.report.usage import Usage

STORED = Path(__file__).resolve().parents[2] / "benchmarks" / "papers" / "valley" / "results.json"
PNG = Path(__file__).with_suffix(".png")
COLORS = palette.BASELINE, palette.WAVELET


def main() -> None:
    stored = json.loads(STORED.read_text(encoding="utf-8"))["cases"]["lora"]
    usages = {name: Usage(**readings) for name, readings in stored["readings"].items()}
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    memory_row, cores_row = figure.subplots(2, 2, sharex=True, sharey="row", height_ratios=(3, 1))
    for (name, usage), memory, cores, color in zip(usages.items(), memory_row, cores_row, COLORS, strict=True):
        mebibytes = [count / 2**20 for count in usage.allocated]
        memory.fill_between(usage.seconds, mebibytes, color=color, linewidth=0)
        memory.set_title(f"{name}: {usage.seconds[-1]:.1f} s, at most {max(mebibytes):.0f} MiB", fontsize=10)
        cores.plot(*usage.busy_cores(), color=color, linewidth=1)
        cores.set(xlabel="seconds", xlim=(0, None), ylim=(0, 1.15 * stored["threads"]))
        for axes in (memory, cores):
            axes.spines[["top", "right"]].set_visible(False)
    memory_row[0].set(ylabel="allocated MiB", ylim=(0, None))
    cores_row[0].set_ylabel("busy cores")
    title = f"Four batches of SmolLM2 with LoRA, on {stored['threads']} {stored['machine']['cpu']} cores"
    figure.suptitle(title, fontsize=11)
    figure.savefig(PNG, dpi=130)


if __name__ == "__main__":
    main()
