"""DistilGPT-2 on two ranks in two thirds of FSDP2's step memory: a budget, accumulation, and pipelines.

    python benchmarks/multi_rank/sharded_budget/run.py FOLDER --rate 1000mbit

All rows take turns on one batch of GSM8K questions, on two hosts, with fused AdamW and the pool allocator, which counts
the step memory. Accumulation gets the fewest microbatches that fit the budget, each trimmed to its longest text.
Pipelines have the blocks on one rank and the head, which is about as much work, on the other. They add the two
gradients of the tied embedding. A first backward without dropout compares Wavelet's gradient with that of FSDP2 alone.
"""

import argparse
import gc
import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe
from torch.nn import functional as F

import wavelet
from wavelet._utils.turns import speedups, take_turns
from wavelet.devices import allocator, bytes_of, local
from wavelet.tools.bench import scripts

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

MODEL = "distilbert/distilgpt2"
VANILLA = "vanilla model parallelism"
FSDP, ACCUMULATED, OURS = "FSDP2", "FSDP2 with accumulation", "Wavelet over FSDP2"

SHARE = 2 / 3
"""The part of FSDP2's step memory that is allowed. Wavelet cannot meet a half, since the logits stay whole."""
PIPELINE_MICROBATCH_SIZES = 1, 2, 4
"""Larger microbatches leave a stage idle for more than an eighth of a batch of 32."""


class GradientSystem(NamedTuple):
    """What computes the gradient of the batch, and for which parameters."""

    model: nn.Module
    backward: Callable[[], object]
    optimizer: torch.optim.Optimizer


def load() -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).train()


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)


def batch_of(folder: str, batch_size: int) -> dict[str, Tensor]:
    """Return the samples of both ranks."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    tokenizer.pad_token = tokenizer.eos_token
    lines = Path(folder, "gsm8k-test.jsonl").read_text(encoding="utf-8").splitlines()[: 2 * batch_size]
    batch = dict(tokenizer([json.loads(each)["question"] for each in lines], padding=True, return_tensors="pt"))
    return batch | {"labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


def part_of(batch: dict[str, Tensor], number: int, count: int) -> dict[str, Tensor]:
    rows = {name: each.tensor_split(count)[number] for name, each in batch.items()}
    return {name: each[:, : int(rows["attention_mask"].sum(1).max())].contiguous() for name, each in rows.items()}


def loss(targets: float, model: nn.Module, batch: dict[str, Tensor]) -> Any:
    return model(**batch, num_items_in_batch=targets).loss


def sharded() -> nn.Module:
    model = load()
    for each in (*model.transformer.h, model):
        fully_shard(each)
    return model  # type: ignore[no-any-return]


def accumulating(model: nn.Module, batch: dict[str, Tensor], targets: float, count: int) -> GradientSystem:
    def backward() -> None:
        for number in range(count):
            loss(targets, model, part_of(batch, number, count)).backward()

    return GradientSystem(model, backward, adamw(model))


class Blocks(nn.Module):
    """The first stage. Padding on the right needs no mask in a causal model."""

    def __init__(self, transformer: nn.Module) -> None:
        super().__init__()
        self.transformer = transformer

    def forward(self, ids: Tensor) -> Any:
        return self.transformer(ids, use_cache=False).last_hidden_state


def pipeline(batch: dict[str, Tensor], targets: float, kind: Any, count: int) -> GradientSystem:
    whole, rank = load(), dist.get_rank()
    stage, tied = whole.lm_head if rank else Blocks(whole.transformer), whole.lm_head.weight

    def entropy(logits: Tensor, labels: Tensor) -> Tensor:
        shifted = F.pad(labels[:, 1:], (0, 1), value=-100)
        return F.cross_entropy(logits.flatten(0, 1), shifted.flatten(), reduction="sum") / (2 * targets)

    schedule = kind(PipelineStage(stage, rank, 2, torch.device("cpu")), count, loss_fn=entropy, scale_grads=False)

    def backward() -> None:
        given = {"target": batch["labels"]} if rank else {}
        schedule.step(*([] if rank else [batch["input_ids"]]), **given, return_outputs=False)
        dist.all_reduce(tied.grad)

    system = GradientSystem(stage, backward, adamw(stage))
    step(system)  # The first step also infers the stages' shapes and makes the optimizer's state.
    return system


def fastest_pipeline(batch: dict[str, Tensor], targets: float, max_bytes: int) -> tuple[GradientSystem, dict[int, Any]]:
    """Return the fastest 1F1B pipeline within this step memory, and what `step` gave for each microbatch count."""
    samples = len(batch["input_ids"])
    counts = [samples // size for size in PIPELINE_MICROBATCH_SIZES if size < samples and samples % size == 0]
    systems = {count: pipeline(batch, targets, Schedule1F1B, count) for count in counts}
    trials = {count: step(system) for count, system in systems.items()}
    fitting = {count: seconds for count, (seconds, peak) in trials.items() if peak <= max_bytes}
    return systems[min(fitting, key=fitting.get, default=max(counts))], trials


def first_step(system: GradientSystem) -> tuple[int, Tensor]:
    """Return the larger step memory of the ranks, and this rank's gradient, without dropout."""
    system.model.eval()
    system.backward()
    gradient = torch.cat([local(each.grad).flatten() for each in system.model.parameters() if each.grad is not None])
    system.model.train()
    return step(system)[1], gradient


def step(system: GradientSystem) -> tuple[float, int]:
    """Return the slower rank's seconds, and the larger of the ranks' peaks beyond weights, gradients and optimizer."""
    system.model.zero_grad()
    gc.collect()
    allocator.reset_peak()
    before, gradients = allocator.pool_stats(), sum(map(bytes_of, system.model.parameters()))
    dist.barrier()
    started = time.perf_counter()
    system.backward()
    after = allocator.pool_stats()
    system.optimizer.step()
    seconds = time.perf_counter() - started
    system.model.zero_grad()
    assert before is not None
    assert after is not None
    return max(scripts.gather(seconds)), max(scripts.gather(after.peak - before.allocated - gradients))


def measure(folder: str, path: str, rate: str | None, rounds: int, batch_size: int) -> None:
    both = batch_of(folder, batch_size)
    batch, targets = part_of(both, dist.get_rank(), 2), float((both["labels"][:, 1:] != -100).sum()) / 2
    systems = {FSDP: accumulating(sharded(), batch, targets, 1)}
    needed, wanted = first_step(systems[FSDP])
    allowed = int(SHARE * needed)
    model = sharded()
    for count in range(2, batch_size + 1):
        systems[ACCUMULATED] = accumulating(model, batch, targets, count)
        if step(systems[ACCUMULATED])[1] <= allowed:
            break
    model = sharded()
    budget = 4 * sum(map(bytes_of, model.parameters())) + allowed
    engine = wavelet.Wavelet(model, optimizer := adamw(model), partial(loss, targets), budget=budget)
    systems[OURS] = GradientSystem(model, partial(engine.backward, batch), optimizer)
    first_peak, found = first_step(systems[OURS])
    about = {"batch_size": batch_size, "microbatches": count, "budget_bytes": budget, "first_step_bytes": first_peak}
    about["gradient_error"] = max(scripts.gather(float((found - wanted).norm() / wanted.norm())))
    del found, wanted
    step(systems[OURS])  # This step is the first with the optimizer's state, and is no round.
    systems[VANILLA] = pipeline(both, targets, ScheduleGPipe, 1)
    systems["1F1B"], about["pipeline_trials"] = fastest_pipeline(both, targets, allowed)
    rows = take_turns(systems, rounds, lambda name, number: step(systems[name]))
    about |= {"check_seconds": engine.runtime.rehearsals.seconds, "schedule": str(engine.schedule)}
    harness.store_case(path, rate or "unlimited link", {**harness.conditions(), **about, "rows": rows})
    engine.close()


def report(case: dict[str, Any]) -> None:
    def speed(name: str, other: str) -> str:
        return scripts.spread(speedups((each[0] for each in rows[name]), over=(each[0] for each in rows[other])))

    rows, others = case["rows"], (ACCUMULATED, VANILLA)
    table = [
        [
            name,
            scripts.spread([seconds for seconds, _ in steps], ".1f"),
            *(speed(name, other) for other in others),
            f"{max(peak for _, peak in steps) / 2**20:.0f}",
        ]
        for name, steps in rows.items()
    ]
    scripts.print_markdown("DistilGPT-2", ("", "s/step", *(f"× {each}" for each in others), "Step MiB"), table)
    print(*(f"{key}: {case[key]}" for key in ("microbatches", "gradient_error", "check_seconds", "schedule")), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", help="with gsm8k-test.jsonl")
    parser.add_argument("--rate", help="of each host's link, as 1000mbit; no limit if not given")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--batch-size", type=int, default=16, help="per rank; gathered weights fill a small one's budget"
    )
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    harness.download("distilgpt2", given.folder)
    task = {"folder": given.folder, "path": given.json, "rounds": given.rounds, "batch_size": given.batch_size}
    if not harness.run_ranks(measure, given.rate, rate=given.rate, **task):
        raise SystemExit("The run has failed.")
    report(harness.read_cases(given.json)[given.rate or "unlimited link"])


if __name__ == "__main__":
    main()
