"""Compares the plans of `plan_sharding` with plain FSDP2 on two simulated hosts: bytes, peak memory and time."""

import gc
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

import wavelet
from wavelet._utils.turns import speedups, take_turns
from wavelet.devices.allocator import pool_stats, reset_peak
from wavelet.planning import ShardingPlan, plan_sharding, shard
from wavelet.planning.simulation.cluster import Link
from wavelet.tools.bench import scripts

sys.path.insert(0, str(Path(__file__).parents[2]))  # The hosts load this file by its path.

from helpers import harness
from helpers.two_ranks import elapsed, megabytes, timed
from papers.related.uneven_transformer import adamw, draw, loss, whole

MEGABITS, LATENCY = 500, 1e-4
"""The link has the rate of the other benchmarks on two hosts, and the latency that `wavelet plan` assumes."""
BATCH_SIZE = 2
"""With so few samples on each rank, the weights and not the activations take most of the memory."""
BUDGETS_MIB = (59, 67, 75)
"""These are the least that the planner accepts, and room for half and for all of the weights to stay gathered."""
PLAIN = {"FSDP2": True, "FSDP2, all blocks stay": False}
"""The value of ``reshard_after_forward`` for each baseline."""
WARM_UP, NUM_ROUNDS, NUM_STEPS = 2, 5, 2
"""The first step creates the optimizer's state, so the second is the first with the usual memory."""


class ShardedTraining:
    """The plain loop on a sharded transformer."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.optimizer = model, adamw(model)
        self.last_loss = torch.zeros(())

    def step(self, batch: Tensor) -> None:
        value = loss(self.model, batch)
        value.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.last_loss = value.detach()


def sharded_model(name: str, plans: dict[str, ShardingPlan]) -> nn.Module:
    model = whole()
    if name in plans:
        return shard(model, plans[name])
    for block in model:
        fully_shard(block, reshard_after_forward=PLAIN[name])
    return fully_shard(model)


def make_plans() -> dict[str, dict[str, Any]]:
    """Return the plan for each budget, as JSON."""
    model, link = whole(), Link(MEGABITS * 1e6 / 8, LATENCY)
    profile = wavelet.profile(model, loss, draw(BATCH_SIZE), optimizer=adamw(model), waves=(1,))
    return {
        f"Plan for {budget} MiB": plan_sharding(
            model, profile, ranks=harness.NUM_RANKS, budget=f"{budget}MiB", link=link
        ).to_json()
        for budget in BUDGETS_MIB
    }


def train_in_turns(stored_plans: dict[str, dict[str, Any]], path: str) -> None:
    """On one rank, measure each row's memory while it warms up, and then let the rows take turns."""
    plans = {name: ShardingPlan.from_json(plan) for name, plan in stored_plans.items()}
    torch.manual_seed(dist.get_rank())
    batches = [draw(BATCH_SIZE) for _ in range(max(WARM_UP, NUM_STEPS))]
    trainings, rows = {}, {}
    for name in (*PLAIN, *plans):
        gc.collect()
        others = pool_stats().allocated
        trainings[name] = ShardedTraining(sharded_model(name, plans))
        gc.collect()  # The unsharded weights must not count.
        reset_peak()
        for batch in batches[:WARM_UP]:
            trainings[name].step(batch)
        rows[name] = {"plan": stored_plans.get(name), "peak_bytes": max(scripts.gather(pool_stats().peak - others))}
    rounds = take_turns(rows, NUM_ROUNDS, lambda name, _: timed(trainings[name].step, batches[:NUM_STEPS]))
    for name, row in rows.items():
        row["seconds"] = [elapsed(ranks) for ranks in rounds[name]]
        row["sent_megabytes"], row["last_loss"] = megabytes(rounds[name]), trainings[name].last_loss.item()
    harness.store(path, "rows", rows)


def measure() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rows.json")
        if not harness.run_ranks(train_in_turns, f"{MEGABITS}mbit", stored_plans=make_plans(), path=path):
            raise SystemExit("The case osdp has failed.")
        return {"megabits": MEGABITS, "rows": harness.read_results(path)["rows"]}


def report(result: dict[str, Any]) -> None:
    """Print medians and ranges over the rounds."""
    rows = []
    for name, row in result["rows"].items():
        plan = row["plan"]
        staying = f"{sum(block['stays'] for block in plan['shards'])} of {len(plan['shards'])}" if plan else "–"
        memory = f"{plan['peak_bytes'] / 2**20:.1f}" if plan else "–", f"{row['peak_bytes'] / 2**20:.1f}"
        speeds = speedups(row["seconds"], over=result["rows"]["FSDP2"]["seconds"])
        timing = scripts.spread(row["seconds"], ".3f"), scripts.spread(speeds)
        rows.append([name, staying, *memory, f"{row['sent_megabytes']:.1f}", *timing])
    columns = "System", "Blocks that stay", "Planned MiB", "Peak MiB", "MB per step", "Seconds per step", "Over FSDP2"
    scripts.print_markdown(f"A transformer on two hosts, {result['megabits']} Mbit/s", columns, rows)
