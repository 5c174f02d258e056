"""Machines with more threads, another architecture or another default device than the one that runs the tests."""

from unittest import mock

import pytest
import torch
import transformers
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from wavelet.devices import allocator
from wavelet.devices.cuda import Cuda

from ..in_place.texts import assert_plain


@pytest.mark.parametrize("threads", [4, 16, 64])
def test_padding_is_trimmed_or_skipped_with_any_number_of_threads(threads):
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
        wavelet.Wavelet(model, None, loss) as engine,
    ):
        assert_plain(engine, model, loss, batch)
    assert engine.schedule.trimmed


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
