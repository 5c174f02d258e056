"""Renders the report of a plan or a run as one HTML file that works offline."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from wavelet._utils.text.tables import in_mebibytes, significant
from wavelet.budget.plan import Plan, schedule_table, work_unit
from wavelet.budget.profile import block_table
from wavelet.engine.asynchronous.wave import wave_name
from wavelet.tools.report.frontier import Point, frontier_figure, gain_in_words
from wavelet.tools.report.losses import Losses, loss_figure
from wavelet.tools.report.style import DARK, LIGHT, Colours
from wavelet.tools.report.timeline import TimelineSpan, opening_in_words, timeline_figure, views
from wavelet.tools.report.usage import Usage, usage_figure
from wavelet.waves.schedules import Schedule

UNITS = {"saved": "MiB", "grads": "MiB", "peak fwd": "MiB", "peak bwd": "MiB", "fwd": "ms", "bwd": "ms"}
"""The unit of each column of the block table."""


class RunSummary(NamedTuple):
    """What a finished run measured.

    Args:
        samples_per_second: The steady speed, as the terminal shows it.
        is_replayed: Whether the page's plan and timeline come from a copy that ran afterwards.
        accuracy, macro_f1: A classifier's validation scores; None for any other model.
    """

    samples_per_second: float
    training_loss: float | None
    validation_loss: float | None
    schedule: Schedule
    is_replayed: bool
    losses: Losses | None = None
    accuracy: float | None = None
    macro_f1: float | None = None
    classes: Sequence[str] = ()


@dataclass(frozen=True)
class Page:
    """The contents of the HTML report of a plan or a run.

    Args:
        title: The name of the job.
        measured: Whether the spans were measured in a run, and not predicted by the plan.
        points: The points in the plot of throughput against step memory.
        about: Labelled facts such as the machine, the versions and the command.
        sentences: The conclusions for the top of the page.
        usages: The memory and the busy cores over time with one wave and with two, if they were recorded.
    """

    title: str
    plan: Plan
    spans: Sequence[TimelineSpan]
    measured: bool
    points: Sequence[Point] = ()
    about: dict[str, str] = field(default_factory=dict)
    sentences: Sequence[str] = ()
    run: RunSummary | None = None
    usages: dict[str, Usage] = field(default_factory=dict)


class Number(NamedTuple):
    """A number in the headline."""

    value: str
    unit: str
    note: str


def render_page(page: Page) -> str:
    """Return the report as a self-contained HTML document."""
    if page.plan.update == "synchronous":
        page = dataclasses.replace(page, spans=_renumbered(page.spans))
    return render(
        "plan",
        {"wave": lambda colours: [colours.wave(wave) for wave in range(max(2, page.plan.waves))]},
        page=page,
        numbers=_numbers(page),
        explanation=_explanation(page.plan),
        opening=opening_in_words(page.plan, page.spans, measured=page.measured),
        unit=work_unit(page.plan),
        shows_updates=any(span.kind == "turn" for span in page.spans),
        gain=gain_in_words(page.points),
        wave_names=[wave_name(wave) for wave in range(page.plan.waves)],
        figures=_figures(page),
        blocks=block_table(page.plan.profile),
        has_waits=any(map(any, page.plan.interlock.entries)),
        schedule=schedule_table(page.plan),
        units=UNITS,
        mebibytes=in_mebibytes,
    )


def _figures(page: Page) -> dict[str, object]:
    """Return the data for the page's script: each figure in light and dark, and the timeline's initial ranges."""
    figures = {"timeline": in_both_schemes(lambda colours: timeline_figure(page.plan, page.spans, colours))}
    if page.run and (losses := page.run.losses):
        figures["losses"] = in_both_schemes(lambda colours: loss_figure(losses, colours))
    if page.points:
        figures["frontier"] = in_both_schemes(lambda colours: frontier_figure(page.points, colours))
    if page.usages:
        figures["usage"] = in_both_schemes(lambda colours: usage_figure(page.usages, colours))
    return {"figures": figures, "views": views(page.spans)}


def _explanation(plan: Plan) -> str:
    unit = work_unit(plan)
    cycle = f"The forward of a {unit} allocates memory block by block, and its backward frees that memory."
    if plan.waves == 1:
        return f"{cycle} With one wave, only one {unit} is in memory at a time."
    names = [f"the {wave_name(wave)}" if wave < 2 else wave_name(wave) for wave in range(plan.waves)]
    return (
        f"{cycle} The {unit}es alternate between {', '.join(names[:-1])} and {names[-1]}, so that a forward can "
        "overlap an earlier backward. Before each block, the forward waits until enough memory is free, so the bound "
        "holds however the threads are timed."
    )


def _renumbered(spans: Sequence[TimelineSpan]) -> list[TimelineSpan]:
    """Number microbatches consecutively. The engine skips numbers so that each batch starts on the first wave."""
    numbers = {old: new for new, old in enumerate(sorted({span.batch for span in spans}))}
    return [span._replace(batch=numbers[span.batch]) for span in spans]


def _numbers(page: Page) -> list[Number]:
    run = page.run
    if run is None:
        return _numbers_of_plan(page)
    predicted = "" if run.is_replayed else f", {significant(page.plan.samples_per_second)} predicted"
    results = {
        "training loss, last batches": run.training_loss,
        "validation loss": run.validation_loss,
        "validation accuracy": run.accuracy,
        "validation macro F1": run.macro_f1,
    }
    waves = run.schedule.waves
    return [
        Number(significant(run.samples_per_second), "samples/s", f"steady{predicted}"),
        *(Number(significant(value), "", name) for name, value in results.items() if value is not None),
        Number(str(waves), "wave" + "s" * (waves > 1), str(run.schedule).partition(":")[0]),
        *(() if run.is_replayed else _numbers_of_plan(page)[1:]),
    ]


def _numbers_of_plan(page: Page) -> list[Number]:
    plan = page.plan
    rate = _rate(page)
    predicted = f"{significant(plan.samples_per_second) if plan.samples_per_second else 'not'} predicted"
    numbers = [
        Number(significant(plan.samples_per_second), "samples/s", "predicted")
        if rate is None
        else Number(significant(rate), "samples/s", f"measured in this timeline, {predicted}"),
        Number(f"{plan.peak_step_bytes / 2**20:,.1f}", "MiB", "bound on step memory"),
        Number(
            f"{plan.peak_step_bytes / plan.one_wave_step_bytes:.2f}",
            "×",
            f"the step memory of one wave, {in_mebibytes(plan.one_wave_step_bytes)}",
        ),
    ]
    gain = _gain(page, rate)
    return numbers if gain is None else [*numbers, gain]


def _gain(page: Page, rate: float | None) -> Number | None:
    """Return the speedup over one wave, from two measured or two predicted speeds; None if there is no such pair."""
    plan = page.plan
    measured = next((point for point in page.points if point.kind == "one wave" and point.measured), None)
    if rate is not None and measured is not None:
        alone, ours, how = measured.samples_per_second, rate, "measured"
    elif plan.one_wave_samples_per_second is not None:
        alone, ours, how = plan.one_wave_samples_per_second, plan.samples_per_second, "predicted"
    else:
        return None
    if plan.waves == 1 or not alone:
        return None
    return Number(f"{ours / alone:.2f}", "×", f"the speed of one wave, {significant(alone)} samples/s, {how}")


def _rate(page: Page) -> float | None:
    """Return the samples per second from the first update to the last."""
    turns = [span.end for span in page.spans if span.kind == "turn"]
    if not page.measured or len(turns) < 3 or max(turns) == min(turns):
        return None
    return (len(turns) - 1) * page.plan.profile.samples / (max(turns) - min(turns))


_FOLDER = Path(__file__).parent
_SCHEMES = {"light": LIGHT, "dark": DARK}


def in_both_schemes(draw: Callable[[Colours], dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Draw a figure in the light and in the dark colours, between which the page's script chooses."""
    return {name: draw(colours) for name, colours in _SCHEMES.items()}


def render(kind: str, series: Mapping[str, Callable[[Colours], Sequence[str]]], **fields: Any) -> str:
    """Fill in a page's template, and return a self-contained HTML document.

    Args:
        kind: The kind of page. Its template is ``page.KIND.html.jinja``, and its script is ``page.KIND.js``.
        series: The page's own lists of colours, by name. Colour i of *name* becomes the CSS variable ``--name-i``.
        fields: The template's variables. They include ``page``, which has a title, and ``figures`` for the script.
    """
    from jinja2 import Environment, FileSystemLoader, StrictUndefined
    from markupsafe import Markup
    from plotly.offline import get_plotlyjs

    environment = Environment(
        loader=FileSystemLoader(_FOLDER),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template(f"page.{kind}.html.jinja").render(
        **fields,
        schemes={name: _variables(colours, series) for name, colours in _SCHEMES.items()},
        plotly=Markup(get_plotlyjs()),
        style=Markup((_FOLDER / "page.css").read_text(encoding="utf-8")),
        script=Markup((_FOLDER / f"page.{kind}.js").read_text(encoding="utf-8")),
    )


def _variables(colours: Colours, series: Mapping[str, Callable[[Colours], Sequence[str]]]) -> dict[str, str]:
    """Return the colours of a scheme by the names of their CSS variables."""
    roles = {role: colour for role, colour in dataclasses.asdict(colours).items() if isinstance(colour, str)}
    numbered = {
        f"{name}-{index}": colour for name, found in series.items() for index, colour in enumerate(found(colours))
    }
    return roles | numbered
