"""Records and plots the allocated memory and the busy cores over time, for one wave and for two."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import torch

from wavelet.devices.allocator import MemoryReuse, pool_stats
from wavelet.engine import Wavelet
from wavelet.engine.runner.describing import PLAIN_BY_OPTIONS
from wavelet.exchange import Alone
from wavelet.jobs import Job
from wavelet.tools.report.meters import begin_peak, most_reserved, read_peak, sampling, wait_for
from wavelet.tools.report.style import Colours, axis, layout, plain, rounded

ONE_WAVE, TWO_WAVES = "one wave", "two waves"
_INTERVAL = 0.002
"""The seconds between two readings. Each takes the GIL from the waves for a moment."""
_WINDOW = 0.04
"""The seconds over which busy cores are averaged. Linux counts another thread's time only every few milliseconds."""
_ROUNDS = 3
_MIB = 2**20


class Usage(NamedTuple):
    """Periodic readings of the memory and the CPU time that some work has used.

    Args:
        seconds: The time of each reading, from the start.
        allocated: The peak bytes since the previous reading, beyond the bytes at the start.
        processor_seconds: The CPU time of all threads up to each reading. A thread that spin-waits counts as busy.
        schedule: The description of the last batch's schedule.
        reserved: On a GPU, the peak bytes that the allocator has reserved for the work, in the pools of all streams.
    """

    seconds: list[float]
    allocated: list[int]
    processor_seconds: list[float]
    schedule: str = ""
    reserved: int | None = None

    def busy_cores(self) -> tuple[list[float], list[float]]:
        """Return the middle of each window of time, and the mean number of busy cores in it."""
        edges = [0]
        for index, second in enumerate(self.seconds):
            if second - self.seconds[edges[-1]] >= _WINDOW:
                edges.append(index)
        windows = list(pairwise(edges)) or [(0, len(self.seconds) - 1)]
        times, busy = self.seconds, self.processor_seconds
        middles = [(times[start] + times[end]) / 2 for start, end in windows]
        return middles, [(busy[end] - busy[start]) / (times[end] - times[start]) for start, end in windows]


def record_usage(work: Callable[[], object], device: torch.device) -> Usage:
    """Run some work while another thread takes readings. On a CPU the pool must be in use, to count the bytes."""
    usage = Usage([0.0], [0], [0.0])
    begin_peak(device)
    allocated, started, busy = read_peak(device), time.perf_counter(), time.process_time()

    def read() -> None:
        usage.seconds.append(time.perf_counter() - started)
        usage.allocated.append(read_peak(device) - allocated)
        begin_peak(device)
        usage.processor_seconds.append(time.process_time() - busy)

    with sampling(read, _INTERVAL):
        work()
        wait_for(device)
    read()
    return usage


def usage_of_waves(job: Job, batches: Sequence[Any], **options: Any) -> dict[str, Usage]:
    """Accumulate the gradients of whole batches with one wave and with two, and return the median round of each.

    With two waves the batches overlap even where that does not pay. The job's model is run but not updated. The result
    is empty where no allocator counts the bytes.
    """
    device = next(job.model.parameters()).device
    options = {"microbatches": 1, "autocast": job.autocast, "exchange": Alone(), **options}
    with ExitStack() as stack:
        reuse = MemoryReuse()
        stack.callback(reuse.stop)
        reuse.start()
        if device.type != "cuda" and (device.type != "cpu" or pool_stats() is None):
            return {}
        engines = {
            name: stack.enter_context(Wavelet(job.model, None, job.loss, waves=waves, streams="separate", **options))
            for name, waves in {ONE_WAVE: 1, TWO_WAVES: 2}.items()
        }

        def add_up(engine: Wavelet) -> None:
            engine.backward_many(batches)
            job.model.zero_grad()

        def record(engine: Wavelet) -> Usage:
            usage = record_usage(lambda: engine.backward_many(batches), device)
            job.model.zero_grad()
            # This measurement has asked for the plain loop's forward, and the user has not.
            reason = engine.schedule.reason.removeprefix(PLAIN_BY_OPTIONS).removeprefix("; ")
            return usage._replace(schedule=str(replace(engine.schedule, reason=reason)))

        _warm_up, *rounds = ({name: record(engine) for name, engine in engines.items()} for _ in range(1 + _ROUNDS))
        reserved = {name: most_reserved(partial(add_up, engine), device) for name, engine in engines.items()}
    by_time = {name: sorted((found[name] for found in rounds), key=lambda usage: usage.seconds[-1]) for name in engines}
    return {name: usages[_ROUNDS // 2]._replace(reserved=reserved[name]) for name, usages in by_time.items()}


def usage_figure(usages: dict[str, Usage], colours: Colours) -> dict[str, Any]:
    """Draw the memory above the busy cores, on one axis of time."""
    from plotly import graph_objects as go

    figure = go.Figure()
    for index, (name, usage) in enumerate(usages.items()):
        memory = usage.seconds, [count / _MIB for count in usage.allocated]
        for (times, values), y_axis in ((memory, "y"), (usage.busy_cores(), "y2")):
            points = {"x": list(map(rounded, times)), "y": list(map(rounded, values)), "yaxis": y_axis}
            line = {"color": colours.wave(index), "width": 2}
            figure.add_trace(go.Scatter(**points, name=name, mode="lines", line=line))
    from_zero = axis(colours) | {"rangemode": "tozero"}
    figure.update_layout(
        **layout(colours, height=400),
        xaxis=from_zero | {"title": {"text": "seconds"}, "anchor": "y2"},
        yaxis=from_zero | {"title": {"text": "allocated MiB"}, "domain": [0.38, 1]},
        yaxis2=from_zero | {"title": {"text": "busy cores"}, "domain": [0, 0.3]},
    )
    return plain(figure)
