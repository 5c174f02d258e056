"""Builds the named jobs on pretrained models, which `wavelet.jobs.catalogue` lists."""

import ast
import sysconfig
from dataclasses import asdict, replace
from pathlib import Path

import torch
from torch import Tensor

from wavelet.jobs.batches import RandomBatches
from wavelet.jobs.catalogue import BANKING, BENCHMARK, DEMO, GSM8K, IN_MEAN, JOBS, LONG, MINILM, SUITES, Entry
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.job import Job
from wavelet.jobs.long_texts import chat_job, document_lm_job, documents_job, retrieval_job
from wavelet.jobs.objectives import contrastive_job, masked_job, preference_job
from wavelet.jobs.pretrained import PretrainedJob, adamw, classification_loss, load_model, text_job
from wavelet.jobs.settings import FineTuning

__all__ = ["BENCHMARK", "DEMO", "IN_MEAN", "JOBS", "LONG", "SUITES", "Entry", "data_file", "docstrings", "named_job"]

_ORIGINS = {
    BANKING: "banking_data/train.csv of github.com/PolyAI-LDN/task-specific-datasets",
    GSM8K: "grade_school_math/data/test.jsonl of github.com/openai/grade-school-math",
}
_PACKAGES = ("asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "urllib", "xml")
_PIXELS = {"resnet50": 128, "dinov2": 112}
_OBJECTIVES = {
    "masked": masked_job,
    "contrastive": contrastive_job,
    "preference": preference_job,
    "documents": documents_job,
    "retrieval": retrieval_job,
    "document-lm": document_lm_job,
    "chat": chat_job,
}


def data_file(name: str, folder: str | None) -> Path | None:
    """The data file of a named job, or None if it needs none.

    Raises:
        ValueError: The file is not in `folder`; the message says where to get it.
    """
    file = JOBS[name].file
    if file is None:
        return None
    path = Path(folder or "", file).expanduser()
    if folder is None or not path.is_file():
        raise ValueError(f"The job {name} needs --data FOLDER with {file} in it, which is {_ORIGINS[file]}.")
    return path


def named_job(name: str, given: FineTuning | None, *, seed: int, batch_size: int | None) -> Job:
    """Build a job of `JOBS`. The settings in `given` override the job's defaults.

    Args:
        name: The name of a preset of a model and its data, such as ``minilm``.
        given: The user's fine-tuning options, or None. Here ``given.data`` is the folder with the job's data file.
    """
    entry = JOBS[name]
    overrides = {key: value for key, value in asdict(given or FineTuning()).items() if value is not None}
    settings = replace(entry.settings, **overrides)
    if entry.file is None and settings.data and not Path(settings.data).expanduser().is_dir():
        raise ValueError(f"The job {name} has its own data: name a model, such as {MINILM}, to train on yours.")
    if name in (*_PIXELS, *_OBJECTIVES) and (unused := overrides.keys() - {"data", "learning_rate"}):
        raise ValueError(f"The job {name} does not take --{min(unused).replace('_', '-')}: leave it out.")
    if name in _PIXELS:
        return replace(_image_job(entry.model, _PIXELS[name], settings, seed, batch_size or 16), name=name)
    path = data_file(name, settings.data)
    examples = settings.read(path) if path else docstrings()
    if name in _OBJECTIVES:
        return replace(_OBJECTIVES[name](entry.model, examples, settings, seed, batch_size), name=name)
    if name == "distilbert-unpadded":
        assert settings.max_length is not None
        examples = _joined(examples, settings.max_length)
    job = text_job(entry.model, examples, settings, seed=seed, batch_size=batch_size)
    return replace(job, name=name, default_rates=None)  # a benchmark job trains alike in every command


def docstrings() -> Examples:
    """The first paragraphs of the docstrings in nine standard packages, each labelled with its package."""
    root = Path(sysconfig.get_paths()["stdlib"])
    found: dict[str, str] = {}
    for package in _PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            if "test" in path.relative_to(root).parts:
                continue
            for node in ast.walk(ast.parse(path.read_bytes())):
                documented = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
                if documented and (text := ast.get_docstring(node)):  # type: ignore[arg-type]
                    found.setdefault(" ".join(text.partition("\n\n")[0].split()), package)
    if not found:
        raise ValueError(f"There are no Python sources in {root}: use a Python that comes with its sources.")
    return Examples(list(found), list(found.values()))


def _joined(examples: Examples, length: int) -> Examples:
    """Continue each text with the following ones up to `length` words, so that truncation leaves no padding."""
    texts = examples.texts
    joined = (" ".join(texts[(start + step) % len(texts)] for step in range(length)) for start in range(len(texts)))
    return Examples([" ".join(text.split()[:length]) for text in joined], examples.labels)


def _image_job(source: str, pixels: int, settings: FineTuning, seed: int, batch_size: int) -> PretrainedJob:
    def noise(indexes: Tensor) -> dict[str, Tensor]:
        return {"pixel_values": torch.randn(len(indexes), 3, pixels, pixels), "labels": indexes}

    model = load_model("AutoModelForImageClassification", source, seed, num_labels=1000)
    loader = RandomBatches(1000, batch_size, noise)
    return PretrainedJob(model, adamw(model, settings), classification_loss, loader, clip_grad_norm=1.0, seed=seed)
