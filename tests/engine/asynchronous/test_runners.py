"""What one wave's runner finds holds for the others, and a batch that fails is judged by a plain run in the runner."""

import pytest
import torch
from torch import nn

from tests.engine.asynchronous.test_fast_path import (
    assert_same_updates,
    assert_skip,
    serial,
    train,
)
from tests.support.texts import Text, classify, texts

pytestmark = pytest.mark.usefixtures("large_models")
NUM_STEPS = 6


class Counter(nn.Module):
    def __init__(self):
        super().__init__()
        self.count = 0

    def forward(self, increment):
        self.count += increment


def test_a_model_with_a_tensor_attribute_skips_from_its_first_batch():
    model, batches = Text(depth=1), list(map(texts, range(NUM_STEPS)))
    model.layers[0].table = torch.ones(2)
    found, schedules, _ = train(model, classify, batches, update="neighbour")
    assert_skip(schedules)
    assert_same_updates(model, found, serial(model, classify, [batches], "neighbour"))
