"""Times whole scripts from the start of the process to its exit, as ``python SCRIPT`` and as ``wavelet run SCRIPT``.

python benchmarks/speed/whole_runs/run.py DATA [--cases classifier resnet] [--rounds 3]

The scripts in scripts/ know nothing of Wavelet. Each takes about five minutes without it.
"""

from __future__ import annotations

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

from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups, take_turns

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

PLAIN, WAVELET = "python", "wavelet run"
LAUNCHERS = {PLAIN: [sys.executable], WAVELET: [sys.executable, "-m", "wavelet", "run"]}
MODELS = {
    "classifier": "sentence-transformers/all-MiniLM-L6-v2",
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
        command = [*LAUNCHERS[system], str(script), data, output]
        started = time.perf_counter()
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if process.returncode:
            raise SystemExit(f"{process.stderr}\n{system} {script.name} has failed.")
        metrics = json.loads(Path(output, "metrics.json").read_text())
    summary = [line for line in process.stderr.splitlines() if "Wavelet: optimized" in line or "ran plainly" in line]
    print(f"{system} {script.name}: {seconds:.0f} s, {metrics}", *summary, sep="\n", file=sys.stderr, flush=True)
    return {"seconds": seconds, "metrics": metrics, "summary": summary}


def measure(case: str, data: str, rounds: int) -> None:
    snapshot_download(MODELS[case], allow_patterns=["*.json", "*.txt", "*.safetensors"])
    take_turns(
        LAUNCHERS,
        rounds,
        lambda system, _: run_once(case, system, data),
        after_round=lambda runs: harness.store_case(RESULTS, case, {"runs": runs}),
    )


def table_of(path: Path) -> list[list[str]]:
    rows, medians = [], []
    for case, result in harness.read_cases(path).items():
        runs = result["runs"]
        seconds = {system: [run["seconds"] for run in runs[system]] for system in LAUNCHERS}
        speeds = speedups(seconds[WAVELET], over=seconds[PLAIN])
        medians.append(statistics.median(speeds))
        plain, ours = (runs[system][-1]["metrics"] for system in LAUNCHERS)
        metrics = ", ".join(f"{name} {plain[name]:.3f} / {ours[name]:.3f}" for name in plain)
        times = (f"{statistics.median(seconds[system]):.0f} s" for system in LAUNCHERS)
        rows.append([f"`{case}`", str(len(speeds)), *times, spread(speeds), metrics])
    rows.append(["Geometric mean", "", "", "", f"{statistics.geometric_mean(medians):.2f}", ""])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--cases", nargs="*", choices=MODELS, default=list(MODELS))
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    for case in arguments.cases:
        measure(case, arguments.data, arguments.rounds)
    columns = "Script", "Rounds", *LAUNCHERS, "Speed", "Final metrics, without / with"
    print_markdown("Whole runs", columns, table_of(RESULTS))


if __name__ == "__main__":
    main()
