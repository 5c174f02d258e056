"""The usual poolings, masked losses and masked metrics need no replay, however they are written."""

import pytest
import torch
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence

from .models import IDS, LABELS, LENGTHS, MASK, REAL, WORDS, assert_same, gradients, run

COLUMN = MASK[..., None].float()


def filled_in_place(hidden):
    hidden = hidden.clone()
    hidden[COLUMN.expand(hidden.shape) == 0] = -1e9
    return torch.max(hidden, 1)[0]


def in_chunks(logits, labels):
    return sum(F.cross_entropy(*chunk, reduction="sum") for chunk in zip(logits, labels, strict=True))


POOLINGS = {
    "mean": lambda hidden: (hidden * COLUMN).sum(1) / COLUMN.sum(1).clamp(min=1e-9),
    "expanded mean": lambda hidden: torch.sum(hidden * MASK.unsqueeze(-1).expand(hidden.size()).float(), 1),
    "einsum": lambda hidden: torch.einsum("btd,bt->bd", hidden, MASK.float()),
    "filled maximum": lambda hidden: hidden.masked_fill(~REAL[..., None], -1e9).max(1).values,
    "maximum in place": filled_in_place,
    "additive maximum": lambda hidden: (hidden - (1 - COLUMN) * 1e30).amax(1),
    "last token": lambda hidden: hidden[torch.arange(len(REAL)), LENGTHS - 1],
    "gathered": lambda hidden: hidden.gather(1, (LENGTHS - 1)[:, None, None].expand(-1, 1, WORDS)),
    "weighted": lambda hidden: (hidden.sum(-1).masked_fill(~REAL, -torch.inf).softmax(1)[..., None] * hidden).sum(1),
    "additively weighted": lambda hidden: (hidden.sum(-1) + ~REAL * -1e38).softmax(1)[:, None] @ hidden,
    "cosine": lambda hidden: F.normalize(hidden[:, 0]) @ F.normalize(hidden[:, 1]).T,
    "each sample": lambda hidden: torch.stack([hidden[row, :end].mean(0) for row, end in enumerate(LENGTHS)]),
    "late interaction": lambda hidden: torch.einsum("aid,bjd->abij", hidden * COLUMN, hidden * COLUMN).amax(-1),
}
LOSSES = {
    "shifted": lambda logits: logits[:, :-1].log_softmax(-1).gather(2, IDS[:, 1:, None])[..., 0] * MASK[:, 1:],
    "distilled": lambda logits: (
        F.kl_div(logits.log_softmax(-1), (logits.detach() / 2).softmax(-1), reduction="none") * COLUMN
    ),
    "unreduced": lambda logits: F.cross_entropy(logits.view(-1, WORDS), IDS.view(-1), reduction="none") * MASK.view(-1),
    "selected": lambda logits: F.cross_entropy(logits.view(-1, WORDS)[REAL.view(-1)], IDS[REAL]),
    "chunks of tokens": lambda logits: in_chunks(logits.flatten(0, 1).chunk(3), LABELS.flatten().chunk(3)),
    "chunks of positions": lambda logits: in_chunks(logits.mT.split(4, 2), LABELS.split(4, 1)),
    "entropy": lambda logits: torch.distributions.Categorical(logits=logits, validate_args=False).entropy() * MASK,
    "fused by torch": lambda hidden: F.linear_cross_entropy(hidden.flatten(0, 1), torch.eye(WORDS), LABELS.flatten()),
    "packed sequences": lambda hidden: pack_padded_sequence(hidden, LENGTHS, True, enforce_sorted=False).data,
    "deviation": lambda logits: logits.var(-1)[:, 0],
    "where": lambda logits: torch.where(REAL, logits.logsumexp(-1), 0.0),
    "accuracy": lambda logits: logits[:, 0] + ((logits.argmax(-1) == IDS) & REAL).sum().item(),
    "selected accuracy": lambda logits: logits[:, 0] + (logits.topk(3).indices == IDS[..., None])[REAL].float().mean(),
}


@pytest.mark.filterwarnings("error:.*degrees of freedom")
@pytest.mark.parametrize("read", [*POOLINGS.values(), *LOSSES.values()], ids=[*POOLINGS, *LOSSES])
def test_it_needs_no_replay(read):
    def program(model):
        values = read(run(model))
        return values, gradients(model, values.sin().sum())

    assert_same(program, replays=False)
