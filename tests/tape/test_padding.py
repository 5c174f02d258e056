"""The padding is found however a mask is passed, or from the ids, and a wrong guess costs no value."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

import wavelet
from tests.support.processors import WITH_BF16_VECTORS, imitate
from wavelet.batch import cost

from .models import BATCH, IDS, MASK, REAL, Encoder, assert_same, bert, gradients, llama, of_real, run

FEATURES = torch.randn(*REAL.shape, 8, generator=torch.Generator().manual_seed(0))


@dataclass
class Batch:
    features: torch.Tensor
    valid: torch.Tensor


class Projection(nn.Module):
    def __init__(self, padding_idx=None):
        super().__init__()
        self.words, self.layer = nn.Embedding(40, 8, padding_idx), nn.Linear(8, 8)

    def forward(self, *args, **kwargs):
        return self.layer(FEATURES)


CALLS = {
    "by position": lambda model: model(FEATURES, MASK),
    "in a dict": lambda model: model({"source": {"attention_mask": MASK.float()}}),
    "in a tuple": lambda model: model((IDS, REAL)),
    "in a dataclass": lambda model: model(Batch(FEATURES, REAL)),
    "inverted": lambda model: model(FEATURES, ~REAL),
    "inverted by name": lambda model: model(src_key_padding_mask=~REAL),
    "for attention": lambda model: model(mask=REAL[:, None, None]),
    "causal and additive": lambda model: model(
        mask=torch.where(REAL[:, None, None].expand(-1, 1, 11, 11).tril(), 0, -1e9)
    ),
    "beside others": lambda model: model(token_type_ids=0 * MASK, special_tokens_mask=1 - MASK, attention_mask=MASK),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_mask_is_found(call):
    outputs = call(wavelet.optimize(Projection()))
    assert torch.equal(outputs.part.tokens.is_real.view(REAL.shape), REAL)


@pytest.mark.parametrize("padding_idx", [0, None])
def test_the_ids_show_the_padding(padding_idx):
    """Without a ``padding_idx``, the first token of a final run may be the end of the text."""
    wanted = REAL if padding_idx == 0 else torch.arange(11) <= MASK.sum(1, keepdim=True)
    assert torch.equal(wavelet.optimize(Projection(padding_idx))(IDS).part.tokens.is_real.view(REAL.shape), wanted)


def test_a_wrong_guess_gives_torchs_values():
    def program(model):
        return gradients(model, of_real(model(IDS, torch.ones_like(MASK).tril(2))))

    assert_same(program, replays=True)


def test_given_embeddings_are_packed():
    def program(model):
        inputs = torch.randn(*REAL.shape, 32, requires_grad=True)
        return gradients(model, model(inputs_embeds=inputs, attention_mask=MASK).logits.sum()), inputs.grad

    assert_same(program, bert, replays=False)


def test_the_last_position_of_left_padding_may_predict_a_token():
    flipped = {name: tensor.flip(1) for name, tensor in BATCH.items()}
    assert_same(lambda model: gradients(model, model(**flipped).loss), llama, replays=False)


def test_too_little_padding_is_not_worth_its_rules(monkeypatch):
    monkeypatch.setattr(cost, "MIN_WORK", 10_000)
    mask = torch.ones_like(MASK)
    mask[0, -1] = 0
    model = wavelet.optimize(Encoder())
    assert model(IDS, mask).part.tokens.is_full
    assert not run(wavelet.optimize(model)).part.tokens.is_full


def test_a_few_padding_tokens_round_the_rows_where_each_shape_is_compiled(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)

    def program(model):
        with torch.autocast("cpu"):
            outputs = run(model)
        assert type(outputs) is torch.Tensor or (outputs.part.tokens.count, int(MASK.sum())) == (48, 40)
        return gradients(model, of_real(outputs.float()))

    assert_same(program, replays=False, tolerance=3e-2)


@pytest.mark.parametrize(("run_length", "is_padding"), [(3, False), (16, True)])
def test_a_short_run_of_one_id_at_the_end_of_a_block_is_no_padding(run_length, is_padding):
    ids = torch.arange(4 * 32).view(4, 32) % 7
    ids[0, -run_length:] = 8
    model = wavelet.optimize(nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 8)))
    model(ids).square().mean()
    assert bool(wavelet.savings(model).replays) == is_padding
