"""Runs one attempt at a batch with skipping and the fast kernels, and decides what to give up if it fails."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.tensors import is_last_held_elsewhere
from wavelet._utils._torch.wrappers import begin_backward
from wavelet.batch.layouts import Layout, Padding
from wavelet.batch.padding import FindSides
from wavelet.decisions.faults import is_own_fault
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope, refusal_for
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.kernels.interface import Kernel
from wavelet.optimizations.kernels.registry import KERNELS, parts_without_skipping, prepare_backward
from wavelet.optimizations.ledger import COMPILED_FUNCTION, DROPOUT, PACKED_ATTENTION, PREFIXES, TOKENS, Ledger
from wavelet.optimizations.skipping import row_counts
from wavelet.optimizations.skipping.deferred import Lazy
from wavelet.optimizations.skipping.masks import require_gradient_in_masked_calls
from wavelet.optimizations.skipping.mode import Rewriting
from wavelet.optimizations.skipping.operators import Skipping
from wavelet.optimizations.skipping.uses import PaddingUses
from wavelet.optimizations.skipping.verdict import GUESSES, SkipVerdict
from wavelet.safety.checks.history import operators_of, require_checked_operators
from wavelet.safety.checks.stand_ins import StandIns

_ADDED_BY_DROPOUT = frozenset(
    {"MulBackward1", *(f"{name}Backward0" for name in ("Mul", "Add", "Bmm", "Transpose", "Softmax", "SafeSoftmax"))}
)
"""The nodes of a mask and its scale, and of the attention that is written out around one."""


@dataclass
class FastPath:
    """Runs one batch with skipping and the fast kernels.

    Its methods raise `Refused` if the batch must be repeated without one of those parts. A copy made by
    ``dataclasses.replace`` starts with a new ledger.

    Args:
        verdict: What the checks and earlier batches of this kind have shown about the fast path.
        parts: The parts of the fast path that are on.
        sides_of: Finds the padding of a batch.
        sharded: The modules whose weights FSDP gathers in this forward, which then always runs to its end.
        is_trial: Whether a few samples stand for a batch, so that each part is used however little it saves.
        stand_ins: The values at skipped tokens in a run that is compared with the plain loop; None in any other.
        is_bounded: Whether the forward must take no more memory than a ``measuring`` forward of the same shapes.
        gates: The modules before which a budget may let the forward wait.
        verifies: False if a failure must not end the forward, as when an attempt that has failed is repeated.
        has_dropout: False gives the fast dropout masks that keep everything, as a sandbox has them anyway.
        masked: The modules whose masks may show padding that the loss has made.
        early: The ids of the weights whose layers need all real tokens, and so are not deferred.
        weight_names: The names of the model's parameters, by id.
        is_audited: Whether audits are on, which then see each new line of the forward.
        skips_floats: Whether the batch's padded sequences of floats are skipped too.
        is_verified: Whether to verify the forwards even if they skip nothing, since they bypass DDP without a check.
    """

    verdict: SkipVerdict
    parts: Collection[Feature]
    sides_of: FindSides
    sharded: Sequence[nn.Module] = ()
    is_trial: bool = False
    stand_ins: StandIns | None = None
    is_bounded: bool = False
    gates: Sequence[nn.Module] = ()
    verifies: bool = True
    is_on_gpu: bool = False
    has_dropout: bool = True
    masked: Sequence[nn.Module] = ()
    early: Container[int] = ()
    weight_names: Mapping[int, str] = field(default_factory=dict)
    is_audited: bool = True
    skips_floats: bool = False
    is_verified: bool = False

    def __post_init__(self) -> None:
        self._kernels: Sequence[Kernel] = ()  # of the last forward

    @cached_property
    def ledger(self) -> Ledger:
        """The record of this attempt. The copies that only lead to a choice never make one."""
        return Ledger(
            self.parts,
            is_trial=self.is_trial,
            stand_ins=self.stand_ins,
            is_bounded=self.is_bounded,
            is_lenient=bool(self.sharded) or not self.verifies,
            has_dropout=self.has_dropout,
        )

    @property
    def is_compared(self) -> bool:
        """Whether the result is compared with the plain loop's, as in an audit."""
        return self.stand_ins is not None

    @property
    def skips(self) -> bool:
        """Whether tokens are skipped, so that a backward may still show that the gradient is wrong."""
        return TOKENS in self.parts

    @property
    def added_operators(self) -> set[str]:
        """The kinds of autograd node that rewriting may have added."""
        added = self._added_in_this_attempt()
        if self.skips:
            added |= self.verdict.added
        if DROPOUT in self.ledger.used:
            added |= _ADDED_BY_DROPOUT
        return added

    @property
    def computed(self) -> float:
        """The share of the tokens that the linear layers have computed, by their sizes. Added rows count too."""
        products = self.ledger.products
        if not products.total:
            return 1.0
        return (min(products.computed, products.total) + products.added) / products.total

    def as_checked(self) -> FastPath:
        """Return a copy without the parts that need a check's confirmation and do not have it yet."""
        unconfirmed = GUESSES - self.verdict.confirmed
        if self.is_bounded and not FastAttention.added_operators <= self.verdict.added:
            # Memory is measured anew for other parts, which a kernel that has had nothing to do should not cause.
            unconfirmed |= {FastAttention.feature}
        return replace(self, parts={*self.parts} - unconfirmed)

    def around_split_modules(self) -> FastPath | None:
        """Return a copy without the image kernels, for modules that run as microbatches; None if it skips nothing."""
        image_kernels = {kernel.feature for kernel in KERNELS if kernel.changes_layout}
        return replace(self, parts={*self.parts} - image_kernels) if self.skips else None

    def key(self) -> str:
        """Name the parts, for the keys under which measurements are stored."""
        return str(sorted(part.value for part in self.parts))

    @contextmanager
    def forward(self, batch: Any, *, measuring: bool = False) -> Iterator[None]:
        """Surround a call of the loss function.

        A forward that is ``measuring`` takes the most memory: it computes every token, and each kernel falls back.
        """
        if measuring:
            self.ledger.note_measured()
        mode = self._skipping(self.ledger, batch, measuring=measuring) if self.skips else Rewriting(self.ledger)
        self._kernels = mode.kernels
        if isinstance(mode, Skipping) and self.skips_floats:
            mode.adopt_features()
        reading_masks: AbstractContextManager[None] = nullcontext()
        if isinstance(mode, Skipping):
            reading_masks = mode.reading_masks(self.masked, skips_floats=self.skips_floats)
        try:
            with reading_masks, mode.forward(self.sharded, self.gates):
                yield
        except Exception as error:
            is_own_answer = isinstance(error, Refused) or is_own_fault(error)
            if not (is_own_answer or self.ledger.is_lenient):  # it may follow from a failure that was noted before
                self.ledger.verify()
            raise
        self._require_unseen_inputs()
        if not self.ledger.is_lenient:
            self.ledger.verify()

    @contextmanager
    def microbatch(
        self, batch: Any, activations: Sequence[tuple[Tensor, Tensor]], *, measuring: bool
    ) -> Iterator[None]:
        """Surround a module's microbatch, given the activations among its arguments, each with its real tokens."""
        ledger = self.ledger
        if measuring:
            ledger = Ledger(self.parts, is_bounded=self.is_bounded, is_measuring=True)
        mode = self._skipping(ledger, batch, measuring=measuring)
        for number, (activation, real) in enumerate(activations, 1):
            name = f"a module's input {number}"
            layout = Layout(real | measuring, 0, packs=measuring, device=activation.device, name=name, is_of_batch=True)
            mode.adopt(activation, layout)
        with mode.forward((), ()):
            yield

    @contextmanager
    def verifying(self) -> Iterator[None]:
        """Record any `Refused` that is raised in this context as a failure of skipping."""
        try:
            yield
        except Refused as error:
            self.ledger.stop(error.refusal.code, error.refusal.text)

    def prepare_kernels(self, graph: Callable[[], Graph]) -> None:
        """Prepare the backward of the kernels that the last forward has used."""
        kernels, self._kernels = self._kernels, ()
        prepare_backward(kernels, self.ledger, graph)

    def before_backward(self, graph: Graph, *, is_whole: bool = True, added: Set[str] = frozenset()) -> None:
        """Verify that the graph reaches the model and, for a whole batch, has only checked and ``added`` nodes."""
        self.announce(graph)
        for leaf in graph.leaves.values():
            if isinstance(leaf, Lazy):  # the gradient would end there
                text = "a custom autograd function is called in a way that skipping cannot see"
                self.ledger.stop(Code.HIDDEN_CODE, text, leaf.part)
        self._verify_reads(graph, is_whole=is_whole, added=added)

    def require_compared_values(self) -> None:
        """Verify that an audit has compared each kind of value that the forward has kept, except in an audit."""
        places = self.ledger.kept_in - self.verdict.kept_in if self.is_audited else self.ledger.kept_in
        is_audit = self.is_audited and self.is_compared
        if places and not is_audit:
            self.ledger.stop(Code.CHANGES_STATE, f"the forward changes {min(places)!r}, which no audit covers")

    def announce(self, graph: Graph) -> None:
        """Make sure that FSDP notices the backward of a graph."""
        if self.ledger.lazy_root is not None and graph.nodes:
            graph.nodes[0].register_prehook(partial(begin_backward, self.ledger.lazy_root))

    def failed(self, error: Exception) -> list[Refusal]:
        """Note in the verdict that an attempt has raised, and return what its batch must now do without."""
        if self.ledger.calls_compiled:  # any other error may come from running it uncompiled
            return self.refuse_compiled()
        if self.compute_read_padding():
            return []
        noted = self.ledger.failure
        if (
            noted is not None and noted.feature in parts_without_skipping()
        ):  # under FSDP the error does not name the part
            self.verdict.refuse_parts([noted])
        refusal = self.refusal_for(error, " in the fast path")
        if refusal.feature.is_part_of_fast_path and refusal.feature is not TOKENS:
            self.verdict.refuse_parts([refusal])
            return [refusal]
        if self.skips and self.is_compared:  # the next batch's audit would only fail again
            self.verdict.refuse(refusal._replace(scope=Scope.UNTIL_NEXT_CHECK))
        elif self.skips:
            self.verdict.note_failure(refusal)
        elif refusal.code is Code.COMMUNICATES:  # no check would keep the next batch from trying again
            self.verdict.refuse_parts(map(refusal.of, self.parts))
        return _of_whole_fast_path(refusal)

    def compute_read_padding(self) -> bool:
        """If a failed check or audit has read only some paddings, keep skipping the others. Return whether it has.

        That is so for queries whose padding stands for further tokens, beside documents whose padding is masked. A read
        in any other batch may be an exception, so the audit that follows it decides.
        """
        read = self.ledger.read_paddings - self.verdict.read_paddings
        unread = self.ledger.padding_uses.keys() - self.ledger.read_paddings
        may_try_again = (self.is_trial or self.is_compared) and not self.sharded  # FSDP's ranks must skip alike
        if not (read and unread and may_try_again):
            return False
        self.verdict.note_read_paddings(read)
        return True

    def refusal_for(self, error: Exception, where: str) -> Refusal:
        """Return the refusal for an error, which may blame the packed attention.

        An extension that reads the memory of queries raises only if they stay packed.

        ``where`` is the phrase that follows the error's type in the message, such as ``" in the fast path"``.
        """
        refusal = refusal_for(error, "the loss", where)
        has_plain_loop_passed = self.is_trial or self.is_compared
        if refusal.code is Code.RAISED and has_plain_loop_passed and self.ledger.has_arranged:
            return refusal.of(PACKED_ATTENTION)
        return refusal

    def refuse_compiled(self) -> list[Refusal]:
        """Keep the fast path off for this kind of batch, as a compiled module does, and return the refusals."""
        refusals = _of_whole_fast_path(COMPILED_FUNCTION)
        self.verdict.refuse_parts(refusals)
        return refusals

    def _verify_reads(self, graph: Graph, *, is_whole: bool, added: Set[str]) -> None:
        """Verify that a gradient will show any read of the padding, and that no unchecked node may make one."""
        require_gradient_in_masked_calls(self.ledger, graph)
        if is_whole and self.is_compared:  # an audit, which is a better judge of the nodes than the check
            self.verdict.operators.update(operators_of(graph))
        elif is_whole and not self.is_trial:
            with self.verifying():
                require_checked_operators(graph, self.verdict.operators, self._added_in_this_attempt() | added)

    def _skipping(self, ledger: Ledger, batch: Any, *, measuring: bool) -> Skipping:
        padding = None if measuring else Padding(batch, self.sides_of)
        uses = PaddingUses(self.weight_names, self.verdict.read_paddings)
        return Skipping(ledger, padding, uses, is_on_gpu=self.is_on_gpu, early=self.early)

    def _require_unseen_inputs(self) -> None:
        """Fail if the user can still read the gradient of an input whose prefixes are shared.

        Libraries make embeddings require a gradient only for the sake of checkpointing, and keep no reference to them.
        """
        while self.ledger.shared_inputs:
            if is_last_held_elsewhere(self.ledger.shared_inputs):
                self.ledger.note(Code.HOOK, "the loss keeps an input whose gradient it may read", PREFIXES)
            self.ledger.shared_inputs.pop()

    def _added_in_this_attempt(self) -> set[str]:
        used = (kernel for kernel in KERNELS if kernel.feature in self.ledger.used)
        added = {operator for kernel in used for operator in kernel.added_operators}
        return added | row_counts.ADDED_OPERATORS if self.ledger.rounded_rows else added


def _of_whole_fast_path(refusal: Refusal) -> list[Refusal]:
    """Return a refusal of each part that can run without any other."""
    return [refusal.of(part) for part in (TOKENS, *parts_without_skipping())]
