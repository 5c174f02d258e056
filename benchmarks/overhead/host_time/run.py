"""The host time of a step, and what it leaves of each job's gain on more cores.

python benchmarks/overhead/host_time/run.py                    # models with real depths and tiny widths
python benchmarks/overhead/host_time/run.py --images           # instead a ResNet with the image kernels
python benchmarks/overhead/host_time/run.py DATA [--cases ...] # also the jobs, computed for 8, 16 and 64 cores too
python benchmarks/overhead/host_time/run.py DATA --narrow      # instead three jobs with a third of their widths

A job's host time is that of the model of its family, in proportion to their operators. Its steps are measured beside
the tuned loop. A narrow job has a ninth of the arithmetic for the same host time, as on 18 cores.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import os
import statistics
import sys
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import peft
import torch

from wavelet.devices.allocator import install_pool
from wavelet.jobs import FineTuning, Job, load, suite
from wavelet.jobs.loops import PlainLoop, WavesLoop
from wavelet.tools.bench import host_time
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import Spread, speedups, take_turns

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers.harness import call, conditions, read_results, run_script, store

CORES = 8, 16, 64
HOST_ROUNDS = 30
WARM_UP = 4
"""In these steps the tape and the allocator settle."""
DECODERS = "distilgpt2", "completion", "lora", "preference"
ENCODERS = "minilm", "distilbert", "distilbert-unpadded", "masked", "contrastive"
NARROW = "minilm", "contrastive", "lora"
WIDTHS = "hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads"


def measure_model(name: str) -> dict[str, Any]:
    return {**asdict(host_time.measure_host_time(name, HOST_ROUNDS)), **conditions()}


def narrowed(job: Job) -> Job:
    """Return the job with random weights, and with a third of its features and heads."""
    has_adapters = isinstance(job.model, peft.PeftModel)
    base = job.model.get_base_model() if has_adapters else job.model
    config = copy.deepcopy(base.config)
    config.update({name: getattr(config, name) // 3 for name in WIDTHS if hasattr(config, name)})
    model = type(base)(config)
    if has_adapters:
        model = peft.get_peft_model(model, job.model.active_peft_config)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return replace(job, model=model.train(), optimizer=torch.optim.AdamW(trained, lr=job.optimizer.defaults["lr"]))


def measure_job(name: str, data: str, rounds: int, *, is_narrow: bool) -> dict[str, Any]:
    """Return the milliseconds of a step in each round. Both loops have the pool and the fused optimizer."""
    install_pool()
    torch.set_flush_denormal(True)
    tuned, ours = (load(name, seed=0, fine_tuning=FineTuning(data)) for _ in range(2))
    if is_narrow:
        tuned, ours = narrowed(tuned), narrowed(ours)
    for group in tuned.optimizer.param_groups:
        group.update(fused=True, foreach=None)
    per_round = suite.JOBS[name].steps * (3 if is_narrow else 1)
    batches = list(itertools.islice(tuned.loader, WARM_UP + rounds * per_round))
    operators = host_time.count_operators(lambda: tuned.loss(tuned.model, batches[0]))

    with WavesLoop(ours) as waves:
        loops = {"tuned": PlainLoop(tuned), "ours": waves}
        for batch in batches[:WARM_UP]:
            waves.step(batch)()
        loops["tuned"].step(batches[0])()

        def milliseconds(system: str, number: int) -> float:
            started = time.perf_counter()
            for batch in batches[WARM_UP + number * per_round :][:per_round]:
                loops[system].step(batch)()
            return 1000 * (time.perf_counter() - started) / per_round

        times = take_turns(loops, rounds, milliseconds)
    return {**times, "operators": operators, "schedule": str(waves.engine.schedule), **conditions()}


def speed_of(job: dict[str, Any]) -> float:
    return statistics.median(speedups(job["ours"], over=job["tuned"]))


def computed_speeds(name: str, job: dict[str, Any], models: dict[str, Any]) -> list[float]:
    model = models[host_time.DECODER if name in DECODERS else host_time.ENCODER]
    plain_step = statistics.median(job["tuned"])
    steps = {"plain": plain_step, "skipping": plain_step / speed_of(job)}

    def milliseconds(way: str, cores: int) -> float:
        host = Spread(*model[way]).median * job["operators"] / model["operators"]
        return host_time.on_more_cores(steps[way], host, job["threads"], cores)

    return [milliseconds("plain", cores) / milliseconds("skipping", cores) for cores in CORES]


def report(results: dict[str, Any]) -> None:
    models = results.get("models", {})
    rows = []
    for name, model in (models | results.get("images", {})).items():
        times = (spread(model[way], ".0f") for way in ("plain", "skipping"))
        extra = 1000 * (Spread(*model["skipping"]).median - Spread(*model["plain"]).median) / model["operators"]
        rows.append([name, str(model["operators"]), *times, spread(model["ratio"]), f"{extra:.0f}"])
    print_markdown("Host time", ["Model", "Operators", "Plain, ms", "Wavelet, ms", "Ratio", "More µs each"], rows)

    if jobs := results.get("jobs"):
        narrow = results.get("narrow", {})
        shares = {
            name: [speed / speed_of(job) for speed in computed_speeds(name, job, models)] for name, job in jobs.items()
        }
        rows = []
        for name, job in jobs.items():
            of_narrow = f"{speed_of(narrow[name]) / speed_of(job):.0%}" if name in narrow else ""
            rows.append([f"`{name}`", *(f"{share:.0%}" for share in shares[name]), of_narrow])
        means = map(statistics.geometric_mean, zip(*shares.values(), strict=True))
        rows.append(["Geometric mean", *(f"{mean:.0%}" for mean in means), ""])
        columns = "Job", *(f"{count} cores, computed" for count in CORES), "2 cores, a third of the widths"
        print_markdown("The share that remains of the speed over the tuned loop on two cores", columns, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?")
    parser.add_argument("--cases", nargs="+", choices=[*ENCODERS, *DECODERS])
    parser.add_argument("--narrow", action="store_true")
    parser.add_argument("--images", action="store_true")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    if given.narrow and not given.data:
        parser.error("--narrow needs DATA")
    if given.images and given.data:
        parser.error("--images takes no DATA")

    if not given.narrow:
        key, names = ("images", [host_time.RESNET]) if given.images else ("models", host_time.MODELS)
        store(given.json, key, {name: call(measure_model, os.environ, name=name) for name in names})
    cases = given.cases or (NARROW if given.narrow else (*ENCODERS, *DECODERS))
    for name in cases if given.data else ():
        job = call(measure_job, os.environ, name=name, data=given.data, rounds=given.rounds, is_narrow=given.narrow)
        store(given.json, "narrow" if given.narrow else "jobs", {name: job})
        print(f"{name}: {job['schedule']}", flush=True)
    report(read_results(given.json))


if __name__ == "__main__":
    run_script(main)
