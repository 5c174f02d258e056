"""How much longer a data file takes to read if it has ten times the rows, the keys in a row, or the messages in a chat.

python benchmarks/overhead/reading/run.py [--rounds 5] [--json FILE]

Chats are also tokenized, with the template of SmolLM2, which is downloaded.
"""

import argparse
import gc
import json
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from wavelet._utils.turns import speedups, take_turns
from wavelet.jobs import FineTuning
from wavelet.jobs.tokens import chat_samples
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.report.meters import seconds_of

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

FACTOR = 10
RESULTS = Path(__file__).with_name("results.json")
Rows = list[dict[str, Any]]


def claims(num_rows: int, num_keys: int = 0) -> Rows:
    unused = {f"field_{key}": key for key in range(num_keys)}
    return [{"text": f"Claim {row} holds.", "label": "ab"[row % 2], **unused} for row in range(num_rows)]


def chats(num_messages: int) -> Rows:
    turns = [(("user", "assistant")[turn % 2], f"Is it parcel {turn}?") for turn in range(num_messages)]
    return [{"messages": [{"role": role, "content": f"{text} {row}"} for role, text in turns]} for row in range(100)]


CASES: dict[str, tuple[Callable[[int], Rows], int]] = {
    "rows": (claims, 3000),
    "keys": (lambda num_keys: claims(200, num_keys), 100),
    "messages": (chats, 6),
    "messages of long chats": (chats, 40),
}
"""The rows of a file of some size, and the smaller size."""


def measure(case: str, rounds: int, tokenizer: Any, folder: Path) -> list[list[float]]:
    """Return the seconds of each round for the smaller file, and for the larger."""
    rows_of, smaller = CASES[case]
    paths = {size: folder / f"{case} {size}.jsonl" for size in (smaller, FACTOR * smaller)}
    for size, path in paths.items():
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows_of(size)), encoding="utf-8")

    def read(path: Path) -> None:
        if found := FineTuning(data=str(path)).read(path).chats:
            chat_samples(found, tokenizer)

    def timed(size: int, _: int) -> float:
        gc.collect()
        return seconds_of(lambda: read(paths[size]))

    read(paths[smaller])  # for the imports
    return list(take_turns(paths, rounds, timed).values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for case, (_, size) in CASES.items():
            small, large = measure(case, given.rounds, tokenizer, Path(folder))
            harness.store_case(given.json, case, {"seconds": {size: small, FACTOR * size: large}})
            rows.append([case, f"{size} to {FACTOR * size}", spread(large), spread(speedups(small, over=large), ".1f")])
    print_markdown("Reading ten times as much", ("More", "From", "Seconds", "Times as long"), rows)


if __name__ == "__main__":
    main()
