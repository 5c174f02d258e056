"""What a GPU would do with three jobs, computed on the emulated GPU of the tests. Nothing here is a time.

    python benchmarks/speed/gpu/run.py

The models have their real sizes, but only integers are computed. Lengths are spread evenly over each job's range.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import peft
import torch
import transformers
from torch import Tensor, nn

import wavelet
from wavelet.tape import held
from wavelet.tools.bench.provenance import provenance

sys.path.insert(0, str(Path(__file__).parents[3]))

from tests.emulated_cuda import gpu, install


class GpuJob(NamedTuple):
    """A model and the size of its batches."""

    name: str
    make: Callable[[], nn.Module]
    samples: int
    shortest: int
    longest: int
    autocast: torch.dtype | None = torch.bfloat16


def bert() -> nn.Module:
    """BERT-base, for classification."""
    return transformers.BertForSequenceClassification(transformers.BertConfig())


def llama_1b() -> nn.Module:
    """With the sizes of Llama 3.2 1B."""
    sizes = {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "num_key_value_heads": 8}
    config = transformers.LlamaConfig(vocab_size=128256, tie_word_embeddings=True, use_cache=False, **sizes)
    return transformers.LlamaForCausalLM(config)


def llama_7b_with_lora() -> nn.Module:
    """Frozen weights in 16 bits, and adapters of rank 16 on the queries and values."""
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(use_cache=False)).bfloat16()
    return peft.get_peft_model(model, peft.LoraConfig(r=16))


JOBS = (
    GpuJob("BERT-base, 32 × 16–128", bert, 32, 16, 128),
    GpuJob("The same in float32", bert, 32, 16, 128, None),
    GpuJob("Llama 1B, 8 × 256–1024", llama_1b, 8, 256, 1024),
    GpuJob("Llama 7B with LoRA, 8 × 256–1024", llama_7b_with_lora, 8, 256, 1024),
)


def batch_of(job: GpuJob) -> dict[str, Tensor]:
    """Return a batch on the GPU, as a trainer would pass it."""
    mask = torch.arange(job.longest) < torch.linspace(job.shortest, job.longest, job.samples).round()[:, None]
    ids = torch.randint(2, 1000, mask.shape) * mask
    labels = ids[:, 0] % 2 if job.make is bert else ids.masked_fill(~mask, -100)
    return {"input_ids": ids.cuda(), "attention_mask": mask.long().cuda(), "labels": labels.cuda()}


def loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The model's own."""
    return model(**batch).loss


def counted(model: nn.Module, backward: Callable[[], object]) -> dict[str, int]:
    """Count one forward and backward. The memory is what they add to the weights, with the gradients."""
    model.zero_grad()
    before = torch.cuda.memory_allocated()
    with gpu.counting() as counts:
        backward()
    return {**vars(counts), "waits": counts.waits.total(), "peak": counts.peak - before}


def holding_without_values() -> AbstractContextManager[Any]:
    """Let the tape hold its operands as on a real GPU, given that nothing writes to them here.

    The emulated allocator cannot share memory until a write, and its copies have no values that could be compared.
    """
    compare = held._have_same_bits

    def have_same_bits(first: Tensor, second: Tensor) -> bool:
        compare(first, second)  # its launches and its wait count
        return True

    return mock.patch.multiple(held, lazy_clone=lambda weight: weight.view_as(weight), _have_same_bits=have_same_bits)


def study(job: GpuJob) -> dict[str, Any]:
    """Return the counts of the plain loop, and of the first two batches of an engine with ``skip=True``."""
    with torch.device("meta"):
        model = job.make()
    model, batch = model.to_empty(device="cuda").train(), batch_of(job)
    model.tie_weights()
    for buffer in model.buffers():
        buffer.zero_()

    def plain() -> None:
        with torch.autocast("cuda", job.autocast, enabled=job.autocast is not None):
            value = loss(model, batch)
        value.backward()

    found = {"job": job.name, "plain": counted(model, plain)}
    with holding_without_values(), wavelet.Wavelet(model, None, loss, autocast=job.autocast, skip=True) as engine:
        found["first"] = counted(model, lambda: engine.backward(batch))
        found["default"] = counted(model, lambda: engine.backward(batch))
    return found | {"schedule": str(engine.schedule)}


def main() -> None:
    install()
    gpu.has_floats, rows = False, []
    print("| Job | Operations | Launches | Memory | More waits | Schedule |\n|---|--:|--:|--:|--:|---|")
    for job in JOBS:
        rows.append(row := study(job))
        plain, ours = row["plain"], row["default"]
        ratios = " | ".join(f"{ours[key] / plain[key]:.2f}" for key in ("operations", "launches", "peak"))
        print(f"| {job.name} | {ratios} | {ours['waits'] - plain['waits']} | {row['schedule']} |", flush=True)
    text = json.dumps({"computed": True, **provenance(), "rows": rows}, indent=1)
    Path(__file__).with_name("results.json").write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
