"""Speed and peak memory of Trainer, TRL, sentence-transformers, Lightning and Accelerate, without and with Wavelet.

python benchmarks/speed/trainers/run.py DATA [--cases trainer sft-lora] [--json FILE]

DATA is a folder with banking77-train.csv (PolyAI's Banking77) and gsm8k-test.jsonl (OpenAI's GSM8K). The models are
pretrained and run on the CPU, in fp32 unless a case has TRL's defaults. The speech case needs espeak-ng. Both sides of
a case get a fresh process and the same batches, and take turns. The first round, which includes the warm-up, is
reported apart from the others.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from wavelet.tools.bench import scripts
from wavelet.tools.bench.launch import RunFailed
from wavelet.tools.bench.turns import Spread, speedups

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.trainer_cases import CASES
from helpers.trainer_sides import BANKING, FLOAT32, GSM8K, PEER, TrainerSide, run_sides

RANKS = {"sft-two-ranks": 2}
PEERS = {"trainer": PEER, "sft-defaults": FLOAT32, "dpo-defaults": FLOAT32}
"""The setting that speeds a case up without Wavelet, which then runs as a third side."""


def train_case(side: dict[str, Any], case: str) -> None:
    """The worker of one side of a case."""
    CASES[case][1](TrainerSide.begin(side))


def measure(case: str, data: Path, rounds: int) -> dict[str, Any]:
    """Compare a case without and with Wavelet. If a side fails, return its output as ``error``."""
    title, _, per_round = CASES[case]
    peers = [PEERS[case]] if case in PEERS else []
    sources = {"unmodified": None, "wavelet": "", **dict.fromkeys(peers)}
    try:
        reports = run_sides(train_case, sources, data, rounds + 1, per_round, RANKS.get(case, 1), case=case)
    except RunFailed as failure:
        return {"title": title, "error": f"{failure.reason}\n{failure.details}"}
    of_peers = {peer: relative(reports["unmodified"], reports[peer]) for peer in peers}
    found = relative(reports["unmodified"], reports["wavelet"])
    return {"title": title, **found, **of_peers, "steps_per_round": per_round, "rounds": reports}


def relative(plain: list[Any], other: list[Any]) -> dict[str, Any]:
    first, *speeds = speedups((each["seconds"] for each in other), over=(each["seconds"] for each in plain))
    speed = Spread.of(speeds)
    plain_seconds, other_seconds = (sum(each["seconds"] for each in side) for side in (plain, other))
    return {
        "speed": speed.median,
        "speed_range": [speed.lowest, speed.highest],
        "first_round_speed": first,
        "whole_run_speed": plain_seconds / other_seconds,
        "memory": other[-1]["peak_bytes"] / plain[-1]["peak_bytes"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=8, help="timed rounds, from 1 to 100")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    if not 1 <= given.rounds <= 100:
        parser.error("--rounds must be from 1 to 100")
    if missing := [name for name in (BANKING, GSM8K) if not (given.data / name).is_file()]:
        parser.error(f"{given.data} has no {missing[0]}")
    failed = []
    for case in given.cases:
        found = measure(case, given.data, given.rounds)
        print(f"{case}: {found.get('error') or found['rounds']['wavelet'][-1]['schedule']}", file=sys.stderr)
        if "error" in found:
            failed.append(case)
        else:
            harness.store_case(given.json, case, found)
    report(harness.read_cases(given.json))
    if failed:
        raise SystemExit(f"These cases failed: {', '.join(failed)}.")


def report(cases: dict[str, Any]) -> None:
    rows = []
    for case, found in cases.items():
        peer = PEERS.get(case, "")
        sides = [(found["title"], found)]
        if peer in found:
            sides.append((f"`{peer}` in place of Wavelet", found[peer]))
        for title, row in sides:
            speed, *others = (f"{row[key]:.2f}" for key in ("speed", "first_round_speed", "whole_run_speed", "memory"))
            rows.append([title, speed, "{:.2f}–{:.2f}".format(*row["speed_range"]), *others])
    columns = "Case", "Speed", "Range", "First round", "Whole run", "Memory"
    scripts.print_markdown("With Wavelet, relative to the unmodified tool", columns, rows)


if __name__ == "__main__":
    main()
