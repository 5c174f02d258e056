"""Counts the architectures that gain, and lists those that are wrong or whose schedule is untrue."""

from __future__ import annotations

from collections.abc import Iterator

from .plain import TOLERANCE
from .results import LOSSES, Record

MAX_MISCOUNT = 0.05
"""By how much `Schedule.computed` may differ from the counted share, which includes small products such as routers'."""
ROUNDING = 1e-5
"""Rounding alone moves the plain loop's result by up to a few millionths when the padding changes."""
NUM_TELLING = 2
"""A gain must show within so many batches. The first may set something up, and later ones are unusual on purpose."""


def is_built(record: Record) -> bool:
    return "class" in record


def telling_steps(record: Record, loss: str) -> list[Record]:
    return record[loss].get("steps", [])[:NUM_TELLING]


def splits(record: Record) -> bool:
    return any(step["microbatches"] > 1 for step in telling_steps(record, "own"))


def skipping_step(record: Record) -> Record | None:
    """Return the first that skips under the loss that cannot be split."""
    return next((step for step in telling_steps(record, "squared") if step["computed"] < 1), None)


def violations(record: Record) -> Iterator[tuple[str, str]]:
    """Yield the kind and the details of each.

    - wrong: the loss or a parameter's gradient differs from the plain loop's by more than 5e-4, or a buffer differs,
      also in float64 if the model runs in it. Float64 gets no channels-last convolutions, so it does not test those.
    - crash: the engine raises an error, hangs or ends the process.
    - miscount: under the squared loss, ``schedule.computed`` is far from an independent count of the forward's matrix
      products. The count leaves out attention's own products and the convolutions of images.
    - padding blamed: a reason says that the result depends on the padding, but the plain loop's does not.
    - wrong reference: the audit's plain loop differs from a real one on the first batch.
    """
    if record.get("reference_error", 0) > TOLERANCE:
        yield "wrong reference", f"by {record['reference_error']:.2g}"
    for loss in LOSSES if is_built(record) else ():
        run = record[loss]
        if run["outcome"] == "crash":
            yield "crash", f"{loss} loss, {run['message']}"
            continue
        if run["outcome"] == "wrong":
            worst = max(run["steps"], key=lambda step: step["error"])
            yield "wrong", f"{loss} loss, by {worst['error']} at {worst['where']} in the batch {worst['batch']!r}"
        worst = max(run["steps"], key=miscount)
        if miscount(worst) > MAX_MISCOUNT:
            yield "miscount", f"{worst['computed']:.0%} reported, {worst['counted']:.0%} counted in {worst['batch']!r}"
        if effects := run.get("padding"):
            # Trimming changes the padding's width, but skipping alone changes only its content.
            causes = ("content", "width") if loss == "own" else ("content",)
            if all(effects.get(cause, 0) <= ROUNDING for cause in causes):
                yield "padding blamed", f"{loss} loss, while the plain loop's effects are {effects}"


def miscount(step: Record) -> float:
    return abs(step["computed"] - step.get("counted", step["computed"]))


def progress_line(record: Record) -> str:
    if is_built(record):
        step = skipping_step(record)
        notes = [
            "splits" if splits(record) else "whole",
            f"computes {step['computed']:.0%}" if step else "skips nothing",
        ]
        notes += [kind.upper() for kind, _ in violations(record)]
    else:
        notes = ["not built", next(iter(record["failures"].values()))]
    return f"{record['name']:28} {record['seconds']:5} s  {', '.join(notes)}"


def counts(built: list[Record]) -> str:
    num_skipping = sum(skipping_step(record) is not None for record in built)
    return f"{len(built)} are built, {sum(map(splits, built))} split and {num_skipping} skip tokens"


def summary(records: list[Record]) -> str:
    built = list(filter(is_built, records))
    lines = [
        f"Of {len(records)} architectures, {counts(built)}.",
        f"Without a recipe, {counts([record for record in built if not record['has_recipe']])}.",
    ]
    found = sorted((record["name"], *violation) for record in built for violation in violations(record))
    for heading in ("wrong", "crash", "miscount", "padding blamed", "wrong reference"):
        entries = [f"  {name}: {details}" for name, kind, details in found if kind == heading]
        lines += [f"{heading}: {len(entries)}", *entries]
    return "\n".join(lines)
