"""Budgets on models as libraries make them: with key-value caches, inside wrappers, and with one-time setup."""

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.inside.test_same_gradient import in_batch
from tests.support.texts import Text, assert_plain, next_token, texts
from wavelet.batch.padding import with_padding
from wavelet.engine.runner.budget.recompute import recomputable

SIZES = {"vocab_size": 24, "hidden_size": 32, "num_hidden_layers": 6, "num_attention_heads": 2}
SIZES |= {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}


def language_model(name):
    torch.manual_seed(0)
    if name == "GPT-2":
        rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0)
        return transformers.GPT2LMHeadModel(transformers.GPT2Config(**SIZES, **rates))
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, intermediate_size=128))


def cache_of(output):
    return next(each for each in output.values() if type(each).__name__.endswith("Cache"))


def own_loss(model, batch):
    return model(batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"]).loss


def logits_of_second_half(model, batch):
    """The second half attends to the first through the cache."""
    first, second = batch["ids"].chunk(2, 1)
    prefix = model(first, use_cache=True)
    (name,) = (key for key, each in prefix.items() if each is cache_of(prefix))
    return model(second, **{name: prefix[name]}).logits


def continued(model, batch):
    logits, second = logits_of_second_half(model, batch), batch["ids"].chunk(2, 1)[1]
    return F.cross_entropy(logits[:, :-1].flatten(0, 1), second[:, 1:].flatten())


def contrasted(model, batch):
    return in_batch(*model(batch["ids"], attention_mask=batch["attention_mask"]).logits[:, 1].chunk(2))


@pytest.mark.ci_cases("*-GPT-2")
@pytest.mark.parametrize("name", ["GPT-2", "Llama"])
@pytest.mark.parametrize(
    ("loss", "microbatches", "reason"),
    [
        (own_loss, 1, "recomputed"),
        (continued, 1, "recomputed"),
        (continued, None, "no room for the replay"),
        (contrasted, None, "inside the model"),
    ],
)
def test_key_value_caches_are_written_once(name, loss, microbatches, reason):
    model, batch = language_model(name), texts(0, 16, longest=32, padding="none" if loss is continued else "right")
    paths = {"recomputed": "whole", "no room for the replay": "split", "inside the model": "inside trimmed"}
    with wavelet.Wavelet(model, None, loss, budget="7MiB", microbatches=microbatches) as engine:
        for _ in range(2):
            assert_plain(engine, model, loss, batch, path=paths[reason])
            assert reason in engine.schedule.reason


def test_a_whole_loss_that_continues_from_a_cache_keeps_it():
    def loss(model, batch):
        return in_batch(*logits_of_second_half(model, batch)[:, 1].chunk(2))

    model, batch = language_model("Llama"), texts(0, 16, longest=32, padding="none")
    with wavelet.Wavelet(model, None, loss, budget="7MiB") as engine:
        assert_plain(engine, model, loss, batch, path="inside")
    assert "the budget needs" in engine.schedule.reason


def test_blocks_are_found_inside_a_wrapper():
    text = Text(depth=3)
    assert recomputable(nn.Sequential(text, nn.Identity())) == list(text.layers)


class SetUp(Text):
    def __init__(self, table):
        super().__init__(width=32, depth=3)
        self.make, self.table = table, None

    def forward(self, ids, mask):
        if self.table is None:
            self.table = self.make(ids)
        return super().forward(ids, mask) * self.table


def test_one_time_setup_does_not_keep_the_first_batch_whole():
    def loss(model, batch):
        output = model(batch["ids"], batch["attention_mask"], labels=batch["labels"], output_hidden_states=True)
        return output.loss + output.hidden_states[2][:, 1:][batch["labels"][:, 1:] != -100].square().mean()

    for model, function in ((language_model("Llama"), loss), (SetUp(lambda _: torch.linspace(1, 2, 23)), next_token)):
        with wavelet.Wavelet(model, None, function, budget="4MiB") as engine:
            assert_plain(engine, model, function, texts(0, 48, longest=40), path={"split skipping", "split trimmed"})
        assert engine.schedule.name == "tick-tock"


def test_measurements_find_masks_under_any_name():
    ids, ones = torch.randint(2, 9, (2, 5)), torch.ones(2, 5, dtype=torch.long)
    assert with_padding((ids, ones))[1].sum() == with_padding({"ids": ids, "real": ones.bool()})["real"].sum() == 9
    assert with_padding({"ids": ids, "is_padding": ones == 0})["is_padding"].sum() == 1
    assert with_padding(batch := (ids, torch.ones(2, 3))) is batch
