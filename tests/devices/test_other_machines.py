"""Machines with more threads, another architecture or another default device than the one that runs the tests."""

import re
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.utils.cpp_extension
import transformers
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from tests.support.texts import assert_plain
from wavelet.devices import allocator, make_own_device, move
from wavelet.devices.cuda import Cuda


@pytest.mark.ci_cases("4-False", "64-True")
@pytest.mark.parametrize("fast_attention", [False, True])
@pytest.mark.parametrize("threads", [4, 16, 64])
def test_padding_is_skipped_on_any_number_of_threads(threads, fast_attention):
    """It has the width of MiniLM, and lengths like those of Banking77."""
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=99, hidden_size=384, intermediate_size=1536, num_hidden_layers=2)
    model = transformers.BertForSequenceClassification(config).eval()
    mask = torch.arange(45) < torch.tensor([45, 30, 24, 20, *[14] * 14, *[10] * 14])[:, None]
    batch = {"input_ids": torch.randint(1, 99, mask.shape) * mask, "attention_mask": mask, "labels": mask[:, 12].long()}

    def loss(model, batch):
        return model(**batch).loss

    with (
        mock.patch("torch.get_num_threads", return_value=threads),
        mock.patch("torch.set_num_threads"),
        wavelet.Wavelet(model, None, loss, fast_attention=fast_attention) as engine,
    ):
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert engine.schedule.computed < 0.7


def test_the_pool_stays_off_where_it_is_untested():
    with (
        mock.patch("sys.platform", "linux"),
        mock.patch("platform.machine", return_value="aarch64"),
        pytest.raises(allocator.PoolUnavailable, match="aarch64"),
    ):
        allocator.find_or_build()


def test_the_loss_is_pinned_on_the_host_under_any_default_device():
    pinned, loss = [], torch.ones(())

    class Pinning(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            kwargs = dict(kwargs or {})
            pinned.extend([kwargs["device"].type] if kwargs.pop("pin_memory", False) else [])
            return func(*args, **kwargs)

    with mock.patch("torch.cuda.Event"), mock.patch("torch.cuda.current_stream"), torch.device("meta"), Pinning():
        Cuda(torch.device("cuda:0"), 1, "auto").to_host(loss, 0)
    assert pinned == ["cpu"]


def test_the_loss_of_another_gpu_is_awaited_on_that_gpus_stream():
    loss = mock.Mock(is_cuda=True, device=torch.device("cuda:1"))
    with mock.patch("torch.cuda.current_stream", str), mock.patch("wavelet.devices.cuda._Arriving") as arriving:
        Cuda(torch.device("cuda:0"), 1, "auto").to_host(loss, 0)
    arriving.assert_called_once_with(loss, "cuda:1")


def test_a_device_such_as_mps_gets_complete_batches_and_its_loss_is_read_only_on_demand():
    """The meta device stands for it: reading one of its tensors raises."""
    meta, copies = torch.device("meta"), []

    class Copies(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            copies.append(kwargs.get("non_blocking", False))
            return func(*args, **kwargs)

    batch = torch.ones(())
    with Copies():
        moved = move(batch, meta)
    assert copies == [False]
    loss = make_own_device(meta).to_host(moved, 0)
    with pytest.raises(RuntimeError, match="meta"):
        loss.item()


def test_the_pool_is_compiled_to_the_standard_of_torchs_own_extensions():
    standards = re.findall(r"-std=c\+\+\d+", Path(torch.utils.cpp_extension.__file__).read_text("utf-8"))
    assert max(standards) in allocator._flags()


@pytest.mark.parametrize("holders", [["conda"], ["torch", "conda"]], ids=["conda", "pip beside conda"])
def test_the_pool_is_compiled_with_the_headers_of_the_imported_torch(holders, tmp_path):
    (tmp_path / "torch/include").mkdir(parents=True)  # Conda keeps only the headers of other libraries there.
    for holder in holders:
        (tmp_path / holder / "include/c10/core").mkdir(parents=True)
        (tmp_path / holder / "include/c10/core/Allocator.h").touch()
    with (
        mock.patch("torch.__file__", str(tmp_path / "torch/__init__.py")),
        mock.patch.multiple("sys", prefix=str(tmp_path / "venv"), base_prefix=str(tmp_path / "conda")),
    ):
        flags = allocator._flags()
    assert flags[flags.index("-isystem") + 1] == str(tmp_path / holders[0] / "include")
