"""The profile of a training step: the memory of each block of the model, and its time for each number of waves."""

import dataclasses
import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils.formats.versions import NewerFormatError, upgrade_document, versioned
from wavelet._utils.text.tables import Table, as_text, significant
from wavelet.batch.shapes import Shapes
from wavelet.budget.recorders import BlockBytes, BlockSeconds


@contextmanager
def reading(fields: object, what: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON ``fields`` of the class named ``what``, and turn errors in reading them into a clear ValueError.

    Raises:
        ValueError: The fields are not a mapping, or not a result of ``to_json``.
    """
    if not isinstance(fields, Mapping):
        kind = "text: json.loads() makes a mapping of it" if isinstance(fields, str) else f"a {type(fields).__name__}"
        raise ValueError(f"{what}.from_json() takes the mapping that to_json() gave, and was given {kind}.")
    try:
        yield upgrade_document(fields, what)
    except NewerFormatError:
        raise
    except KeyError as error:
        raise ValueError(f"this is no {what} of this version of wavelet: {error.args[0]!r} is missing.") from error
    except (TypeError, AttributeError, ValueError, IndexError) as error:
        raise ValueError(f"this is no {what} that to_json() gave: {_reason(error)}.") from error


def check_numbers(names: Mapping[str, object], *, least: float = 0) -> None:
    """Raise a ValueError that names the first value that is not a finite number of at least ``least``."""
    for name, value in names.items():
        good = isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)
        if not good or value < least:  # type: ignore[operator]
            raise ValueError(f"{name!r} is {value!r}")


def _reason(error: Exception) -> str:
    """Return the message of one of our own checks, or a generic one for Python's unhelpful conversion errors."""
    return str(error) if isinstance(error, ValueError) and str(error).startswith(("'", "its ")) else "a field is broken"


class Contention(NamedTuple):
    """The factor by which work slows down beside one other wave's work; each further wave adds as much again."""

    forward: float = 1.0
    backward: float = 1.0


NO_CONTENTION = Contention()


@dataclass(frozen=True)
class Timing:
    """The timing of one batch for a given number of waves.

    Args:
        threads: The number of intra-op threads per wave.
        seconds: The time of each block when no other wave runs.
        contention: The slowdown beside other waves that run without waiting.
        tight: The slowdown under the smallest budget, where waves hand memory to each other.
        between: The seconds that the caller's own code takes between two forwards.
    """

    threads: int
    seconds: BlockSeconds
    contention: Contention = NO_CONTENTION
    tight: Contention = NO_CONTENTION
    between: float = 0.0


class Smaller(NamedTuple):
    """The number of samples and the peak bytes of a second, smaller batch."""

    samples: int
    peak: int


@dataclass(frozen=True)
class Profile:
    """The memory and time of one forward and backward, block by block.

    Args:
        model: A fingerprint of the model's structure, which is used to reject plans for other models.
        device: ``cpu`` or ``cuda``.
        blocks: The name of the module whose call starts each block; None for the first, which starts with the forward.
        paths: The number of calls to each module, for each measured path through the model.
        bytes: The memory of each block.
        timings: The timing for each number of waves that was measured.
        samples: The number of samples in the profiled batch or microbatch.
        shapes: The tensor shapes of each measured batch. A batch that fits none of them needs a new measurement.
        batch_bytes: The size of the batch, if it is on the device before the step. ``bytes`` includes it.
        parameter_bytes: The size of one copy of the parameters.
        gradient_bytes: The size of one gradient for all trainable parameters.
        buffer_bytes: The size of all buffers.
        optimizer_bytes: The size of the optimizer's state.
        smaller: The memory of a smaller batch, if one was measured.
        library_bytes: The workspace that libraries keep for each thread that launches GPU kernels.
        exchange_bytes: The size of the communication buffers between updates; 0 on a single rank.
        shared_bytes: The size of the frozen parameters, which the waves of an asynchronous rule share.
    """

    model: str
    device: str
    blocks: tuple[str | None, ...]
    paths: tuple[Mapping[str, int], ...]
    bytes: BlockBytes
    timings: Mapping[int, Timing]
    samples: int
    shapes: tuple[Shapes, ...]
    batch_bytes: int
    parameter_bytes: int
    gradient_bytes: int
    buffer_bytes: int
    optimizer_bytes: int
    smaller: Smaller | None = None
    library_bytes: int = 0
    exchange_bytes: int = 0
    shared_bytes: int = 0

    @property
    def num_blocks(self) -> int:
        """The number of blocks."""
        return len(self.blocks)

    @property
    def peak(self) -> int:
        """The peak memory, in bytes, of the profiled batch running alone."""
        return max(*self.bytes.rising, *self.bytes.falling, self.bytes.turn)

    def timing(self, num_waves: int) -> Timing:
        """Return the timing for this number of waves, or for the nearest number that was measured."""
        return self.timings[min(self.timings, key=lambda measured: (abs(measured - num_waves), measured))]

    def to_json(self) -> dict[str, Any]:
        """Return JSON-serializable values for `from_json`."""
        most_calls = {name: max(counts.get(name, 0) for counts in self.paths) for path in self.paths for name in path}
        return versioned(dataclasses.asdict(self)) | {
            "calls": most_calls,  # Nothing here reads it, but a stored profile has it, and is written back whole.
            "timings": [{"waves": waves, **dataclasses.asdict(timing)} for waves, timing in self.timings.items()],
        }

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Profile:
        """Restore a profile from the result of `to_json`.

        Raises:
            ValueError: Fields are missing, unknown or invalid.
        """
        with reading(fields, "Profile") as values:
            values["blocks"] = tuple(values["blocks"])
            values["paths"] = tuple(map(dict, values["paths"]))
            rows = dict(values["bytes"])
            turn = rows.pop("turn")
            values["bytes"] = BlockBytes(**{name: tuple(row) for name, row in rows.items()}, turn=turn)
            values["timings"] = {entry["waves"]: _timing(entry) for entry in values["timings"]}
            values["shapes"] = tuple(tuple(map(tuple, shapes)) for shapes in values["shapes"])
            values["smaller"] = None if values["smaller"] is None else Smaller(*values["smaller"])
            loaded = cls(**values)
            loaded._check()
            return loaded

    def _check(self) -> None:
        """Raise a ValueError if a loaded profile is inconsistent, or has numbers that cannot have been measured."""
        rows = (self.bytes.saved, self.bytes.gradients, self.bytes.rising, self.bytes.falling)
        named = all(block is None or isinstance(block, str) for block in self.blocks)
        if not self.blocks or not named or any(len(row) != len(self.blocks) for row in rows):
            raise ValueError("its blocks and their bytes do not fit together")
        if not self.timings or any(len(row) != len(self.blocks) for row in _second_rows(self.timings)):
            raise ValueError("its timings do not fit its blocks")
        check_numbers({"samples": self.samples}, least=1)
        names = ("batch", "parameter", "shared", "gradient", "buffer", "optimizer", "library", "exchange")
        check_numbers({f"{name}_bytes": getattr(self, f"{name}_bytes") for name in names})
        for row in (*rows[1:], (self.bytes.turn,)):
            check_numbers({f"bytes of block {block}": value for block, value in enumerate(row, start=1)})
        for seconds in _second_rows(self.timings):
            check_numbers({f"seconds of block {block}": value for block, value in enumerate(seconds, start=1)})

    def __str__(self) -> str:
        """Format the table of blocks, followed by the costs of the update and the model's sizes."""
        return as_text(block_table(self)) + "\n".join(_about(self))


def _second_rows(timings: Mapping[int, Timing]) -> Iterator[tuple[float, ...]]:
    for timing in timings.values():
        yield from (timing.seconds.forward, timing.seconds.backward)


def _timing(entry: Mapping[str, Any]) -> Timing:
    seconds = entry["seconds"]
    measured = BlockSeconds(tuple(seconds["forward"]), tuple(seconds["backward"]), seconds["update"])
    free, tight = Contention(*entry["contention"]), Contention(*entry["tight"])
    return Timing(entry["threads"], measured, free, tight, entry["between"])


def model_print(model: nn.Module) -> str:
    """Return a hash of the model's module types and of its tensors' names, shapes and dtypes, but not their values."""
    tensors: Sequence[tuple[str, Tensor]] = [*model.named_parameters(), *model.named_buffers()]
    outline = [
        *(f"{name}: {type(module).__qualname__}" for name, module in model.named_modules()),
        *(f"{name}: {tuple(tensor.shape)} {tensor.dtype}" for name, tensor in tensors),
    ]
    return hashlib.sha256("\n".join(outline).encode()).hexdigest()[:16]


def block_table(profile: Profile) -> Table:
    """Return a table with one row per block, in forward order, and the times for the fewest measured waves."""
    timing = profile.timings[min(profile.timings)]
    blocks, threads = profile.num_blocks, timing.threads
    table = Table(
        f"{blocks} block{'s' * (blocks > 1)}, {profile.samples} samples, alone on {threads} thread"
        + "s" * (threads > 1),
        ("block", "starts at", "saved", "grads", "peak fwd", "peak bwd", "fwd", "bwd"),
        numbers=("saved", "grads", "peak fwd", "peak bwd", "fwd", "bwd"),
    )
    bytes_, seconds = profile.bytes, timing.seconds
    for index, name in enumerate(profile.blocks):
        table.row(
            str(index + 1),
            name or "the beginning",
            _mib(bytes_.saved[index]),
            _mib(bytes_.gradients[index]),
            _mib(bytes_.rising[index]),
            _mib(bytes_.falling[profile.num_blocks - 1 - index]),
            _ms(seconds.forward[index]),
            _ms(seconds.backward[index]),
        )
    table.section()
    totals = (sum(bytes_.saved), sum(bytes_.gradients), max(bytes_.rising), max(bytes_.falling))
    table.row("all", "", *map(_mib, totals), _ms(sum(seconds.forward)), _ms(sum(seconds.backward)))
    return table


def _about(profile: Profile) -> list[str]:
    update = min(profile.timings.items())[1].seconds.update
    lines = [
        "MiB and ms. Peaks count all step memory during the block's forward or backward.",
        f"The update, with communication, takes {_ms(update)} ms and holds up to {_mib(profile.bytes.turn)} MiB.",
        f"The model has {_mib(profile.parameter_bytes)} MiB of parameters, {_mib(profile.gradient_bytes)} of "
        f"gradients, {_mib(profile.optimizer_bytes)} of optimizer state.",
    ]
    for waves, timing in profile.timings.items():
        if waves > 1:
            up, down = timing.contention
            lines.append(f"With {waves} waves, forwards take {up:.2f} and backwards {down:.2f} times as long.")
    return lines


def _mib(count: int) -> str:
    return f"{count / 2**20:.2f}"


def _ms(seconds: float) -> str:
    return significant(seconds * 1e3, 3)
