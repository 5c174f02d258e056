"""Prints stored results as Markdown. A figure is the median and the range over the rounds."""

from statistics import geometric_mean, median
from typing import Any

from wavelet._utils.turns import speedups
from wavelet.tools.bench.scripts import print_markdown, spread

Case = dict[str, Any]
LINKS = "unlimited", "limited"
TITLES = {
    "ddp": "DDP",
    "ddp-bf16": "DDP, bf16",
    "default": "One wave",
    "exact": "Exact waves",
    "neighbour": "The paper's rule",
    "no-kernels": "Staggered waves",
    "predicted": "`predicted`",
    "ddp-2": "DDP, accumulating 2",
    "default-2": "One wave, `accumulate=2`",
    "exact-2": "Exact waves, `accumulate=2`",
    "hook": "The paper's rule, with a hook",
}


def turns_of(case: Case, link: str, system: str, *, beside: str | None = None) -> list[dict[str, Any]]:
    """Return a system's turns in its first group, or in that of ``beside``. A run that failed may have none."""
    return next((group[link].get(system, []) for group in case["groups"] if (beside or system) in group[link]), [])


def seconds_of(case: Case, link: str, system: str, *, beside: str | None = None) -> list[float]:
    """Return the seconds for a batch in each of those turns."""
    return [turn["seconds"] for turn in turns_of(case, link, system, beside=beside)]


def speed_of(case: Case, link: str, system: str, *, over: str = "ddp") -> list[float]:
    """Return a system's relative speed in each round. Different groups are compared through their own turns of DDP."""
    if paired := seconds_of(case, link, over, beside=system):
        return speedups(seconds_of(case, link, system), over=paired)
    if over == "ddp":
        return []
    ours, theirs = speed_of(case, link, system), speed_of(case, link, over)
    return [own / other for own, other in zip(ours, theirs, strict=False)]


def mean_speed(cases: list[Case], link: str, system: str) -> float:
    """Return the geometric mean of a system's median speeds over DDP."""
    return geometric_mean(median(speed_of(case, link, system)) for case in cases)


def speed_rows(cases: list[Case], link: str) -> list[list[str]]:
    """Return a row for each system that ran, with a cell for each model, and the mean over the paper's models."""
    papers_models = [case for case in cases if not case["title"].startswith("MiniLM")]
    rows = [["DDP, seconds per batch", *(spread(seconds_of(case, link, "ddp")) for case in cases), "–"]]
    for system, title in TITLES.items():
        speeds = [speed_of(case, link, system) for case in cases]
        if system != "ddp" and any(speeds):
            has_mean = len(papers_models) > 1 and all(speeds)
            mean = f"{mean_speed(papers_models, link, system):.2f}" if has_mean else "–"
            rows.append([title, *map(spread, speeds), mean])
    return rows


def _shares(case: Case, link: str) -> dict[str, str]:
    alone = {system: seconds_of(case, link, system) for system in ("plain", "computing", "sending")}
    longer = list(map(max, alone["computing"], alone["sending"]))
    return {
        **{f"{system}, s": spread(seconds) for system, seconds in alone.items()},
        "kernels: computing × plain": spread(speed_of(case, link, "computing", over="plain")),
        "the paper's rule × one wave": spread(speed_of(case, link, "neighbour", over="default")),
        "its step / the longer": spread(speedups(longer, over=seconds_of(case, link, "neighbour"))),
        "the bound: DDP's step / the longer": spread(speedups(longer, over=seconds_of(case, link, "ddp"))),
        "exact waves × one wave": spread(speed_of(case, link, "exact", over="default")),
        "DDP, trimmed by hand × DDP": spread(speed_of(case, link, "ddp-trimmed")),
        "with a hook × without": spread(speed_of(case, link, "hook", over="neighbour")),
    }


def _calibration(case: Case) -> dict[str, str]:
    return {
        "Mbit/s": f"{case['bits_per_second']['limited'] / 1e6:.0f}",
        "gradient, MB": f"{case['gradient_bytes'] / 1e6:.0f}",
        "its all-reduce, s": f"{case['calibration']['all_reduce_seconds']:.2f}",
        "a plain batch, s": f"{case['calibration']['plain_seconds']:.2f}",
        "DDP's buckets, MB": f"{case['bucket_mb']:g}",
    }


def _print(title: str, cases: list[Case], rows: list[dict[str, str]]) -> None:
    cells = [[case["title"], *row.values()] for case, row in zip(cases, rows, strict=True)]
    print_markdown(title, ["", *rows[0]], cells)


def report(cases: list[Case]) -> None:
    """Print the tables of one or more models, and the schedules that ran."""
    _print("The limited link", cases, [_calibration(case) for case in cases])
    columns = "", *(case["title"].partition(",")[0] for case in cases), "Mean without MiniLM"
    for link in (link for link in LINKS if any(seconds_of(case, link, "ddp") for case in cases)):
        print_markdown(f"Speed relative to DDP, {link} link", columns, speed_rows(cases, link))
        _print(f"Computing and sending alone, {link} link", cases, [_shares(case, link) for case in cases])
    for case in cases:
        print(f"\n{case['title']}, on {case['machine']['cpu']} at {case['versions']['git_commit']}:\n")
        for system, schedule in case["schedules"].items():
            print(f"- {TITLES.get(system, system)}: {schedule}")
