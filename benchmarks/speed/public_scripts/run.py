"""Checks the speed that ``wavelet compare`` reports for other projects' scripts against that of whole runs.

python benchmarks/speed/public_scripts/run.py DATA [--cases mnist sft] [--apart] [--json FILE]

Each script runs under the command with its defaults, and then for 100 steps each under python and under wavelet run.
DATA holds the clones that README.md lists.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from wavelet._utils.turns import speedup_of_medians
from wavelet.tools.bench.scripts import print_markdown
from wavelet.tools.compare.runs import ProbedRun, ScriptRun, run_both

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from speed.public_scripts.inputs import write_inputs

NUM_STEPS = 100
PLAIN, WAVELET = "python", "wavelet run"
RESULTS = Path(__file__).with_name("results.json")

_MINILM = "--model_name_or_path sentence-transformers/all-MiniLM-L6-v2"
_TRANSFORMERS = "DATA/transformers/examples/pytorch"
CASES = {
    "mnist": "DATA/examples/mnist/main.py",
    "vae": "DATA/examples/vae/main.py --batch-size 64",
    "dcgan": "DATA/examples/dcgan/main.py --dataset folder --dataroot photos/train --batchSize 10 --workers 0",
    "lstm": (
        "DATA/examples/word_language_model/main.py --data DATA/examples/word_language_model/data/wikitext-2 "
        "--batch_size 5 --use-optimizer --lr 0.001"
    ),
    "nanogpt": (
        "DATA/nanoGPT/train.py --dataset=characters --device=cpu --compile=False --eval_iters=1 --block_size=64 "
        "--batch_size=12 --n_layer=4 --n_head=4 --n_embd=128 --dropout=0.2 --gradient_accumulation_steps=1"
    ),
    "timm": (
        "DATA/pytorch-image-models/train.py --data-dir photos --model efficientnet_b0 --device cpu --img-size 96 "
        "--batch-size 16 --workers 1"
    ),
    "lightning": (
        "DATA/pytorch-lightning/examples/pytorch/domain_templates/imagenet.py fit --model.data_path photos "
        "--model.batch_size 2 --model.workers 0"
    ),
    "glue": (
        f"{_TRANSFORMERS}/text-classification/run_glue_no_trainer.py {_MINILM} --train_file intents.json "
        "--validation_file intents.json --per_device_train_batch_size 8"
    ),
    "swag": (
        f"{_TRANSFORMERS}/multiple-choice/run_swag.py {_MINILM} --train_file choices.json --do_train "
        "--per_device_train_batch_size 2 --output_dir output --use_cpu --report_to none"
    ),
    "sft": (
        "-m trl.scripts.sft --model_name_or_path distilbert/distilgpt2 --dataset_name completions --use_peft "
        "--per_device_train_batch_size 2 --output_dir output --use_cpu --bf16 false --report_to none"
    ),
    "cross-encoder": f"{Path(__file__).resolve().with_name('cross_encoder.py')} intents.json",
}


def reported_by_compare(script: list[str]) -> dict[str, Any]:
    command = [sys.executable, "-m", "wavelet", "compare", "--json", "result.json", "--force", *script]
    subprocess.run(command, stdout=sys.stderr, check=True)
    result = json.loads(Path("result.json").read_text(encoding="utf-8"))
    return {key: result[key] for key in ("speed", "speed_quartiles", "in_turns", "gradient")}


def run_alone(name: str, arguments: list[str]) -> ProbedRun | None:
    with contextlib.closing(ScriptRun(name, arguments, NUM_STEPS)) as run:
        return run.finish()


def measure(script: list[str], *, are_apart: bool) -> dict[str, Any]:
    result: dict[str, Any] = {"compare": reported_by_compare(script), "are_apart": are_apart}
    if are_apart:
        runs = run_alone(PLAIN, script), run_alone(WAVELET, ["-m", "wavelet", "run", *script])
    else:
        runs = run_both(script, [], NUM_STEPS)
    for name, run in zip((PLAIN, WAVELET), runs, strict=True):
        result[name] = [round(seconds, 4) for seconds in run.record.seconds]
    return result


def row_of(case: str, result: dict[str, Any]) -> list[str]:
    reported = result["compare"]["speed"]
    steps = speedup_of_medians(result[WAVELET], over=result[PLAIN])
    whole = sum(result[PLAIN]) / sum(result[WAVELET])
    return [f"`{case}`", f"{reported:.2f}", f"{steps:.2f}", f"{reported / steps - 1:+.0%}", f"{whole:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(CASES))
    parser.add_argument("--apart", action="store_true", help="do not let the whole runs take turns")
    parser.add_argument("--json", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    data, path = arguments.data.resolve(), arguments.json.resolve()
    with tempfile.TemporaryDirectory() as parent:
        folder = Path(parent, "work")
        write_inputs(data, folder)
        (folder / "configurator.py").symlink_to(data / "nanoGPT" / "configurator.py")  # read from the working folder
        with contextlib.chdir(folder):
            for case in arguments.cases:
                script = [word.replace("DATA", str(data)) for word in CASES[case].split()]
                harness.store_case(path, case, measure(script, are_apart=arguments.apart))
    rows = [row_of(case, result) for case, result in harness.read_cases(path).items()]
    columns = "Script", "`compare`", "Median steps", "Gap", f"{NUM_STEPS} steps with start-up"
    print_markdown("Speed over python", columns, rows)


if __name__ == "__main__":
    main()
