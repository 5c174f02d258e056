"""Times whole scripts from the start of the process to its exit, as ``python SCRIPT`` and as ``wavelet run SCRIPT``.

python benchmarks/speed/whole_runs/run.py DATA [--cases classifier resnet] [--rounds 2] [--json FILE]

The scripts in scripts/ know nothing of Wavelet. Each takes about five minutes without it. On a processor with units
for bfloat16, both launchers also run each script with ``--bf16``, for a second table.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download

from wavelet._utils.turns import speedups, take_turns
from wavelet.tools.bench.bf16 import is_bf16_fast
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

PLAIN, WAVELET = "python", "wavelet run"
LAUNCHERS = {PLAIN: [sys.executable], WAVELET: [sys.executable, "-m", "wavelet", "run"]}
BF16 = ", bf16"
"""Follows a launcher's name in the name of a system whose script gets ``--bf16``."""
MODELS = {
    "classifier": "sentence-transformers/all-MiniLM-L6-v2",
    "own_loop": "sentence-transformers/all-MiniLM-L6-v2",
    "embeddings": "sentence-transformers/all-MiniLM-L6-v2",
    "sft": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "resnet": "microsoft/resnet-18",
}
"""The model of each script, which is downloaded before the clock starts."""
RESULTS = Path(__file__).with_name("results.json")


def run_once(case: str, system: str, data: str) -> dict[str, Any]:
    script = Path(__file__).with_name("scripts") / f"{case}.py"
    environment = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    with tempfile.TemporaryDirectory() as output:
        command = [*LAUNCHERS[system.removesuffix(BF16)], str(script), data, output]
        if system.endswith(BF16):
            command.append("--bf16")
        started = time.perf_counter()
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if process.returncode:
            raise SystemExit(f"{process.stderr}\n{system} {script.name} has failed.")
        metrics = json.loads(Path(output, "metrics.json").read_text())
    summary = "".join(process.stderr.partition("Wavelet, in ")[1:]).splitlines()
    print(f"{system} {script.name}: {seconds:.0f} s, {metrics}", *summary, sep="\n", file=sys.stderr, flush=True)
    return {"seconds": seconds, "metrics": metrics, "summary": summary}


def measure(case: str, data: str, rounds: int, path: Path) -> None:
    snapshot_download(MODELS[case], allow_patterns=["*.json", "*.txt", "*.safetensors"])
    in_bf16 = [launcher + BF16 for launcher in LAUNCHERS] if is_bf16_fast() else []
    take_turns(
        [*LAUNCHERS, *in_bf16],
        rounds,
        lambda system, _: run_once(case, system, data),
        after_round=lambda runs: harness.store_case(path, case, {"runs": runs}),
    )


def table_of(path: Path, suffix: str = "") -> list[list[str]]:
    """Return the rows for the runs in float32, or with the suffix `BF16` for those in bf16."""
    rows, medians = [], []
    for case, result in harness.read_cases(path).items():
        if PLAIN + suffix not in result["runs"]:
            continue
        runs = {launcher: result["runs"][launcher + suffix] for launcher in LAUNCHERS}
        seconds = {system: [run["seconds"] for run in runs[system]] for system in LAUNCHERS}
        speeds = speedups(seconds[WAVELET], over=seconds[PLAIN])
        medians.append(statistics.median(speeds))
        plain, ours = (runs[system][-1]["metrics"] for system in LAUNCHERS)
        metrics = ", ".join(f"{name} {plain[name]:.3f} / {ours[name]:.3f}" for name in plain)
        times = (f"{statistics.median(seconds[system]):.0f} s" for system in LAUNCHERS)
        rows.append([f"`{case}`", str(len(speeds)), *times, spread(speeds), metrics])
    if medians:
        rows.append(["Geometric mean", "", "", "", f"{statistics.geometric_mean(medians):.2f}", ""])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--cases", nargs="*", choices=MODELS, default=list(MODELS))
    parser.add_argument("--rounds", type=int, default=2, help="each takes over half an hour for all scripts")
    parser.add_argument("--json", type=Path, default=harness.for_this_processor(RESULTS))
    arguments = parser.parse_args()
    for case in arguments.cases:
        measure(case, arguments.data, arguments.rounds, arguments.json)
    columns = "Script", "Rounds", *LAUNCHERS, "Speed", "Final metrics, without / with"
    print_markdown("Whole runs", columns, table_of(arguments.json))
    if rows := table_of(arguments.json, BF16):
        print_markdown("Whole runs in bf16", columns, rows)


if __name__ == "__main__":
    main()
