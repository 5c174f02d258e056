"""Ten minutes on a machine with one GPU that nobody has seen: is Wavelet right there, and which design is worth it?

**It has not been run on a GPU yet.** Steps, the most telling first: what two streams could give at all, without
Wavelet; the update rules against the serial oracle of the tests; the engine against the plain loop; an update beside a
forward; a budget against what is reserved; and what other means give to GPT-2. Each result is appended to a file of
JSON lines at once, and each step runs in a process of its own with a limit: a kill or a hang loses nothing else.

    python benchmarks/gpu_check.py --results gpu.jsonl
    python benchmarks/gpu_check.py --results try.jsonl --device cpu --tiny     # the same code, in seconds
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from gpu_machine import Machine, Work, run
from gpu_models import MODELS, Task, loss, make

ROOT = Path(__file__).resolve().parent.parent


def adamw(parameters: Any, machine: Machine) -> torch.optim.Optimizer:
    """Fused; its step can be part of a graph."""
    return torch.optim.AdamW(parameters, lr=1e-4, fused=True, capturable=machine.on_gpu)


def plain_step(task: Task, machine: Machine, casting: torch.dtype | None = None) -> Work:
    """A step of the plain loop, which holds no old gradients through its forward."""
    optimizer = adamw(task.model.parameters(), machine)

    def step() -> None:
        optimizer.zero_grad(set_to_none=True)
        with nullcontext() if casting is None else torch.autocast(machine.device.type, dtype=casting):
            value = loss(task.model, task.batch)
        value.backward()
        optimizer.step()

    return step


def about(machine: Machine) -> None:
    """The machine itself."""
    gpu = torch.cuda.get_device_properties(0) if machine.on_gpu else None
    versions = {"python": sys.version.split()[0], "torch": torch.__version__, "cuda": torch.version.cuda}
    machine.record(gpu=gpu and gpu.name, bytes=gpu and gpu.total_memory, **versions, command=sys.argv)


def ceiling(machine: Machine, name: str) -> None:
    """Whole steps as CUDA graphs: if two replicas on two streams give less than 1.1 × one, streams are not worth it."""
    task = make(name, machine.device, tiny=machine.tiny)
    with machine.measuring(model=name, what="eager") as found:
        found["samples_per_second"] = task.samples / machine.seconds(plain_step(task, machine))
    with machine.measuring(model=name, what="one graph") as found:
        first = machine.graph(plain_step(task, machine))
        found["samples_per_second"] = alone = task.samples / machine.seconds(first)
    if "error" in found:
        return
    with machine.measuring(model=name, what="two graphs on two streams") as found:
        other = make(name, machine.device, tiny=machine.tiny, seed=1)
        both = machine.on_streams([first, machine.graph(plain_step(other, machine))])
        found["samples_per_second"] = 2 * task.samples / machine.seconds(both)
        found["over_one_graph"] = found["samples_per_second"] / alone
        found["separate_streams_pay"] = found["over_one_graph"] >= 1.1
    with machine.measuring(model=name, what="one graph, twice the batch") as found:
        double = make(name, machine.device, tiny=machine.tiny, times=2)
        graph = machine.graph(plain_step(double, machine))
        found["samples_per_second"] = double.samples / machine.seconds(graph)


def correctness(machine: Machine) -> None:
    """Each rule against the serial oracle of the tests: with deterministic algorithms the difference is 0."""
    import torch.distributed as dist

    import wavelet

    oracle: Any = import_module("tests.oracle")
    torch.use_deterministic_algorithms(True)
    for fast in (torch.backends.cuda.enable_flash_sdp, torch.backends.cuda.enable_mem_efficient_sdp):
        fast(False)  # their backwards are not
    torch.backends.cuda.enable_cudnn_sdp(False)
    backend = "cpu:gloo,cuda:nccl" if machine.on_gpu else "gloo"
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]

    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.01, momentum=0.9)

    kinds = [("gpt2", "attention"), ("resnet50", "convolution"), ("lstm", "LSTM")]
    rules = ("predicted", "synchronous", "neighbour", "delayed")
    for name, kind in kinds:
        data = [make(name, machine.device, tiny=True, seed=seed).batch for seed in range(6)]
        for rule in rules:
            waves = 1 if rule == "synchronous" else 2  # its microbatches match only up to rounding
            with machine.measuring(rule=rule, what=kind, streams="none") as found:
                task = make(name, machine.device, tiny=True)
                right = oracle.train(task.model, optimizer, loss, data, rule=rule, waves=waves).weights
                found["largest_weight"] = max(float(weight.abs().max()) for weight in right)
            for streams, exchange in (("shared", None), ("separate", None), ("shared", "AllReduce")):
                with machine.measuring(rule=rule, what=kind, streams=streams, exchange=exchange) as found:
                    model = make(name, machine.device, tiny=True).model
                    agreeing: Any = exchange and wavelet.exchange.AllReduce(bucket_mb=0.001, timeout=10)
                    engine = wavelet.Wavelet(
                        model, optimizer(model.parameters()), loss,
                        waves=waves, update=rule, resync=None, streams=streams, timeout=20, exchange=agreeing,
                    )  # fmt: skip
                    with engine:
                        for batch in data:
                            engine.step(batch)
                    found["largest_difference"] = _difference(list(model.parameters()), right)
    dist.destroy_process_group()


def _difference(mine: list[Any], right: list[Any]) -> float:
    return max(float((a.detach() - b.detach()).abs().max()) for a, b in zip(mine, right, strict=True))


def engine(machine: Machine, name: str) -> None:
    """Two waves against the plain loop: batches on the device, no drain inside the measured time."""
    _plain_loop(machine, name)
    for streams in ("shared", "separate"):
        _two_waves(machine, name, streams)


def _plain_loop(machine: Machine, name: str) -> None:
    with machine.measuring(model=name, system="plain loop") as found:
        task = make(name, machine.device, tiny=machine.tiny)
        step = plain_step(task, machine)
        step()
        machine.forget_memory()
        found["samples_per_second"] = task.samples / machine.seconds(step, at_least=3.0)
        found.update(machine.memory())


def _two_waves(machine: Machine, name: str, streams: str) -> None:
    import wavelet

    with machine.measuring(model=name, system="two waves", streams=streams) as found:
        task = make(name, machine.device, tiny=machine.tiny)
        optimizer = adamw(task.model.parameters(), machine)
        with wavelet.Wavelet(task.model, optimizer, loss, update="predicted", streams=streams, timeout=20) as waves:
            found["samples_per_second"] = task.samples / _seconds_of_waves(machine, waves, task, at_least=3.0)
            found.update(machine.memory())


def _seconds_of_waves(machine: Machine, waves: Any, task: Task, *, at_least: float) -> float:
    """Of one batch, after some that set things up."""
    handles = [waves.step(task.batch) for _ in range(8)]

    def step() -> None:
        handles[0] = waves.step(task.batch)

    def wait() -> None:
        handles[0].wait()  # all is launched then
        machine.wait()

    wait()
    machine.forget_memory()
    return machine.seconds(step, at_least=at_least, wait=wait)


def update_beside_forward(machine: Machine) -> None:
    """The fused update of one replica on a stream of low priority, beside the forward of another."""
    task, other = (make("gpt2", machine.device, tiny=machine.tiny, seed=seed) for seed in (0, 1))
    optimizer = adamw(other.model.parameters(), machine)
    loss(other.model, other.batch).backward()

    def forward() -> None:
        loss(task.model, task.batch)

    for what, work in (
        ("forward", forward),
        ("update", optimizer.step),
        ("both at once", machine.on_streams([forward, optimizer.step], (-1, 0))),
    ):
        with machine.measuring(model="gpt2", what=what) as found:
            found["seconds"] = machine.seconds(work)


def budget(machine: Machine, name: str) -> None:
    """What is promised under one wave's step memory, and what is allocated and reserved."""
    import wavelet

    with machine.measuring(model=name, budget="1x") as found:
        task = make(name, machine.device, tiny=machine.tiny)
        optimizer = adamw(task.model.parameters(), machine)
        with wavelet.Wavelet(task.model, optimizer, loss, update="predicted", budget="1x", timeout=20) as waves:
            found["samples_per_second"] = task.samples / _seconds_of_waves(machine, waves, task, at_least=3.0)
            found.update(machine.memory())
            assert waves.plan is not None
            found["promised_bytes"] = waves.plan.budget_bytes
            found["promised_step_bytes"] = waves.plan.peak_step_bytes


def rival(machine: Machine, how: str) -> None:
    """GPT-2 in the plain loop, in bf16, with other means to save time or memory."""
    task = make("gpt2", machine.device, tiny=machine.tiny)
    with machine.measuring(model="gpt2", how=f"bf16, {how}") as found:
        if how == "checkpointing":
            task.model.checkpoints = True  # type: ignore[assignment]
        if how == "compiled, activation_memory_budget=0.5":
            import_module("torch._functorch.config").activation_memory_budget = 0.5  # type: ignore[attr-defined]
        if "compiled" in how:
            task.model.compile(backend="eager" if machine.tiny else "inductor")
        step = plain_step(task, machine, torch.bfloat16)
        step()
        machine.forget_memory()
        found["samples_per_second"] = task.samples / machine.seconds(step)
        found.update(machine.memory())


RIVALS = ("eager", "checkpointing", "compiled", "compiled, activation_memory_budget=0.5")
STEPS: list[tuple[str, float, Callable[..., None], tuple[str, ...]]] = [
    ("machine", 30, about, ()),
    *(("ceiling", 45.0, ceiling, (name,)) for name in MODELS),
    ("correctness", 60, correctness, ()),
    *(("engine", 40.0, engine, (name,)) for name in MODELS),
    ("update beside forward", 30, update_beside_forward, ()),
    *(("budget", 30.0, budget, (name,)) for name in ("gpt2", "resnet50")),
    *(("rivals", 60.0, rival, (how,)) for how in RIVALS),
]
"""Name, seconds that it may take, what it does, and with what."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, required=True, help="the file of JSON lines to append to")
    parser.add_argument("--minutes", type=float, default=10.0, help="time limit of the whole check (default 10)")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: to try the script itself")
    parser.add_argument("--tiny", action="store_true", help="tiny models, and no measurement worth its name")
    options = parser.parse_args()
    sys.path[:0] = [str(ROOT / "src"), str(ROOT)]
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    if options.device == "cpu":  # once for all steps; with a GPU it might start CUDA, which no fork survives
        import_module("torch._dynamo")
        import_module("wavelet")
    deadline = time.monotonic() + 60 * options.minutes
    for name, limit, work, arguments in STEPS:
        left = deadline - time.monotonic()
        machine = Machine(options.device, tiny=options.tiny, results=options.results, step=name)
        if left > 5:
            run(machine, min(limit, left), work, arguments)
        else:
            machine.record(arguments=arguments, error="no time was left")
    return 0


if __name__ == "__main__":
    sys.exit(main())
