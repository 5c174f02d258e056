"""Summarizes the runs of a benchmark: a row of medians for each system, and how Wavelet compares with the others.

``results`` holds all runs of one job under one allocator. ``results.rate(system)`` is a system's median samples per
second, and the systems of the kind ``"waves"`` are Wavelet's.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import geometric_mean
from typing import Any

from wavelet.tools.bench.rounds import Results
from wavelet.tools.bench.systems import PRECISIONS, Precision, System
from wavelet.tools.bench.turns import Spread

NOT_IN_MEAN = "mlp-small-ops"
"""The job that is published but kept out of the geometric mean: the interpreter bounds it."""


@dataclass(frozen=True)
class SystemRow:
    """One system over all rounds. The numbers are medians, or None if it failed.

    Args:
        ratio: The speed relative to the baseline. On one device, that is the fastest plain loop without added
            autocast, compiled if this system is. Over ranks, it is the fastest DDP that sends the same precision after
            every batch.
        best: Whether this system is the baseline of `ratio`.
        of_limit: The speed as a share of what the ceiling and the bare exchange both allow; None on one device.
        failure: The reason why the system could not be measured, or None.
    """

    system: System
    samples_per_second: float | None = None
    lowest: float | None = None
    highest: float | None = None
    ratio: float | None = None
    best: bool = False
    of_limit: float | None = None
    busy_seconds: float | None = None
    sent_bytes: float | None = None
    validation_loss: float | None = None
    peak_resident_bytes: int | None = None
    failure: str | None = None


@dataclass(frozen=True)
class DeviceVerdict:
    """Wavelet's fastest rule against the others, as ratios of median samples/s; None where one of the two is missing.

    Args:
        best_plain: The name of the fastest eager plain loop.
        best_rule: The fastest of Wavelet's update rules, uncompiled.
        over_plain: The speed of `best_rule` relative to `best_plain`.
        over_ddp: The speed of `best_rule` relative to DDP.
        of_ceiling: The speed of `best_rule` relative to plain loops that run side by side and share nothing.
        one_wave: The speed of Wavelet with one wave relative to the plain loop with as many threads.
        compiling_helps: Whether the fastest compiled plain loop beats `best_plain`; None if none was asked for.
        over_compiled: The speed of compiled Wavelet relative to the fastest compiled plain loop.
        best_over_best: The speed of Wavelet's fastest system relative to the fastest plain loop, each compiled or not.
        over_plain_bf16: The speed of `best_rule` relative to the fastest plain loop under bf16 autocast.
        bf16_over_plain_bf16: The speed of Wavelet under bf16 autocast relative to that loop. The other fields leave
            out all systems with added autocast.
    """

    job: str
    allocator: str
    best_plain: str
    best_rule: str | None
    over_plain: float | None
    over_ddp: float | None
    of_ceiling: float | None
    one_wave: float | None
    compiling_helps: bool | None
    over_compiled: float | None
    best_over_best: float | None
    over_plain_bf16: float | None
    bf16_over_plain_bf16: float | None


@dataclass(frozen=True)
class RankVerdict:
    """Wavelet against DDP in one precision, with one update and one full exchange per batch.

    A field is None if a system that it needs was not measured.

    Args:
        best_ddp: The name of the fastest DDP.
        wavelet: The name of the fastest of Wavelet's systems.
        over_ddp: The speed of `wavelet` relative to `best_ddp`.
        limited_by: The slower of `ceiling` and `all-reduce`, which no system can beat.
        of_limit: The share of the speed limit that `wavelet` reaches.
        ddp_of_limit: The share of the speed limit that `best_ddp` reaches.
        exchange_busy_seconds: The time per batch for which the bare all-reduce keeps a rank's cores from computing.
    """

    job: str
    allocator: str
    precision: Precision
    best_ddp: str | None
    wavelet: str | None
    over_ddp: float | None
    limited_by: str | None
    of_limit: float | None
    ddp_of_limit: float | None
    exchange_busy_seconds: float | None


def make_rows(results: Results) -> list[SystemRow]:
    """A row for each system, in order."""
    return [_row(results, system) for system in results.systems]


def _row(results: Results, system: System) -> SystemRow:
    if failure := results.why_not(system):
        return SystemRow(system, failure=failure)
    rates = Spread.of([run.samples_per_second for run in results.runs(system)])
    baseline = _baseline(results, system)
    return SystemRow(
        system,
        samples_per_second=rates.median,
        lowest=rates.lowest,
        highest=rates.highest,
        ratio=_over(results, system, baseline),
        best=system == baseline,
        of_limit=_of_limit(results, system),
        busy_seconds=results.median(system, lambda run: run.busy_seconds),
        sent_bytes=results.median(system, lambda run: run.sent_bytes),
        validation_loss=results.median(system, lambda run: run.validation_loss),
        peak_resident_bytes=round(results.median(system, lambda run: run.peak_resident_bytes) or 0),
    )


def _baseline(results: Results, system: System) -> System | None:
    if results.plan.ranks == 1:
        return _fastest_plain(results, system.compile)
    return _fastest_over_ranks(results, "ddp", system.precision) if system.trains else None


def judge(results: Results) -> DeviceVerdict:
    """The verdict on one job under one allocator, on one device."""
    plain_bf16 = results.fastest(lambda system: system.kind == "plain" and system.autocast)
    ours_bf16 = results.fastest(lambda system: system.kind == "waves" and system.autocast)
    results = replace(results, systems=[system for system in results.systems if not system.autocast])
    plain = _fastest_plain(results, False)
    compiled = _fastest_plain(results, True)
    assert plain is not None  # run_rounds raises otherwise
    rule = results.fastest(lambda system: system.kind == "waves" and system.waves > 1 and not system.compile)
    compiled_waves = results.fastest(lambda system: system.kind == "waves" and system.compile)
    ours = results.fastest(lambda system: system.kind == "waves" and system.waves > 1)
    single = results.fastest(lambda system: system.kind == "waves" and system.waves == 1)
    as_many = single and results.fastest(lambda system: system == System("plain", single.threads))
    asked = any(system.kind == "plain" and system.compile for system in results.systems)
    compiling = _over(results, compiled, plain)
    return DeviceVerdict(
        job=results.plan.job,
        allocator=results.allocator,
        best_plain=plain.name,
        best_rule=rule.update if rule else None,
        over_plain=_over(results, rule, plain),
        over_ddp=_over(results, rule, results.fastest(lambda system: system.kind == "ddp")),
        of_ceiling=_over(results, rule, results.fastest(lambda system: system.kind == "ceiling")),
        one_wave=_over(results, single, as_many),
        compiling_helps=(compiling is not None and compiling > 1) if asked else None,
        over_compiled=_over(results, compiled_waves, compiled),
        best_over_best=_over(results, ours, results.fastest(lambda system: system.kind == "plain")),
        over_plain_bf16=_over(results, rule, plain_bf16),
        bf16_over_plain_bf16=_over(results, ours_bf16, plain_bf16),
    )


def judge_ranks(results: Results) -> list[RankVerdict]:
    """Return a verdict per precision for a job on several ranks; none for a table of strategies with local steps."""
    if any(system.period for system in results.systems):
        return []
    return [_judge_precision(results, precision) for precision in PRECISIONS]


def about_strategies(results: Results) -> list[str]:
    """Return a line for each system with local steps, which compares its speed, traffic and loss with DDP's."""
    ddp = results.fastest(lambda system: system.kind == "ddp" and system.precision == "fp32")
    lines = []
    for system in results.systems if ddp else ():
        faster = _over(results, system, ddp)
        if system.period and faster is not None:
            sent, loss = (
                [results.median(compared, value) or math.nan for compared in (ddp, system)]
                for value in (lambda run: run.sent_bytes, lambda run: run.validation_loss)
            )
            less = f"{sent[0] / sent[1]:.3g} × fewer bytes"
            lines.append(f"{system.name}: {faster:.2f} × DDP, {less}, loss {loss[1] / loss[0] - 1:+.1%}.")
    return lines


def _judge_precision(results: Results, precision: Precision) -> RankVerdict:
    ddp, waves = (_fastest_over_ranks(results, kind, precision) for kind in ("ddp", "waves"))
    ceiling, exchange = limits(results, precision)
    rates = results.rate(ceiling), results.rate(exchange)
    return RankVerdict(
        job=results.plan.job,
        allocator=results.allocator,
        precision=precision,
        best_ddp=ddp.name if ddp else None,
        wavelet=waves.name if waves else None,
        over_ddp=_over(results, waves, ddp),
        limited_by=None if None in rates else "ceiling" if rates[0] <= rates[1] else "all-reduce",  # type: ignore[operator]
        of_limit=_of_limit(results, waves),
        ddp_of_limit=_of_limit(results, ddp),
        exchange_busy_seconds=results.median(exchange, lambda run: run.busy_seconds),
    )


def sentences(verdict: DeviceVerdict | RankVerdict) -> list[str]:
    """The verdict in words, a line for each comparison; those that Wavelet loses say so."""
    return _of_ranks(verdict) if isinstance(verdict, RankVerdict) else _of_device(verdict)


def _of_device(verdict: DeviceVerdict) -> list[str]:
    if verdict.best_rule is None:
        return ["Wavelet could not be measured."]
    ours = f"Wavelet {verdict.best_rule}"
    lines = [
        _compare(ours, verdict.over_plain, f"the best plain loop ({verdict.best_plain})"),
        _compare(ours, verdict.over_ddp, "DDP"),
    ]
    if verdict.of_ceiling is not None:
        lines.append(f"{ours}: {verdict.of_ceiling:.0%} of the ceiling.")
    if verdict.compiling_helps is not None:
        lines.append(f"Compiling {'helps' if verdict.compiling_helps else 'does not help'} the plain loop.")
        lines.append(_compare("Wavelet, compiled", verdict.over_compiled, "the best compiled loop"))
        lines.append(_compare("Wavelet's fastest", verdict.best_over_best, "the fastest plain loop, compiled or not"))
    lines.append(_compare(f"{ours} in float32", verdict.over_plain_bf16, "the best plain loop in bf16"))
    lines.append(_compare("Wavelet in bf16", verdict.bf16_over_plain_bf16, "the best plain loop in bf16"))
    return [line for line in lines if line]


def _of_ranks(verdict: RankVerdict) -> list[str]:
    if verdict.wavelet is None or verdict.best_ddp is None:
        missing = "Wavelet" if verdict.wavelet is None else "DDP"
        return [f"{verdict.precision}: {missing} could not be measured."]
    lines = [_compare(verdict.wavelet, verdict.over_ddp, f"the best DDP ({verdict.best_ddp})")]
    if verdict.of_limit is not None and verdict.ddp_of_limit is not None:
        shares = f"Wavelet has {verdict.of_limit:.0%} of it, DDP {verdict.ddp_of_limit:.0%}"
        lines.append(f"The limit in {verdict.precision} is set by the {verdict.limited_by}: {shares}.")
    if verdict.exchange_busy_seconds is not None:
        busy = f"{1e3 * verdict.exchange_busy_seconds:.0f} ms"
        lines.append(f"The exchange keeps a rank's cores from computing for {busy} a batch, beside that limit.")
    return lines


def _compare(ours: str, ratio: float | None, other: str) -> str:
    """Format a speed ratio as a sentence; empty if there is no ratio."""
    if ratio is None:
        return ""
    return f"{ours}: {ratio:.2f} × {other}{': it loses' if ratio < 1 else ''}."


def geometric_means(verdicts: Sequence[DeviceVerdict]) -> list[dict[str, Any]]:
    """Return, for each allocator, the geometric mean of `over_ddp` and the jobs that the mean includes."""
    means = []
    for allocator in dict.fromkeys(verdict.allocator for verdict in verdicts):
        ratios = {
            verdict.job: verdict.over_ddp
            for verdict in verdicts
            if verdict.allocator == allocator and verdict.over_ddp is not None and verdict.job != NOT_IN_MEAN
        }
        over_ddp = geometric_mean(ratios.values()) if ratios else None
        means.append({"allocator": allocator, "over_ddp": over_ddp, "jobs": list(ratios)})
    return means


def _over(results: Results, system: System | None, baseline: System | None) -> float | None:
    """Median samples/s of one system over another's."""
    above, below = results.rate(system), results.rate(baseline)
    return None if above is None or below is None else above / below


def _fastest_plain(results: Results, compiled: bool) -> System | None:
    return results.fastest(lambda system: system.kind == "plain" and system.compile is compiled and not system.autocast)


def _fastest_over_ranks(results: Results, kind: str, precision: Precision) -> System | None:
    """The fastest of a kind, among those that are compared like for like."""
    return results.fastest(lambda system: (system.kind, system.precision) == (kind, precision) and system.like_for_like)


def limits(results: Results, precision: Precision) -> tuple[System | None, System | None]:
    """Return the two systems that bound the speed: the ceiling, which only computes, and the bare all-reduce."""
    return (
        results.fastest(lambda system: system.kind == "ceiling"),
        results.fastest(lambda system: system.kind == "all-reduce" and system.precision == precision),
    )


def _of_limit(results: Results, system: System | None) -> float | None:
    """The system's rate over the highest that its computing and its exchanges allow."""
    rate = results.rate(system)
    if system is None or not system.trains or results.plan.ranks == 1 or rate is None:
        return None
    ceiling, exchange = map(results.rate, limits(results, system.precision))
    return None if ceiling is None or exchange is None else rate / min(ceiling, exchange / system.exchanges)
