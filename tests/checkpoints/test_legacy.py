"""Our own reader of torch.save's legacy format, in which earlier releases and older versions of torch store tensors."""

import io
import os
import pickle
import sys

import pytest
import torch

from wavelet.checkpoints.legacy import is_legacy, load_legacy
from wavelet.checkpoints.ranks import CheckpointError


def saved(value, *, as_zip=False):
    stream = io.BytesIO()
    torch.save(value, stream, _use_new_zipfile_serialization=as_zip)
    return stream.getvalue()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool, torch.int64, torch.complex64])
@pytest.mark.parametrize("view", [lambda x: x.view(4, 6).T, lambda x: x[5], lambda x: x[:0].clone().view(0, 3)])
def test_it_reads_what_torch_has_saved(view, dtype):
    tensor = view((torch.arange(24) % 5).to(dtype))
    assert is_legacy(saved(tensor)) and not is_legacy(saved(tensor, as_zip=True))
    torch.testing.assert_close(load_legacy(saved(tensor), dtype), tensor, rtol=0, atol=0, check_stride=True)


def test_it_runs_no_code_of_the_file(tmp_path):
    class MakesAFolder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    with pytest.raises(pickle.UnpicklingError, match="mkdir"):
        load_legacy(saved(MakesAFolder()), torch.float32)
    assert not (tmp_path / "made").exists()


def test_elements_that_are_cut_off_are_not_made_up():
    with pytest.raises(RuntimeError, match="out of bounds"):
        load_legacy(saved(torch.ones(4))[:-4], torch.float32)


@pytest.mark.parametrize(
    "name",
    [
        "bfloat16",
        "bool",
        "uint8",
        "int8",
        "complex128",
        "complex64",
        "float64",
        "float32",
        "float16",
        "int32",
        "int64",
        "int16",
    ],
)
def test_it_knows_every_dtype_of_the_format(name):
    tensor = torch.ones(3, dtype=getattr(torch, name))
    assert torch.equal(load_legacy(saved(tensor), tensor.dtype), tensor)


def test_the_index_must_give_the_dtype_that_the_file_states():
    """Both have four bytes, so nothing else would notice."""
    with pytest.raises(CheckpointError, match=r"saved as torch\.int32, but the index lists it as torch\.float32"):
        load_legacy(saved(torch.ones(4, dtype=torch.int32)), torch.float32)


def test_another_byte_order_is_refused(monkeypatch):
    other = "big" if sys.byteorder == "little" else "little"
    with monkeypatch.context() as patch:
        patch.setattr(sys, "byteorder", other)
        data = saved(torch.ones(4))
    with pytest.raises(CheckpointError, match=f"saved as {other}-endian"):
        load_legacy(data, torch.float32)
