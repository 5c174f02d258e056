"""A lazy tensor has torch's aliases, identity and metadata, before and after a replay."""

import copy
import io
import pickle

import numpy
import pytest
import torch
from torch import nn

import wavelet

from .models import REAL, Encoder, assert_same, gradients, of_all, of_real, run

VIEWS = {
    "first token": lambda outputs: outputs[:, 0],
    "shifted": lambda outputs: outputs[:, 1:],
    "features": lambda outputs: outputs[..., :3],
    "flattened": lambda outputs: outputs.flatten(0, 1),
    "part of a split": lambda outputs: outputs.split(2, 1)[0],
    "detached": lambda outputs: outputs.detach(),
    "copied by reshape": lambda outputs: outputs.transpose(0, 1).reshape(-1),
}


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("writes_base", [False, True])
def test_a_write_reaches_exactly_torchs_aliases(view, writes_base):
    @torch.no_grad()
    def program(model):
        outputs = run(model)
        other = view(outputs)
        (outputs if writes_base else other).mul_(3)
        before_any_replay = [tensor.flatten()[:2] + 0 for tensor in (outputs, other)]
        return before_any_replay, outputs, other

    assert_same(program)


def test_a_write_that_nothing_else_sees_needs_no_replay_and_keeps_the_object():
    def program(model):
        outputs = run(model).relu_() * 2
        outputs.note = "kept"
        same = outputs.add_(1)
        outputs[..., 0] = 2
        return same is outputs, outputs.note, gradients(model, of_real(outputs))

    assert_same(program, replays=False)


def test_a_replay_repeats_writes_in_their_order():
    def program(model):
        outputs = run(model)
        before = outputs + 0
        outputs *= 2
        return before, outputs

    assert_same(program, replays=False)


def test_numpy_gets_a_selection_without_a_replay_if_its_base_is_gone():
    assert_same(lambda model: torch.tensor(run(model)[:, 0].detach().cpu().numpy()), replays=False)


def test_a_write_through_numpy_reaches_a_base_that_lives():
    def program(model):
        outputs = run(model).detach()
        outputs[:, 0].numpy()[:] = 0
        return outputs

    assert_same(program, replays=True)


def test_metadata_follows_changes_in_place():
    def program(model):
        outputs = run(model).detach()
        before = outputs.shape, outputs.requires_grad, outputs.is_leaf, outputs.numel(), len(outputs), outputs.grad_fn
        outputs.transpose_(0, 2).requires_grad_()
        return before, (outputs.shape, outputs.size(0), outputs.requires_grad, outputs.stride(), len(outputs))

    assert_same(program)


def test_a_conversion_that_returns_its_operand_keeps_the_graph_without_gradients():
    def program(model):
        outputs = run(model)
        with torch.no_grad():
            same = outputs.float().contiguous().to("cpu")
        return same is outputs, gradients(model, of_real(same))

    assert_same(program, replays=False)


def test_a_view_that_torch_refuses_is_refused():
    outputs = run(wavelet.optimize(Encoder())).unflatten(-1, (4, -1)).transpose(2, 3)
    assert not outputs.is_contiguous()
    with pytest.raises(RuntimeError, match="view size is not compatible"):
        outputs.view(*REAL.shape, -1)


def test_a_tensor_has_one_value_whichever_rows_are_read_first():
    """A wide product rounds differently for other numbers of rows."""
    torch.manual_seed(0)
    outputs = run(wavelet.optimize(Encoder(320)))
    first, real = outputs[:, 0].clone(), outputs[REAL]
    assert torch.equal(outputs[:, 0], first)
    of_all(outputs)
    assert torch.equal(outputs[:, 0], first)
    assert torch.equal(outputs[REAL], real)


def test_a_write_to_a_selected_copy_does_not_reach_the_rows():
    def program(model):
        outputs = run(model)
        outputs[REAL].detach().zero_()
        return outputs[REAL]

    assert_same(program, replays=False)


def test_a_misspelled_or_changing_argument_goes_to_torch():
    def program(model):
        index = numpy.array([0, 1])
        selected = run(model)[..., index]
        index += 2
        return (
            selected,
            run(model).mT.sum(1, keepdims=True),
            torch.ones(REAL.shape).masked_fill(run(model)[..., 0] > 0, 5),
        )

    assert_same(program)


def test_it_can_be_saved_copied_printed_and_made_a_parameter():
    def program(model):
        outputs, file = [run(model).detach() for _ in range(5)], io.BytesIO()
        torch.save(outputs[0], file)
        file.seek(0)
        of_all(outputs[4])
        weight = nn.Parameter(outputs[4])
        of_real(weight).backward()
        copies = torch.load(file), pickle.loads(pickle.dumps(outputs[1])), copy.deepcopy(outputs[2])
        return copies, [type(item) for item in copies], repr(outputs[3])[:8], weight.grad

    assert_same(program)


def test_padding_that_would_not_be_finite_stays_finite():
    """This is a stated limit."""
    model = Encoder()
    model.words.weight.data[0] = torch.inf
    assert not of_real(run(model)).isfinite()
    assert of_real(run(wavelet.optimize(model))).isfinite()
