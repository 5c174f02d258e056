"""Checks for each kind of batch whether skipping is possible and what it saves. Only an audit shows it correct.

1. A few short samples run one forward as they are written. That gives the cost of the model, and shows side effects.
2. The samples run a second forward with skipping, whose ledger tells which parts have had work to do, and how much they
   save.
3. If that fails and has used a fast kernel or a guess, such as shared prefixes, it is repeated without those.

For example, of a batch of shape (32, 60) the check takes four texts with 14, 8, 17 and 11 tokens, padded to 19. The
linear layers compute 76 rows in the first forward, and at most 50 in the second.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils._torch.collectives import LocalCollectives
from wavelet._utils._torch.wrappers import abandon_forward
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.batch.cost import elements_of
from wavelet.batch.rows import Rows
from wavelet.decisions.faults import is_due_to_the_loss, is_own_fault
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope, refusal_for
from wavelet.devices import move
from wavelet.model.loss import split_result
from wavelet.model.outputs import is_same_output, without_caches
from wavelet.optimizations.kernels.registry import KERNELS
from wavelet.optimizations.ledger import CHUNKS, DROPOUT, PACKED_ATTENTION, PREFIXES, SELECTION, TOKENS
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.optimizations.skipping.gain import MAX_COMPUTED, SkippingGain
from wavelet.optimizations.skipping.gpu_cost import GpuWorkload
from wavelet.optimizations.skipping.verdict import GUESSES
from wavelet.safety.checks.history import FIRST_REGULAR_AUDIT, operators_of
from wavelet.safety.checks.probe import Checker, Probe, Probed
from wavelet.safety.checks.sampling import at_quantiles, narrowed, shortest_first, with_labels
from wavelet.safety.checks.sandbox import DroppedActivations

TOO_FEW_TOKENS = Refusal(Code.TOO_LITTLE_TO_SKIP, "too few tokens can be skipped", TOKENS, Scope.UNTIL_RETRY)
TOO_FEW_FOR_SIZE = TOO_FEW_TOKENS._replace(text="too few tokens can be skipped to gain in a batch of this size")
_NO_PADDING = "too few tokens can be skipped, as the batch shows no padding in the shape (samples, tokens)"
_OUT_OF_ORDER = "no linear layer gets the padded tokens in their order and with the samples first"
_NO_LINEAR_LAYER = "the forward has no linear layer of a kind that can skip tokens"
_MAX_REPEATED = 0.03
"""The share of the linear layers' work which selecting tokens may waste, where all of them are needed later."""
_WITH_DROPOUT = 0.93
"""The share of the time that remains with the fast dropout, which draws no masks for the padding."""
_ALWAYS_ADDED = {
    f"{name}Backward0" for name in ("IndexSelect", "Index", "Split", "Softmax", "SafeSoftmax", "Permute", "Transpose")
}
"""The nodes that packing, selecting and attention may add in other batches than the checked one."""
_ADDED_BY_CHUNKS = {"GatherBackward0", "LogSoftmaxBackward0"}
"""A frozen head has these under autocast, which the check turns off."""
_QUANTILES = 0.25, 0.0, 0.4, 0.1
"""The checked samples are short, which saves time and memory. They have several lengths, so that some are padded."""


class SkipRequest(NamedTuple):
    """A batch that is a candidate for skipping.

    Args:
        batch, rows: The batch, and its samples or the reason why they cannot be told apart.
        gain: Predicts what the batch saves.
        path: The fast path, with the parts that the options allow.
        batch_number: The number of the batch, which is recorded if a check passes.
    """

    batch: Any
    rows: Rows | Refusal
    gain: SkippingGain
    path: FastPath
    batch_number: int

    @property
    def allowed(self) -> set[Feature]:
        """The parts that the options allow and that have not failed."""
        return self.path.verdict.allowed(self.path.parts)

    def sharing_rows(self) -> list[int]:
        """Return two rows with a common prefix, if the batch has enough to share; otherwise none."""
        return self.gain.padding().sharing_rows() if PREFIXES in self.allowed else []


class _Forward(NamedTuple):
    """One forward of the checked ``samples``, what it costs, and its outputs."""

    samples: Any
    cost: cost.Cost
    probed: Probed[Mapping[str, Any]]


class Skipper(Checker):
    """Runs the checks for skipping.

    The outcome is written to ``request.path.verdict``, the record that is kept for this kind of batch. The base class
    holds the model and the loss, and makes the ``probe``, which runs forwards without side effects.
    """

    def is_due(self, request: SkipRequest) -> bool:
        """Whether the batch needs a check."""
        verdict, gain = request.path.verdict, request.gain
        if verdict.refusal is None:
            return verdict.checks.is_due or (PREFIXES not in verdict.confirmed and bool(request.sharing_rows()))
        if verdict.refusal.code is Code.TOO_SMALL:
            return gain.is_large()
        if verdict.refusal.code is not Code.TOO_LITTLE_TO_SKIP:
            return verdict.checks.is_due
        # The checked batch had too little to skip, which says nothing about this one.
        may_read_padding = verdict.checks.is_due or not request.path.is_on_gpu
        if may_read_padding and gain.is_large() and gain.is_enough():
            return True
        if not verdict.checks.is_due:
            return False
        may_have_more = not gain.shows_lengths or gain.real_share() < MAX_COMPUTED or request.sharing_rows()
        return bool(may_have_more) or verdict.checks.num_batches >= FIRST_REGULAR_AUDIT

    def check(self, request: SkipRequest) -> cost.Cost | None:
        """Write the outcome of a check into the verdict. Return the cost of a plain forward, unless that has failed."""
        verdict = request.path.verdict
        plain = None
        try:
            with self._probing(is_sharded=bool(request.path.sharded)) as probe:
                plain = self._plain_forward(probe, request)
                self._try_skipping(probe, request, plain)
        except Exception as error:
            verdict.refuse(refusal_for(error, "the loss", " in the check for skipping"))
            if is_own_fault(error):
                raise
        else:
            verdict.accept(request.batch_number)
        return None if plain is None else plain.cost

    def measure(self, request: SkipRequest) -> None:
        """Write into the verdict what a plain forward costs, or why it cannot be run without leaving a trace."""
        verdict = request.path.verdict
        one_sample = [] if isinstance(request.rows, Refusal) else [request.rows.select([0])]
        try:
            with self._probing() as probe:
                verdict.note_work(self._plain_forward(probe, request, one_sample).cost, None)
        except Exception as error:
            verdict.refuse(refusal_for(error, "the function", " in a check"))
            if is_own_fault(error):
                raise

    def _plain_forward(self, probe: Probe, request: SkipRequest, first_tries: Sequence[Any] = ()) -> _Forward:
        """Run the cheapest samples that the loss accepts."""
        *cheaper, last_resort = *first_tries, *_checked_samples(request)
        for samples in cheaper:
            try:
                return self._forward(probe, samples, request, None)
            except Exception as error:
                if isinstance(error, Refused) or not is_due_to_the_loss(error):
                    raise
            probe.state.restore()
        return self._forward(probe, last_resort, request, None)

    def _try_skipping(self, probe: Probe, request: SkipRequest, plain: _Forward) -> None:
        """Raise `Refused` unless the samples can skip, and gain enough."""
        request.path.verdict.note_work(plain.cost, _workload_of(plain) if request.path.is_on_gpu else None)
        if not request.gain.is_large():
            raise Refused(Code.TOO_SMALL, "the model and the batch are too small to gain from skipping")
        for name, output in without_caches(plain.probed.extra).items():
            if not is_same_output(output, output, 0):  # it is of an unknown type, or NaN
                text = f"the output {name!r} cannot be compared, and may depend on the padding"
                raise Refused(Code.OUTPUT, text, scope=Scope.UNTIL_RETRY)

        has_prefixes = bool(request.sharing_rows())
        parts = request.allowed if has_prefixes else request.allowed - {PREFIXES}
        path, skipped = self._first_that_runs(probe, plain.samples, request, parts)
        products = path.ledger.products
        real_share = request.gain.real_share()
        # The cost model takes padding that the loss makes for real tokens, so skipping it must make those cheaper.
        at_known_padding = products.at_padding if real_share < 1 else 0
        not_shared = products.at_prefixes if PREFIXES in path.verdict.refused else 0
        per_token = (products.computed - products.repeated + not_shared) / max(1, products.total - at_known_padding)
        _note_parts(path, plain, skipped, per_token, has_tried_prefixes=has_prefixes)
        weights = self._model.named_parameters()
        path.verdict.note_early({name for name, weight in weights if products.waiting.get(id(weight)) == 0})

        skips_padding = path.ledger.has_padding or at_known_padding > 0  # which need never be unpacked
        ignores_padding = real_share < 1 and not skips_padding
        path.verdict.note_products(per_token if products.total else 1.0, ignores_padding=ignores_padding)
        is_any_padding_enough = not request.gain.counts_host_time
        if not (request.gain.is_enough() or (is_any_padding_enough and path.ledger.has_padding)):
            raise Refused(*_why_too_little(path, request.gain))

    def _first_that_runs(
        self, probe: Probe, samples: Any, request: SkipRequest, parts: Collection[Feature]
    ) -> tuple[FastPath, _Forward]:
        """Try with all parts, and then without the kernels and guesses that may be at fault."""
        path = replace(request.path, parts=parts, is_trial=True, has_dropout=False, verifies=False, early=())
        ledger = path.ledger
        try:
            skipped = self._forward(probe, samples, request, path)
            path.before_backward(skipped.probed.graph)
            ledger.alarms.read()
            if ledger.failure is not None and ledger.failure.feature is PREFIXES:
                path.verdict.refuse_parts([ledger.failure])  # as for most encoders, so that is not worth another call
            else:
                ledger.verify()
            return path, skipped
        except Exception as error:
            if ledger.calls_compiled:
                path.refuse_compiled()
            if is_own_fault(error):
                raise
            if not ledger.calls_compiled and path.compute_read_padding():
                probe.state.restore()
                return self._first_that_runs(probe, samples, request, parts)
            refusal = ledger.failure or path.refusal_for(error, " in the check for skipping")
            optional = GUESSES | {PACKED_ATTENTION} | {kernel.feature for kernel in KERNELS}
            suspects = {refusal.feature} if refusal.feature in optional else optional & ledger.used
            if ledger.calls_compiled or not suspects:
                raise Refused(*refusal) from None
        probe.state.restore()
        found = self._first_that_runs(probe, samples, request, {*parts} - suspects)
        path.verdict.refuse_parts(refusal.of(suspect) for suspect in sorted(suspects))  # only now is it their fault
        return found

    def _forward(self, probe: Probe, samples: Any, request: SkipRequest, path: FastPath | None) -> _Forward:
        """Run a forward that keeps no activations, with ``path`` or else as it is written."""
        batch = move(samples, self._device.device, copy=True)
        dropped = DroppedActivations(self._model)

        def call_loss() -> tuple[Tensor, Mapping[str, Any]]:
            with dropped, probe.state.tracing_once(), nullcontext() if path is None else path.forward(batch):
                loss, _, outputs = split_result(delegate(self._loss, self._model, batch))
            return loss, outputs

        with ExitStack() as stack:
            if request.path.sharded:  # this rank's shards stand in for the others, as in an audit
                stack.enter_context(LocalCollectives())
                stack.callback(abandon_forward, self._model)
            probed = probe.forward(call_loss)
        return _Forward(samples, probed.cost(elements_of(samples), dropped.bytes), probed)


def _why_too_little(path: FastPath, gain: SkippingGain) -> Refusal:
    """Return the refusal for a check whose forward has skipped too little."""
    if path.verdict.ignores_padding:
        declined = path.ledger.declined.get(TOKENS)
        if declined is not None:
            return TOO_FEW_TOKENS._replace(text=declined.text)
        return TOO_FEW_TOKENS._replace(text=_OUT_OF_ORDER if path.ledger.products.total else _NO_LINEAR_LAYER)
    if gain.real_share() == 1 and not path.ledger.has_padding:
        return TOO_FEW_TOKENS._replace(text=_NO_PADDING)
    return TOO_FEW_TOKENS if gain.pays() else TOO_FEW_FOR_SIZE


def _note_parts(
    path: FastPath, plain: _Forward, skipped: _Forward, per_token: float, *, has_tried_prefixes: bool
) -> None:
    """Tell the verdict which parts are worth using, what they save, and which nodes they add."""
    verdict, used, products = path.verdict, path.ledger.used, path.ledger.products
    if has_tried_prefixes and PREFIXES not in {*used, *verdict.confirmed, *verdict.refused}:
        # Otherwise each batch with common prefixes would cause another check.
        verdict.refuse_parts([Refusal(Code.TOO_LITTLE_TO_SKIP, "the checked samples share none", PREFIXES)])
    if products.repeated > _MAX_REPEATED * products.total:
        verdict.refuse_parts([Refusal(Code.TOO_LITTLE_TO_SKIP, "all tokens are needed later", SELECTION)])

    if DROPOUT in used:
        per_token *= _WITH_DROPOUT
    operators = operators_of(plain.probed.graph)
    added = (operators_of(skipped.probed.graph) - operators) | _ALWAYS_ADDED
    if CHUNKS in used:
        added |= _ADDED_BY_CHUNKS
    verdict.note_parts(used, per_token, operators, added)


def _workload_of(plain: _Forward) -> GpuWorkload:
    """Describe a forward for the GPU's cost model."""
    sandbox = plain.probed.sandbox
    elements = max(1, elements_of(plain.samples))
    return GpuWorkload(
        products=sandbox.counts.product_flops / elements,
        written=sandbox.counts.bytes_written / elements,
        saved=plain.cost.saved,
        launches=sandbox.counts.launches,
        operators=sandbox.counts.operators,
        is_half=sandbox.has_rounded,
    )


def _checked_samples(request: SkipRequest) -> list[Any]:
    """Return the batches to try: two samples with little padding, and four with all of it, which more losses accept."""
    rows = request.rows
    if isinstance(rows, Refusal):
        return [request.batch]
    sides = request.path.sides_of(request.batch)
    order = shortest_first(rows, sides)
    sharing = request.sharing_rows()
    if not (rows.is_aligned and all(row < rows.size for row in sharing)):  # these rows are not samples
        sharing = []
    chosen = list(dict.fromkeys([*sharing, *at_quantiles(with_labels(rows, order), _QUANTILES), *order]))[
        : len(_QUANTILES)
    ]
    four = rows.select(sorted(chosen)) if len(chosen) < rows.size else request.batch
    # Without sides, any padding is the loss's own, and two samples may have the same length by chance.
    return [narrowed(rows, chosen[:2], sides).batch, four] if sides else [four]
