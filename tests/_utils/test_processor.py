"""What is known of the processor's units for 16 bits."""

import platform

import pytest
import torch

from wavelet._utils._torch.processor import lacks_16_bit_units


@pytest.mark.parametrize("machine", ["aarch64", "arm64"])
@pytest.mark.parametrize(("capabilities", "lacks"), [({"bf16": False}, True), ({"bf16": True}, False), (None, False)])
def test_an_arm_processor_lacks_them_if_torch_says_so(machine, capabilities, lacks, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    if capabilities is None:  # as in older versions
        monkeypatch.delattr(torch.cpu, "get_capabilities")
    assert lacks_16_bit_units.__wrapped__() == lacks
