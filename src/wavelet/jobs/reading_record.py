"""Records how a model's training data was read, so that other data can be read in the same way.

A `FineTuning` holds a command's data options. Here ``settings`` are those of the training, and ``given`` are those of a
later command that evaluates the model or predicts with it.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from wavelet._utils.formats.versions import NewerFormatError, refuse_newer
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.image_files import ImageDecoding
from wavelet.jobs.data.names import normalize
from wavelet.jobs.data.values import warn_of_data
from wavelet.jobs.held_out import checksums_of_inputs
from wavelet.jobs.settings import FineTuning, TrainingData

READING_FILE = "wavelet_data.json"
READING_VERSION = 3
"""Version 1 lacks ``groups_copies``, whose default is right for it. Only version 3 has the option ``encoding``."""
_NUM_CHECKSUMS = 8192
"""This sample takes about 100 kB. Of a million training examples, it has eight of any thousand on average."""
_MIN_OVERLAP = 0.1
"""Many public test sets repeat a few training examples, which hardly changes a score."""
_OPTIONS_BY_ROLE = {
    "text": ("text", "prompt", "image", "text_column"),
    "pair": ("pair", "pair_column"),
    "label": ("label", "label_column"),
    "answer": ("answer", "answer_column"),
}
READING_OPTIONS = (
    *(name for names in _OPTIONS_BY_ROLE.values() for name in names),
    *("system", "reasoning_column", "ignore_column", "drop_rows", "rows_in", "paragraphs", "encoding"),
)
"""The fields of `FineTuning` that say how data is read."""


@dataclass(frozen=True)
class ReadingRecord:
    """How a model's training data was read and decoded. For a model without one, give the first three arguments.

    Args:
        task: ``"classification"``, ``"regression"`` or ``"lm"``.
        classes: The model's classes, in the order of its outputs.
        decoding: How images become pixels, or None for a model that takes texts.
        form: The `Examples.form` of the training data, or None if that is not known.
        class_names: The names that the training files stored for their class numbers.
        options: The `READING_OPTIONS` that were given.
        columns: The column or template that had each role, whether it was named or recognized.
        has_whole_files: Whether each text was a file in the folder of its class.
        max_length: The number of tokens at which texts were truncated.
        fingerprint: The `TrainingData.fingerprint` of the run.
        has_validation: Whether the run had validation data. Otherwise it held out a part of its examples.
        batch_size: The number of examples in a batch of the run.
        checksums: The smallest checksums of the inputs in the run's ``--data``, which are a random sample of them.
        groups_copies: Whether the held-out part had all copies of an input or none.
    """

    task: str
    classes: list[str] = field(default_factory=list)
    decoding: ImageDecoding | None = None
    form: str | None = None
    class_names: list[str] = field(default_factory=list)
    options: dict[str, Any] = field(default_factory=dict)
    columns: dict[str, str] = field(default_factory=dict)
    has_whole_files: bool = False
    max_length: int | None = None
    fingerprint: str | None = None
    has_validation: bool = False
    batch_size: int | None = None
    checksums: list[int] = field(default_factory=list)
    groups_copies: bool = False

    @classmethod
    def of(cls, data: TrainingData, settings: FineTuning, max_length: int | None = None) -> ReadingRecord:
        """Return the record of the data that `settings` has read."""
        examples = data.examples
        return cls(
            examples.task,
            examples.classes,
            examples.decoding if examples.are_images else None,
            form=examples.form,
            class_names=list(examples.class_names),
            options={name: value for name in READING_OPTIONS if (value := getattr(settings, name))},
            columns={role: str(name) for role, name in examples.columns._asdict().items() if name},
            has_whole_files=examples.are_whole_files,
            max_length=max_length,
            fingerprint=data.fingerprint(),
            has_validation=data.validation is not None,
            checksums=sorted(set(checksums_of_inputs(examples)))[:_NUM_CHECKSUMS],
            groups_copies=data.rules.groups_copies,
        )

    @classmethod
    def load(cls, folder: str | Path) -> ReadingRecord | None:
        """Return the record in a model's folder, or None if it has none.

        Raises:
            ValueError: The record is damaged, or a newer Wavelet wrote it.
        """
        path = Path(folder, READING_FILE)
        if not path.is_file():
            return None
        try:
            fields = json.loads(path.read_bytes())
            refuse_newer(str(path), fields.pop("format_version"), READING_VERSION)
            decoding = fields.pop("decoding")
            record = cls(**fields, decoding=ImageDecoding(**decoding) if decoding else None)
            FineTuning(task=record.task, **record.options)  # This validates the options.
        except NewerFormatError:
            raise
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            raise ValueError(
                f"{path} cannot be read ({error!r}): restore it, or remove it and name the columns with options."
            ) from error
        return record

    def as_json(self) -> dict[str, Any]:
        """Return the fields that `save` writes."""
        decoding = self.decoding._asdict() if self.decoding else None
        return {"format_version": READING_VERSION, **asdict(self), "decoding": decoding}

    def save(self, folder: Path) -> None:
        """Write the record into a model's folder."""
        (folder / READING_FILE).write_text(json.dumps(self.as_json(), indent=1) + "\n", encoding="utf-8")

    def is_training_data(self, examples: Examples) -> bool:
        """Whether these are the examples of the run's ``--data``, including any part that it held out."""
        return self.fingerprint == TrainingData(examples, examples if self.has_validation else None).fingerprint()

    def overlaps(self, examples: Examples) -> bool:
        """Estimate whether a considerable part of these examples was in the run's ``--data``."""
        rows = checksums_of_inputs(examples)
        if len(self.checksums) == _NUM_CHECKSUMS:  # of any row with a larger checksum, nothing is known
            largest_known = max(self.checksums)
            rows = [checksum for checksum in rows if checksum <= largest_known]
        return are_many_among(rows, self.checksums)

    def applied_to(self, given: FineTuning) -> FineTuning:
        """Return `given` with the recorded options, except where it has its own for the same purpose."""
        options = dict(self.options)
        if "encoding" in options and given.encoding is None:
            warn_of_data(f"A file that is not UTF-8 is read as {options['encoding']}, unless you give --encoding.")
        own_roles = roles_named_by(given)
        for role, names in _OPTIONS_BY_ROLE.items():
            if role in own_roles:
                options = {name: value for name, value in options.items() if name not in names}
            elif own_roles and role in self.columns and not options.keys() & set(names) and not self.decoding:
                options[f"{role}_column"] = self.columns[role]  # Beside a named text, no pair would be recognized.
        used = {normalize(name.strip("{}")) for name in own_roles.values()}
        options["ignore_column"] = [name for name in options.get("ignore_column", ()) if normalize(name) not in used]
        return replace(given, **{name: value for name, value in options.items() if getattr(given, name) is None})


def are_many_among(scored: Sequence[int], trained: Iterable[int]) -> bool:
    """Whether a considerable part of the scored rows has the checksum of a trained one. Each copy counts."""
    known = set(trained)
    return sum(checksum in known for checksum in scored) > _MIN_OVERLAP * len(scored)


def roles_named_by(settings: FineTuning) -> dict[str, str]:
    """Return the column or template of each role that has an option in `settings`."""
    return {
        role: value for role, names in _OPTIONS_BY_ROLE.items() for name in names if (value := getattr(settings, name))
    }
