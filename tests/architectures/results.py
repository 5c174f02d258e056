"""Reads and writes results.json, which has one line for each architecture and holds each reason once."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

Record = dict[str, Any]
LOSSES = "squared", "own"
STEP_FIELDS = "batch", "error", "microbatches", "trimmed", "computed", "counted", "rewritten", "reason", "where"


def save(path: Path, setup: Record, records: Iterable[Record]) -> None:
    """Replace the file in one step, so that an interrupted sweep leaves a complete one."""
    reasons: dict[str, int] = {}

    def as_row(step: Record) -> list[Any]:
        numbered = step | {"reason": reasons.setdefault(step["reason"], len(reasons))}
        return [numbered.get(name) for name in STEP_FIELDS]

    in_order = sorted(records, key=lambda record: record["name"])
    lines = ",\n".join(json.dumps(with_steps(record, as_row), separators=(",", ":")) for record in in_order)
    unfinished = path.with_suffix(".partial")
    unfinished.write_text(
        f'{{"setup": {json.dumps(setup)},\n"step_fields": {json.dumps(STEP_FIELDS)},\n'
        f'"reasons": {json.dumps(list(reasons), indent=0)},\n"architectures": [\n{lines}\n]}}\n'
    )
    unfinished.replace(path)


def load(path: Path) -> tuple[Record, dict[str, Record]]:
    """Return the setup, and the records by their names."""
    stored = json.loads(path.read_text())

    def as_step(row: list[Any]) -> Record:
        step = {name: value for name, value in zip(stored["step_fields"], row, strict=True) if value is not None}
        return step | {"reason": stored["reasons"][step["reason"]]}

    return stored["setup"], {record["name"]: with_steps(record, as_step) for record in stored["architectures"]}


def with_steps(record: Record, convert: Callable[[Any], Any]) -> Record:
    ran = (loss for loss in LOSSES if "steps" in record.get(loss, ()))
    return record | {loss: record[loss] | {"steps": list(map(convert, record[loss]["steps"]))} for loss in ran}
