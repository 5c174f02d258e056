"""The named jobs on pretrained models: eleven for the benchmark, four on long texts, and one for the demo."""

from __future__ import annotations

import ast
import sysconfig
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from wavelet.jobs.batches import RandomBatches
from wavelet.jobs.datafile import Examples
from wavelet.jobs.job import Job
from wavelet.jobs.long_texts import chat_job, document_lm_job, documents_job, retrieval_job
from wavelet.jobs.objectives import contrastive_job, masked_job, preference_job
from wavelet.jobs.pretrained import FineTuning, PretrainedJob, adamw, classification_loss, load_model, text_job

_BANKING, _GSM8K = "banking77-train.csv", "gsm8k-test.jsonl"
_ORIGINS = {
    _BANKING: "banking_data/train.csv of github.com/PolyAI-LDN/task-specific-datasets",
    _GSM8K: "grade_school_math/data/test.jsonl of github.com/openai/grade-school-math",
}
_MINILM, _DISTILBERT = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilbert-base-uncased"
_PACKAGES = ("asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "urllib", "xml")
_DEFAULTS = FineTuning()


@dataclass(frozen=True)
class Entry:
    """A named job. `steps` is the number of batches in a benchmark round, enough for a second or more on two cores."""

    what: str
    model: str
    file: str | None = None
    settings: FineTuning = _DEFAULTS
    steps: int = 1


DEMO = "minilm-docstrings"
JOBS = {
    "minilm": Entry("MiniLM on Banking77", _MINILM, _BANKING, steps=3),
    "distilbert": Entry("DistilBERT on Banking77", _DISTILBERT, _BANKING),
    "distilgpt2": Entry(
        "DistilGPT-2 on GSM8K questions", "distilbert/distilgpt2", _GSM8K, FineTuning(task="lm", text_column="question")
    ),
    "lora": Entry(
        "SmolLM2-135M with LoRA on GSM8K questions",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        _GSM8K,
        FineTuning(task="lm", text_column="question", lora=8),
    ),
    "resnet50": Entry("ResNet-50 on noise images of 128 pixels", "microsoft/resnet-50"),
    "dinov2": Entry("DINOv2-small on noise images of 112 pixels", "facebook/dinov2-small"),
    "distilbert-unpadded": Entry(
        "DistilBERT on Banking77 texts joined to 32 tokens", _DISTILBERT, _BANKING, FineTuning(max_length=32)
    ),
    "completion": Entry("DistilGPT-2 on GSM8K, with the loss on the answers", "distilbert/distilgpt2", _GSM8K),
    "masked": Entry(
        "DistilBERT on masked GSM8K questions", _DISTILBERT, _GSM8K, FineTuning(task="lm", text_column="question")
    ),
    "contrastive": Entry("MiniLM on pairs of Banking77 texts, with in-batch negatives", _MINILM, _BANKING, steps=2),
    "preference": Entry(
        "SmolLM2-135M with LoRA on GSM8K, with a preference loss",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        _GSM8K,
        FineTuning(lora=8),
    ),
    "documents": Entry("MiniLM classifies texts of up to 512 tokens", _MINILM, _GSM8K),
    "retrieval": Entry("MiniLM matches GSM8K questions with passages of up to 384 tokens", _MINILM, _GSM8K),
    "document-lm": Entry(
        "DistilGPT-2 on texts of up to 1,024 tokens", "distilbert/distilgpt2", _GSM8K, FineTuning(max_length=1024)
    ),
    "chat": Entry(
        "SmolLM2-135M with LoRA on chats of up to 1,024 tokens",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        _GSM8K,
        FineTuning(lora=8, max_length=1024),
    ),
    DEMO: Entry(
        "MiniLM on the standard library's docstrings",
        _MINILM,
        settings=FineTuning(learning_rate=2e-4, max_length=64),
        steps=5,
    ),
}
IN_MEAN = (
    *("minilm", "distilbert", "distilgpt2", "lora", "resnet50"),
    *("distilbert-unpadded", "masked", "contrastive", "preference"),
)
BENCHMARK = (*IN_MEAN, "completion", "dinov2")
LONG = ("documents", "retrieval", "document-lm", "chat")
SUITES = {"pretrained": BENCHMARK, "long": LONG}
"""The names that ``wavelet bench`` takes for several jobs."""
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
        ValueError: the file is not in `folder`; the message says where to get it.
    """
    file = JOBS[name].file
    if file is None:
        return None
    path = Path(folder or "", file).expanduser()
    if folder is None or not path.is_file():
        raise ValueError(f"The job {name} needs --data FOLDER with {file} in it, which is {_ORIGINS[file]}.")
    return path


def named_job(name: str, given: FineTuning | None, *, seed: int, batch_size: int | None) -> Job:
    """Build a job of `JOBS`. Settings in `given` override its own."""
    entry = JOBS[name]
    overrides = {key: value for key, value in asdict(given or _DEFAULTS).items() if value is not None}
    settings = replace(entry.settings, **overrides)
    if entry.file is None and settings.data and not Path(settings.data).expanduser().is_dir():
        raise ValueError(f"The job {name} has its own data: name a model, such as {_MINILM}, to train on yours.")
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
    return replace(text_job(entry.model, examples, settings, seed=seed, batch_size=batch_size), name=name)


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
