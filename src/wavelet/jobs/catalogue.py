"""Lists the built-in jobs, and tells their names from those of files and models. It does not import torch.

A *built-in job* trains a small model from scratch, and `names` lists those jobs. A *named job* is a preset in `JOBS`
that fine-tunes a pretrained model. ``spec`` is the job as the user wrote it on the command line, and ``settings`` holds
``--data`` and the other fine-tuning options.
"""

from dataclasses import dataclass
from pathlib import Path

from wavelet.jobs.settings import FineTuning

BANKING, GSM8K = "banking77-train.csv", "gsm8k-test.jsonl"
MINILM, _DISTILBERT = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilbert-base-uncased"
_DEFAULTS = FineTuning()
_DESCRIPTIONS = {
    "char-lstm": "two-layer LSTM on the characters of Python's standard library",
    "char-gpt": "small transformer with dropout on the characters of Python's standard library",
    "digits-cnn": "residual convolutions with BatchNorm on scikit-learn's handwritten digits",
    "digits-mobile": "depthwise convolutions with BatchNorm on scikit-learn's handwritten digits",
    "mlp-small-ops": "deep perceptron of many tiny operators, bound by the interpreter: the hard case",
}


def names() -> tuple[str, ...]:
    """The names of the built-in jobs."""
    return tuple(_DESCRIPTIONS)


def describe(name: str) -> str:
    """Return a one-line description of a built-in job's model and data."""
    return _DESCRIPTIONS[name]


@dataclass(frozen=True)
class Entry:
    """A named job on a pretrained model. `what` describes the job, and `file` is the name of its data file.

    `steps` is the number of batches in a benchmark round, enough for a second or more on two cores.
    """

    what: str
    model: str
    file: str | None = None
    settings: FineTuning = _DEFAULTS
    steps: int = 1


DEMO = "minilm-docstrings"
JOBS = {
    "minilm": Entry("MiniLM on Banking77", MINILM, BANKING, steps=3),
    "distilbert": Entry("DistilBERT on Banking77", _DISTILBERT, BANKING),
    "multilingual": Entry(
        "Multilingual MiniLM, with 250,037 tokens in its vocabulary, on Banking77",
        "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
        BANKING,
        steps=2,
    ),
    "distilgpt2": Entry(
        "DistilGPT-2 on GSM8K questions", "distilbert/distilgpt2", GSM8K, FineTuning(task="lm", text_column="question")
    ),
    "lora": Entry(
        "SmolLM2-135M with LoRA on GSM8K questions",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        GSM8K,
        FineTuning(task="lm", text_column="question", lora=8),
    ),
    "resnet50": Entry("ResNet-50 on noise images of 128 pixels", "microsoft/resnet-50"),
    "dinov2": Entry("DINOv2-small on noise images of 112 pixels", "facebook/dinov2-small"),
    "distilbert-unpadded": Entry(
        "DistilBERT on Banking77 texts joined to 32 tokens", _DISTILBERT, BANKING, FineTuning(max_length=32)
    ),
    "completion": Entry("DistilGPT-2 on GSM8K, with the loss on the answers", "distilbert/distilgpt2", GSM8K),
    "masked": Entry(
        "DistilBERT on masked GSM8K questions", _DISTILBERT, GSM8K, FineTuning(task="lm", text_column="question")
    ),
    "contrastive": Entry("MiniLM on pairs of Banking77 texts, with in-batch negatives", MINILM, BANKING, steps=2),
    "preference": Entry(
        "SmolLM2-135M with LoRA on GSM8K, with a preference loss",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        GSM8K,
        FineTuning(lora=8),
    ),
    "documents": Entry("MiniLM classifies texts of up to 512 tokens", MINILM, GSM8K),
    "retrieval": Entry("MiniLM matches GSM8K questions with passages of up to 384 tokens", MINILM, GSM8K),
    "document-lm": Entry(
        "DistilGPT-2 on texts of up to 1,024 tokens", "distilbert/distilgpt2", GSM8K, FineTuning(max_length=1024)
    ),
    "chat": Entry(
        "SmolLM2-135M with LoRA on chats of up to 1,024 tokens",
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        GSM8K,
        FineTuning(lora=8, max_length=1024),
    ),
    DEMO: Entry(
        "MiniLM on the standard library's docstrings",
        MINILM,
        settings=FineTuning(learning_rate=2e-4, max_length=64),
        steps=5,
    ),
}
# The jobs that count in a benchmark's mean speed-up.
IN_MEAN = (
    *("minilm", "distilbert", "distilgpt2", "lora", "resnet50"),
    *("distilbert-unpadded", "masked", "contrastive", "preference"),
)
BENCHMARK = (*IN_MEAN, "completion", "dinov2")
LONG = ("documents", "retrieval", "document-lm", "chat")
SUITES = {"pretrained": BENCHMARK, "long": LONG}
"""Named groups of jobs for ``wavelet bench``."""


def is_named_job(spec: str, settings: FineTuning | None) -> bool:
    """Whether `spec` means one of `JOBS`, and not the user's model in a folder of the same name."""
    return spec in JOBS and not (settings and Path(spec).is_dir() and Path(settings.data or "").is_file())


def is_model(spec: str, settings: FineTuning | None) -> bool:
    """Whether `spec` means a Hugging Face model, which is to train on the data in `settings`."""
    has_own_data = spec in names() or spec.endswith(".py") or ".py:" in spec or is_named_job(spec, settings)
    return settings is not None and settings.data is not None and not has_own_data
