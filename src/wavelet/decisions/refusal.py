"""Describes why a batch runs without a feature. Decisions depend on `Refusal.code`; `Refusal.text` is for people.

A refusal is returned where Wavelet decides by itself, and raised as `Refused` where it interrupts the user's loss:

    raise Refused(Code.CHANGES_STATE, f"the forward changes {name!r}", scope=Scope.THIS_BATCH)

The values of the three enums are stored with the engine, so they must never change. Any text may be reworded.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, ClassVar, NamedTuple

from wavelet.decisions.faults import is_own_fault, who_raised


class _Named(str, Enum):
    def __str__(self) -> str:
        return str(self.value)


class Feature(_Named):
    """An optimization that a batch can do without, at a cost in time or memory.

    ``Feature("name")`` creates a member for an unknown name, so that a new `AttemptFeature` needs no entry here.
    """

    SPLIT = "microbatches"
    TRIM = "trimming"
    SECOND_WAVE = "a second wave"
    OVERLAP = "overlapping batches"
    INSIDE = "microbatches inside modules"
    DROPPED_CACHES = "dropped caches"  # a budget drops the key-value cache entries of what it recomputes
    RECOMPUTATION = "recomputation"
    PLAN = "the budget's plan"

    # The parts of the fast path. `Schedule.rewritten` shows their values.
    TOKENS = "tokens"  # skipping
    PREFIXES = "shared prefixes"
    FUSED_HEADS = "fused heads"  # skipping in a custom autograd function that computes a few numbers per token
    QUANTIZED = "quantized layers"
    SELECTION = "selected tokens"  # computing only the tokens that the forward selects, as with ``x[:, 0]``
    CHUNKS = "chunked loss"
    DROPOUT = "fast dropout"
    CHANNELS_LAST = "channels-last"
    FAST_CONVOLUTIONS = "fast convolutions"
    FAST_ATTENTION = "fast attention"
    PACKED_ATTENTION = "packed attention"
    FAST_PRODUCTS = "fast products"  # a kernel for float32 linear layers
    WIDENED_PRODUCTS = "widened products"  # 16-bit linear layers that are computed with float32 products
    FUSED_GELU = "fused GELU"

    @property
    def is_part_of_fast_path(self) -> bool:
        """Whether the feature rewrites operators inside the forward."""
        return self.name in Feature.__members__ and self not in _AROUND_THE_FORWARD

    @classmethod
    def _missing_(cls, value: object) -> Any:
        further = str.__new__(cls, value)
        vars(further).update(_name_=repr(value), _value_=value)
        return cls._value2member_map_.setdefault(value, further)


_AROUND_THE_FORWARD = frozenset(
    {
        *(Feature.SPLIT, Feature.TRIM, Feature.SECOND_WAVE, Feature.OVERLAP),
        *(Feature.INSIDE, Feature.DROPPED_CACHES, Feature.RECOMPUTATION, Feature.PLAN),
    }
)


class Scope(_Named):
    """For how long a refusal holds."""

    THIS_BATCH = "this batch"
    """Another check would change nothing, and the next batch is decided anew."""
    UNTIL_RETRY = "until retry"
    """The check was inconclusive, perhaps because of this one batch, so it is tried again soon."""
    UNTIL_NEXT_CHECK = "until next check"
    """The feature stays off until its next regular check."""
    FOREVER = "forever"
    """The feature is not checked again, since a later check could pass only by luck."""


class Code(_Named):
    """The cause of a refusal."""

    # The feature would be right, but is not wanted or would gain nothing.
    NOT_WANTED = "not wanted"
    TOO_SMALL = "too small"
    NOT_FASTER = "not faster"
    SLOWER_ON_GPU = "slower on a GPU"
    TOO_LITTLE_TO_SKIP = "too little to skip"
    MORE_MEMORY = "more memory"
    OVER_BUDGET = "over budget"
    TOO_MANY_KINDS = "too many kinds"

    # The model, the ranks or torch stand in the way.
    BATCH_STATISTICS = "batch statistics"
    HOOK = "hook"
    COMPILED = "compiled"
    LAZY_PARAMETERS = "lazy parameters"
    SEVERAL_DEVICES = "several devices"
    COMMUNICATES = "communicates"
    OTHER_RANK = "other rank"
    TORCH_INTERFACE = "torch interface"
    IMAGES_IN_16_BITS = "16-bit images"

    # The batch, or the arguments of a module, cannot be divided.
    UNKNOWN_SAMPLES = "unknown samples"
    TOO_FEW_SAMPLES = "too few samples"
    NO_TARGETS = "no targets"
    NOT_PADDING = "not padding"

    # The loss does something that cannot be repeated or seen.
    CHANGES_STATE = "changes state"
    SIDE_EFFECT = "side effect"
    WRITES_IN_PLACE = "writes in place"
    RANDOM_NUMBERS = "random numbers"
    OWN_BACKWARD = "own backward"
    EARLIER_GRAPH = "earlier graph"  # it uses a tensor that was computed with gradients before the call
    RECOMPUTES = "recomputes"
    HIDDEN_CODE = "hidden code"  # it runs code that Wavelet cannot observe, such as a compiled forward
    READS_CACHE = "reads a cache"

    # The result differs from the plain loop's, or might.
    DIFFERENT_RESULT = "different result"
    COUPLES_SAMPLES = "couples samples"
    READS_PADDING = "reads padding"
    DIFFERENT_PREFIXES = "different prefixes"
    OUTPUT = "output"  # an output or a metric cannot be put together from microbatches
    TERMS = "terms"  # no single weighting of the microbatches is known to suit all terms of the loss
    ZERO_GRADIENT = "zero gradient"
    NOT_AUDITED = "not audited"

    # The program is no longer the one that was checked or measured.
    LOSS_CHANGED = "loss changed"
    LOSS_RESCALED = "loss rescaled"
    NEW_PATH = "new path"  # the forward takes a path through the model whose memory was not measured

    # An exception was raised.
    RAISED = "raised"
    OWN_FAULT = "own fault"

    UNRECORDED = "unrecorded"
    """An earlier release has stored only the text."""


class Refusal(NamedTuple):
    """The decision to do without a feature.

    Args:
        code: The cause of the refusal.
        text: The cause in words, as a clause that can follow "because".
        feature: The feature to give up. A helper that several features share keeps the default, and the helper's caller
            sets the feature with `of`.
        scope: How long the refusal holds.
    """

    code: Code
    text: str
    feature: Feature = Feature.SPLIT
    scope: Scope = Scope.UNTIL_NEXT_CHECK

    def of(self, feature: Feature) -> Refusal:
        """Return the refusal of another feature for the same cause."""
        return self._replace(feature=feature)

    @property
    def may_be_due_to_samples(self) -> bool:
        """Whether it forbids microbatches for a cause that other samples of the same batch might not have."""
        return self.feature is Feature.SPLIT and (self.scope is Scope.THIS_BATCH or self.code is Code.OUTPUT)

    def as_note(self) -> str:
        """Return a clause for `Schedule.reason`, which says that the feature is off and why."""
        return f"{self.feature} is off because {self.text}"

    def repeats(self, other: Refusal | None) -> bool:
        """Whether ``other`` has the same code and text, so that a message need not say it twice."""
        return other is not None and (self.code, self.text) == (other.code, other.text)


OWN_BACKWARD = Refusal(Code.OWN_BACKWARD, "the loss function runs a backward of its own")


class NeedForOneCall(NamedTuple):
    """Why the loss must be called exactly once per batch, and a sentence that tells the user how to change that."""

    cause: str
    remedy: str


class Refused(Exception):
    """Interrupts a check or an attempt. It takes the fields of a `Refusal`, so ``Refused(*refusal)`` raises one."""

    def __init__(
        self, code: Code, text: str, feature: Feature = Feature.SPLIT, scope: Scope = Scope.UNTIL_NEXT_CHECK
    ) -> None:
        self.refusal = Refusal(code, text, feature, scope)

    def __str__(self) -> str:
        return self.refusal.text


class Mismatch(Refused):
    """A check's trial run differs from the run it is compared with. A more cautious trial may still match.

    For example, microbatches may match once less of their padding is trimmed.
    """


class Unsuitable(Refused):
    """The data of one batch rule out some ``features``. That says nothing against them in later batches."""

    features: ClassVar[tuple[Feature, ...]]


def refusal_for(error: Exception, suspect: str, where: str = "", scope: Scope = Scope.UNTIL_NEXT_CHECK) -> Refusal:
    """Return the refusal that ``error`` carries, or else one with ``scope`` that says who has raised it.

    ``suspect`` is the subject of that sentence, such as "the loss", and ``where`` follows the type of the error.
    """
    if isinstance(error, Refused):
        return error.refusal
    code = Code.OWN_FAULT if is_own_fault(error) else Code.RAISED
    return Refusal(code, who_raised(error, suspect, where), scope=scope)


def refused_feature(error: BaseException) -> Feature | None:
    """Return the feature that ``error`` refuses, or None if it is not a refusal."""
    return error.refusal.feature if isinstance(error, Refused) else None


def blames_fast_path(error: BaseException) -> bool:
    """Whether ``error`` refuses a part of the fast path."""
    return isinstance(error, Refused) and error.refusal.feature.is_part_of_fast_path


def refusal_to_state(refusal: Refusal) -> dict[str, str]:
    """Return the plain values that are stored."""
    return {
        "code": refusal.code.value,
        "text": refusal.text,
        "feature": refusal.feature.value,
        "scope": refusal.scope.value,
    }


def refusal_from_state(state: dict[str, Any]) -> Refusal:
    """Restore a refusal that `refusal_to_state` has described."""
    return Refusal(Code(state["code"]), state["text"], Feature(state["feature"]), Scope(state["scope"]))
