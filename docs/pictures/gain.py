"""Draws the README's chart from the stored results: each job's speed and memory relative to its best peer's.

python docs/pictures/gain.py
"""

import sys
from pathlib import Path

import palette
from matplotlib.axes import Axes
from matplotlib.figure import Figure

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from helpers.best_peer import Ratio, Systems, mean_of, over_best
from speed.images import run as images
from speed.text import run as text

PNG = Path(__file__).with_suffix(".png")
TITLES = {
    "minilm": "MiniLM classifier",
    "multilingual": "Multilingual MiniLM classifier",
    "distilbert": "DistilBERT classifier",
    "distilbert-unpadded": "DistilBERT classifier, no padding",
    "documents": "MiniLM classifier, long texts",
    "masked": "DistilBERT, masked tokens",
    "contrastive": "MiniLM, contrastive loss",
    "retrieval": "MiniLM, retrieval",
    "distilgpt2": "DistilGPT-2",
    "completion": "DistilGPT-2, answers",
    "document-lm": "DistilGPT-2, long texts",
    "lora": "SmolLM2 with LoRA",
    "chat": "SmolLM2 with LoRA, long chats",
    "lora-0.5b": "LoRA at 0.5B, random weights",
    "preference": "SmolLM2 with LoRA, preferences",
    "resnet18": "ResNet-18",
    "resnet50": "ResNet-50",
    "vgg16-bn": "VGG-16",
    "mobilenet": "MobileNetV2",
    "unet": "U-Net",
    "dinov2": "DINOv2, a vision transformer",
    "two-convolutions": "Two convolutions",
    "four-convolutions": "Four convolutions",
    "resnet18-frozen": "ResNet-18, frozen BatchNorm",
    "mobilenet-v3": "MobileNetV3",
    "efficientnet": "EfficientNet-B0",
    "yolo": "YOLO11n",
}


def stored_jobs() -> dict[str, dict[str, Systems]]:
    """Return the results of all jobs in both groups."""
    return {"Text": text.stored_jobs(), "Images": images.stored_jobs()}


def two_digits(ratio: float) -> str:
    """The noise of a single job's measurements supports no third digit."""
    return f"{ratio:#.2g}"


def draw_bars(axes: Axes, values: list[float], ends: list[float], wins: list[bool], mean: float) -> None:
    """Label each bar beyond its end, which is that of its range if it has one."""
    colors = [palette.WAVELET if is_win else palette.BASELINE for is_win in wins]
    axes.barh(range(len(values)), values, height=0.7, color=colors)
    for row, (value, end) in enumerate(zip(values, ends, strict=True)):
        axes.annotate(two_digits(value), (max(end, 1), row), (4, 0), textcoords="offset points", va="center", size=8)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_title(f"geometric mean {mean:.2f}", loc="right", size=9)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False, labelsize=9)


def draw_group(of_speed: Axes, of_memory: Axes, group: str, ratios: dict[str, Ratio]) -> None:
    names = sorted(ratios, key=lambda name: -ratios[name].speed)
    speeds, memories = [ratios[name].speed for name in names], [ratios[name].memory for name in names]
    slowest, fastest = ([extreme(ratios[name].speeds) for name in names] for extreme in (min, max))
    mean = mean_of(ratios.values())
    draw_bars(of_speed, speeds, fastest, [speed > 1 for speed in speeds], mean.speed)
    draw_bars(of_memory, memories, memories, [memory < 1 for memory in memories], mean.memory)
    of_speed.hlines(range(len(names)), slowest, fastest, color="black", linewidth=0.8)
    of_speed.set_title(group, loc="left", size=10, weight="bold")
    of_speed.set_yticks(range(len(names)), [TITLES[name] for name in names])
    of_speed.set_ylim(len(names) - 0.4, -0.6)


def main() -> None:
    groups = stored_jobs()
    figure = Figure(figsize=(8.4, 6.8), layout="constrained")
    heights = [len(jobs) for jobs in groups.values()]
    rows = figure.subplots(len(groups), 2, sharex="col", sharey="row", height_ratios=heights, width_ratios=(5, 3))
    for (of_speed, of_memory), (group, jobs) in zip(rows, groups.items(), strict=True):
        draw_group(of_speed, of_memory, group, {name: over_best(systems) for name, systems in jobs.items()})
    labels = "Steady speed: the median and the range of the measurements", "Peak memory"
    for axes, label in zip(rows[-1], labels, strict=True):
        axes.set_xlabel(label, size=9)
        axes.set_xlim(0, 1.08 * axes.get_xlim()[1])  # room for the labels
    figure.suptitle("Wavelet relative to the best hand-tuned loop: green is better, gray is worse", size=11)
    figure.savefig(PNG, dpi=130)


if __name__ == "__main__":
    main()
