"""Padding that the loss makes is found from the mask that the model gets."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.logs import Log
from tests.support.texts import WORDS, Layer, assert_plain, texts


class Decoder(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.layer, self.head = nn.Embedding(WORDS, 16), Layer(16, 0.0), nn.Linear(16, WORDS)
        self.prompt = nn.Parameter(torch.randn(3, 16))

    def forward(self, input_ids=None, attention_mask=None, inputs_embeds=None):
        hidden = self.words(input_ids) if inputs_embeds is None else inputs_embeds
        allowed = attention_mask.bool()[:, None].expand(-1, hidden.size(1), -1).tril()
        return self.head(self.layer(hidden, allowed))


def score(outputs, mask):
    return (outputs.logsumexp(-1) * mask).sum(1).mean()


SENTENCES = ["the quick brown fox jumps over the lazy dog"[start:][: 3 + 7 * start % 20] for start in range(12)]


def tokenized(sentences):
    ids = pad_sequence([torch.tensor([1 + ord(letter) % 22 for letter in text]) for text in sentences], True)
    return ids, ids > 0


def of_sentences(model, sentences):
    ids, mask = tokenized(sentences)
    return score(model(ids, mask), mask)


def completions(num_prompts):
    prompts, answers = texts(1, num_prompts, longest=30, padding="left"), texts(2, 12, longest=6)
    rows = torch.arange(12) % num_prompts
    return {
        **{"prompt_ids": prompts["ids"][rows], "prompt_mask": prompts["attention_mask"][rows]},
        **{"completion_ids": answers["ids"], "completion_mask": answers["attention_mask"]},
    }


def joined(batch):
    return (torch.cat([batch[f"prompt_{name}"], batch[f"completion_{name}"]], 1) for name in ("ids", "mask"))


def of_completions(model, batch):
    ids, mask = joined(batch)
    return score(model(input_ids=ids, attention_mask=mask), mask)


def with_trained_prompt(model, batch):
    mask = F.pad(batch["attention_mask"], (3, 0), value=1)
    embeddings = torch.cat([model.prompt.expand(len(mask), -1, -1), model.words(batch["ids"])], 1)
    return score(model(inputs_embeds=embeddings, attention_mask=mask), mask)


def run(loss, batch, path):
    model = Decoder()
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, loss, batch, path=path)
    assert not model._forward_pre_hooks
    return engine.schedule


@pytest.mark.parametrize(
    ("loss", "batch", "mask"),
    [
        (of_sentences, SENTENCES, tokenized(SENTENCES)[1]),
        (of_completions, completions(12), [*joined(completions(12))][1]),
        (with_trained_prompt, texts(), F.pad(texts()["attention_mask"], (3, 0), value=1)),
    ],
)
def test_only_the_tokens_of_the_mask_are_computed(loss, batch, mask):
    assert run(loss, batch, "whole skipping").computed == pytest.approx(mask.float().mean().item())


def test_a_batch_of_strings_is_split_and_skips():
    def loss(model, sentences):
        return model(*tokenized(sentences))[:, 2].logsumexp(-1).mean()

    model = Decoder()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, SENTENCES, path="split skipping")


@pytest.mark.parametrize("num_prompts", [1, 2])
def test_each_of_the_two_waves_computes_one_prompt_for_all_of_its_completions(num_prompts):
    model, batch, prompts = Decoder(), completions(num_prompts), Log()

    def loss(model, batch):
        prompts.append(len(batch["prompt_ids"].unique(dim=0)))
        return of_completions(model, batch)

    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, of_completions, batch, path="split skipping")
    assert "shared prefixes" in engine.schedule.rewritten
    assert prompts[-engine.schedule.microbatches :] == [1, 1]


def test_a_loss_that_reads_such_padding_skips_nothing():
    schedule = run(lambda model, batch: score(model(*tokenized(batch)), 1), SENTENCES, "whole")
    assert "the result needs activations that would be skipped" in schedule.reason


def test_the_mask_does_not_hold_for_a_lookup_after_the_call():
    def loss(model, batch):
        return of_sentences(model, batch) + score(model.head(model.words(tokenized(batch)[0])), 1)

    run(loss, SENTENCES, "whole skipping")


def test_a_call_inside_a_checkpointed_block_computes_its_padding():
    def loss(model, batch):
        return of_sentences(model, batch) + checkpoint(of_sentences, model, batch, use_reentrant=False)

    run(loss, SENTENCES, "whole skipping")


def hiding(mask, position):
    return mask & (torch.arange(mask.size(1)) != position)


def test_a_hole_in_the_mask_is_no_padding():
    def loss(model, sentences):
        ids, mask = tokenized(sentences)
        return score(model(ids, hiding(mask, 1)), mask)

    run(loss, SENTENCES, "whole skipping")


@pytest.mark.parametrize("position", [0, 1, 2])  # the shortest sentence has three tokens
@pytest.mark.parametrize("kind", ["no_grad", "frozen", "detached"])
def test_a_token_that_is_later_hidden_from_a_teacher_is_still_computed(kind, position):
    def loss(model, sentences):
        ids, mask = tokenized(sentences)
        with torch.set_grad_enabled(kind != "no_grad"):
            targets = model["teacher"](ids, hiding(mask, hidden_position)).detach()
        return score(model["student"](ids, mask) * targets, mask)

    model = nn.ModuleDict({"student": Decoder(), "teacher": Decoder().requires_grad_(kind != "frozen")})
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        hidden_position = -1
        assert_plain(engine, model, loss, SENTENCES, path="whole" if kind == "detached" else "whole skipping")
        hidden_position = position
        assert_plain(engine, model, loss, SENTENCES, path={"whole", "whole skipping"})


@pytest.mark.parametrize("takes_embeddings", [False, True])
def test_hidden_words_are_no_padding_even_if_only_a_detached_term_reads_them(takes_embeddings):
    def loss(model, sentences):
        ids, mask = tokenized(sentences)
        shown = mask & (torch.arange(ids.size(1)) < num_shown)
        outputs = model(None, shown, model.words(ids)) if takes_embeddings else model(ids, shown)
        return score(outputs, shown) * score(outputs.detach(), mask)

    model = Decoder()
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for num_shown, path in (99, "whole skipping"), (6, "whole"):  # noqa: B007
            assert_plain(engine, model, loss, SENTENCES, path=path)


def test_a_teacher_does_not_inherit_the_padding_of_the_students_embeddings():
    def loss(model, sentences):
        ids, mask = tokenized(sentences)
        embeddings = model.words(ids)
        outputs = model(None, mask, embeddings)
        with torch.no_grad():
            target = score(model(None, mask, embeddings), 1)
        return score(outputs, mask) * target

    run(loss, SENTENCES, "whole skipping")


def test_a_detached_call_skips_the_padding_that_the_batch_shows():
    def loss(model, batch):
        ids, mask = batch["ids"], batch["attention_mask"]
        return score(model(ids, mask) * model(ids, mask).detach(), mask)

    run(loss, texts(), "whole skipping")


def test_the_cost_model_learns_what_the_padding_of_the_loss_saves():
    model = Decoder()
    with wavelet.Wavelet(model, None, of_sentences, microbatches=1, skip=True) as engine:
        engine.backward(SENTENCES[:4])
        (verdict,) = engine.runtime.chooser.fast_paths.verdicts.values()
    assert verdict.per_token == pytest.approx(tokenized(SENTENCES[:4])[1].float().mean().item())
