"""What an optimized model has saved so far, and what has caused its replays."""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from operator import add, sub
from typing import Any, NamedTuple

from wavelet._utils.text.warnings import is_installed, users_frame, users_line
from wavelet.exact_waves.counts import WaveCounts
from wavelet.tape import causes

ATTENTION = "attention"


class ReplayCause(NamedTuple):
    """An operator that has read the padding, and the innermost line outside of torch that has called it."""

    operator: str
    file: str
    line: int

    @classmethod
    def of(cls, operator: Any) -> ReplayCause:
        """Describe a function, a property's getter or a text, which the current thread is calling."""
        frame, _ = users_frame()
        return cls(name_of(operator), frame.f_code.co_filename, frame.f_lineno)

    def __str__(self) -> str:
        return f"{self.operator} at {self.file}:{self.line}"


@dataclass
class Savings:
    """The counts of an optimized model, from `wavelet.savings`. Print it for a summary.

    Attributes:
        forwards: The calls of the model that were optimized.
        unoptimized: How many other calls torch has run alone, for each cause.
        unskipped: How many of the optimized calls have computed all their tokens, for each cause.
        plain_multiplications: The multiplications of linear layers that the plain loop makes in those forwards.
        multiplications: Those that were made, including the replays.
        repeated_multiplications: Those that were made for the real tokens, and then again by a replay.
        kernels: How often each kernel has run.
        replays: How many replays each operator and line has caused.
        programs: How many calls of repeated blocks have run in each way, such as from a CUDA graph.
        without_programs: How many other calls of such blocks there were, for each cause.
        other_multiplications: Those of attention, convolutions, recurrent layers and other products in the plain loop.
        callers: For a replay in a library, the user's lines that have led there.
        waves: What the exact waves have done, if `wavelet.optimize` was asked for them. Sums leave it out.
    """

    forwards: int = 0
    unoptimized: Counter[str] = field(default_factory=Counter)
    unskipped: Counter[str] = field(default_factory=Counter)
    plain_multiplications: int = 0
    multiplications: int = 0
    repeated_multiplications: int = 0
    kernels: Counter[str] = field(default_factory=Counter)
    replays: Counter[ReplayCause] = field(default_factory=Counter)
    waves: WaveCounts | None = None
    programs: Counter[str] = field(default_factory=Counter)
    without_programs: Counter[str] = field(default_factory=Counter)
    other_multiplications: Counter[str] = field(default_factory=Counter)
    callers: Counter[tuple[ReplayCause, str]] = field(default_factory=Counter)

    @property
    def computed(self) -> float:
        """The share of the plain loop's multiplications in linear layers that was made, including the replays."""
        return self.multiplications / self.plain_multiplications if self.plain_multiplications else 1.0

    @property
    def computed_of_all(self) -> float:
        """The same share among all products, of which those outside of linear layers count once and in full."""
        others = self.other_multiplications.total()
        plain = self.plain_multiplications + others
        return (self.multiplications + others) / plain if plain else 1.0

    def count_replay(self, operator: Any) -> None:
        """Count a replay for an operator that the current thread is calling."""
        cause = ReplayCause.of(operator)
        self.replays[cause] += 1
        if is_installed(cause.file) and (line := users_line()):
            self.callers[cause, line] += 1

    def __add__(self, other: Savings) -> Savings:
        return self._combined(add, other)

    def __sub__(self, earlier: Savings) -> Savings:
        return self._combined(sub, earlier)

    def _combined(self, combine: Callable[[Any, Any], Any], other: Savings) -> Savings:
        names = vars(self).keys() - {"waves"}
        return Savings(**{name: combine(getattr(self, name), getattr(other, name)) for name in names})

    def __str__(self) -> str:
        lines = [f"Optimized forwards: {self.forwards}"]
        lines += _with_advice(self.unskipped, "without skipping")
        if self.plain_multiplications:
            lines.append(f"Linear layers: {self.computed:.0%} of the plain loop's multiplications")
        if others := self.other_multiplications:
            plain = self.plain_multiplications + others.total()
            shares = " and ".join(f"{kind} ({work / plain:.0%})" for kind, work in others.most_common())
            lines.append(f"All products: {self.computed_of_all:.0%}, counting {shares} in full")
        if self.programs or self.without_programs:
            lines.append(f"Calls of repeated blocks: {self.programs.total() + self.without_programs.total()}")
            lines += (f"  {count} {way}" for way, count in self.programs.most_common())
            lines += (f"  {count} without a program, since {why}" for why, count in self.without_programs.most_common())
        if self.kernels:
            lines.append(f"Kernels: {', '.join(sorted(self.kernels))}")
        lines.append(f"Replays: {self.replays.total()}")
        lines += self._lines_of_replays()
        if self.unoptimized:
            lines.append(f"Other forwards: {self.unoptimized.total()}")
        lines += _with_advice(self.unoptimized, "left to torch")
        if self.waves is not None:
            lines.append(str(self.waves))
        return "\n".join(lines)

    def _lines_of_replays(self) -> Iterator[str]:
        for cause, count in self.replays.most_common():
            yield f"  {count} for {cause}"
            yield from (f"    It was called from {line}." for other, line in self.callers if other == cause)
            yield f"    {causes.AGAINST_LIBRARYS_REPLAYS if is_installed(cause.file) else causes.AGAINST_REPLAYS}"


def _with_advice(counts: Counter[str], outcome: str) -> Iterator[str]:
    for cause, count in counts.most_common():
        yield f"  {count} {outcome}, since {cause}"
        if cause in causes.ADVICE:
            yield f"    {causes.ADVICE[cause]}"


def name_of(operator: Any) -> str:
    """Return the name under which a user knows an operator."""
    name = getattr(operator, "__name__", str(operator))
    is_property = name in ("__get__", "__set__")
    return str(operator.__self__.__name__ if is_property else name)
