"""Builds and draws a run's timeline: each wave's work and memory over time, as measured or as a plan predicts.

The model runs as a sequence of *blocks*, and a forward may wait for free memory at the *gate* before each block. The
``plan`` is the engine's memory plan, which decides those waits. Its ``profile`` gives the bytes that a batch holds at
each block of the forward (``rising``) and of the backward (``falling``).
"""

import html
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, Literal, NamedTuple

from wavelet._utils.text.tables import significant
from wavelet.budget.costs import chain_of, contention_under, waiting_round
from wavelet.budget.plan import Plan, work_unit
from wavelet.budget.profile import Profile
from wavelet.budget.seconds import simulate
from wavelet.engine.asynchronous.wave import wave_name
from wavelet.tools.report.style import Colours, axis, layout, plain, rounded
from wavelet.waves.progress_events import Event

Kind = Literal["forward", "backward", "turn", "wait"]

Curve = list[tuple[float, int]]
"""Memory as a step function: pairs of a time and the bytes that are held from then on."""

_ORDER = ("waits", "starts", "forward_done", "left", "backward_done", "updates", "update_done")


class TimelineSpan(NamedTuple):
    """An interval in which a wave does one kind of work on one batch, or waits.

    Args:
        batch: The batch's number.
        wave: The index of the batch's wave.
        kind: The activity. A ``turn`` is the communication and the update. A ``wait`` is for free memory at a block's
            gate, or for the turn.
        block: The block that runs or is waited for, counted from 1. A stretch of backward has its first block, and the
            turn and the wait for it have 0.
        start, end: The bounds of the interval, in seconds from the beginning of the timeline.
        held: The most bytes that the batch holds meanwhile; None to take them from the plan's profile.
    """

    batch: int
    wave: int
    kind: Kind
    block: int
    start: float
    end: float
    held: int | None = None


def measured_spans(events: Iterable[Event], *, num_waves: int, num_blocks: int) -> list[TimelineSpan]:
    """Return the spans between each batch's recorded events, sorted by their start.

    Args:
        events: The recorded events, in any order.
        num_waves: The number of waves. Batch n belongs to wave ``n % num_waves``.
    """
    batches: defaultdict[int, list[Event]] = defaultdict(list)
    for event in events:
        batches[event.batch].append(event)
    if not batches:
        return []
    origin = min(event.seconds for happened in batches.values() for event in happened)
    return _by_start(
        TimelineSpan(
            batch, batch % num_waves, kind, block, before.seconds - origin, after.seconds - origin, before.held
        )
        for batch, happened in batches.items()
        for before, after in pairwise(sorted(happened, key=_when))
        for kind, block in [_after(before, num_blocks)]
    )


def _when(event: Event) -> tuple[float, int, int]:
    return event.seconds, event.where if event.what in {"waits", "starts"} else 0, _ORDER.index(event.what)


def _after(event: Event, num_blocks: int) -> tuple[Kind, int]:
    """Return the kind and the block of the span that begins at an event."""
    if event.what == "waits":
        return "wait", event.where
    if event.what == "starts":
        return "forward", event.where
    if event.what == "updates":
        return "turn", 0
    return ("wait", 0) if event.where >= num_blocks else ("backward", num_blocks - event.where)


def predicted_spans(plan: Plan, *, num_batches: int = 12) -> list[TimelineSpan]:
    """Return the spans that a plan predicts, sorted by their start."""
    work = simulate(
        chain_of(plan.profile, plan.waves),
        plan.interlock,
        contention_under(plan.profile, plan.interlock),
        num_batches=num_batches,
        round_size=waiting_round(plan.waves, plan.update, plan.accumulate),
    )
    spans = [
        TimelineSpan(done.batch, done.batch % plan.waves, done.kind, done.block, done.start, done.end) for done in work
    ]
    return _by_start([*spans, *_waits(spans, plan.waves)])


def is_serial(spans: Iterable[TimelineSpan]) -> bool:
    """Whether each batch ends its forward and backward before the next one begins."""
    order = [span.batch for span in _by_start(spans) if span.kind in ("forward", "backward")]
    return order == sorted(order)


def _waits(spans: Sequence[TimelineSpan], num_waves: int) -> Iterator[TimelineSpan]:
    """Yield a wait for each gap in a batch's work, from when its wave and the caller's thread were both free."""
    batches: defaultdict[int, list[TimelineSpan]] = defaultdict(list)
    for span in _by_start(spans):
        batches[span.batch].append(span)
    free = [0.0] * num_waves
    forward_done = 0.0
    for batch, own in sorted(batches.items()):
        end = max(forward_done, free[batch % num_waves])
        for span in own:
            if span.start > end:
                yield TimelineSpan(batch, span.wave, "wait", span.block, end, span.start)
            end = span.end
        forward_done = max((span.end for span in own if span.kind == "forward"), default=forward_done)
        free[batch % num_waves] = end


def _by_start(spans: Iterable[TimelineSpan]) -> list[TimelineSpan]:
    return sorted(spans, key=lambda span: (span.start, span.end, span.batch))


def memory_curve(spans: Iterable[TimelineSpan], profile: Profile, num_waves: int) -> list[Curve]:
    """Return each wave's memory over time, as the upper bounds that the plan uses rather than measured bytes.

    A batch that waits in a gate holds what the block before it may hold.
    """
    curves: list[Curve] = [[(0.0, 0)] for _ in range(num_waves)]
    spans = _by_start(spans)
    updated = {span.batch for span in spans if span.kind == "turn"}
    for span in spans:
        curve = curves[span.wave]
        before, level = curve[-1]
        if span.block == 0 and span.batch not in updated:
            level = 0  # a synchronous microbatch holds nothing after its backward
        elif span.kind != "wait" or span.block == 0:
            level = _held(span, profile) if span.held is None else span.held
        if before == span.start:
            curve[-1] = (before, level)
        elif level != curve[-1][1]:
            curve.append((span.start, level))
        if span.kind == "turn":
            curve.append((span.end, 0))
    return curves


def _held(span: TimelineSpan, profile: Profile) -> int:
    if span.kind == "forward":
        return profile.bytes.rising[span.block - 1]
    return profile.bytes.falling[profile.num_blocks - span.block] if span.kind == "backward" else profile.bytes.turn


def level_at(curve: Curve, times: Iterable[float]) -> list[int]:
    """The level of a curve at each of some ascending times; 0 before its first step."""
    levels, level, step = [], 0, 0
    for time in times:
        while step < len(curve) and curve[step][0] <= time:
            level = curve[step][1]
            step += 1
        levels.append(level)
    return levels


MIB = 2**20
SET_ASIDE = "set aside"
NUM_SHOWN, NUM_SHOWN_NARROW = 5, 3
"""How many batches the timeline shows at first, on a wide screen and on a narrow one."""


def timeline_figure(plan: Plan, spans: Sequence[TimelineSpan], colours: Colours) -> dict[str, Any]:
    """Memory over time, and under it, on the same time axis, a row of bars for each wave."""
    from plotly.subplots import make_subplots

    scale, unit = _time_unit(spans)
    end = max((span.end for span in spans), default=0.0) * scale
    heights = [300, 64 * plan.waves]
    figure = make_subplots(rows=2, cols=1, shared_xaxes=True, vertical_spacing=0.05, row_heights=heights)
    figure.add_traces(_areas(plan, spans, colours, scale), rows=1, cols=1)
    figure.add_traces(_bars(plan, spans, colours, scale, unit), rows=2, cols=1)
    figure.add_hline(plan.peak_step_bytes / MIB, row=1, col=1, line={"color": colours.ink, "width": 2})
    one_wave = {"color": colours.ink, "width": 1.5, "dash": "dot"}
    figure.add_hline(plan.one_wave_step_bytes / MIB, row=1, col=1, line=one_wave)
    bound = plan.peak_step_bytes / MIB
    figure.add_annotation(
        text=f"bound: {bound:,.1f} MiB",
        **{"x": 0, "xref": "x domain", "xanchor": "left", "y": bound, "yref": "y", "yanchor": "bottom", "yshift": 2},
        **{"showarrow": False, "bgcolor": colours.paper},
    )
    figure.update_layout(layout(colours, height=sum(heights) + 90), barmode="overlay", dragmode="pan")
    figure.update_xaxes(axis(colours), minallowed=0, maxallowed=end, zeroline=False)
    figure.update_xaxes(title=f"time, {unit}", row=2, col=1)
    figure.update_yaxes(axis(colours), fixedrange=True)
    figure.update_yaxes(range=[0, 1.15 * bound], ticksuffix=" MiB", nticks=6, row=1, col=1)
    names = [f'<span style="color:{colours.wave(wave)}">■</span> {wave_name(wave)} ' for wave in range(plan.waves)]
    rows = {"tickvals": list(range(plan.waves)), "ticktext": names, "showgrid": False}
    figure.update_yaxes(rows, range=[plan.waves - 0.6, -0.65], zeroline=False, row=2, col=1)
    return plain(figure)


def _areas(plan: Plan, spans: Sequence[TimelineSpan], colours: Colours, scale: float) -> list[Any]:
    """Return stacked areas: the memory that is always set aside, and on top the memory of each wave's batch."""
    from plotly import graph_objects as go

    curves = memory_curve(spans, plan.profile, plan.waves)
    end = max((span.end for span in spans), default=0.0)
    times = sorted({moment for curve in curves for moment, _ in curve} | {end})
    ready = (plan.one_wave_step_bytes - plan.profile.peak) / MIB
    layers = [(colours.ready, SET_ASIDE, [ready] * len(times))]
    for wave, curve in enumerate(curves):
        layers.append((colours.wave(wave), wave_name(wave), [level / MIB for level in level_at(curve, times)]))
    totals = [sum(levels) for levels in zip(*(levels for _, _, levels in layers), strict=True)]
    return [
        go.Scatter(
            x=[rounded(time * scale) for time in times],
            y=[rounded(level) for level in levels],
            hovertext=[
                f"{name}: {level:,.2f} MiB<br>all: {total:,.2f} MiB"
                for level, total in zip(levels, totals, strict=True)
            ],
            hoverinfo="text",
            stackgroup="memory",
            fillcolor=colour,
            mode="lines",
            line={"shape": "hv", "width": 0, "color": colour},
        )
        for colour, name, levels in layers
    ]


def _bars(plan: Plan, spans: Sequence[TimelineSpan], colours: Colours, scale: float, unit: str) -> list[Any]:
    """A trace for each kind of work, and the numbers of the batches; neighbouring blocks differ a little in shade."""
    from plotly import graph_objects as go

    by_kind: dict[Kind, str] = {
        "wait": colours.wait,
        "forward": colours.forward,
        "backward": colours.backward,
        "turn": colours.turn,
    }
    traces: list[Any] = []
    for kind, colour in by_kind.items():
        drawn = [span for span in spans if span.kind == kind and span.end > span.start]
        traces.append(
            go.Bar(
                base=[rounded(span.start * scale) for span in drawn],
                x=[rounded((span.end - span.start) * scale) for span in drawn],
                y=[span.wave for span in drawn],
                orientation="h",
                width=0.52,
                marker={
                    "color": colour,
                    "opacity": [0.86 if span.block % 2 == 0 and span.block else 1 for span in drawn],
                    "line": {"width": 0},
                },
                hovertext=[_words(span, plan, scale, unit) for span in drawn],
                hoverinfo="text",
            )
        )
    begins = _begins(spans)
    labels = go.Scatter(
        x=[rounded(span.start * scale) for span in begins],
        y=[span.wave - 0.4 for span in begins],
        text=[f"{work_unit(plan)} {span.batch}" for span in begins],
        **{"mode": "text", "textposition": "middle right", "hoverinfo": "skip", "textfont": {"color": colours.soft}},
        meta="batches",
    )
    return [*traces, labels]


def _begins(spans: Iterable[TimelineSpan]) -> list[TimelineSpan]:
    """Return the first forward span of each batch."""
    found: dict[int, TimelineSpan] = {}
    for span in spans:
        if span.kind == "forward" and span.block == 1:
            found.setdefault(span.batch, span)
    return list(found.values())


def _words(span: TimelineSpan, plan: Plan, scale: float, unit: str) -> str:
    name = plan.profile.blocks[span.block - 1] or "the beginning" if span.block else ""
    block = f"block {span.block} ({html.escape(name)})"
    doing = {
        "forward": f"forward of {block}",
        "backward": f"backward of {block}",
        "turn": "communication and update",
        "wait": f"waits before {block}" if span.block else "waits for the update",
    }[span.kind]
    took = significant((span.end - span.start) * scale, 3)
    return f"{work_unit(plan)} {span.batch}, {wave_name(span.wave)}<br>{doing}<br>{took} {unit}"


def views(spans: Sequence[TimelineSpan]) -> dict[str, list[float]]:
    """Return the timeline's time ranges: the initial one on a wide and on a narrow screen, and the full range."""
    scale, _ = _time_unit(spans)
    begins = [span.start * scale for span in _begins(spans)]
    end = max((span.end for span in spans), default=0.0) * scale
    first = begins[_opens_at(begins)] if begins else 0.0
    found = {"all": [0.0, end]}
    for name, count in (("wide", NUM_SHOWN), ("narrow", NUM_SHOWN_NARROW)):
        later = [begin for begin in begins if begin > first]
        found[name] = [rounded(first), rounded(later[count - 1] if len(later) >= count else end)]
    return found


def opening_in_words(plan: Plan, spans: Sequence[TimelineSpan], *, measured: bool) -> str:
    """Say what the timeline leaves out, and where it opens."""
    batches = [span.batch for span in _begins(spans)]
    if not batches:
        return ""
    shown, unit = batches[_opens_at(batches)], work_unit(plan)
    words = []
    if measured and plan.update == "synchronous":
        words.append(
            "The recording starts after the warm-up, and a batch that is not split counts as one microbatch. The "
            "update and the dry runs that measure memory are not drawn; they fall into the gaps between batches."
        )
    elif measured and batches[0]:
        words.append(
            f"{unit.capitalize()}es 0 to {batches[0] - 1} are not in the picture: they belong to the warm-up, in which "
            "the engine measures memory and makes its plan."
        )
    if shown != batches[0]:
        words.append(f"The picture opens at {unit} {shown}; the button “earlier” goes back to {unit} {batches[0]}.")
    return " ".join(words)


def _opens_at(begins: Sequence[object]) -> int:
    """Return the index of the first batch to show. A long timeline skips the batches that fill the pipeline."""
    return 2 if len(begins) > 2 + NUM_SHOWN else 0


def _time_unit(spans: Sequence[TimelineSpan]) -> tuple[float, str]:
    """Return the units per second and the name of the time axis's unit, in which a batch takes at least a few."""
    end = max((span.end for span in spans), default=0.0)
    batches = len({span.batch for span in spans}) or 1
    return (1.0, "s") if end / batches > 3 else (1e3, "ms")
