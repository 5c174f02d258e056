"""Records which parts of the fast path an attempt at a batch may use, which it has used, and its first failure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field, replace

from torch import Tensor, nn

from wavelet.decisions.refusal import Code, Feature, Refusal, Refused
from wavelet.devices.host import Alarms
from wavelet.optimizations.awaited import AwaitedTensors
from wavelet.optimizations.uncounted_writes import UncountedWrites
from wavelet.safety.checks.stand_ins import StandIns

TOKENS = Feature.TOKENS
"""Skipping as such. The parts from `PREFIXES` to `PACKED_ATTENTION` need it."""
PREFIXES = Feature.PREFIXES
FUSED_HEADS = Feature.FUSED_HEADS
QUANTIZED = Feature.QUANTIZED
SELECTION = Feature.SELECTION
CHUNKS = Feature.CHUNKS
PACKED_ATTENTION = Feature.PACKED_ATTENTION
DROPOUT = Feature.DROPOUT
CHANNELS_LAST = Feature.CHANNELS_LAST
IMAGE_KERNELS = frozenset({CHANNELS_LAST, Feature.FAST_CONVOLUTIONS})
"""An audit compares each of their calls, and goes on with torch's values; see `kernels.own_results`."""

NEEDS_SKIPPED = "the result needs activations that would be skipped"
"""This need not mean that the padding's tokens matter. A model may put zeros there, which a convolution reads."""
COMPILED_FUNCTION = Refusal(Code.COMPILED, "the loss calls a compiled function", TOKENS)


@dataclass
class Products:
    """The multiplications of the linear layers.

    Args:
        total: The multiplications that the plain loop makes.
        at_padding: The part of ``total`` that is for padding.
        at_prefixes: The part of ``total`` that was saved since samples share a prefix.
        computed: The multiplications that were made.
        repeated: The part of ``computed`` that was made for selected tokens, before all were needed after all.
        added: The multiplications, beyond ``computed``, of the rows that only round up a number of rows.
        waiting: For the id of each deferred layer's weight, how many of its calls have not computed all tokens.
    """

    total: int = 0
    at_padding: int = 0
    at_prefixes: int = 0
    computed: int = 0
    repeated: int = 0
    added: int = 0
    waiting: dict[int, int] = field(default_factory=dict)


@dataclass(eq=False)
class Ledger:
    """The record of one attempt at a batch.

    The function mode and all kernels of the attempt share one ledger. A *part* is a `Feature` that belongs to the fast
    path, such as skipping or one kernel. `decline` records that a part has left a call to torch, which is harmless.
    `note` and `stop` record a failure, after which the batch must be repeated without that part.

    Args:
        parts: The parts of the fast path that may be used.
        is_trial: Whether a few samples stand for a batch, so that each part is used however little it saves.
        stand_ins: The values at skipped tokens in a run that is compared with the plain loop; None in any other.
        is_bounded: Whether a forward must take no more memory than a budget has measured.
        is_lenient: Whether the forward must not raise for a failure, since other ranks wait for it.
        has_dropout: Whether the fast dropout drops anything.
        is_measuring: Whether a budget is measuring the forwards, which then take every path that depends on values.
        used: The parts that have changed an operator.
        declined: For each part that has left a call to torch, the reason that `decline` has kept.
        products: The multiplication counts of all forwards so far.
        rounded_rows: For each shape of weight whose packed rows are rounded up, the largest number of rows.
        has_padding: Whether any padding was skipped.
        has_arranged: Whether any tensor has stayed packed on its way to attention, even if it never got there.
        calls_compiled: Whether a compiled function was called, which the fast path can only run uncompiled.
        lazy_root: FSDP's root module, if it has returned a deferred tensor and so may not notice the backward.
        shared_inputs: The activations with a shared prefix on which the forward has set ``requires_grad``.
        masked_calls: The autograd node numbers of each call that has skipped tokens by a mask which the loss made.
        paddings: The padding masks of downsampled features, which the batch shows only at another resolution.
        kept_in: The module attributes in which the forward has kept values.
        padding_uses: For the name of each padding, the names of its uses, which an audit must have seen.
        read_paddings: The names of the paddings that the loss has been found to read.
        wrong_results: In an audit, the name and the error of each kernel's first result that differs from torch's.
        is_in_our_layout: Whether the running operator has images that Wavelet has made channels-last.
        uncounted_writes: Watches the activations that kernels rely on for writes that autograd does not count.
        awaited: The tensors that deferred operators read, which must run before those change.
        failure: The reason why the result cannot be used, or None. Its feature is the part to do without.
        alarms: Failure flags held in tensors. Flags on a GPU count once they are read, before the last `verify`.
    """

    parts: Collection[Feature]
    _: KW_ONLY
    is_trial: bool = False
    stand_ins: StandIns | None = None
    is_bounded: bool = False
    is_lenient: bool = False
    has_dropout: bool = True
    is_measuring: bool = False
    used: set[Feature] = field(default_factory=set)
    declined: dict[Feature, Refusal] = field(default_factory=dict)
    products: Products = field(default_factory=Products)
    rounded_rows: dict[tuple[int, ...], int] = field(default_factory=dict)
    has_padding: bool = False
    has_arranged: bool = False
    calls_compiled: bool = False
    lazy_root: nn.Module | None = None
    shared_inputs: list[Tensor] = field(default_factory=list)
    masked_calls: list[range] = field(default_factory=list)
    paddings: list[Tensor] = field(default_factory=list)
    kept_in: set[str] = field(default_factory=set)
    padding_uses: dict[str, set[str]] = field(default_factory=dict)
    read_paddings: set[str] = field(default_factory=set)
    wrong_results: dict[Feature, tuple[str, float]] = field(default_factory=dict)
    is_in_our_layout: bool = False
    uncounted_writes: UncountedWrites = field(default_factory=UncountedWrites)
    awaited: AwaitedTensors = field(default_factory=AwaitedTensors)
    failure: Refusal | None = None
    alarms: Alarms = field(default_factory=Alarms)

    def count_layer(self, total: int, at_padding: int = 0) -> None:
        """Count the multiplications that a call of a linear layer has in the plain loop."""
        self.products.total += total
        self.products.at_padding += at_padding

    def count_computed(self, multiplications: int, at_prefixes: int = 0) -> None:
        """Count the multiplications that were made, and the multiplications that shared prefixes have saved."""
        self.products.computed += multiplications
        self.products.at_prefixes += at_prefixes

    def count_unskipped(self, multiplications: int) -> None:
        """Count the multiplications of a layer that has run as in the plain loop."""
        self.count_layer(multiplications)
        self.count_computed(multiplications)

    def count_added_rows(self, multiplications: int) -> None:
        """Count the work of rows that only round up their number, except in a trial, which stands for more tokens."""
        if not self.is_trial:
            self.products.added += multiplications

    def count_repeated(self, multiplications: int) -> None:
        """Count multiplications that have turned out to be made twice."""
        self.products.repeated += multiplications

    def count_waiting(self, weight_id: int, change: int) -> None:
        """Add 1 for a deferred call of a linear layer, or -1 once the call has computed all tokens."""
        waiting = self.products.waiting
        waiting[weight_id] = waiting.get(weight_id, 0) + change

    @contextmanager
    def not_counting(self) -> Iterator[None]:
        """Discard the counts made in this context, for work outside the forward such as its recomputation."""
        before = replace(self.products, waiting=self.products.waiting.copy())
        try:
            yield
        finally:
            self.products = before

    def note_measured(self) -> None:
        """Record that a budget measures the forwards."""
        self.is_measuring = True

    def note_rounded_rows(self, weight_shape: tuple[int, ...], num_rows: int) -> None:
        """Record that a weight of this shape multiplies a rounded number of rows."""
        self.rounded_rows[weight_shape] = max(num_rows, self.rounded_rows.get(weight_shape, 0))

    def note_padding(self) -> None:
        """Record that padding was skipped."""
        self.has_padding = True

    def note_arranged(self) -> None:
        """Record that a tensor stays packed beyond the operators that treat each token's row by itself."""
        self.has_arranged = True

    def note_lazy_root(self, module: nn.Module) -> None:
        """Record that FSDP's root has returned a deferred tensor."""
        self.lazy_root = module

    def note_shared_input(self, tensor: Tensor) -> None:
        """Record a leaf in whose ``.grad`` one copy of a prefix would get the gradient of all."""
        self.shared_inputs.append(tensor)

    def note_masked_call(self, nodes: range) -> None:
        """Record the nodes of a masked call. Only the backward can show that nothing reads its masked tokens."""
        self.masked_calls.append(nodes)

    def note_downsampled_padding(self, padding: Tensor) -> None:
        """Record the padding of downsampled features, where outputs may differ from the plain loop's."""
        self.paddings.append(padding)

    def note_kept_values(self, places: set[str]) -> None:
        """Record where values were kept. Only an audit can show that they do not depend on skipped tokens."""
        self.kept_in |= places

    def note_padding_uses(self, by_padding: Mapping[str, set[str]]) -> None:
        """Record how a forward has used each padding."""
        for padding, uses in by_padding.items():
            self.padding_uses.setdefault(padding, set()).update(uses)

    def note_layout(self, *, is_ours: bool) -> None:
        """Record that an operator on images in our layout begins or ends."""
        self.is_in_our_layout = is_ours

    def note_wrong_result(self, kernel: Feature, name: str, error: float) -> None:
        """Record a kernel's result that differs from torch's, which fails the audit."""
        self.wrong_results.setdefault(kernel, (name, error))

    def decline(self, part: Feature, reason: Refusal) -> None:
        """Record why a part leaves a call to torch, which is no failure. The schedule shows it if the part never runs.

        Most models have a few calls that are too small, so any other reason replaces "too little to skip".
        """
        earlier = self.declined.get(part)
        if earlier is None or earlier.code is Code.TOO_LITTLE_TO_SKIP:
            self.declined[part] = reason

    def note(self, code: Code, text: str, part: Feature = TOKENS) -> None:
        """Record a failure, and let the forward run to its end, so that the loss function can clean up after itself.

        The first failure counts, since it may have caused the others.
        """
        self.failure = self.failure or Refusal(code, text, part)

    def note_read(self, padding: str) -> None:
        """Record the failure that the padding with this name is read."""
        self.read_paddings.add(padding)
        self.note(Code.READS_PADDING, NEEDS_SKIPPED)

    def note_compiled_call(self) -> None:
        """Record that a compiled function is called, which fails every part."""
        self.calls_compiled = True
        self.note(COMPILED_FUNCTION.code, COMPILED_FUNCTION.text)

    def stop(self, code: Code, text: str, part: Feature = TOKENS) -> None:
        """Record a failure after which going on would do harm, and raise unless other ranks need the forward."""
        self.note(code, text, part)
        if not self.is_lenient:
            self.verify()

    def forgo(self, code: Code, text: str, part: Feature) -> None:
        """Stop using a part. If it was already used, record a failure instead, except in a trial, which keeps it."""
        if part not in self.used:
            self.parts = {*self.parts} - {part}
            self.decline(part, Refusal(code, text))
        elif not self.is_trial:
            self.note(code, text, part)

    def verify(self) -> None:
        """Raise `Refused` if anything has failed."""
        if self.failure is not None:
            raise Refused(*self.failure)
