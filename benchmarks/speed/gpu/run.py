"""Steady speed, first steps, memory and the gradient's error on a GPU, beside the tuned loop and its peers.

python benchmarks/speed/gpu/run.py [--jobs bert-short ...] [--systems tuned wavelet ...] [--first-steps 300]

Each job and system has a process. All warm up at once, and are then timed in turn. A step copies its batch to the GPU,
runs under bf16 autocast, clips, updates and reads its loss. The systems are:

written: AdamW as it comes.  tuned: fused AdamW, as all that follow.  compiled: torch.compile.
compiled-graphs: its mode "reduce-overhead", on batches padded to a multiple of 32.  liger: Liger Kernel's patches.
wavelet: wavelet.optimize.  wavelet-fused: the same, late enough in a run for Inductor.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import wavelet
from wavelet._utils._torch.tensors import relative_error
from wavelet._utils.turns import RunFailed, speedups, take_turns
from wavelet.devices import move
from wavelet.tape.programs.stacks import as_long_run
from wavelet.tools.bench.launch import Workers, pause
from wavelet.tools.bench.scripts import print_markdown, spread

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness
from helpers.gpu_jobs import JOBS, batches_of, model_of

SYSTEMS = "tuned", "written", "compiled", "compiled-graphs", "liger", "wavelet", "wavelet-fused"
RESULTS = Path(__file__).with_name("results.json")
NUM_STEPS, NUM_ROUNDS = 16, 3
NUM_WARM_UPS = 3
"""Passes over the timed batches. The mode "reduce-overhead" captures a shape at its third call."""
CUDA = torch.device("cuda:0")


def prepared(job: str, system: str, dropout: float = 0.1) -> nn.Module:
    if system == "liger":
        from liger_kernel.transformers import apply_liger_kernel_to_llama

        apply_liger_kernel_to_llama()
    model = model_of(JOBS[job], dropout)
    if system.startswith("compiled"):
        model.compile(mode="reduce-overhead" if system == "compiled-graphs" else None)
    return wavelet.optimize(model, skip=True) if system.startswith("wavelet") else model


def late_in_run(system: str) -> AbstractContextManager[None]:
    return as_long_run(fuses=system == "wavelet-fused") if system.startswith("wavelet") else nullcontext()


def step_of(model: nn.Module, system: str) -> Callable[[dict[str, Tensor]], float]:
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(weights, 1e-5, fused=None if system == "written" else True)

    def step(batch: dict[str, Tensor]) -> float:
        batch = move(batch, CUDA)
        for tensor in batch.values() if system.startswith("compiled") else ():
            if tensor.dim() == 2:
                torch._dynamo.maybe_mark_dynamic(tensor, 1)
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(**batch).loss
        loss.backward()
        nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def seconds_of(step: Callable[[Any], float], batches: list[Any]) -> float:
    began = time.perf_counter()
    for batch in batches:
        step(batch)
    return time.perf_counter() - began


def work(job: str, system: str, first_steps: int) -> None:
    """Wait for a turn and train from the first step, or else warm up. Then time a round in each further turn."""
    torch.set_num_threads(1)
    model = prepared(job, system)
    step = step_of(model, system)
    batches = batches_of(JOBS[job], max(NUM_STEPS, first_steps), 32 if system == "compiled-graphs" else 1)
    timed = batches[:NUM_STEPS]
    if first_steps:
        pause("ready")
        pause("first steps", seconds=seconds_of(step, batches))
    with late_in_run(system):
        seconds_of(step, timed * (1 if first_steps else NUM_WARM_UPS))
        if not first_steps:
            pause("ready")
        while True:
            milliseconds = seconds_of(step, timed) / NUM_STEPS * 1000
            summary = str(wavelet.savings(model)) if system.startswith("wavelet") else ""
            pause("round", milliseconds=milliseconds, reserved_bytes=torch.cuda.max_memory_reserved(), summary=summary)


def gradient_errors(job: str, systems: list[str]) -> dict[str, float]:
    """Return each system's distance from the plain loop's gradient in float32, over two batches without dropout."""

    def gradient(model: nn.Module, *, is_bf16: bool) -> Tensor:
        for batch in batches_of(JOBS[job], 2):
            with torch.autocast("cuda", torch.bfloat16, enabled=is_bf16):
                loss = model(**move(batch, CUDA)).loss
            loss.backward()
        return torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.requires_grad])

    wanted, errors = gradient(model_of(JOBS[job], 0.0).float(), is_bf16=False), {}
    for system in systems:
        with late_in_run(system):
            errors[system] = relative_error(gradient(prepared(job, system, 0.0), is_bf16=True), wanted)
    return errors


def measure(jobs: list[str], systems: list[str], first_steps: int) -> dict[str, dict[str, Any]]:
    pairs = [(job, system) for job in jobs for system in systems if system != "liger" or job.startswith("lora")]
    results: dict[str, dict[str, Any]] = {job: {} for job in jobs}
    with ExitStack() as stack:
        workers = {}
        for job, system in pairs:
            launch = harness.launch_of(work, os.environ, job=job, system=system, first_steps=first_steps)
            workers[job, system] = stack.enter_context(Workers([launch], timeout=None))
        for job, system in pairs:
            try:
                workers[job, system].receive()
                results[job][system] = {}
            except RunFailed as failure:
                print(f"{job} has failed with {system}: {failure.reason}\n{failure.details}", file=sys.stderr)
                del workers[job, system]
        for (job, system), worker in workers.items() if first_steps else ():
            results[job][system] |= {"first_steps": first_steps, "first_seconds": worker.turn()[0]["seconds"]}
        rounds = take_turns(workers, NUM_ROUNDS, lambda pair, _: workers[pair].turn()[0])
    for (job, system), events in rounds.items():
        results[job][system] |= {key: events[-1][key] for key in ("reserved_bytes", "summary")}
        results[job][system]["milliseconds"] = [event["milliseconds"] for event in events]
    return results


def show(results: dict[str, dict[str, Any]]) -> None:
    rows = []
    for job, systems in results.items():
        for system, found in systems.items():
            speeds = speedups(found["milliseconds"], over=systems.get("tuned", found)["milliseconds"])
            first = f"{found['first_seconds']:.1f}" if "first_seconds" in found else "–"
            memory = f"{found['reserved_bytes'] / 2**30:.1f}"
            rows.append([job, system, spread(found["milliseconds"], ".1f"), spread(speeds), first, memory])
    columns = "Job", "System", "Step (ms)", "Speed over tuned", "First steps (s)", "Reserved (GiB)"
    print_markdown("Training steps on a GPU", columns, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=["bert-short", "bert-long", "lora-135m"])
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["tuned", "wavelet"])
    parser.add_argument("--first-steps", type=int, default=0, help="also time so many steps from the first on")
    parser.add_argument("--gradients", action="store_true", help="compare the gradients with float32's instead")
    parser.add_argument("--output", type=Path, default=RESULTS)
    given = parser.parse_args()
    if not torch.cuda.is_available():
        parser.error("this benchmark needs a CUDA device")
    if given.gradients:
        errors = {job: gradient_errors(job, given.systems) for job in given.jobs}
        rows = [[job, *(f"{error:.1e}" for error in found.values())] for job, found in errors.items()]
        print_markdown("The gradient's relative error in bf16", ["Job", *given.systems], rows)
        harness.store_case(given.output, f"gradients of {' '.join(given.jobs)}", errors)
        return
    results = measure(given.jobs, given.systems, given.first_steps)
    show(results)
    for job, systems in results.items():
        name = f"{job}, from its first step" if given.first_steps else job
        harness.store_case(given.output, name, {"gpu": torch.cuda.get_device_name(), "systems": systems})


if __name__ == "__main__":
    harness.run_script(main)
