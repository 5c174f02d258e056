"""A frozen teacher keeps its own padding in the one batch in which its text is as wide as the student's."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from tests.support.padding import padding_of
from tests.support.texts import WORDS, Text, assert_plain, pooled
from wavelet.optimizations.skipping.lineage import Lineage

END = WORDS - 1


def text_of(lengths, fill):
    """All texts end in one token."""
    lengths = torch.tensor(lengths)[:, None]
    columns = torch.arange(int(lengths.max()))
    ids = torch.randint(2, END, (len(lengths), len(columns))).masked_fill(columns == lengths - 1, END)
    return ids.masked_fill(columns >= lengths, fill), (columns < lengths).long()


@pytest.mark.parametrize("fill", [0, END])
@pytest.mark.parametrize("names", [("ids2", "mask2"), ("input_ids_2", "attention_mask_2")], ids="+".join)
def test_its_last_tokens_are_not_taken_for_padding(names, fill, large_models):
    def batch_of(lengths):
        fields = *text_of([12, 4, 5, 3, 6, 4], fill), *text_of(lengths, fill)
        return dict(zip(("input_ids", "attention_mask", *names), fields, strict=True))

    def loss(model, batch):
        student, teacher = model
        with torch.no_grad():
            target = pooled(teacher, {"ids": batch[names[0]], "attention_mask": batch[names[1]]})
        return (pooled(student, {**batch, "ids": batch["input_ids"]}) - target).square().mean()

    # The teacher has no attention, whose mask would show that it reads a skipped token.
    model = nn.ModuleList([Text(), Text(depth=0).requires_grad_(False)])
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for lengths in ([5, 11, 11, 11, 3, 4], [5, 12, 12, 12, 3, 4]):
            assert_plain(engine, model, loss, batch_of(lengths), path="whole skipping")
    assert engine.schedule.audit.batch == 0


@pytest.mark.parametrize("lengths", [[12, 11], [12, *[11] * 9], [12, 3, 4]], ids=str)
def test_nor_are_those_of_a_text_without_a_mask(lengths):
    torch.manual_seed(0)
    ids, mask = text_of(lengths, 0)
    other, _ = text_of([12] * len(lengths), 0)
    assert padding_of((ids, mask, other)).layout_of(other, WORDS).real.all()


def test_tags_with_a_fill_of_their_own_still_have_the_padding_of_their_text():
    (ids, mask), (tags, _) = text_of([12, 3, 4], 1), text_of([12, 3, 4], WORDS)
    assert padding_of((ids, mask, tags)).layout_of(tags, WORDS).real.equal(mask.flatten().bool())


def test_joining_two_paddings_shows_selective_checkpointing_no_operator():
    """The union is cached, so a recomputation would not call its operators again."""

    class Recording(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    first, second = text_of([12, 3, 4], 0), text_of([5, 12, 4], 0)
    layouts = [padding_of(text).layout_of(text[0], WORDS) for text in (first, second)]
    seen = []
    with Recording():
        union = Lineage()._union(*layouts)
    assert union.real.equal((first[1] | second[1]).flatten().bool())
    assert not seen
