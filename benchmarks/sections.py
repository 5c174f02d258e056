"""Runs the manual's benchmarks one after the other, and skips those that have finished before.

python benchmarks/sections.py DATA [text images-small] [--again]

A name selects that section and all that begin with it and a hyphen. Without DATA, the script lists the sections.
A section has finished when its output is in build/bench/NAME.log.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LOGS = ROOT / "build" / "bench"

_TEXT = "benchmarks/speed/text/run.py DATA --cases"
_IMAGES = "benchmarks/speed/images/run.py --cases"
_GPU = (
    "benchmarks/speed/gpu/run.py --first-steps 300 "
    "--systems tuned written compiled compiled-graphs liger wavelet wavelet-fused --jobs"
)
_WAYS_IN = "benchmarks/speed/ways_in/run.py DATA --cases"
_SLOW_NETWORKS = "benchmarks/multi_rank/slow_networks/run.py DATA --cases"
_PAPER = "-m wavelet bench --paper"
_TWO_HOSTS = "benchmarks/papers/two_hosts/run.py DATA"
_RELATED = "benchmarks/papers/related/run.py DATA --cases"
SECTIONS = {
    "text-classifiers": f"{_TEXT} minilm multilingual distilbert distilbert-unpadded",
    "text-objectives": f"{_TEXT} masked contrastive",
    "text-distilgpt2": f"{_TEXT} distilgpt2 completion",
    "text-lora": f"{_TEXT} lora preference",
    "text-large-lora": f"{_TEXT} lora-0.5b",
    "text-long-encoders": f"{_TEXT} documents retrieval",
    "text-long-decoders": f"{_TEXT} document-lm chat",
    "images-jobs": f"{_IMAGES} resnet18 resnet50 vgg16-bn mobilenet unet dinov2",
    "images-small": f"{_IMAGES} two-convolutions four-convolutions resnet18-frozen --rounds 12",
    "images-light": f"{_IMAGES} mobilenet-v3 efficientnet yolo",
    "images-ingredients": "benchmarks/speed/images/ingredients.py",
    "gpu-bert": f"{_GPU} bert-short bert-long resnet-50",
    "gpu-lora": f"{_GPU} lora-135m lora-1b",
    "gpu-large-lora": "benchmarks/speed/gpu/run.py --first-steps 300 --jobs lora-8b",
    "overhead": "benchmarks/overhead/optimize/run.py DATA",
    "release-steps": "benchmarks/overhead/release/run.py DATA",
    "release-starts": "benchmarks/overhead/release/run.py DATA --starts 4",
    "reading": "benchmarks/overhead/reading/run.py",
    "public_scripts": "benchmarks/speed/public_scripts/run.py DATA",
    "ways_in-evaluator": f"{_WAYS_IN} evaluator --rounds 45",  # its tiny input is within noise of the plain loop
    "ways_in-others": f"{_WAYS_IN} optimize run engine trainer lightning train evaluate predict",
    **{
        f"whole_runs-{case}": f"benchmarks/speed/whole_runs/run.py DATA --cases {case}"
        for case in ("classifier", "own_loop", "embeddings", "sft", "resnet")
    },
    **{f"accuracy-{case}": f"benchmarks/speed/accuracy/run.py DATA --cases {case}" for case in ("text", "images")},
    "budgets": "benchmarks/memory/budgets/run.py DATA --cases distilbert",
    "contrastive": "benchmarks/memory/contrastive/run.py DATA --cases cached",
    "sharded_budget": "benchmarks/multi_rank/sharded_budget/run.py DATA --rounds 2",
    "slow_networks-gradients": f"{_SLOW_NETWORKS} ddp all-reduce",
    "slow_networks-averages": f"{_SLOW_NETWORKS} local-sgd dream-ddp diloco bmuf biased easgd",
    "slow_networks-peers": f"{_SLOW_NETWORKS} gossip private server parzen",
    "slow_networks-sgd": f"{_SLOW_NETWORKS} ddp-sgd celgc ssd-sgd",
    "slow_networks-variants": f"{_SLOW_NETWORKS} powersgd int4 sparse diloco-stream easgd-async",
    "paper-data": f"{_PAPER} --experiment data --json benchmarks/papers/paper/data_parallel.json --force",
    "paper-model": f"{_PAPER} --experiment model --json benchmarks/papers/paper/results.json --force",
    "waves": "benchmarks/multi_rank/waves/run.py DATA",
    "rule": "benchmarks/multi_rank/waves/run.py DATA --rule --cases own_loop",
    "two_hosts-all": f"{_TWO_HOSTS} --rounds 3 --unlimited-rounds 0",
    # Three rounds are too noisy to compare the waves on a fast link, where they differ little.
    "two_hosts-variants": (
        f"{_TWO_HOSTS} --rounds 8 --models resnet-50 minilm --systems default exact neighbour hook "
        "--json benchmarks/papers/two_hosts/variants.json"
    ),
    "two_hosts-simulated": "benchmarks/papers/two_hosts/simulate.py",
    "valley": "benchmarks/papers/valley/run.py DATA",
    "related-timed": f"{_RELATED} gossip biased osdp",
    "related-counted": f"{_RELATED} private ssd-sgd",
    "related-epoch": f"{_RELATED} epoch",
    "failures-sudden": (
        "benchmarks/multi_rank/failures/run.py --cases kill kill-first forward backward memory disk interrupt"
    ),
    "failures-silent": "benchmarks/multi_rank/failures/run.py --cases stop cut",
    "asynchronous-paired": "benchmarks/papers/asynchronous/run.py DATA",
    "asynchronous-losses": (
        "-m wavelet bench minilm --data DATA --rows default --update predicted --update neighbour --update delayed "
        "--batch-size 8 --learning-rate 2e-4 --steps 58 --rounds 1 "
        "--json benchmarks/papers/asynchronous/results.json --force"
    ),
}
"""Python's arguments for each section. benchmarks/README.md names those that take over ten minutes on two cores."""
NEEDED_PACKAGES = dict.fromkeys(("paper-data", "paper-model", "two_hosts-all"), "torchvision")
NEEDED_PACKAGES["public_scripts"] = "timm"
NEEDED_PACKAGES["images-light"] = "ultralytics"  # which needs torchvision
"""Without its package, such a section would leave out some models, and replace the stored result with a part of it."""


def select(names: Sequence[str]) -> list[str]:
    """Return the sections that ``names`` select, in that order, or without names all that need no GPU."""
    selected = []
    for name in names:
        matches = [section for section in SECTIONS if section == name or section.startswith(f"{name}-")]
        if not matches:
            raise SystemExit(f"There is no section {name}. Choose from {', '.join(SECTIONS)}.")
        selected += matches
    return selected or [section for section in SECTIONS if not section.startswith("gpu-")]


def log_of(section: str) -> Path:
    return LOGS / f"{section}.log"


def can_import(package: str, environment: Mapping[str, str]) -> bool:
    """Try the import in another process, since a package that was built for another torch is found, but raises."""
    command = [sys.executable, "-c", f"import {package}"]
    return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0


def run(section: str, data: Path) -> None:
    """Run a section and show its output. Write its log only if it succeeds."""
    arguments = [str(data) if word == "DATA" else word for word in SECTIONS[section].split()]
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    print(f"\n{section}: python {SECTIONS[section]}", flush=True)
    needed = NEEDED_PACKAGES.get(section)
    if needed and not can_import(needed, environment):
        print(f"{section} cannot run. Install the {needed} that matches this torch.", flush=True)
        return
    command, started, lines = [sys.executable, *arguments], time.monotonic(), []
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, encoding="utf-8") as process:
        for line in process.stdout:
            print(line, end="", flush=True)
            lines.append(line)
    outcome = "failed" if process.returncode else "finished"
    print(f"{section} {outcome} after {(time.monotonic() - started) / 60:.1f} minutes.", flush=True)
    if process.returncode == 0:
        log_of(section).write_text("".join(lines), encoding="utf-8")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", help="the folder that benchmarks/speed/text/README.md describes")
    parser.add_argument("sections", nargs="*")
    parser.add_argument("--again", action="store_true", help="forget that the selected sections have finished")
    given = parser.parse_args(arguments)
    sections = select(given.sections)
    if not given.data:
        for section in sections:
            print(f"{section:24} {'finished' if log_of(section).exists() else 'to do':8} python {SECTIONS[section]}")
        print("To run them, name the folder with the data: make bench-all DATA=DIR")
        return
    data = Path(given.data).expanduser().resolve()
    if not data.is_dir():
        parser.error(f"{given.data} is not a folder")
    LOGS.mkdir(parents=True, exist_ok=True)
    if given.again:
        for section in sections:
            log_of(section).unlink(missing_ok=True)
    for section in sections:
        if log_of(section).exists():
            print(f"{section} has finished before: see {log_of(section)}.", flush=True)
        else:
            run(section, data)
    if failed := [section for section in sections if not log_of(section).exists()]:
        raise SystemExit(f"These sections failed: {', '.join(failed)}.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit("Interrupted. The next run resumes with the section that did not finish.") from None
