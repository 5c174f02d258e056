"""What a script can see of Dynamo, which runs a block's Python only once: nothing, or else there is no program."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from .pairs import CPU, Pair, Tagger, batch_of, masked_loss, with_programs

BATCH = batch_of("bert", 0, device=CPU)


def trained(change=lambda _, hidden: hidden):
    pair = Pair(Tagger(change, CPU))
    for _ in range(3):
        pair.step(BATCH, masked_loss)
    return pair


LATE_CHANGES = {
    "a hook for all modules": lambda: nn.modules.module.register_module_forward_hook(
        lambda module, _, output: output / 2 if type(module) is nn.Linear else None
    ),
    "the forward of a class": lambda: mock.patch.object(nn.Linear, "forward", lambda self, x: F.linear(x, self.weight)),
    "a function of torch": lambda: mock.patch.object(F, "gelu", torch.sin),
}


@pytest.mark.parametrize("kind", LATE_CHANGES)
def test_a_late_change_outside_the_model_holds(kind):
    pair = trained(lambda _, hidden: F.gelu(hidden))
    assert pair.savings.programs
    with ExitStack() as stack:
        stack.enter_context(LATE_CHANGES[kind]())
        pair.step(BATCH, masked_loss)


def test_a_block_that_asks_whether_it_is_compiled_stays_python():
    pair = trained(lambda _, hidden: hidden if torch.compiler.is_compiling() else hidden * 2)
    assert "the block asks whether it is being compiled" in pair.savings.without_programs


def test_a_hook_counts_the_recomputations_too():
    def count_calls(model):
        counts = [0]

        def count(*_):
            counts[0] += 1

        model.blocks[1].up.register_forward_hook(count)
        for _ in range(3):
            masked_loss(model, {**BATCH, "checkpoints": True}).backward()
        return torch.tensor(counts, dtype=torch.float)

    pair = Pair(Tagger(device=CPU))
    pair.compare(count_calls)
    assert "the block, or a hook inside it, stores a value" in pair.savings.without_programs


def test_an_assertion_keeps_its_type():
    def checked(block, hidden):
        assert block.up.bias.sum() < 100
        return hidden

    pair = trained(checked)
    nn.init.constant_(pair.optimized.blocks[1].up.bias, 100)
    with with_programs(), pytest.raises(AssertionError):
        pair.optimized(**BATCH)


def test_a_weight_keeps_no_mark_and_can_be_swapped():
    pair = trained()
    assert pair.savings.programs
    pair.optimized.zero_grad()
    for weight in pair.optimized.blocks.parameters():
        assert not vars(weight)
        torch.utils.swap_tensors(weight, nn.Parameter(weight.detach().clone()))
    pair.step(BATCH, masked_loss)


FIRST_USE = """
import torch
from tests.tape.programs.test_transparency import trained
assert trained().savings.programs
torch.distributions.Normal(0.0, -1.0)
"""


def test_distributions_are_still_validated():
    """Dynamo turns that off once in a process."""
    ended = subprocess.run(
        [sys.executable, "-c", FIRST_USE], capture_output=True, cwd=Path(__file__).parents[3], check=False
    )
    assert b"ValueError: Expected parameter scale" in ended.stderr
