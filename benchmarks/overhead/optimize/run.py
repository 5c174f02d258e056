"""What `wavelet.optimize` costs where it cannot gain, its host time, and its memory over a long run.

python benchmarks/overhead/optimize/run.py [DATA] [--cases reads-padding tiny host-time programs memory]

DATA holds the data files of the text jobs. Without it, the script prints the stored results. The plain loop and the
optimized one take turns step by step in one process, on the same batches.
"""

import argparse
import copy
import itertools
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import psutil
import torch
import transformers
from torch import Tensor, nn

import wavelet
from wavelet.jobs import FineTuning, load
from wavelet.tape.programs.stacks import as_long_run
from wavelet.testing import as_large_model
from wavelet.tools.bench.scripts import print_markdown

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

Loss = Callable[[nn.Module, Any], Tensor]
NUM_STEPS, NUM_LONG_STEPS = 100, 3000
NUM_PROGRAM_STEPS = 25
"""Too few for the first model to begin programs by itself."""
WORDS = 1000
RESULTS = Path(__file__).with_name("results.json")


def stepper(model: nn.Module, loss: Loss) -> Callable[[Any], float]:
    optimizer = torch.optim.AdamW(model.train().parameters(), lr=2e-5, fused=True)

    def step(batch: Any) -> float:
        started = time.perf_counter()
        loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        return time.perf_counter() - started

    return step


def time_over_plain(model: nn.Module, loss: Loss, batches: Iterable[Any], **switches: bool) -> dict[str, float]:
    """Return the time of all steps over the plain loop's, and the median of the single steps' ratios."""
    plain, optimized = stepper(copy.deepcopy(model), loss), stepper(wavelet.optimize(model, **switches), loss)
    first, *others = batches
    stepper(wavelet.optimize(copy.deepcopy(model)), loss)(first)  # loads the kernels, and torch's own lazy imports
    return ratios_of([(plain(batch), optimized(batch)) for batch in (first, *others)])


def ratios_of(pairs: list[tuple[float, float]]) -> dict[str, float]:
    total = sum(ours for _, ours in pairs) / sum(theirs for theirs, _ in pairs)
    return {"total": total, "median": statistics.median(ours / theirs for theirs, ours in pairs)}


def own_loss(model: nn.Module, batch: Any) -> Tensor:
    return model(**batch).loss


def reading_loss(model: nn.Module, batch: Any) -> Tensor:
    outputs = model(**batch, output_hidden_states=True)
    return outputs.loss + outputs.hidden_states[-1].square().mean()


def language_model(kind: str, width: int, num_layers: int) -> nn.Module:
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": num_layers}
    config = transformers.AutoConfig.for_model(kind, vocab_size=WORDS, num_attention_heads=2, use_cache=False, **sizes)
    task = transformers.AutoModelForMaskedLM if kind == "bert" else transformers.AutoModelForCausalLM
    return task.from_config(config)


def random_texts(count: int, num_samples: int, width: int) -> Iterable[dict[str, Tensor]]:
    for _ in range(count):
        is_real = torch.arange(width) < torch.randint(2, width + 1, (num_samples, 1))
        ids = torch.randint(1, WORDS, is_real.shape) * is_real
        yield {"input_ids": ids, "attention_mask": is_real.long(), "labels": ids.masked_fill(~is_real, -100)}


def reads_padding(data: Path) -> dict[str, Any]:
    found = {}
    no_kernels = dict.fromkeys(("fast_dropout", "fast_attention", "fast_products"), False)
    for name, switches in ("MiniLM, reading all its padding", {}), ("The same without any kernel", no_kernels):
        job = load("minilm", seed=0, fine_tuning=FineTuning(str(data)))
        found[name] = time_over_plain(job.model, reading_loss, itertools.islice(job.loader, NUM_STEPS), **switches)
    return found


def tiny(_: Path) -> dict[str, Any]:
    layers = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))
    vectors = torch.randn(NUM_STEPS, 32, 32)
    return {
        "A perceptron of width 64": time_over_plain(layers, lambda model, batch: model(batch).mean(), vectors),
        "BERT of width 32": time_over_plain(language_model("bert", 32, 2), own_loss, random_texts(NUM_STEPS, 8, 16)),
    }


def host_time(_: Path) -> dict[str, Any]:
    with as_large_model():
        return {
            f"{name} of width 32, forced to skip": time_over_plain(
                language_model(name.lower(), 32, 12), own_loss, random_texts(NUM_STEPS, 4, 12)
            )
            for name in ("BERT", "Llama")
        }


def programs(data: Path) -> dict[str, Any]:
    """Time programs from the first step on, which includes their trace, over the tape without them."""
    found = {}
    for name, title in ("minilm", "MiniLM"), ("lora", "SmolLM2-135M with LoRA"):
        job = load(name, seed=0, fine_tuning=FineTuning(str(data)))
        on_tape, with_programs = (stepper(wavelet.optimize(copy.deepcopy(job.model)), job.loss) for _ in range(2))
        pairs = []
        for batch in itertools.islice(job.loader, NUM_PROGRAM_STEPS):
            theirs = on_tape(batch)
            with as_long_run():
                pairs.append((theirs, with_programs(batch)))
        found[title] = ratios_of(pairs)
    return found


def memory(_: Path) -> dict[str, Any]:
    """Return the resident MiB early, halfway and at the end of a run whose loop keeps its last outputs."""
    model, kept, resident = wavelet.optimize(language_model("llama", 128, 2)), {}, []

    def keeping_loss(model: nn.Module, batch: Any) -> Tensor:
        kept["outputs"] = model(**batch)
        return kept["outputs"].loss

    step = stepper(model, keeping_loss)
    with as_large_model():
        for number, batch in enumerate(random_texts(NUM_LONG_STEPS, 8, 24), start=1):
            step(batch)
            if number in (NUM_STEPS, NUM_LONG_STEPS // 2, NUM_LONG_STEPS):
                resident.append(psutil.Process().memory_info().rss >> 20)
    savings = wavelet.savings(model)
    return {"resident_mib": resident, "replays": savings.replays.total(), "computed": savings.computed}


CASES = {"reads-padding": reads_padding, "tiny": tiny, "host-time": host_time, "programs": programs, "memory": memory}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="?", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--json", type=Path, default=RESULTS)
    given = parser.parse_args()
    torch.set_flush_denormal(True)
    for case in given.cases if given.data else ():
        torch.manual_seed(0)
        harness.store_case(given.json, case, {"found": CASES[case](given.data)})
    stored = {name: case["found"] for name, case in harness.read_cases(given.json).items()}
    long_run, of_programs = stored.pop("memory", None), stored.pop("programs", {})
    rows = [
        [name, f"{ratios['total']:.2f}", f"{ratios['median']:.2f}"]
        for found in stored.values()
        for name, ratios in found.items()
    ]
    print_markdown("Time over the plain loop's", ["Model", f"{NUM_STEPS} steps", "Median step"], rows)
    rows = [[name, f"{ratios['total']:.2f}", f"{ratios['median']:.2f}"] for name, ratios in of_programs.items()]
    print_markdown("Time with programs over the tape's", ["Model", f"{NUM_PROGRAM_STEPS} steps", "Median step"], rows)
    if long_run:
        print(f"Resident MiB after {NUM_STEPS}, {NUM_LONG_STEPS // 2} and {NUM_LONG_STEPS} steps: {long_run}")


if __name__ == "__main__":
    harness.run_script(main)
