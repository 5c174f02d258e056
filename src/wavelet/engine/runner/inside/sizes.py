"""Chooses the microbatches of a module call: the cost model groups the samples, and the groups are cut to fit."""

from dataclasses import dataclass, replace
from functools import partial

import torch

from wavelet._utils.phases import Phase
from wavelet._utils.waiting import Turns
from wavelet.batch import cost
from wavelet.batch.rows import CannotSplit
from wavelet.budget.footprint import Footprint, single_block
from wavelet.budget.heap import record_heap
from wavelet.budget.recorders import NODE_BYTES
from wavelet.budget.sizing import Search, cut_evenly, num_fitting
from wavelet.engine.runner.inside.calls import ModuleMicrobatch
from wavelet.engine.runner.inside.checking import sample_bytes
from wavelet.engine.runner.inside.passes import Forwards, weighted_sum
from wavelet.microbatches.rehearsal import Rehearsal, RehearsalClock
from wavelet.microbatches.split import SplitRequest
from wavelet.model.graph import Graph
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.executor import without_autocast


@dataclass
class Sizes:
    """Sizes the microbatches of a module call. It measures as few as possible, and none that may not fit.

    Args:
        footprint: The memory measurements so far for this kind of call.
        room: The bytes available for the activations of all waves.
    """

    forwards: Forwards
    footprint: Footprint
    room: float
    clock: RehearsalClock
    timeout: float

    def choose(self, request: SplitRequest) -> tuple[list[ModuleMicrobatch], int]:
        """Return the microbatches, and the number of waves. Raises `CannotSplit` if one sample does not fit."""
        call = self.forwards.call
        lengths = call.lengths.numpy()
        longest = [int(lengths.sum(1).argmax())]
        if self._peak(longest) > self.room:
            activation_bytes, _ = sample_bytes(call.subset(longest), self.forwards.device)
            if activation_bytes <= self.room:  # otherwise the measurement itself would break the budget
                self._measure(longest, exactly=True)
            if self._peak(longest) > self.room:
                raise CannotSplit("one of its samples does not fit")
        can_overlap = request.overlaps and self.forwards.has_gradients
        waves = 2 if can_overlap and 2 * self._peak(longest) <= self.room else 1

        limit = self.room / waves
        tightened = partial(self._tightened, limit=limit)
        microbatches = []
        for group in self._preferred_groups(request, waves):
            microbatches += cut_evenly(group, 1, limit, bound=self._peak, tightened=tightened)
        largest = max(map(tightened, microbatches))  # a single sample cannot be cut, and so may not be measured yet
        if largest > self.room:
            raise CannotSplit("one of its samples does not fit")
        waves = min(waves, len(microbatches), int(self.room // largest))
        return [call.piece(sorted(samples)) for samples in cost.largest_first(lengths, microbatches)], waves

    def _preferred_groups(self, request: SplitRequest, waves: int) -> list[list[int]]:
        """Group the samples as if memory were free. The longest come first, among the groups and in each."""
        lengths = self.forwards.call.lengths.numpy()
        groups = replace(request, overlaps=waves > 1, min_count=1).divide_lengths(
            lengths, self.forwards.finding.cost, 1
        )
        groups = [sorted(group, key=lambda row: -lengths[row].sum()) for group in groups]
        return sorted(groups, key=lambda group: -lengths[group[0]].sum())

    def _tightened(self, samples: list[int], limit: float) -> float:
        """Return a bound on a microbatch's bytes, after measuring ever longer prefixes of its samples.

        Measuring stops when all samples fit into ``limit``, or when no unmeasured prefix is known to fit.
        """
        search = Search(max(1, num_fitting(samples, limit, self._peak)), len(samples))
        for size in search.sizes():
            if self._peak(samples) <= limit or not self._measure(samples[:size]):
                break
            search.limit_next(num_fitting(samples, limit, self._peak))
        return self._peak(samples)

    def _peak(self, samples: list[int]) -> float:
        """Return a bound on the bytes of a microbatch; infinite before any measurement."""
        call = self.forwards.call
        return self.footprint.peak(call.shapes(call.piece(samples)))

    def _measure(self, samples: list[int], *, exactly: bool = False) -> bool:
        """Measure a microbatch unless a similar one is known, and return whether it was measured."""
        call = self.forwards.call
        device = self.forwards.device
        microbatch = call.piece(samples)
        shapes = call.shapes(microbatch)
        if self.footprint.knows(shapes, exactly=exactly):
            return False
        with self.clock.timing(Phase.MEASURING), Rehearsal(call.module, device) as rehearsal:
            for parameter in call.module.parameters():  # allocate the gradients first, as they are resting memory
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
            with record_heap(device.device) as heap:
                num_nodes = self._run(microbatch, rehearsal)
        peak = max(mark.peak for mark in heap.marks) + NODE_BYTES * num_nodes
        self.footprint.measured.append((shapes, single_block(peak)))
        device.give_back()  # the profiler's records would stay resident
        return True

    def _run(self, microbatch: ModuleMicrobatch, rehearsal: Rehearsal) -> int:
        """Run a forward and a backward, and return the number of autograd nodes."""
        run = self.forwards.run(microbatch, self.forwards.shared())
        outputs = [output for output in run.made().values() if output.grad_fn is not None]
        if not outputs:
            return 0
        loss = weighted_sum(outputs, list(map(torch.ones_like, outputs)))
        graph = Graph(loss)
        rehearsal.shield(graph.leaves.values())  # the module may use weights that are not its own
        del run, outputs  # a real backward does not hold them either
        accumulation = Accumulation(Turns(self.timeout))
        rehearsal.callback(accumulation.release)
        with without_autocast(loss.device):
            Backward(loss, graph, accumulation, ordered=False, direct=True).run()
        return len(graph.nodes)
