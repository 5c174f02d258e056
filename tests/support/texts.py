"""A small language model, padded batches for it, and the comparison with the unsplit plain loop."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from .torch_versions import unfused_attention

WORDS = 23


class Layer(nn.Module):
    def __init__(self, width, dropout):
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.out, self.dropout = nn.Linear(width, width), nn.Dropout(dropout)

    def forward(self, x, allowed):
        with unfused_attention():
            attended = F.scaled_dot_product_attention(*self.attention(self.norm(x)).chunk(3, -1), attn_mask=allowed)
        return x + self.dropout(self.out(attended).tanh())


class Text(nn.Module):
    """Its output layer is tied to its embedding, and one layer is never used."""

    def __init__(self, *, width=16, depth=2, dropout=0.0, masked=True, positions=True, reentrant=None):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, width, padding_idx=0)
        self.words.weight.data /= width**0.5
        self.positions = nn.Embedding(200, width) if positions else None
        self.layers = nn.ModuleList(Layer(width, dropout) for _ in range(depth))
        self.unused = nn.Linear(2, 2)
        self.masked, self.reentrant = masked, reentrant

    def forward(self, ids, mask):
        x = self.words(ids)
        if self.positions is not None:
            x = x + self.positions(torch.arange(ids.size(1), device=ids.device))
        allowed = mask.bool()[:, None] if self.masked else None
        for layer in self.layers:
            x = (
                layer(x, allowed)
                if self.reentrant is None
                else checkpoint(layer, x, allowed, use_reentrant=self.reentrant)
            )
        return F.linear(x, self.words.weight)


def texts(seed=0, size=12, *, longest=14, padding="right", prompts=False):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(longest if padding == "none" else 3, longest + 1, (size, 1), generator=generator)
    mask = torch.arange(int(lengths.max()) + 3 * (padding == "fixed")) < lengths
    mask = mask.flip(1) if padding == "left" else mask
    ids = torch.randint(1, WORDS, mask.shape, generator=generator) * mask
    labels = ids.masked_fill(~mask, -100)
    if prompts:  # which leave some samples without any target
        labels[1:][mask.cumsum(1)[1:] <= 5] = -100
    classes = torch.randint(WORDS, (size,), generator=generator)
    return {"ids": ids, "attention_mask": mask.long(), "labels": labels, "classes": classes}


def joined(batches):
    """One batch with the samples of all."""
    width = max(each["ids"].size(1) for each in batches)

    def padded(name, tensor):
        return (
            F.pad(tensor, (0, width - tensor.size(1)), value=-100 * (name == "labels")) if tensor.dim() > 1 else tensor
        )

    return {name: torch.cat([padded(name, each[name]) for each in batches]) for name in batches[0]}


def schedule_as_large():
    """For the process of a rank, which the fixture in conftest.py does not reach."""
    from wavelet.batch import cost  # not at the top, since tests/compat imports this file under old releases

    cost.MIN_WORK, cost.MAX_MICROBATCHES = 0, 4


def logits(model, batch):
    return model(batch["ids"], batch["attention_mask"])


def pooled(model, batch):
    mask = batch["attention_mask"][..., None]
    return (logits(model, batch) * mask).sum(1) / mask.sum(1)


def next_token(model, batch, reduction="mean"):
    return F.cross_entropy(logits(model, batch)[:, :-1].transpose(1, 2), batch["labels"][:, 1:], reduction=reduction)


def masked_mean(model, batch):
    """The same as `next_token`, without a cross-entropy that tells its count."""
    return next_token(model, batch, "sum") / (batch["labels"][:, 1:] != -100).sum()


def classify(model, batch, **options):
    return F.cross_entropy(pooled(model, batch), batch["classes"], **options)


def gradients(model):
    """Take them out of the model."""
    found = [None if each.grad is None else each.grad.to_dense() for each in model.parameters()]
    model.zero_grad()
    return found


def assert_close(found, wanted, tolerance=1e-5):
    assert [each is None for each in found] == [each is None for each in wanted]
    found, wanted = (
        torch.cat([each.detach().flatten() for each in side if each is not None]) for side in (found, wanted)
    )
    assert (found - wanted).norm() <= tolerance * wanted.norm()


def path_of(schedule):
    """How a batch ran: "whole", "split" or "inside" modules, followed by "skipping" or else by "trimmed" if it was."""
    if schedule.name in ("inside modules", "model parallel"):
        microbatches = "inside"
    else:
        microbatches = "split" if schedule.microbatches > 1 else "whole"
    if schedule.computed != 1:  # rounding up the rows of small microbatches may add more than skipping saves
        return f"{microbatches} skipping"
    return f"{microbatches} trimmed" if schedule.trimmed else microbatches


def assert_plain(engine, model, loss, batch, tolerance=1e-5, *, path):
    """The engine takes this `path_of`, or one of a set of them, to the gradient and loss of the unsplit batch.

    Returns its step and the plain result.
    """
    from wavelet.tape.entry.scopes import (  # tests/compat imports this file under old releases
        leave_alone,
        on_this_thread,
    )

    step = engine.backward(batch)
    found = gradients(model)
    with on_this_thread(leave_alone):  # the open engine would optimize the reference too
        result = loss(model, batch)
        value = result["loss"] if isinstance(result, dict) else result
        value.backward()
    assert_close(found, gradients(model), tolerance)
    assert abs(step.loss - value.item()) <= tolerance * abs(value.item())
    assert path_of(engine.schedule) in ({path} if isinstance(path, str) else path), engine.schedule
    return step, result
