"""The JSON of the commands whose values describe one machine, so that a release records only the keys."""

import json
import tempfile
from pathlib import Path
from unittest import mock

from tests.exchange import ranks
from tests.tools.bench.test_paper import MINIATURE, run_here
from tests.tools.cli.test_advise_ranks import JOB as JOB_OF_RANKS
from wavelet.tools.bench.paper import models
from wavelet.tools.cli import bench_paper
from wavelet.tools.cli.app import run

from . import fine_tuning
from .programs import CLUSTER, JOB, since

_BRIEFLY = ["--steps", "3", "--rounds", "1"]
_ONE_ALLOCATOR = ["--allocators", "glibc"]
COMMANDS = {
    "jobs": ["jobs"],
    "train-budget": ["train", JOB, "--steps", "12", "--budget", "1GiB", "--microbatches", "2"],
    "simulate-job": ["simulate", CLUSTER, JOB],
    "doctor": ["doctor"],
    "doctor-speed": ["doctor", "--speed", "--job", JOB],
    "advise": ["advise", JOB, "--seconds", "0.1"],
    "advise-ranks": ["advise", "--steps", "10"],
    "plan-ranks": ["plan", JOB, "--ranks", "4", "--budget", "1GiB"],
    "bench": ["bench", JOB, *_BRIEFLY, *_ONE_ALLOCATOR, "--against", "plain", "--update", "predicted", "--no-compile"],
    "bench-ranks": ["bench", JOB, *_BRIEFLY, *_ONE_ALLOCATOR, "--ranks", "2"],
    "bench-paired": ["bench", JOB, *_BRIEFLY, "--rows", "default"],
    "bench-paper": ["bench", "--paper", "miniature", "--rounds", "1"],
    "train-texts": ["train", "--steps", "12"],
    "train-images": ["train", "--steps", "12"],
    **{f"{command}-{kind}": [command] for command in ("evaluate", "predict") for kind in ("texts", "images")},
}
WITHOUT_JSON = {"run"}
RETIRED = {"audit", "auditing", "check_seconds", "check_seconds_per_step", "check_share", "num_checks"}
"""The keys that the changelog names as gone. They describe the checks of the default, which has none any more."""
_CLASSIFIERS = {"texts": fine_tuning.text_classifier, "images": fine_tuning.image_classifier}


def names(release):
    return [name for name in COMMANDS if release in since(_first_release_of(name))]


def _first_release_of(name):
    command, _, kind = name.partition("-")
    if kind not in _CLASSIFIERS:
        return "0.1.0.early"
    return "0.6.0" if command == "train" else "0.7.0"


def _classifier_arguments(command, kind, folder):
    """Return the model and the data for a command. Those other than ``train`` get a model that it has saved."""
    model, *data = _CLASSIFIERS[kind](folder)
    if command == "train":
        return [model, *data]
    assert run(["train", model, *data, "--steps", "2", "--output", f"{folder}/tuned"]) == 0
    return [f"{folder}/tuned", *data]


def keys(value, path=()):
    """Yield the path of each key. The items of a list share theirs."""
    yield path
    if isinstance(value, dict):
        for key, item in value.items():
            yield from keys(item, (*path, key))
    elif isinstance(value, list):
        for item in value:
            yield from keys(item, path)


def written_by(name):
    """Run one of the `COMMANDS`, and return the keys of its JSON file."""
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.dict(models.MODELS, miniature=MINIATURE),
        mock.patch.object(bench_paper, "run_task", run_here),
        mock.patch("wavelet.tools.cli.doctor._NUM_ROUNDS", 1),
    ):
        command, _, kind = name.partition("-")
        flag, file_name = ("--output", "rows.jsonl") if command == "predict" else ("--json", "result.json")
        file = Path(folder, file_name)
        arguments = [*COMMANDS[name], flag, str(file)]
        if kind in _CLASSIFIERS:
            arguments += _classifier_arguments(command, kind, Path(folder))
        if name == "advise-ranks":
            job = Path(folder, "job.py")
            job.write_text(JOB_OF_RANKS)
            ranks.command(*arguments, job)
        else:
            assert run(arguments) == 0
        text = file.read_text("utf-8")
        written = list(map(json.loads, text.splitlines())) if file.suffix == ".jsonl" else json.loads(text)
        return sorted({"/".join(path) for path in keys(written)})
