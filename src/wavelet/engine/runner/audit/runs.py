"""The two runs that an audit compares: the plain loop (the *reference*) and the optimized attempt (the *candidate*).

Both run without dropout and without other ranks, and restore all state afterwards. A collective is answered with this
rank's own values. So under FSDP2 this rank's shard stands in for the other shards, in both runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.autograd import LOG_SOFTMAX_BACKWARD, next_node_number
from wavelet._utils._torch.collectives import LocalCollectives, has_other_ranks
from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.modules import without_backward_hooks
from wavelet._utils._torch.tensors import EagerDispatchMode, without_dispatch_modes
from wavelet._utils._torch.wrappers import abandon_forward
from wavelet._utils.blame import delegate
from wavelet.decisions.refusal import Code, Refused
from wavelet.devices import move
from wavelet.devices.device import RandomState
from wavelet.devices.gradients import give_gradients, take_gradients
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit.conduct import Conduct, has_features, needs_sandbox
from wavelet.engine.runner.audit.outcome import BatchOutcome, kept, kept_attributes, kept_outputs
from wavelet.engine.runner.audit.spilling import Spill
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.features.interface import Rerun
from wavelet.engine.runner.loss import precision_of_checks, run_loss
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.correction import LocalPeers
from wavelet.model.graph import Graph
from wavelet.optimizations.ledger import IMAGE_KERNELS
from wavelet.optimizations.microbatches.terms import Terms, read_terms
from wavelet.optimizations.microbatches.weighting import weighted
from wavelet.safety.checks.operator_observer import allows_function_mode
from wavelet.safety.checks.probe import reaches_back
from wavelet.safety.checks.projection import Projection, projected, projector
from wavelet.safety.checks.rounding import OtherRounding
from wavelet.safety.checks.sandbox import Sandbox
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.safety.state.rehearsal import rehearsal
from wavelet.safety.state.saved_state import SavedState
from wavelet.waves.executor import without_autocast


class Reference(NamedTuple):
    """What the plain loop computes.

    Args:
        outcome: The loss, the gradient and the other results that are compared.
        trained: The tensors that may get a gradient, except tensors that the forward has made.
        others: The modules outside the model that the loss has called.
        has_rounded: Whether anything was computed in 16 bits, which may be an output or a buffer.
        is_loss_rounded: Whether a 16-bit value has reached the loss, or a trained tensor has 16 bits.
        terms: The terms of the loss, if they were asked for.
        largest_activation: The size of the largest saved activation, in bytes.
    """

    outcome: BatchOutcome
    trained: Sequence[Tensor]
    others: Sequence[nn.Module]
    has_rounded: bool
    is_loss_rounded: bool
    conduct: Conduct
    terms: Terms | None
    largest_activation: int


def run_plainly(
    workspace: Workspace,
    batch: Any,
    request: GradientRequest,
    *,
    traces: bool = False,
    reads_terms: bool = False,
    rounding: OtherRounding | None = None,
) -> Reference:
    """Run a batch as the plain loop does, in little memory. With ``traces``, find all modules that the loss uses.

    ``rounding`` is a mode that perturbs the last bits of every product, to measure how far rounding alone moves the
    results. With None, nothing is perturbed.

    Raises:
        Refused: The run does something that could not be undone.
        OSError: The disk or the host's memory is full.
    """
    model = workspace.model
    has_budget = workspace.options.memory_limit is not None
    activations = Spill((*model.parameters, *model.module.buffers()), may_fill_gpu=not has_budget)
    results = Spill(may_fill_gpu=not has_budget)
    with ExitStack() as stack:
        stack.callback(activations.close)
        stack.enter_context(model.without_ddp())
        sandbox, saved = stack.enter_context(traceless(workspace, model.others.values()))
        state, loss_state = saved.modules, saved.loss_state
        if rounding is not None:  # inside the sandbox, it sees each product in the precision that the loss asks for
            stack.enter_context(rounding)
        state.add_all(loss_state.modules)
        num_named = len(state.called)
        first_node = next_node_number()
        random_state = RandomState(workspace.device)
        with (
            activations.of_activations(),
            _without_masks(model) as masks,
            state.tracing_once() if traces else nullcontext(),
        ):
            loss, _, outputs = run_loss(model, workspace.options, move(batch, None, copy=True))
        sandbox.end_forward()
        scaled = weighted(weighted(loss, request.estimate), 1 if request.multiplier is None else request.multiplier)
        for module in state.called[num_named:]:
            model.note_outside(module)
        returns_features = has_features(outputs)
        outputs = kept_outputs(outputs, results)
        kept_state = kept_outputs(loss_state.new_values(), results)

        graph = Graph(scaled)
        if reaches_back(graph, first_node):  # the backward would free it
            raise Refused(Code.EARLIER_GRAPH, "the loss uses a tensor that was computed with gradients before the call")
        with without_dispatch_modes():  # a mode cannot pass on the Python numbers that a graph has saved
            terms = read_terms(loss, Graph(loss)) if reads_terms else None
        is_loss_rounded = sandbox.rounds(loss, graph.leaves.values())
        graph = graph.with_leaves(lambda leaf: not sandbox.has_made(leaf))
        trained = _trained_in(graph, model)
        with without_autocast(model.device), reusing_gradients(graph):
            if model.sharded_modules():  # FSDP moves each gradient to its shard
                stack.callback(give_gradients, trained, take_gradients(trained))
                delegate(scaled.backward)
                gradient = projection_of(trained)
            else:
                gradient = projector(model.module, graph)(scaled)
        # Buffers and attributes are read after the backward, since a recomputation may have changed them.
        buffers = kept(buffers_of(model), results)
        attributes = kept_attributes(state.changes(), results)
        results.require_complete()
        outcome = BatchOutcome(loss.item(), outputs, gradient, buffers, kept_state, attributes)
        has_changes = sandbox.written or sandbox.has_own_generator or state.changed() or loss_state.changed()
        conduct = Conduct(
            has_dropout=sandbox.has_dropout or (masks is not None and masks.has_dropout),
            needs_sandbox=needs_sandbox(model.module, sandbox, state),
            leaves_no_trace=not has_changes and random_state.is_current(),
            returns_features=returns_features,
        )
    return Reference(
        outcome, trained, state.called, sandbox.has_rounded, is_loss_rounded, conduct, terms, activations.largest
    )


class NotFinite(Refused):
    """An attempt with stand-ins has a loss or a gradient that is not finite, although the plain loop's is."""


def candidate_for(
    workspace: Workspace, choice: BatchChoice, request: GradientRequest, *, is_trial: bool, stand_ins: StandIns
) -> Attempt:
    """Return an attempt with the features of ``choice`` that affects neither other ranks nor the earlier gradients.

    With ``is_trial``, each optimization is used however little it saves, as is needed when a few samples stand for a
    batch. ``stand_ins`` selects the values at skipped tokens.
    """
    compared = choice.for_rerun(Rerun(stand_ins=stand_ins, is_trial=is_trial))
    return Attempt(workspace, compared, request, LocalPeers(), is_repeated=True)


def run_candidate(attempt: Attempt, reference: Reference) -> BatchOutcome:
    """Run and verify an attempt from `candidate_for`, and undo it. It raises whatever the real attempt would."""
    with ExitStack() as stack:
        # The attempt watches the calls of modules itself, and there can be only one watcher.
        isolation = traceless(attempt.workspace, reference.others, watches=False)
        sandbox, saved = stack.enter_context(isolation)
        sandbox.end_forward()  # the attempt has backwards of its own
        sandbox.ignore_gradients_of(reference.trained)
        stack.callback(give_gradients, reference.trained, take_gradients(reference.trained))
        stack.enter_context(attempt)
        attempt.run()
        attempt.gradient.complete()
        outcome = outcome_of(attempt, reference, saved)
        if outcome.has_stand_ins and not outcome.is_finite:  # a NaN at the padding would pass for a gradient there
            text = "the values that stand in for skipped tokens make the loss or its gradient infinite or NaN"
            assert attempt.choice.skipper is not None
            raise NotFinite(Code.DIFFERENT_RESULT, text, attempt.choice.skipper)
        attempt.verify()
        return outcome


def outcome_of(attempt: Attempt, reference: Reference, saved: SavedState) -> BatchOutcome:
    """Return the results of an attempt that has just run, given the state from before it."""
    model = attempt.workspace.model
    shares = attempt.gradient.shares
    outputs = kept_outputs(shares.outputs, None)
    buffers = kept(buffers_of(model), None)
    ledger = attempt.choice.ledger
    has_stand_ins = ledger is not None and ledger.has_padding
    paddings = () if ledger is None else ledger.paddings
    is_one_call = not any(feature.splits for feature in attempt.choice.features)
    skips_in_one_call = is_one_call and attempt.choice.skips  # microbatches are known to leave another state
    state = kept_outputs(saved.loss_state.new_values(), None) if skips_in_one_call else {}
    may_keep_values = attempt.choice.split.is_whole and attempt.choice.skips and not model.sharded_modules()
    attributes = kept_attributes(saved.modules.changes(), None) if may_keep_values else None
    gradient = projection_of(reference.trained)
    loss = shares.loss().item()
    has_image_kernels = ledger is not None and not IMAGE_KERNELS.isdisjoint(ledger.used)
    return BatchOutcome(loss, outputs, gradient, buffers, state, attributes, has_stand_ins, paddings, has_image_kernels)


@contextmanager
def traceless(
    workspace: Workspace, others: Iterable[nn.Module], *, watches: bool = True
) -> Iterator[tuple[Sandbox, SavedState]]:
    """Surround a run of an audit, which is a `rehearsal` in a sandbox and without the other ranks.

    Afterwards the model's modules are restored, and so are the ``others`` that the loss is known to call, such as a
    teacher. With ``watches``, any further module that the run calls is found and restored too.
    """
    model, device = workspace.model, workspace.device
    is_gathering = bool(model.sharded_modules())
    may_widen = precision_of_checks(workspace.options).may_widen
    sandbox = Sandbox(model.module, lets_fsdp_work=is_gathering, allows_writes=True, may_widen=may_widen)
    with ExitStack() as stack:
        stack.enter_context(eager())
        if model.has_only_detachable_hooks():  # what they do may not be undone
            stack.enter_context(without_backward_hooks(model.modules))
        saved = stack.enter_context(rehearsal(model.module, device, workspace.options.loss, others, watches=watches))
        if is_gathering:
            stack.callback(abandon_forward, model.module)
        stack.enter_context(sandbox)
        if has_other_ranks():
            stack.enter_context(LocalCollectives(varies=is_gathering))
        yield sandbox, saved


def _without_masks(model: Model) -> AbstractContextManager[Any]:
    if model.device.type != "cpu":  # a GPU's dropout scales the gradient even in the sandbox, on both sides
        return nullcontext()
    return WithoutMasks() if allows_function_mode(model.all_modules()) else nullcontext()


def _trained_in(graph: Graph, model: Model) -> list[Tensor]:
    """Return the model's parameters and the graph's other leaves. FSDP's gathered weights stand for its shards."""
    leaves = list(graph.leaves.values())
    if model.sharded_modules():
        leaves = [leaf for leaf in leaves if leaf.untyped_storage().nbytes()]
    return list({id(leaf): leaf for leaf in (*model.parameters, *leaves)}.values())


def projection_of(trained: Sequence[Tensor]) -> Projection:
    """Return the projections of these tensors' gradients, which are what an audit compares."""
    gradients = ((id(tensor), tensor.grad) for tensor in trained if tensor.grad is not None)
    return {key: projected(getattr(gradient, "to_local", gradient.detach)()) for key, gradient in gradients}


def buffers_of(model: Model) -> Iterator[Tensor]:
    """Return copies of the buffers."""
    return (buffer.detach().clone() for buffer in model.module.buffers())


def reusing_gradients(graph: Graph) -> AbstractContextManager[Any]:
    """Return a context for the plain loop's backward that saves the memory of one tensor of the logits' size.

    The backward of a cross-entropy holds the log-probabilities, their gradient and the logits' gradient. Here torch's
    own kernel writes the third over the second. For (1464, 50257) logits that takes 562 MiB instead of 843.
    """
    losses = (node for node in graph.nodes if type(node).__name__ == "NllLossBackward0")
    inputs = (node.next_functions[0][0] for node in losses)
    # No other node may hold the gradient that is overwritten.
    nodes = [node for node in inputs if type(node).__name__ == "LogSoftmaxBackward0" and graph.uses[node] == 1]
    if not nodes:
        return nullcontext()
    mode = _Overwriting()
    for node in nodes:
        node.register_prehook(mode.allow_once)
    return mode


class _Overwriting(EagerDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._is_allowed = False

    def allow_once(self, _gradients: Any) -> None:
        self._is_allowed = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(hasattr(kind, "to_local") for kind in types):  # a DTensor comes back with its local tensors
            return NotImplemented
        if func is LOG_SOFTMAX_BACKWARD.default and self._is_allowed:
            self._is_allowed = False
            gradient, _, dim, dtype = args
            if gradient.is_cpu and gradient.is_contiguous() and gradient.dtype == dtype and dim in (-1, 1):
                return LOG_SOFTMAX_BACKWARD.out(*args, out=gradient)
        return delegate(func, *args, **(kwargs or {}))


class WithoutMasks(TorchFunctionMode):
    """Removes dropout from a forward, so that it saves no masks. Create it under the forward's saved-tensor hooks.

    The sandbox turns dropout off below autograd, where torch has already decided to keep a mask, and to compute
    attention without its fused kernel. On long texts those masks and scores are most of what would go to the temporary
    file.

    Attributes:
        has_dropout: Whether any dropout was removed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._hooks = saved_tensor_hooks()
        self.has_dropout = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is F.dropout and kwargs["training"] and self._may_leave_out(kwargs["p"]):
            self.has_dropout = True
            return args[0] if kwargs["inplace"] else args[0].clone()  # the caller may write to the result
        if func is F.scaled_dot_product_attention and self._may_leave_out(kwargs.get("dropout_p", 0)):
            self.has_dropout = True
            kwargs = {**kwargs, "dropout_p": 0.0}
        return delegate(func, *args, **kwargs)

    def _may_leave_out(self, rate: float) -> bool:
        """A checkpointed block is recomputed without this mode, and must then save the same tensors."""
        return 0 < rate < 1 and saved_tensor_hooks() == self._hooks
