"""Measures one model, on one of the two ranks."""

from __future__ import annotations

import gc
import itertools
import statistics
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

from helpers import harness
from papers.two_hosts import timeline
from papers.two_hosts.link import AdjustableLink, all_reduce_seconds
from papers.two_hosts.models import Training, training_of
from papers.two_hosts.systems import BUCKETS_MB, ENGINES, NUM_FILLING, Ddp, System, groups_for, try_buckets
from wavelet import Wavelet
from wavelet.devices.allocator import give_back
from wavelet.planning.simulation.recorder import Recorder
from wavelet.tools.bench.scripts import gather
from wavelet.tools.bench.turns import take_turns
from wavelet.tools.cli.advise_ranks import measure_cluster

NUM_WARM_UP = 4
"""The first checks and audits fall into so many batches."""
NUM_DRAWN = 6
"""The batches of a timeline: two that fill the pipeline, and two more for each wave."""
DRAWN_MODELS, DRAWN_SYSTEMS = ("resnet-50", "tiny"), ("default", "exact", "neighbour")


class Experiment:
    """Calibrates the link and tunes DDP when it is made, and then measures one group of systems at a time."""

    def __init__(self, training: Training, num_rounds: dict[str, int], num_steps: int) -> None:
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

    def _calibrate_and_tune(self) -> Ddp:
        """Find the limited link's rate, and return the DDP that is fastest there."""
        batches = self._training.batches[:NUM_WARM_UP]
        candidates = {size: Ddp(self._training, size) for size in BUCKETS_MB}
        first = candidates[BUCKETS_MB[0]]
        plain_seconds = statistics.median(itertools.chain(*System(first.step_alone).turn(batches)["steps"]))
        self._rates["limited"] = self._link.calibrate(first.num_bytes, plain_seconds)
        trial = try_buckets(candidates, batches[0])
        best = min(trial, key=trial.__getitem__)
        self.result.update(
            gradient_bytes=first.num_bytes,
            calibration={"plain_seconds": plain_seconds, "all_reduce_seconds": all_reduce_seconds(first.num_bytes)},
            bucket_mb=best,
            bucket_trial_seconds=trial,
        )
        return candidates[best]

    def measure_group(self, names: Sequence[str], *, is_drawn: bool) -> None:
        """Let these engines take turns with DDP, over both links."""
        self._link.set_rate(None)
        engines = {name: self._warmed_up(name) for name in names if name != "ddp-bf16"}
        turns = {name: system.turn for name, system in {"ddp": System(self._ddp.step), **engines}.items()}
        if "ddp-bf16" in names:
            turns["ddp-bf16"] = System(Ddp(self._training, self.result["bucket_mb"], compresses=True).step).turn
        if "default" in names and self._training.has_padding:
            turns["ddp-trimmed"] = System(self._ddp.step_trimmed).turn
        if "default-2" in names:
            turns["ddp-2"] = System(self._ddp.step_accumulating).turn
        if "computing" in names:
            turns["plain"] = System(self._ddp.step_alone).turn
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
                record = partial(timeline.record, system, self._training.batches[:NUM_DRAWN])
                self.result["timelines"][name] = system.without_checks(record)
            self.result["schedules"][name] = str(system.engine.schedule)
            if "exchange" in ENGINES[name].options:
                self.result["schedules"][name] += f"; {system.engine.schedule.optimizations[-1]}"
            if "update" in ENGINES[name].options:
                self.result["overlaps"][name] = system.engine.schedule.overlap
            system.engine.close()

    def _warmed_up(self, name: str) -> System:
        arguments, options = (*self._training.build(), self._training.loss), ENGINES[name].options
        recorder = Recorder(*arguments) if name == "computing" else None
        engine = recorder.engine if recorder else Wavelet(*arguments, **options)
        for batch in self._training.batches[:NUM_WARM_UP]:
            (recorder or engine).step(batch)
        engine.drain()
        if recorder:
            workload = recorder.workload()
            self.result["workloads"][name] = workload.to_json()
            self._used_bytes = max(gather(sum(workload.gradient_bytes(harness.NUM_RANKS))))
        if "exchange" in options:  # one update is in flight
            return System(engine.step, engine, num_filling=options.get("accumulate", 1))
        return System(engine.step, engine, num_filling=NUM_FILLING if "update" in options else 0)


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
