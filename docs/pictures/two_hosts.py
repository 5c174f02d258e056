"""Draws when one of two hosts computed and sent over the limited link, with each form of the waves.

python docs/pictures/two_hosts.py [RESULTS] [--png FILE]
"""

import argparse
import json
import statistics
from pathlib import Path
from typing import Any

import palette
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

STORED = Path(__file__).resolve().parents[2] / "benchmarks" / "papers" / "two_hosts" / "results.json"
PNG = Path(__file__).with_suffix(".png")
ROWS = "computing", "sending", "updating"
TOCK = "#56b99c"
"""A lighter shade of Wavelet's colour, since blue and orange mean forward and backward in the other pictures."""
LEGEND = "odd batches, tick", "even batches, tock"
PANELS = {
    "default": ("One wave, the default", (palette.BASELINE,)),
    "exact": ("Exact waves, overlap_forward=True", (palette.WAVELET, TOCK)),
    "neighbour": ('The paper\'s rule, update="neighbour"', (palette.WAVELET, TOCK)),
}
MIN_GAP = 0.015
"""The seconds of one pixel. A shorter gap between two messages would only be drawn as a stripe."""
Span = tuple[float, float]


def on_the_link(exchanges: list[list[Span]]) -> list[list[Span]]:
    """Join the collectives of each exchange where they overlap, and cut off their wait for an earlier exchange."""
    busy_until, result = 0.0, []
    for collectives in exchanges:
        spans: list[Span] = []
        for queued, arrived in sorted(collectives):
            start = spans.pop()[0] if spans and queued <= busy_until + MIN_GAP else max(queued, busy_until)
            busy_until = max(busy_until, arrived)
            spans.append((start, busy_until))
        result.append(spans)
    return result


def without(span: Span, pauses: list[Span]) -> list[Span]:
    """Cut out of a span the pauses that lie inside it."""
    start, end = span
    edges = [start, *(edge for pause in pauses if start < pause[0] < end for edge in pause), end]
    return list(zip(edges[::2], edges[1::2], strict=True))


def spans_by_batch(timeline: dict[str, Any], activity: str) -> list[list[Span]]:
    spans = timeline[activity]
    if activity == "sending":
        return on_the_link(spans)
    if activity == "computing":
        return [without(span, timeline["waiting"]) for span in spans]
    num_parts = len(spans) // len(timeline["sending"])  # exact waves update bucket by bucket
    return [spans[first : first + num_parts] for first in range(0, len(spans), num_parts)]


def draw_timeline(axes: Axes, timeline: dict[str, Any], colors: tuple[str, ...]) -> None:
    for row, activity in enumerate(ROWS):
        for number, spans in enumerate(spans_by_batch(timeline, activity)):
            bars = [(start, end - start) for start, end in spans]
            color = colors[number % len(colors)]
            axes.broken_barh(bars, (row - 0.4, 0.8), facecolor=color, linewidth=0, snap=False)
            if activity != "updating":  # whose bars are too narrow
                start, width = max(bars, key=lambda bar: bar[1])
                ink = "black" if color == TOCK else "white"
                axes.text(start + width / 2, row, str(number + 1), color=ink, ha="center", va="center", size=8)
    axes.set_yticks(range(len(ROWS)), ROWS)
    axes.invert_yaxis()
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False, labelsize=9)


def steady_seconds(case: dict[str, Any], system: str) -> float:
    """Return the median step of the timed rounds. The drawn batches also fill and drain the pipeline."""
    turns = next(group["limited"][system] for group in case["groups"] if system in group["limited"])
    return statistics.median(turn["seconds"] for turn in turns)


def draw(case: dict[str, Any]) -> Figure:
    figure = Figure(figsize=(8, 4.8), layout="constrained")
    panels = figure.subplots(len(PANELS), sharex=True)
    for axes, (system, (title, colors)) in zip(panels, PANELS.items(), strict=True):
        timeline = case["timelines"][system]
        draw_timeline(axes, timeline, colors)
        axes.set_title(f"{title}: {steady_seconds(case, system):.2f} s per batch", loc="left", size=10)
    panels[-1].set(xlabel="seconds", xlim=(0, None))
    waves = [Patch(color=palette.WAVELET), Patch(color=TOCK)]
    figure.legend(waves, LEGEND, loc="lower left", ncols=2, frameon=False, fontsize=9, borderaxespad=0)
    rate = case["bits_per_second"]["limited"] / 1e6
    figure.suptitle(f"{case['title']}, on one of two hosts with a link of {rate:.0f} Mbit/s", fontsize=11)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="?", default=STORED)
    parser.add_argument("--png", type=Path, default=PNG)
    given = parser.parse_args()
    draw(json.loads(given.results.read_text(encoding="utf-8"))["cases"]["resnet-50"]).savefig(given.png, dpi=130)


if __name__ == "__main__":
    main()
