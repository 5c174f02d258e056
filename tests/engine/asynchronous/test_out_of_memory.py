"""Bugs reported in other projects about running out of memory.

A number in a test's name is that of the report, which is PyTorch's unless another project is named.
"""

import pytest
import torch

from tests.engine.engines import make, momentum, small
from tests.support.models import assert_same, batches, loss, trained_weights
from tests.support.oracle import Serial


def test_composer_2117_out_of_memory_says_what_to_change_and_leaves_whole_weights():
    """Running out of memory in a backward left half an update on some ranks, and the message helped nobody."""

    def hungry(gradient):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB.")

    def at_batch_3(model, batch):
        number, batch = batch
        value = loss(model, batch)
        if number == 3:
            value.register_hook(hungry)
        return value

    model, engine = make(loss_function=at_batch_3, update="delayed")
    with pytest.raises(torch.OutOfMemoryError) as error, engine:
        for batch in enumerate(batches(8, size=6)):
            engine.step(batch)
    assert any("Pass budget=" in note for note in error.value.__notes__)
    serial = Serial(small(), momentum, rule="delayed", waves=2)
    for batch in batches(3, size=6):
        serial.step(batch)
    assert_same(trained_weights(model), [p.detach() for p in serial.newest[0]])
