"""The measurement of `wavelet bench --demo-waves`: four systems take turns on the same batches, on two ranks."""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from wavelet._utils.turns import take_turns
from wavelet.devices.allocator import allocator_in_use
from wavelet.tape.optimize import optimize
from wavelet.tools.bench.launch import Event, send
from wavelet.tools.bench.scripts import gather
from wavelet.tools.bench.two_ranks.emulated_link import EmulatedLink
from wavelet.tools.bench.two_ranks.link import SlowLink
from wavelet.tools.bench.two_ranks.systems import NUM_FILLING, NUM_WARM_UP, RankSystem, RankTraining, tune
from wavelet.tools.bench.two_ranks.timeline import Span, Timeline, reading_processor_time
from wavelet.tools.bench.worker import WorkerTask, run_on_ranks

NUM_RANKS = 2
TITLES = {"ddp": "python", "default": "wavelet run", "exact": "wavelet run --waves", "neighbour": "the paper's rule"}
"""The systems. The first three run one DDP script, and the last is the engine of that name in `ENGINE_OPTIONS`."""
BATCH_SIZE = 16
"""Of each rank. It is half of the usual size, so that two slow cores end within three minutes."""
THREADS = 1
"""Of a rank, on any machine. Idle OpenMP threads spin, so with more the timeline could not tell when a rank waits."""


@dataclass(frozen=True)
class DemoTask(WorkerTask):
    """The demo's job and length.

    Args:
        rounds: The number of turns of each system.
        steps: The timed batches of a turn. An even number gives both waves the same share.
    """

    rounds: int = 3
    steps: int = 4

    def training(self) -> RankTraining:
        """Load this rank's batches, and the model without its dropout, so that equal updates give equal losses."""
        job = self.load_job()
        job.model.eval()
        return RankTraining.of_job(job, self.job, NUM_WARM_UP + self.rounds * (NUM_FILLING + self.steps))


def run_demo(task: DemoTask, on_progress: Callable[[Event], None]) -> dict[str, Any]:
    """Start the ranks, and return rank 0's results.

    ``on_progress`` gets an event with the ``system`` and the ``round`` before each turn. Round 0 is the warm-up.

    Raises:
        RunFailed: A rank has failed.
    """
    return run_on_ranks(partial(_measure_on_rank, task), NUM_RANKS, THREADS, on_notice=on_progress)


def _measure_on_rank(task: DemoTask) -> dict[str, Any]:
    link = EmulatedLink()
    with link.installed():
        training = task.training()
        tuning = tune(training, link)
        found: dict[str, Any] = {
            "allocator": allocator_in_use(),
            "gradient_bytes": tuning.gradient_bytes,
            "plain_seconds": tuning.plain_seconds,
            "bits_per_second": tuning.bits_per_second,
            "bucket_mb": tuning.bucket_mb,
        }
        del tuning  # its DDP has trained, and every system starts from the same weights
        found["systems"] = compare(task, training, link, found["bits_per_second"], found["bucket_mb"], link.busy)
    return found


def system_of(name: str, training: RankTraining, link: SlowLink, bucket_mb: float) -> RankSystem:
    """Return the system of that name in `TITLES`, which has trained no batch yet."""
    if name == "neighbour":
        return RankSystem.of_engine(name, training)
    script = training.ddp(bucket_mb, None if name == "exact" else link.ddp_hook)
    if name != "ddp":  # as the launcher does, which could not serve several systems in one process
        optimize(script.model, waves=name == "exact")
    return RankSystem(script.step, wait=script.model.state_dict)


def compare(
    task: DemoTask, training: RankTraining, link: SlowLink, rate: int, bucket_mb: float, link_busy: Sequence[Span] = ()
) -> dict[str, list[dict[str, Any]]]:
    """Return each system's ``seconds`` for a batch, mean ``loss`` and ``timeline`` in each round.

    Every system trains on the same batches in the same order, so even those without a pipeline get the batches that
    fill one. ``link_busy`` is a list to which the link adds the spans in which it sends.
    """
    link.set_rate(None)
    systems: dict[str, RankSystem] = {}
    for name in TITLES:
        send("progress", system=name, round=0)
        systems[name] = system_of(name, training, link, bucket_mb)
        systems[name].turn([], training.batches[:NUM_WARM_UP])

    def measure(name: str, number: int) -> dict[str, Any]:
        send("progress", system=name, round=1 + number)
        batches = training.batches[NUM_WARM_UP + number * (NUM_FILLING + task.steps) :]
        with reading_processor_time() as readings:
            turn = systems[name].turn(batches[:NUM_FILLING], batches[NUM_FILLING : NUM_FILLING + task.steps])
        losses = [float(result.loss) if name == "neighbour" else result() for result in turn.results]
        return {
            "seconds": turn.seconds,
            "loss": statistics.fmean(gather(statistics.fmean(losses))),
            "timeline": Timeline.of(turn.times, readings, link_busy)._asdict(),
        }

    link.set_rate(rate)
    rounds = take_turns(systems, task.rounds, measure)
    for system in systems.values():
        if system.engine:
            system.engine.close()
    return rounds
