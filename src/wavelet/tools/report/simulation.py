"""Presents the results of a cluster simulation as tables, a summary and an HTML page.

An `Outcome` is one strategy's simulated result on one cluster. Its ``seconds`` per iteration consist of computing,
*exposed* communication that computing does not hide, and waiting. Its ``efficiency`` is the speed per rank relative to
the plain loop's, and ``of_weights`` says that the strategy exchanges weights instead of gradients.
"""

import html
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import cycle
from textwrap import wrap
from typing import Any

from wavelet._utils.text.tables import Table, significant
from wavelet.planning.simulation.cluster import Cluster
from wavelet.planning.simulation.comparison import NEARLY, Area, Outcome, areas
from wavelet.planning.simulation.strategies import DEFAULT
from wavelet.tools.report.page import in_both_schemes, render
from wavelet.tools.report.style import Colours, axis, layout, plain, rounded

_COLUMNS = ("strategy", "ms", "exposed", "waiting", "MB sent", "samples/s", "efficiency")


def display_name(strategy: str) -> str:
    """A strategy's name for readers. The rows with K waves simulate an asynchronous rule, and not the default."""
    return strategy.replace("Wavelet (K=", "predicted (K=")


def outcome_table(title: str, outcomes: Sequence[Outcome]) -> Table:
    """Return a table with a row per strategy. Those that exchange gradients precede those that exchange weights."""
    table = Table(title, _COLUMNS, numbers=_COLUMNS[1:])
    for section, chosen in enumerate(_divided(outcomes)):
        if section:
            table.section()
        for outcome in chosen:
            seconds = (outcome.seconds, outcome.exposed_seconds, outcome.waiting_seconds)
            table.row(
                display_name(outcome.strategy),
                *map(_ms, seconds),
                significant(outcome.sent_bytes / 1e6),
                significant(outcome.samples_per_second),
                f"{outcome.efficiency:.2f}",
            )
    return table


def efficiency_table(rows: Sequence[Sequence[Outcome]]) -> Table:
    """Return a table of each strategy's efficiency at each number of ranks.

    Args:
        rows: For each number of ranks, the outcomes of the same strategies in the same order.
    """
    numbers = [str(row[0].num_ranks) for row in rows]
    table = Table("Efficiency over ranks", ("strategy", *numbers), numbers=numbers)
    for column in zip(*rows, strict=True):
        table.row(display_name(column[0].strategy), *(f"{outcome.efficiency:.2f}" for outcome in column))
    return table


def bandwidth_table(rows: Sequence[tuple[float, Sequence[Outcome]]]) -> Table:
    """Return a table of each strategy's samples per second at each bandwidth between hosts.

    Args:
        rows: Pairs of a bandwidth in bytes per second and the outcomes of the same strategies in the same order.
    """
    rates = [rate_text(rate) for rate, _ in rows]
    table = Table("Samples/s over bandwidths", ("strategy", *rates), numbers=rates)
    for column in zip(*(row for _, row in rows), strict=True):
        table.row(display_name(column[0].strategy), *(significant(outcome.samples_per_second) for outcome in column))
    return table


def areas_sentence(areas: Sequence[Area]) -> str:
    """Return a sentence that recommends a strategy for each range of bandwidths."""
    parts = []
    for area in areas:
        first, last = rate_text(area.first), rate_text(area.last)
        where = f"at {first}" if area.first == area.last else f"from {first} to {last}"
        parts.append(f"{display_name(area.strategy)} {where}")
    return (
        f"Take {', '.join(parts)}: at each bandwidth, this is the strategy that changes the training least among those "
        f"within {NEARLY - 1:.0%} of the fastest."
    )


def divided_table(rates: Mapping[int, Mapping[str, float]], stages: int) -> Table:
    """Return a table of samples per second, by method and number of ranks, for a model divided into ``stages``."""
    numbers = [f"{num_ranks} ranks" for num_ranks in rates]
    table = Table(f"Samples/s if the model needs {stages} ranks", ("", *numbers), numbers=numbers)
    for way in next(iter(rates.values())):
        table.row(way, *(significant(found[way]) for found in rates.values()))
    return table


def epochs_sentence(to_pay: float, num_ranks: int, stages: int) -> str:
    """Say when a pipeline beats data parallelism. ``to_pay`` is the ratio of epochs at which the two break even."""
    return (
        f"If one rank can hold the model, pipelines of {stages} stages can keep the smaller global batch of "
        f"{num_ranks // stages} ranks. They finish before data parallelism if the larger batches of {num_ranks} ranks "
        f"need more than {to_pay:.2f} times as many epochs."
    )


def verdict(outcomes: Sequence[Outcome]) -> list[str]:
    """Return sentences that name the fastest strategy that exchanges gradients, and the fastest for weights."""
    kept_up = [outcome for outcome in outcomes if outcome.late == 1]
    every, seldom = (min(chosen, key=lambda outcome: outcome.seconds) for chosen in _divided(kept_up))
    sentences = [
        f"Of those that exchange every gradient, {display_name(every.strategy)} is the fastest: {_speed(every)}.",
        f"Of those that exchange weights less often, {seldom.strategy} is the fastest: {_speed(seldom)}. "
        "Its ranks take local steps in between, so compare the losses too.",
    ]
    if seldom.seconds >= every.seconds:
        sentences[1] = f"Exchanging weights less often gains nothing here: {seldom.strategy} has {_speed(seldom)}."
    return sentences + [
        f"{outcome.strategy}: its ranks keep training, and the link makes each period {outcome.late:.3g} times as long."
        for outcome in outcomes
        if outcome.late > 1
    ]


def rate_text(bytes_per_second: float) -> str:
    """A bandwidth as people write it: 100 Mbit/s, 1 Gbit/s."""
    bits = bytes_per_second * 8
    for limit, unit in ((1e9, "Gbit/s"), (1e6, "Mbit/s"), (1e3, "kbit/s")):
        if bits >= limit:
            return f"{float(f'{bits / limit:.3g}'):g} {unit}"
    return f"{bits:g} bit/s"


def _divided(outcomes: Sequence[Outcome]) -> tuple[list[Outcome], list[Outcome]]:
    weights = [outcome for outcome in outcomes if outcome.of_weights]
    return [outcome for outcome in outcomes if not outcome.of_weights], weights


def _ms(seconds: float) -> str:
    """Format seconds as milliseconds with four digits. A microsecond or less is rounding, and shows as 0."""
    return significant(seconds * 1e3) if seconds > 1e-6 else "0"


def _speed(outcome: Outcome) -> str:
    return f"{significant(outcome.seconds * 1e3, 3)} ms an iteration, efficiency {outcome.efficiency:.2f}"


_ROLES = {"naive": "soft", "DDP": "backward", "Wavelet": "accent", "local SGD": "turn", "DreamDDP (": "forward"}
"""The colour of a strategy, by what its name begins with."""

_DASHES = {"naive": "dot", "DDP": "dash", "local SGD": "longdash", "DreamDDP": "dashdot"}
_SYMBOLS = {"naive": "x", "Wavelet": "circle", "DDP": "square", "local SGD": "diamond", "DreamDDP": "triangle-up"}
_OTHERS = ("star", "cross", "hexagon", "pentagon", "circle")
_PARTS = (("compute", "compute_seconds"), ("exposed communication", "exposed_seconds"), ("waiting", "waiting_seconds"))
_PART_ROLES = ("forward", "backward", "wait")


def colours_of(names: Sequence[str], colours: Colours) -> dict[str, str]:
    """Return the colour of each named strategy."""
    found = {"Wavelet (K=1)": colours.wave(2), "Wavelet (K=3)": colours.wave(1)}
    if DEFAULT in names:  # the default strategy takes the accent colour
        found["Wavelet (K=2)"] = colours.ready
    others = cycle([colours.wave(3), colours.wave(1), colours.wave(2), colours.ready])
    for name in names:
        role = next((role for start, role in _ROLES.items() if name.startswith(start)), None)
        if name not in found:
            found[name] = next(others) if role is None else str(getattr(colours, role))
    return found


def parts_figure(outcomes: Sequence[Outcome], colours: Colours) -> dict[str, Any]:
    """Draw a stacked bar per strategy: an iteration's milliseconds of compute, exposed communication and waiting."""
    from plotly import graph_objects as go

    figure = go.Figure()
    names = [_label(display_name(outcome.strategy)) for outcome in outcomes]
    for (part, measure), role in zip(_PARTS, _PART_ROLES, strict=True):
        values = [rounded(getattr(outcome, measure) * 1e3) for outcome in outcomes]
        hover = [
            f"{html.escape(display_name(outcome.strategy))}<br>{part}: {significant(value)} ms of "
            f"{significant(outcome.seconds * 1e3)} ms"
            for outcome, value in zip(outcomes, values, strict=True)
        ]
        bar = {"orientation": "h", "marker": {"color": getattr(colours, role)}, "name": part}
        figure.add_trace(go.Bar(x=values, y=names, hoverinfo="text", hovertext=hover, **bar))
    totals = [rounded(outcome.seconds * 1e3) for outcome in outcomes]
    figure.add_trace(
        go.Scatter(
            x=totals,
            y=names,
            mode="text",
            text=[f" {significant(total, 3)}" for total in totals],
            textposition="middle right",
            hoverinfo="skip",
            cliponaxis=False,
        )
    )
    figure.update_layout(layout(colours, height=70 + 52 * len(outcomes)), barmode="stack", bargap=0.35, dragmode=False)
    figure.update_xaxes(axis(colours), fixedrange=True, title="ms an iteration", range=[0, 1.18 * max(totals)])
    figure.update_yaxes(axis(colours), fixedrange=True, autorange="reversed", automargin=True)
    return plain(figure)


def _label(name: str) -> str:
    """Wrap a strategy's name into short lines of HTML."""
    return "<br>".join(
        html.escape(line, quote=False) for line in wrap(name.replace("(", " (", 1).replace("  ", " "), 18)
    )


def efficiency_figure(rows: Sequence[Sequence[Outcome]], colours: Colours) -> dict[str, Any]:
    """Plot efficiency against the number of ranks, with a line per strategy."""
    counts = [float(row[0].num_ranks) for row in rows]
    hover = [[f"{row[0].num_ranks} ranks, efficiency {outcome.efficiency:.2f}" for outcome in row] for row in rows]
    values = [[outcome.efficiency for outcome in row] for row in rows]
    figure = _lines(rows, counts, values, hover, colours)
    ticks = [f"{int(count):,}" for count in counts]
    figure.update_xaxes(axis(colours), fixedrange=True, type="log", title="ranks", tickvals=counts, ticktext=ticks)
    figure.update_yaxes(axis(colours), fixedrange=True, title="efficiency", range=_efficiencies(values))
    return plain(figure)


def bandwidth_figure(rows: Sequence[tuple[float, Sequence[Outcome]]], own: float, colours: Colours) -> dict[str, Any]:
    """Plot each strategy's efficiency against bandwidth, on a background in the recommended strategy's colour.

    Args:
        rows: Pairs of a bandwidth between hosts, in bytes per second, and the strategies' outcomes at that bandwidth.
        own: The cluster's own bandwidth in bytes per second, which a vertical line marks.
    """
    rates = [rate * 8 / 1e6 for rate, _ in rows]
    found = [row for _, row in rows]
    hover = [
        [
            f"{rate_text(rate)}: {significant(outcome.seconds * 1e3)} ms, efficiency {outcome.efficiency:.2f}"
            for outcome in row
        ]
        for rate, row in rows
    ]
    values = [[outcome.efficiency for outcome in row] for row in found]
    figure = _lines(found, rates, values, hover, colours)
    own_colours = colours_of([outcome.strategy for outcome in found[0]], colours)
    for area in areas(rows):
        first, last = (_border(rates, rate * 8 / 1e6, side) for rate, side in ((area.first, -1), (area.last, 1)))
        fill = {"fillcolor": own_colours[area.strategy], "opacity": 0.16, "line_width": 0, "layer": "below"}
        figure.add_vrect(x0=first, x1=last, **fill)
    figure.add_vline(x=own * 8 / 1e6, line={"color": colours.soft, "width": 1, "dash": "dot"})
    shown = [
        (rate, rate_text(bytes_))
        for rate, (bytes_, _) in list(zip(rates, rows, strict=True))[:: math.ceil(len(rates) / 5)]
    ]
    ends = [math.log10(rates[0]), math.log10(rates[-1])] if len(rates) > 1 else None
    log = {"type": "log", "range": ends, "ticklabeloverflow": "allow"}
    ticks = {"tickvals": [rate for rate, _ in shown], "ticktext": [text for _, text in shown]}
    figure.update_xaxes(axis(colours), fixedrange=True, title="bandwidth between hosts", **log, **ticks)
    figure.update_traces(cliponaxis=False)
    figure.update_layout(margin_r=40)
    figure.update_yaxes(axis(colours), fixedrange=True, title="efficiency", range=_efficiencies(values))
    return plain(figure)


def _border(rates: Sequence[float], rate: float, side: int) -> float:
    """Return the geometric mean of a rate and its neighbour on ``side`` (-1 or 1), or the rate if it has none."""
    place = rates.index(rate) + side
    return math.sqrt(rate * rates[place]) if 0 <= place < len(rates) else rate


def _efficiencies(values: Sequence[Sequence[float]]) -> list[float]:
    return [0, 1.05 * max(1.0, *map(max, values))]


def _lines(
    rows: Sequence[Sequence[Outcome]],
    xs: Sequence[float],
    values: Sequence[Sequence[float]],
    hover: Sequence[Sequence[str]],
    colours: Colours,
) -> Any:
    from plotly import graph_objects as go

    figure = go.Figure()
    own_colours = colours_of([outcome.strategy for outcome in rows[0]], colours)
    for index, outcome in enumerate(rows[0]):
        start = outcome.strategy.split(" (")[0]
        colour = own_colours[outcome.strategy]
        figure.add_trace(
            go.Scatter(
                x=list(xs),
                y=[row[index] for row in values],
                mode="lines+markers",
                name=html.escape(display_name(outcome.strategy), quote=False),
                line={"color": colour, "width": 2, "dash": _DASHES.get(start, "solid")},
                marker={"color": colour, "size": 7, "symbol": _SYMBOLS.get(start, _OTHERS[index % len(_OTHERS)])},
                hoverinfo="text",
                hovertext=[f"{html.escape(display_name(outcome.strategy))}<br>{row[index]}" for row in hover],
            )
        )
    figure.update_layout(layout(colours, height=400), dragmode=False)
    return figure


@dataclass(frozen=True)
class SimulationPage:
    """The contents of the HTML report of a simulation.

    Args:
        title: The heading, which names the model and the cluster.
        outcomes: The outcome of each strategy on that cluster.
        over_ranks: The strategies' outcomes for each number of ranks.
        over_bandwidths: The strategies' outcomes for each bandwidth in bytes per second.
        sentences: The conclusions, in words.
        about: Labelled facts such as the command and the versions.
    """

    title: str
    cluster: Cluster
    outcomes: Sequence[Outcome]
    over_ranks: Sequence[Sequence[Outcome]]
    over_bandwidths: Sequence[tuple[float, Sequence[Outcome]]]
    sentences: Sequence[str]
    about: dict[str, str] = field(default_factory=dict)


def render_simulation(page: SimulationPage) -> str:
    """Return the report as a self-contained HTML document."""
    own = page.cluster.inter.bytes_per_second
    names = [outcome.strategy for outcome in page.outcomes]
    return render(
        "simulation",
        {"strategy": lambda colours: [colours_of(names, colours)[name] for name in names]},
        page=page,
        names=list(map(display_name, names)),
        own=rate_text(own),
        advice=areas_sentence(areas(page.over_bandwidths)),
        figures={
            "parts": in_both_schemes(lambda colours: parts_figure(page.outcomes, colours)),
            "ranks": in_both_schemes(lambda colours: efficiency_figure(page.over_ranks, colours)),
            "bandwidth": in_both_schemes(lambda colours: bandwidth_figure(page.over_bandwidths, own, colours)),
        },
        tables=[
            outcome_table("At this bandwidth", page.outcomes),
            bandwidth_table(page.over_bandwidths),
            efficiency_table(page.over_ranks),
        ],
    )
