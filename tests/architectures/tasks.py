"""The architectures of the installed transformers, and the tasks that each has a head for."""

from typing import Any

from transformers.models.auto import modeling_auto

TASKS = {  # An architecture's main task is the first of these for which it can be built.
    "speech-seq2seq": "SPEECH_SEQ_2_SEQ",
    "image-text": "IMAGE_TEXT_TO_TEXT",
    "seq2seq": "SEQ_TO_SEQ_CAUSAL_LM",
    "masked-lm": "MASKED_LM",
    "causal-lm": "CAUSAL_LM",
    "classification": "SEQUENCE_CLASSIFICATION",
    "token-classification": "TOKEN_CLASSIFICATION",
    "question-answering": "QUESTION_ANSWERING",
    "multiple-choice": "MULTIPLE_CHOICE",
    "two-tower": "ZERO_SHOT_IMAGE_CLASSIFICATION",
    "ctc": "CTC",
    "audio-classification": "AUDIO_CLASSIFICATION",
    "image-classification": "IMAGE_CLASSIFICATION",
}


def mapping(task: str) -> dict[str, Any]:
    """Return the name of the model class of each architecture that has this task."""
    return getattr(modeling_auto, f"MODEL_FOR_{TASKS[task]}_MAPPING_NAMES")


def tasks_of(name: str) -> list[str]:
    return [task for task in TASKS if name in mapping(task)]


def all_names() -> list[str]:
    return sorted({name for task in TASKS for name in mapping(task)})
