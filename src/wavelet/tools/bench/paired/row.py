"""Runs one system, or *row*, of the paired benchmark in a process for each rank, and times a round in each turn.

This file also finds the speed limit, from a job's useful FLOPs and the machine's rate of matrix products.
"""

import gc
import itertools
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from wavelet._utils._torch.compiler import num_compiled_graphs
from wavelet.devices import move, num_samples, tensors_in
from wavelet.devices.allocator import allocator_in_use, install_from_environment
from wavelet.jobs import Job, set_seeds
from wavelet.jobs.loops import Loop, WavesLoop
from wavelet.jobs.position import LoaderPosition
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.bench.bf16 import in_bf16, is_in_float32
from wavelet.tools.bench.hosts import cores_of
from wavelet.tools.bench.launch import pause
from wavelet.tools.bench.matmul_precision import is_medium_faster, medium_precision
from wavelet.tools.bench.paired.building import NUM_TRIAL_BATCHES, build_ddp_loop, build_loop, choose_num_parts
from wavelet.tools.bench.paired.named_loops import LOOPS, NamedLoop, loop_of
from wavelet.tools.bench.paired.sorting import can_sort, part_counts
from wavelet.tools.bench.paired.task import PairedTask, RoundReport, RowTotals
from wavelet.tools.bench.worker import process_group, set_up_process
from wavelet.tools.report.machine import available_cores, peak_resident_bytes
from wavelet.tools.report.meters import seconds_of

_GROUPING_WINDOW = 50
"""Batches that are sorted together, as by the length-grouped sampler of transformers."""
_NUM_SEEDS = 2**32
"""Seeds wrap around at NumPy's limit."""


def run_row(task: PairedTask) -> dict[str, Any]:
    """Train the loop ``task.row`` for ``task.rounds`` rounds of ``task.steps`` batches.

    The worker reports to the benchmark's main process and waits for its next turn after the warm-up (the event
    ``ready``) and after each round (the event ``round``). It returns the `RowTotals`, and the batches' `useful_flops`.
    """
    named = loop_of(task.row)
    _set_up(task, named)
    with process_group(task.rendezvous, task.rank, task.ranks):
        result = _load_and_train(task, named)
        gc.collect()  # as the group's last owner, DDP would wait for gloo's threads while it holds the GIL
    return result


def _load_and_train(task: PairedTask, named: NamedLoop) -> dict[str, Any]:
    job = in_bf16(task.load_job()) if named.is_bf16 else task.load_job()
    if task.ranks > 1:  # ranks that draw alike would train on neighbouring samples and drop the same activations
        set_seeds((task.seed + task.rank) % _NUM_SEEDS)
    first, *batches = itertools.islice(LoaderPosition(job.loader), 1 + task.rounds * task.steps)
    is_medium = named.kind == "tuned" and is_medium_faster(job, [first, *batches[:NUM_TRIAL_BATCHES]])
    with medium_precision(is_medium):
        return _train(task, job, first, batches, is_medium=is_medium)


def _train(task: PairedTask, job: Job, first: Any, batches: list[Any], *, is_medium: bool) -> dict[str, Any]:
    named, unsuited = loop_of(task.row), _unsuited_rows(job, batches)
    if named.technique == "grouped":
        batches = length_grouped(job.loader, len(batches))
    num_parts = 1
    if named.technique == "sorted":
        num_parts, _ = choose_num_parts(job, part_counts(job), [first, *batches[:NUM_TRIAL_BATCHES]])
    largest = max(batches, key=_elements)
    dynamic = len(set(map(_elements, [first, *batches]))) > 1
    if "update" in named.options:
        named = replace(named, options={**named.options, "waves": task.waves})
    is_ddp = task.ranks > 1 and named.kind != "engine"
    loop = build_ddp_loop(named, job, first) if is_ddp else build_loop(named, job, num_parts=num_parts, dynamic=dynamic)
    with loop:
        warmup_seconds, _ = _timed(loop, [first, largest])
        if named.kind == "tuned" and task.threads is None:
            _choose_threads(loop, min(batches, key=_elements))
        pause("ready", peak_resident_bytes=peak_resident_bytes(), threads=torch.get_num_threads(), unsuited=unsuited)
        for start in range(0, len(batches), task.steps):
            pause("round", **_round(named, loop, batches[start : start + task.steps]))
        schedule = str(loop.engine.schedule) if isinstance(loop, WavesLoop) else None
        allocator = allocator_in_use()
    peak = peak_resident_bytes()
    validation = task.validation(job)
    totals = RowTotals(
        allocator=allocator,
        has_medium_precision=is_medium,
        threads=torch.get_num_threads(),
        schedule=schedule,
        warmup_seconds=warmup_seconds,
        peak_resident_bytes=peak,
        validation_loss=validation["validation_loss"],
        validation_accuracy=validation["validation_accuracy"],
        validation_samples=sum(map(num_samples, job.validation or ())) if task.evaluate else None,
    )
    counts_flops = task.row in ("written", "grouped") and task.ranks == 1
    return {"totals": totals, "flops": useful_flops(job, batches) if counts_flops else None}


def length_grouped(loader: Any, count: int) -> list[Any]:
    """`count` batches of texts of similar length, at evenly spaced quantiles of a sorted window of the data."""
    size = loader.batch_size
    window = [loader.dataset[index] for index in itertools.islice(loader.sampler, _GROUPING_WINDOW * size)]
    window.sort(key=lambda sample: len(sample[0]))
    starts = (int((index + 0.5) / count * (len(window) // size)) * size for index in torch.randperm(count).tolist())
    return [loader.collate_fn(window[start : start + size]) for start in starts]


def _set_up(task: PairedTask, named: NamedLoop) -> None:
    is_tuned = named.kind == "tuned"
    if is_tuned:
        install_from_environment()
    if task.ranks > 1 and not task.rate and hasattr(os, "sched_setaffinity"):  # a simulated host has its own cores
        os.sched_setaffinity(0, cores_of(task.rank, task.ranks))
    threads = task.threads or torch.get_num_threads()
    set_up_process(task.device, threads if is_tuned or task.ranks > 1 else None)


def _unsuited_rows(job: Job, batches: Sequence[Any]) -> list[str]:
    """Return the rows that would change nothing about this job."""
    has_tokenizer = isinstance(job, PretrainedJob) and job.tokenizer is not None
    suits = {
        None: True,
        "sorted": any(can_sort(job, batch) for batch in batches),
        "grouped": has_tokenizer and not all(batch["attention_mask"].all() for batch in batches),
        "channels-last": any(isinstance(module, torch.nn.Conv2d) for module in job.model.modules()),
    }
    has_float32 = is_in_float32(job)
    return [row for row, loop in LOOPS.items() if not suits[loop.technique] or (loop.is_bf16 and not has_float32)]


def _round(named: NamedLoop, loop: Loop, batches: Sequence[Any]) -> RoundReport:
    graphs = num_compiled_graphs()
    seconds, loss = _timed(loop, batches, pipelined="update" in named.options)
    if named.is_compiled and num_compiled_graphs() > graphs:  # compile time is not charged
        seconds, _ = _timed(loop, batches)
    return {"samples": sum(map(num_samples, batches)), "seconds": seconds, "training_loss": loss}


def _timed(loop: Loop, batches: Sequence[Any], *, pipelined: bool = False) -> tuple[float, float]:
    """Train on the batches, and return the seconds and the mean loss.

    A ``pipelined`` rule starts and ends with the same batch in flight, as in its steady state.
    """
    if pipelined:
        loop.step(batches[-1])
    start = time.perf_counter()
    losses = [loop.step(batch) for batch in batches]
    if not pipelined:
        loop.drain()
    seconds = time.perf_counter() - start
    loop.drain()
    return seconds, fmean(read() for read in losses)


def _choose_threads(loop: Loop, batch: Any) -> None:
    def seconds(threads: int) -> float:
        torch.set_num_threads(threads)
        once = _timed(loop, [batch])[0]
        repeats = min(10, int(0.5 / once))  # one short step is too noisy
        return min([once, *(_timed(loop, [batch])[0] for _ in range(repeats))])

    cores = available_cores()
    fastest = min(sorted({1, max(1, cores // 2), cores, torch.get_num_threads()}), key=seconds)
    if fastest != cores:  # it must win again, since one slow step with all threads would handicap the whole run
        fastest = min((cores, fastest), key=seconds)
    torch.set_num_threads(fastest)


def _elements(batch: Any) -> int:
    return sum(tensor.numel() for tensor in tensors_in(batch))


def matmul_rate(device: str) -> float:
    """FLOP/s of a large float32 matrix product on all threads, the best of three."""
    size = 1024 if device == "cpu" else 8192
    left, right, out = torch.ones(3, size, size, device=device)

    def multiply() -> None:
        torch.mm(left, right, out=out)[0, 0].item()  # reading a value waits for the device

    return 2 * size**3 / min(seconds_of(multiply) for _ in range(3))


def useful_flops(job: Job, batches: Sequence[Any]) -> list[float] | None:
    """For each batch, the FLOPs of the matrix products and convolutions in forward and backward, without padding.

    Returns None for a job whose batches have an unknown layout.
    """
    if not isinstance(job, PretrainedJob):
        return None
    if job.tokenizer is None:
        per_sample = _count(job, {key: value[:2] for key, value in batches[0].items()}) / 2
        return [per_sample * num_samples(batch) for batch in batches]
    # The cost of a text is quadratic in its length, so three short texts determine it.
    widest = max(batches, key=lambda batch: batch["attention_mask"].shape[1])
    row = int(widest["attention_mask"].sum(1).argmax())
    text = {key: value[row : row + 1] for key, value in widest.items()}
    lengths = sorted({min(length, text["attention_mask"].shape[1]) for length in (2, 4, 8)})
    counts = [
        _count(job, {key: value[:, -length:] if value.ndim == 2 else value for key, value in text.items()})
        for length in lengths
    ]
    cost = numpy.polyfit(lengths, counts, len(lengths) - 1)
    return [float(numpy.polyval(cost, batch["attention_mask"].sum(1).numpy()).sum()) for batch in batches]


def _count(job: Job, batch: Any) -> int:
    from torch.utils.flop_counter import FlopCounterMode

    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:  # it misses fused CPU attention
        loss: Any = job.loss(job.model, move(batch, next(job.model.parameters()).device))
        loss.backward()
    job.model.zero_grad()
    return int(counter.get_total_flops())
