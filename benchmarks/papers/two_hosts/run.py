"""The paper's data-parallel experiment on two hosts, over an unlimited link and one that is as slow as computing.

    python benchmarks/papers/two_hosts/run.py FOLDER --models resnet-50 minilm --rounds 6
    python benchmarks/papers/two_hosts/run.py

Without FOLDER it prints the stored results. A model that is run again replaces its entry in the JSON file.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from helpers import harness
from papers.two_hosts.experiment import rank_main
from papers.two_hosts.models import PUBLISHED
from papers.two_hosts.systems import NUM_COPIES, USUAL
from papers.two_hosts.tables import report


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", nargs="?", help="with MiniLM's texts")
    parser.add_argument("--models", nargs="+", choices=(*PUBLISHED, "tiny"), default=PUBLISHED)
    parser.add_argument("--rounds", type=int, default=6, help="over each link (6)")
    parser.add_argument("--unlimited-rounds", type=int, help="another number for the unlimited link, which may be 0")
    parser.add_argument("--steps", type=int, default=2, help="timed in a turn (2)")
    parser.add_argument("--systems", nargs="+", choices=NUM_COPIES, default=USUAL, help="beside DDP")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args(arguments)
    if given.unlimited_rounds is None:
        given.unlimited_rounds = given.rounds
    if given.rounds < 1 or given.unlimited_rounds < 0:
        parser.error("--rounds must be at least 1, and --unlimited-rounds at least 0")
    if given.steps < 2 or given.steps % 2:
        parser.error("--steps must be 2, 4, 6 and so on, since a turn covers both waves and whole updates")
    if not given.json.parent.is_dir():
        parser.error(f"{given.json.parent} is not a folder")
    return given


def measure(given: argparse.Namespace) -> list[str]:
    """Measure each model on hosts of its own, and return those that failed."""
    if "minilm" in given.models:
        harness.download("minilm", given.folder)
    num_rounds = {"unlimited": given.unlimited_rounds, "limited": given.rounds}
    task = {"folder": given.folder, "path": str(given.json), "num_rounds": num_rounds, "num_steps": given.steps}
    systems = [name for name in NUM_COPIES if name in given.systems]
    failed = []
    for name in given.models:
        started = time.monotonic()
        if not harness.run_ranks(rank_main, None, name=name, systems=systems, **task):
            failed.append(name)
        outcome = "failed" if name in failed else "finished"
        print(f"{name} {outcome} after {(time.monotonic() - started) / 60:.1f} minutes.", file=sys.stderr)
    return failed


def main(arguments: Sequence[str] | None = None) -> None:
    given = parse(arguments)
    failed = measure(given) if given.folder else []
    stored = harness.read_cases(given.json)
    cases = [stored[name] for name in given.models if name in stored and name not in failed]
    if cases:
        report(cases)
    if failed:
        raise SystemExit(f"These models failed: {', '.join(failed)}.")
    if not cases:
        raise SystemExit(f"{given.json} has none of these models. To measure them, name the folder with the data.")


if __name__ == "__main__":
    main()
