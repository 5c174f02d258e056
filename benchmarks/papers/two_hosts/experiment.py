"""Measures one model, on one of the two ranks."""

import gc
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

from helpers import harness
from papers.two_hosts import timeline
from papers.two_hosts.link import AdjustableLink
from papers.two_hosts.models import training_of
from papers.two_hosts.systems import Accumulating, groups_for, measure_turn, step_trimmed
from wavelet._utils.turns import take_turns
from wavelet.devices.allocator import give_back
from wavelet.planning.simulation.recorder import Recorder
from wavelet.tools.bench.ddp import DdpLoop
from wavelet.tools.bench.scripts import gather
from wavelet.tools.bench.two_ranks.link import all_reduce_seconds
from wavelet.tools.bench.two_ranks.systems import ENGINE_OPTIONS, NUM_WARM_UP, RankSystem, RankTraining, tune
from wavelet.tools.cli.advise_ranks import measure_cluster

NUM_DRAWN = 6
"""The batches of a timeline: two that fill the pipeline, and two more for each wave."""
DRAWN_MODELS, DRAWN_SYSTEMS = ("resnet-50", "tiny"), ("default", "exact", "neighbour")


class Experiment:
    """Calibrates the link and tunes DDP when it is made, and then measures one group of systems at a time."""

    def __init__(self, training: RankTraining, num_rounds: dict[str, int], num_steps: int) -> None:
        self._training, self._num_rounds, self._num_steps = training, num_rounds, num_steps
        self._link = AdjustableLink()
        self._rates: dict[str, int | None] = {"unlimited": None}
        self._used_bytes = 0.0
        self.result: dict[str, Any] = {
            **harness.conditions(),
            "title": training.title,
            "bits_per_second": self._rates,
            "workloads": {"plain": self._plain_workload()},
            "clusters": {},
            "schedules": {},
            "overlaps": {},
            "timelines": {},
            "groups": [],
        }
        gc.collect()
        self._ddp = self._calibrate_and_tune()
        for link, rate in self._rates.items():
            self._link.set_rate(rate)
            self.result["clusters"][link] = asdict(measure_cluster())

    def _plain_workload(self) -> dict[str, Any]:
        """Find how a plain step's time is divided among the layers, for the simulator."""
        recorder = Recorder(*self._training.build(channels_last=True), self._training.loss, waves=1, microbatches=1)
        with recorder.engine:
            for batch in self._training.batches[:2]:  # the recorder does not count the first
                recorder.step(batch)
            return recorder.workload().to_json()

    def _calibrate_and_tune(self) -> DdpLoop:
        """Find the limited link's rate, and return the DDP that is fastest there."""
        tuning = tune(self._training, self._link)
        self._rates["limited"] = tuning.bits_per_second
        sending_seconds = all_reduce_seconds(tuning.gradient_bytes)
        self.result.update(
            gradient_bytes=tuning.gradient_bytes,
            calibration={"plain_seconds": tuning.plain_seconds, "all_reduce_seconds": sending_seconds},
            bucket_mb=tuning.bucket_mb,
            bucket_trial_seconds=tuning.trial_seconds,
        )
        return tuning.ddp

    def measure_group(self, names: Sequence[str], *, is_drawn: bool) -> None:
        """Let these systems take turns with DDP, over both links."""
        self._link.set_rate(None)
        engines = {name: self._warmed_up(name) for name in names if name != "ddp-bf16"}
        systems = {"ddp": RankSystem(self._ddp.step), **engines}
        if "ddp-bf16" in names:
            compressing = self._training.warm_ddp(self.result["bucket_mb"], bf16_compress_hook)
            systems["ddp-bf16"] = RankSystem(compressing.step)
        if "default" in names and self._training.has_padding:
            systems["ddp-trimmed"] = RankSystem(partial(step_trimmed, self._ddp))
        if "default-2" in names:
            systems["ddp-2"] = RankSystem(Accumulating(self._ddp).step)
        if "computing" in names:
            systems["plain"] = RankSystem(self._ddp.step_alone)
        turns = {name: partial(measure_turn, system) for name, system in systems.items()}
        if "computing" in names:
            turns["sending"] = lambda _: {"seconds": all_reduce_seconds(self._used_bytes)}

        def turn(name: str, number: int) -> dict[str, Any]:
            start = NUM_WARM_UP + number * self._num_steps
            return turns[name](self._training.batches[start : start + self._num_steps])

        group = {}
        for link in ("unlimited", "limited"):
            self._link.set_rate(self._rates[link])
            group[link] = take_turns(turns, self._num_rounds[link], turn)
        self.result["groups"].append(group)
        for name, system in engines.items():
            if is_drawn and name in DRAWN_SYSTEMS:
                self.result["timelines"][name] = timeline.record(system, self._training.batches[:NUM_DRAWN])
            self.result["schedules"][name] = str(system.engine.schedule)
            options = ENGINE_OPTIONS.get(name, {})
            if "exchange" in options:
                self.result["schedules"][name] += f"; {system.engine.schedule.optimizations[-1]}"
            if "update" in options:
                self.result["overlaps"][name] = system.engine.schedule.overlap
            system.engine.close()

    def _warmed_up(self, name: str) -> RankSystem:
        batches = self._training.batches[:NUM_WARM_UP]
        if name != "computing":
            system = RankSystem.of_engine(name, self._training)
            system.turn([], batches)
            return system
        recorder = Recorder(*self._training.build(), self._training.loss)
        RankSystem(recorder.step, recorder.engine).turn([], batches)
        workload = recorder.workload()
        self.result["workloads"][name] = workload.to_json()
        self._used_bytes = max(gather(sum(workload.gradient_bytes(harness.NUM_RANKS))))
        return RankSystem(recorder.engine.step, recorder.engine)


def rank_main(
    name: str, folder: str | None, path: str, num_rounds: dict[str, int], num_steps: int, systems: list[str]
) -> None:
    """Measure a model, and store what there is after each group."""
    training = training_of(name, folder, NUM_WARM_UP + max(num_rounds.values()) * num_steps)
    experiment = Experiment(training, num_rounds, num_steps)
    for names in groups_for(experiment.result["gradient_bytes"], systems):
        gc.collect()
        give_back()
        experiment.measure_group(names, is_drawn=name in DRAWN_MODELS)
        experiment.result["peak_resident_bytes"] = gather(_peak_resident_bytes())
        harness.store_case(path, name, experiment.result)


def _peak_resident_bytes() -> int:
    import resource  # Windows has none, but can print stored results

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 2**10
