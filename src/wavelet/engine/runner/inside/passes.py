"""The two passes over a call's microbatches: the first keeps only outputs, and the second recomputes.

1. The first pass runs when the loss calls the module. It builds each microbatch's graph, but drops what that saves.
2. In the graph of the loss, one `Recomputed` node stands for the whole call.
3. The second pass runs in that node's backward. It repeats each forward with the same random state, and runs its
   backward with that microbatch's part of the outputs' gradients.
4. The gradient is right only if both passes compute the same. So the second compares its outputs, and the weights that
   it reaches, with what the first has seen.
5. A forward with effects besides its outputs gets the whole batch in the first pass, and microbatches in the second.

For example, an encoder gets ids of shape (64, 20) and returns (64, 16) for a contrastive loss. Four microbatches of
(16, 20) fill that output, and the loss sees all 64 rows. Its backward brings a gradient of shape (64, 16), of which
each repeated microbatch takes its (16, 16).
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import next_node_number, node_number
from wavelet._utils._torch.tensors import version_of
from wavelet._utils.waiting import Turns
from wavelet.batch.rows import CannotSplit
from wavelet.devices import Device
from wavelet.devices.device import RandomState
from wavelet.engine.runner.inside.assembly import Assembly
from wavelet.engine.runner.inside.calls import ModuleCall, ModuleMicrobatch, ModuleResult, leaf_like, leaves_of
from wavelet.engine.runner.inside.checking import CallFinding
from wavelet.microbatches.independence import project_rows
from wavelet.model.graph import Graph
from wavelet.model.snapshot import Snapshot
from wavelet.tape.entry.mode import inside
from wavelet.tape.forward import here
from wavelet.waves.executor import Executor, Forwarded, Work
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Schedule

_TOLERANCE_FACTOR = 10
"""A recomputed output may differ by this multiple of the check's tolerance, so that rounding does not fail a batch."""
_MAX_DIFFERENCE = 0.02
"""The cap on a recomputed output's relative error in any precision. Different dropout masks must exceed it."""

_Surrounding = Callable[[], AbstractContextManager[None]]


@dataclass
class Forwards:
    """Runs microbatches of one call, each time under the grad mode, the autocast and the kernels of that call.

    Args:
        call, finding: The module call, and the result of its independence check.
    """

    call: ModuleCall
    finding: CallFinding
    device: Device

    def __post_init__(self) -> None:
        device_type = self.device.device.type
        self._autocast = device_type, torch.get_autocast_dtype(device_type), torch.is_autocast_enabled(device_type)
        self._forward_pass = here.forward
        self.has_gradients = torch.is_grad_enabled()

    def shared(self) -> dict[str, Tensor]:
        """Return the tensor arguments that all microbatches share, as autograd leaves."""
        call = self.call
        return {name: leaf_like(tensor) for name, tensor in call.tensors.items() if name not in call.with_rows}

    def run(self, microbatch: ModuleMicrobatch, shared: Mapping[str, Tensor]) -> ModuleResult:
        """Run a microbatch's forward."""
        given = self.call.select(microbatch)
        # Autocast's cache would give the graphs of several microbatches the same nodes.
        autocast = torch.autocast(*self._autocast, cache_enabled=False)
        kernels = inside(self._forward_pass, is_idle=self._forward_pass is None, may_pack=False)
        with torch.set_grad_enabled(self.has_gradients), autocast, kernels:
            return self.call.run(microbatch, {**given, **shared})


class _FirstRun(NamedTuple):
    """What the first pass has seen of a microbatch, and the second must find again.

    Args:
        microbatch, random: The microbatch, and the random state before its forward.
        summaries: A small projection of each output that requires a gradient, by its leaf index.
        trained: The ids of the weights that the microbatch's graph reaches.
        is_part: Whether the first pass has run it with other samples, which may have reached further weights.
    """

    microbatch: ModuleMicrobatch
    random: RandomState
    summaries: dict[int, Tensor]
    trained: set[int]
    is_part: bool = False


class Passes:
    """Runs both passes of one module call. Its methods raise `CannotSplit` if the module must run whole.

    Attributes:
        trained: The weights that the microbatches' graphs reach, by their ids. These are all leaves but the arguments.
    """

    def __init__(self, forwards: Forwards) -> None:
        self._forwards = forwards
        self._call = forwards.call
        self._placements = forwards.finding.placements
        self._versions = list(map(version_of, self._call.tensors.values()))
        self._as_called = Snapshot(self._call.module.named_modules())
        self._first_runs: list[_FirstRun] = []
        self.trained: dict[int, Tensor] = {}

    def first(self, microbatches: Sequence[ModuleMicrobatch]) -> Assembly:
        """Run each forward as in training, but drop what it saves for a backward."""
        return self._first(microbatches, nullcontext)

    def first_unsplit(self, microbatches: Sequence[ModuleMicrobatch], around: _Surrounding) -> Assembly:
        """Run one forward on all samples in the context ``around``. The second pass gets the ``microbatches``."""
        assembly = self._first([self._call.piece(list(range(self._call.size)))], around)
        (whole,) = self._first_runs
        if any(assembly.made.values()) and not whole.random.is_current():
            raise CannotSplit(
                "it needs the whole batch in its forward, whose random numbers microbatches cannot repeat"
            )
        self._first_runs = []
        for microbatch in microbatches:
            summaries = {
                index: summary[microbatch.rows] if index in self._placements else summary
                for index, summary in whole.summaries.items()
            }
            self._first_runs.append(whole._replace(microbatch=microbatch, summaries=summaries, is_part=True))
        return assembly

    def _first(self, microbatches: Sequence[ModuleMicrobatch], around: _Surrounding) -> Assembly:
        assembly = Assembly(self._call, self._placements)
        shared = self._forwards.shared()
        for microbatch in microbatches:
            random = RandomState(self._forwards.device)
            first_node = next_node_number()
            with torch.autograd.graph.saved_tensors_hooks(lambda _: None, _refuse_to_unpack), around():
                run = self._forwards.run(microbatch, shared)
            with torch.no_grad():
                assembly.add(run)
            outputs = _outputs_with_gradients(run)
            graph = Graph(*outputs.values())
            if any(node_number(node) < first_node for node in graph.nodes):
                raise CannotSplit("it uses a tensor with a gradient that is none of its arguments")
            trained = _trained_leaves(graph, run)
            self.trained |= trained
            summaries = {index: _summary(output) for index, output in outputs.items()}
            self._first_runs.append(_FirstRun(microbatch, random, summaries, set(trained)))
            del run, outputs, graph  # they would stay alive during the next forward
        return assembly

    def require_same_arguments(self) -> None:
        """Raise `CannotSplit` if the second pass would not get the arguments of the first."""
        if self._versions != list(map(version_of, self._call.tensors.values())):
            raise CannotSplit("the loss changes its arguments after the call")

    def second(self, gradients: Mapping[int, Tensor], executor: Executor, schedule: Schedule) -> tuple[Any, str]:
        """Recompute each microbatch and run its backward, given the outputs' gradients. This adds to ``.grad``.

        Returns:
            The gradients of the call's tensors, and the reason why ``schedule`` fell back to one wave, if any.
        """
        for index, gradient in gradients.items():
            self._require_no_padding(index, gradient)
        # A weight that the loss has frozen since the call is no leaf of the new graphs.
        frozen = {key for key, weight in self.trained.items() if not weight.requires_grad}
        first_runs = [run._replace(trained=run.trained - frozen) for run in self._first_runs]
        work = _Recomputation(self._forwards, first_runs, gradients)
        random = RandomState(self._forwards.device)  # the recomputation rewinds it, which later draws must not notice
        try:
            with self._as_called.rewound(unfreezes=False):
                obstacle = executor.run(schedule, work)
        finally:
            random.restore(replays_dropout=True)
        shared_gradients = {name: tensor.grad for name, tensor in work.shared.items() if tensor.requires_grad}
        input_gradients = work.row_gradients | shared_gradients
        return [input_gradients.get(name) for name in self._call.tensors], obstacle

    def zeros(self) -> list[Tensor | None]:
        """Allocate zeros for all gradients that `second` would create, and return those of the call's tensors."""
        for weight in self.trained.values():
            if weight.grad is None:
                weight.grad = torch.zeros_like(weight)
        return [torch.zeros_like(tensor) if tensor.requires_grad else None for tensor in self._call.tensors.values()]

    def _require_no_padding(self, index: int, gradient: Tensor) -> None:
        """Raise `CannotSplit` if an output's gradient is nonzero where no microbatch has computed that output."""
        placement = self._placements.get(index)
        if placement is None or not placement.axis:
            return
        num_covered = sum(
            gradient[placement.of(self._call, run.microbatch)].count_nonzero() for run in self._first_runs
        )
        if num_covered != gradient.count_nonzero() and gradient.sum().isfinite():  # an overflow reaches everything
            raise CannotSplit("the loss has begun to read its outputs at the padding, which trim=False keeps")


class _Recomputation(Work):
    """The work that the executor runs in the backward of one call.

    Attributes:
        shared: The tensor arguments that all microbatches share, and in whose ``.grad`` they accumulate.
        row_gradients: The gradients of the per-sample arguments, of which each microbatch fills its rows.
    """

    direct = True
    is_bounded = True

    def __init__(self, forwards: Forwards, first_runs: Sequence[_FirstRun], gradients: Mapping[int, Tensor]) -> None:
        call = forwards.call
        self._forwards = forwards
        self._first_runs = first_runs
        self._gradients = gradients
        self.shared = forwards.shared()
        self.row_gradients = {
            name: torch.zeros_like(tensor) for name, tensor in call.fields.items() if call.tensors[name].requires_grad
        }

    def forward(self, index: int, turns: Turns, guard: AbstractContextManager[Any]) -> Forwarded:
        first_run = self._first_runs[index]
        microbatch = first_run.microbatch
        first_run.random.restore(replays_dropout=True)
        with guard:
            run = self._forwards.run(microbatch, self.shared)
        outputs = _outputs_with_gradients(run)
        if not self._repeats(first_run, run, outputs):
            raise CannotSplit("its forward gives another result when it is repeated")
        gradients = self._gradients_of(outputs, microbatch, is_first=index == 0)
        if not gradients:
            return Forwarded(None, None, Watcher())
        loss = weighted_sum([outputs[output_index] for output_index in gradients], list(gradients.values()))
        call = self._forwards.call
        inputs = [(whole, call.index(microbatch, name), run.given[name]) for name, whole in self.row_gradients.items()]
        graph = Graph(loss)
        return Forwarded(loss, graph, _GradientCollector(inputs), graph.obstacle())

    def _repeats(self, first_run: _FirstRun, run: ModuleResult, outputs: Mapping[int, Tensor]) -> bool:
        """Whether a forward has the values of its first run, and reaches the same weights."""
        leaves = leaves_of(run.result)
        # An output may have lost its gradient, since weights were frozen, but none may have gained one.
        if not outputs.keys() <= first_run.summaries.keys():
            return False
        tolerance = self._forwards.finding.tolerance
        for index, summary in first_run.summaries.items():
            if index >= len(leaves) or not _is_close(_summary(leaves[index]), summary, tolerance):
                return False
        trained = _trained_leaves(Graph(*outputs.values()), run).keys()
        return trained <= first_run.trained if first_run.is_part else trained == first_run.trained

    def _gradients_of(
        self, outputs: Mapping[int, Tensor], microbatch: ModuleMicrobatch, *, is_first: bool
    ) -> dict[int, Tensor]:
        """Return a microbatch's part of the gradient of each output."""
        placements = self._forwards.finding.placements
        gradients = {}
        for index, gradient in self._gradients.items():
            if index not in outputs:
                continue
            if index in placements:
                gradients[index] = gradient[placements[index].of(self._forwards.call, microbatch)]
            elif is_first:  # an output without rows is the first microbatch's, and must count only once
                gradients[index] = gradient
        return gradients


class _GradientCollector(Watcher):
    """Copies the gradients of a microbatch's inputs into those of the whole call.

    Args:
        inputs: A tuple for each input: the whole gradient, the microbatch's index into it, and the microbatch's tensor.
    """

    def __init__(self, inputs: list[tuple[Tensor, Any, Tensor]]) -> None:
        self._inputs = inputs

    def backward_done(self) -> None:
        while self._inputs:  # pop, so that each gradient is freed as soon as it is copied
            whole, index, tensor = self._inputs.pop()
            if tensor.grad is not None:
                whole[index] = tensor.grad


def weighted_sum(outputs: Sequence[Tensor], gradients: Sequence[Tensor]) -> Tensor:
    """Return a loss whose backward gives these outputs these gradients, also if they are complex."""
    with torch.enable_grad():
        terms = [(output * gradient.conj()).sum().real for output, gradient in zip(outputs, gradients, strict=True)]
        return sum(terms[1:], terms[0])


def _outputs_with_gradients(run: ModuleResult) -> dict[int, Tensor]:
    """Return the tensors that the module has made and that require a gradient, by their indexes among the leaves."""
    return {index: output for index, output in run.made().items() if output.requires_grad}


def _trained_leaves(graph: Graph, run: ModuleResult) -> dict[int, Tensor]:
    """Return the leaves of a microbatch's graph that are none of its arguments, by their ids."""
    argument_ids = set(map(id, run.given.values()))
    return {id(leaf): leaf for leaf in graph.leaves.values() if id(leaf) not in argument_ids}


def _summary(output: Tensor) -> Tensor:
    """Return a small projection of an output, by which a recomputation is compared without keeping that output."""
    output = output.detach()
    summary = project_rows(output)
    return summary.nan_to_num(0, 0, 0)  # an overflow in both passes is no difference between them


def _is_close(summary: Tensor, expected: Tensor, tolerance: float) -> bool:
    limit = min(_TOLERANCE_FACTOR * tolerance, _MAX_DIFFERENCE) * expected.norm()
    return summary.shape == expected.shape and bool(torch.dist(summary, expected) <= limit)


def _refuse_to_unpack(_: None) -> NoReturn:
    """Refuse a backward through the first pass, which only a tensor that the module has stored somewhere can cause."""
    raise CannotSplit("the loss uses an activation that no module has returned")


class Recomputed(torch.autograd.Function):
    """The autograd node that represents all microbatches of a module call in the graph of the loss."""

    @staticmethod
    def forward(ctx: Any, backward: Callable[..., Any], outputs: list[Tensor], *inputs: Tensor) -> tuple[Tensor, ...]:
        """Return the first pass's ``outputs``. The ``inputs`` are the call's tensors, followed by its weights."""
        ctx.set_materialize_grads(False)
        ctx.waiting = [backward]  # the backward takes it out, so that the graph does not keep the call's tensors alive
        ctx.num_inputs = len(inputs)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        """Run the second pass. It adds to the weights' ``.grad`` itself, so their gradients here are None."""
        input_gradients = ctx.waiting.pop()(gradients)
        weight_gradients = [None] * (ctx.num_inputs - len(input_gradients))
        return None, None, *input_gradients, *weight_gradients
