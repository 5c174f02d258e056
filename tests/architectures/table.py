"""Writes the lists and the table of docs/models.md."""

from __future__ import annotations

import subprocess
import textwrap
from collections import defaultdict
from pathlib import Path

from tests.compat.conftest import RELEASES

from .results import LOSSES, Record
from .summary import counts, is_built, skipping_step, splits, telling_steps

MARK = "<!-- python -m tests.architectures writes the rest of this page. -->"
WHY_ALL_TOKENS = "all tokens are computed because "
TOKENLESS_TASKS = "image-classification", "audio-classification", "ctc"
LINE_LENGTH = 120


def write_table(page: Path, setup: Record, records: list[Record]) -> None:
    """Replace what follows the mark."""
    records = sorted(records, key=lambda record: record["name"])
    built = list(filter(is_built, records))
    limited = [record for record in built if not has_no_limit(record)]
    lines = [
        page.read_text().partition(MARK)[0] + MARK,
        "",
        f"Of {len(records)} architectures, {counts(built)} (Wavelet {release_of(setup)}, "
        f"transformers {setup['transformers']}, torch {setup['torch']}).",
        "",
        "### Without a limit",
        "",
        "These models split their batches and skip unused tokens. They are grouped by their tasks.",
        "",
        *groups_of(list(filter(has_no_limit, built))),
        "",
        "### With a limit",
        "",
        "| Model type | Task | Splits | Skips | Computed | Why not |",
        "|---|---|---|---|--:|---|",
        *(f"| {' | '.join(cells(record))} |" for record in limited),
    ]
    if unbuilt := [f"`{record['name']}`" for record in records if not is_built(record)]:
        lines += ["", "## Not tested", "", f"The benchmark cannot build a small model of {', '.join(unbuilt)}."]
    page.write_text("\n".join(lines) + "\n")


def release_of(setup: Record) -> str:
    """Return the first release that contains the measured commit, or else the version that the results record."""
    measured = (setup["git_commit"] or "").removesuffix("-dirty")
    for version, commit in RELEASES.items():
        command = ["git", "merge-base", "--is-ancestor", measured, commit]
        if subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, check=False).returncode == 0:
            return version
    return setup["wavelet"]


def has_no_limit(record: Record) -> bool:
    return not failures(record) and splits(record) and skipping_step(record) is not None


def failures(record: Record) -> set[str]:
    return {record[loss]["outcome"] for loss in LOSSES} - {"right"}


def shares_prefixes(record: Record) -> bool:
    return any("shared prefixes" in step["rewritten"] for step in record["squared"]["steps"])


def task_of(record: Record) -> str:
    has_no_images = record["task"] == "image-text" and record["input"] == "text"
    return record["task"] + (", without images" if has_no_images else "")


def groups_of(records: list[Record]) -> list[str]:
    """Return a list item for each task, and another for those of its models that also skip shared prefixes."""
    groups = defaultdict(list)
    for record in records:
        groups[task_of(record), shares_prefixes(record)].append(record)
    items = []
    for (task, has_prefixes), members in sorted(groups.items()):
        percents = [round(100 * skipping_step(record)["computed"]) for record in members]
        low, high = min(percents), max(percents)
        computed = f"{low}%" if low == high else f"{low}–{high}%"
        prefixes = ", also skipping shared prefixes" if has_prefixes else ""
        names = ", ".join(f"`{record['name']}`" for record in members)
        item = f"- **{task}{prefixes}** ({computed} computed): {names}"
        items.append(textwrap.fill(item, LINE_LENGTH, subsequent_indent="  ", break_on_hyphens=False))
    return items


def cells(record: Record) -> list[str]:
    start = [f"`{record['name']}`", task_of(record)]
    if failed := failures(record):
        return [*start, "", "", "", f"**The comparison with the plain loop fails: {', '.join(sorted(failed))}.**"]

    reasons = [] if splits(record) else [telling_steps(record, "own")[-1]["reason"].split("; ")[0]]
    if skipping := skipping_step(record):
        skips = [
            "unused tokens" + (", shared prefixes" if shares_prefixes(record) else ""),
            f"{100 * skipping['computed']:.0f} %",
        ]
    else:
        skips = ["nothing", ""]
        reasons.append(why_nothing_is_skipped(record))
    text = " ".join(f"{reason[0].upper()}{reason[1:]}." for reason in dict.fromkeys(reasons))
    return [*start, "yes" if splits(record) else "no", *skips, text.replace("|", r"\|")]


def why_nothing_is_skipped(record: Record) -> str:
    reason = telling_steps(record, "squared")[-1]["reason"]
    if WHY_ALL_TOKENS in reason:
        return reason.partition(WHY_ALL_TOKENS)[2].split("; ")[0]
    if record["task"] in TOKENLESS_TASKS:
        return "its inputs are not token ids"
    if reason.startswith("the loss is not linear"):  # which is about the benchmark's own square
        return "no tokens to skip were found"
    return reason.split("; ")[0]  # a cause that rules out both splitting and skipping is named once
