"""The benchmark that computes figures for a GPU runs on the emulated one."""

import sys
from pathlib import Path
from unittest import mock

import pytest
import transformers

from tests.emulated_cuda import gpu
from tests.emulated_cuda.worker import on_cuda

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from speed.gpu.run import GpuJob, study


def llama_with_one_layer():
    config = transformers.LlamaConfig(num_hidden_layers=1, vocab_size=1000, use_cache=False)
    return transformers.LlamaForCausalLM(config)


@on_cuda
def test_a_job_skips_its_padding():
    job = GpuJob("Llama", llama_with_one_layer, samples=8, shortest=256, longest=1024)
    with mock.patch.object(gpu, "has_floats", False):
        found = study(job)
    real_share = (job.shortest + job.longest) / 2 / job.longest
    assert "less work on tokens" in found["schedule"]
    assert found["default"]["operations"] / found["plain"]["operations"] == pytest.approx(real_share, abs=0.05)
