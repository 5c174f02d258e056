"""Memory that an array may reach is told apart from that of loaded weights, which has the same mark."""

import sys

import numpy
import pytest
import torch
from safetensors.torch import load_file, save_file

from wavelet._utils._torch.foreign_memory import has_borrowed_memory, may_share_with_array


def test_memory_of_an_array_or_a_buffer_is_borrowed(tmp_path):
    numpy.save(tmp_path / "array.npy", numpy.ones(4))
    tensors = [
        torch.from_numpy(numpy.ones(4)),
        torch.from_numpy(numpy.load(tmp_path / "array.npy", mmap_mode="c")),
        torch.from_dlpack(numpy.ones(4)),
        torch.frombuffer(bytearray(16), dtype=torch.float32),
    ]
    assert all(map(has_borrowed_memory, tensors))
    assert all(map(may_share_with_array, tensors))


def test_memory_is_shared_only_while_an_array_of_it_lives():
    tensor = torch.ones(4)
    array = tensor.numpy()
    assert may_share_with_array(tensor)
    assert not has_borrowed_memory(tensor)
    tensor += 1
    assert array.tolist() == [2] * 4  # The question has not moved the memory.
    del array
    assert not may_share_with_array(tensor)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the mapped files")
def test_loaded_weights_are_not_shared(tmp_path):
    torch.save(torch.ones(4), tmp_path / "weight.pt")
    save_file({"weight": torch.ones(4)}, tmp_path / "weight.safetensors")
    tensors = [torch.load(tmp_path / "weight.pt", mmap=is_mapped) for is_mapped in (False, True)]
    tensors.append(load_file(tmp_path / "weight.safetensors")["weight"])
    for path in tmp_path.iterdir():
        path.unlink()
    assert not any(map(has_borrowed_memory, tensors))
    assert [tensor.add_(1).tolist() for tensor in tensors] == [[2] * 4] * 3
