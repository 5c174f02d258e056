"""Times unedited DDP scripts on two hosts: with ``python``, with ``wavelet run``, and with ``wavelet run --waves``.

    python benchmarks/multi_rank/waves/run.py DATA [--cases own_loop] [--rounds 3] [--json FILE] [--rule]

With ``--rule``, it times ``--update neighbour`` in the place of ``python``, and stores that in ``rule.json``.

Each round first times ``wavelet run`` over an unlimited link, since the speed of shared cores drifts. It then shapes
the link so that the whole gradient takes as long as that step. Without DATA it prints the stored results.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download

from wavelet._utils.turns import speedups, take_turns
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from helpers import harness

PLAIN, WAVELET, WAVES, RULE = "python", "wavelet run", "--waves", "--update neighbour"
LAUNCHERS = {PLAIN: [], WAVELET: ["-m", "wavelet", "run"]}
LAUNCHERS |= {flags: [*LAUNCHERS[WAVELET], *flags.split()] for flags in (WAVES, RULE)}
EXACT, WITH_RULE = (PLAIN, WAVELET, WAVES), (WAVELET, WAVES, RULE)
"""The systems of each table. The last is compared with the others."""
CASES = {
    "own_loop": ("ResNet-50, own loop", "microsoft/resnet-50"),
    "in_lightning": ("ResNet-50, Lightning", "microsoft/resnet-50"),
    "in_trainer": ("MiniLM, Trainer", "sentence-transformers/all-MiniLM-L6-v2"),
}
"""The title of each script, and its model, which is downloaded first because a simulated host reaches no hub."""
RESULTS = Path(__file__).with_name("results.json")


def run_once(case: str, system: str, data: str, rate: int | None) -> dict[str, Any]:
    script = Path(__file__).with_name("scripts") / f"{case}.py"
    link = [] if rate is None else ["--rate", f"{rate}bit"]
    hosts = [sys.executable, str(Path(harness.__file__).with_name("hosts.py")), *link, "--"]
    environment = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    with tempfile.TemporaryDirectory() as output:
        command = [*hosts, *LAUNCHERS[system], str(script), data, output]
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if process.returncode:
            raise SystemExit(f"{process.stderr}\n{system} {script.name} has failed.")
        figures = json.loads(Path(output, "figures.json").read_text())
    summary = [line for line in process.stderr.splitlines() if line.startswith(("Waves", "Wavelet:", "Update"))]
    print(f"{system} {script.name}: {figures}", *summary, sep="\n", file=sys.stderr, flush=True)
    return {**figures, "summary": summary}


def measure(case: str, systems: tuple[str, ...], data: str, rounds: int, path: Path) -> None:
    snapshot_download(CASES[case][1], allow_patterns=["*.json", "*.txt", "*.safetensors"])
    rates: list[int] = []

    def turn(system: str, number: int) -> dict[str, Any]:
        if number == len(rates):
            unlimited = run_once(case, WAVELET, data, None)
            rates.append(round(8 * unlimited["gradient_bytes"] / unlimited["seconds"]))
        return run_once(case, system, data, rates[number])

    def store(runs: dict[str, Any]) -> None:
        harness.store_case(path, case, {"bits_per_second": rates, "runs": runs})

    take_turns(systems, rounds, turn, after_round=store)


def columns_of(systems: tuple[str, str, str]) -> list[str]:
    first, second, ours = (f"`{system}`" for system in systems)
    speeds = f"Seconds per step: {first}, {second}, {ours}", f"{ours} over {second}", f"{ours} over {first}"
    return ["Script", "Link, Mbit/s", *speeds, "Bytes, of DDP's", f"Loss: {first}, {ours}"]


def table_of(path: Path, systems: tuple[str, str, str] = EXACT) -> list[list[str]]:
    rows, (first, second, ours) = [], systems
    for case, result in harness.read_cases(path).items():
        runs = result["runs"]
        seconds = {system: [run["seconds"] for run in runs[system]] for system in systems}
        sent = {system: statistics.median(run["sent_bytes"] for run in runs[system]) for system in systems}
        rows.append(
            [
                CASES[case][0],
                f"{statistics.median(result['bits_per_second']) / 1e6:,.0f}",
                ", ".join(f"{statistics.median(seconds[system]):.2f}" for system in systems),
                *(spread(speedups(seconds[ours], over=seconds[other])) for other in (second, first)),
                f"{sent[ours] / sent[first]:.2f}",
                ", ".join(f"{runs[system][-1]['loss']:.3f}" for system in (first, ours)),
            ]
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?")
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rule", action="store_true")
    arguments = parser.parse_args()
    systems = WITH_RULE if arguments.rule else EXACT
    path = arguments.json or (RESULTS.with_name("rule.json") if arguments.rule else RESULTS)
    for case in arguments.cases if arguments.data else ():
        measure(case, systems, arguments.data, arguments.rounds, path)
    print_markdown("Unedited scripts on two hosts", columns_of(systems), table_of(path, systems))


if __name__ == "__main__":
    main()
