"""Benchmark jobs with other losses than a model's own: in-batch negatives, masked tokens and preferences.

Each job takes the model's name or folder as ``source``, the texts with their labels or answers as ``examples``, and the
fine-tuning options, such as the learning rate and the maximum length, as ``settings``.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet.jobs.batches import RandomBatches
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.job import Job
from wavelet.jobs.lora import with_lora
from wavelet.jobs.pretrained import adamw, classification_loss, load_model, load_tokenizer
from wavelet.jobs.settings import FineTuning
from wavelet.jobs.tokens import IGNORED

Batch = dict[str, Tensor]
# The fraction of tokens that are masked, the inverse temperature of the contrastive loss, and DPO's β.
_MASKED, _SCALE, _BETA = 0.15, 20.0, 0.01


def contrastive_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Embed pairs of texts of one class, with the other pairs of the batch as negatives."""
    assert examples.labels is not None
    tokenizer, texts, labels = load_tokenizer(source, settings.max_length), examples.texts, examples.labels
    classes: dict[str, list[str]] = {}
    for text, label in zip(texts, labels, strict=True):
        classes.setdefault(label, []).append(text)

    def gather(indexes: Tensor) -> Batch:
        pools = [classes[labels[index]] for index in indexes.tolist()]
        return paired_batch(
            anchor=padded_batch(tokenizer, [texts[index] for index in indexes.tolist()]),
            positive=padded_batch(tokenizer, [pool[int(torch.randint(len(pool), ()))] for pool in pools]),
        )

    model = load_model("AutoModel", source, seed, add_pooling_layer=False)
    return job_of(model, settings, contrastive_loss, RandomBatches(len(texts), batch_size or 32, gather), seed)


def masked_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Predict 15% of the tokens, which are masked."""
    tokenizer = load_tokenizer(source, settings.max_length)
    mask_id = tokenizer.mask_token_id

    def gather(indexes: Tensor) -> Batch:
        batch = padded_batch(tokenizer, [examples.texts[index] for index in indexes.tolist()])
        ids = batch["input_ids"]
        hidden = (torch.rand(ids.shape) < _MASKED) & batch["attention_mask"].bool()
        return {**batch, "input_ids": ids.masked_fill(hidden, mask_id), "labels": ids.masked_fill(~hidden, IGNORED)}

    loader = RandomBatches(len(examples.texts), batch_size or 8, gather)
    return job_of(load_model("AutoModelForMaskedLM", source, seed), settings, classification_loss, loader, seed)


def preference_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Prefer each question's own answer to the previous question's answer. ``batch_size`` counts pairs."""
    assert examples.chats is not None
    tokenizer, answers = load_tokenizer(source, settings.max_length), [chat[-1].content for chat in examples.chats]

    def gather(indexes: Tensor) -> Batch:
        prompts = 2 * [examples.texts[index] + "\n" for index in indexes.tolist()]
        ends = [answers[index - shift] for shift in (0, 1) for index in indexes.tolist()]
        batch = padded_batch(tokenizer, [prompt + end for prompt, end in zip(prompts, ends, strict=True)])
        prompt_lengths = padded_batch(tokenizer, prompts)["attention_mask"].sum(1, keepdim=True)
        is_prompt = torch.arange(batch["input_ids"].size(1)) < prompt_lengths
        return {**batch, "labels": batch["input_ids"].masked_fill(is_prompt | (batch["attention_mask"] == 0), IGNORED)}

    model = load_model("AutoModelForCausalLM", source, seed)
    model = with_lora(model, settings.lora, "CAUSAL_LM") if settings.lora else model
    for module in model.modules():  # as DPO does, whose policy and reference must be comparable
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    return job_of(model, settings, preference_loss, RandomBatches(len(answers), batch_size or 2, gather), seed)


def contrastive_loss(model: nn.Module, batch: Batch) -> Tensor:
    """Cross-entropy over the similarities of mean-pooled embeddings."""

    def embed(side: str) -> Tensor:
        mask = batch[f"{side}_attention_mask"]
        states = model(input_ids=batch[f"{side}_input_ids"], attention_mask=mask).last_hidden_state
        return F.normalize((states * mask[..., None]).sum(1))

    scores = _SCALE * embed("anchor") @ embed("positive").T
    return F.cross_entropy(scores, torch.arange(len(scores), device=scores.device))


def preference_loss(model: nn.Module, batch: Batch) -> Tensor:
    """DPO without a reference model. The first half of the rows is preferred to the second."""
    logits = model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], use_cache=False).logits
    targets = F.pad(batch["labels"][:, 1:], (0, 1), value=IGNORED)
    nll = F.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none").view_as(targets).sum(1)
    chosen, rejected = nll.chunk(2)
    return -F.logsigmoid(_BETA * (rejected - chosen)).mean()


def padded_batch(tokenizer: Any, texts: Sequence[str], max_length: int | None = None) -> Batch:
    """Return the tokens and the attention mask of some texts."""
    options = {"padding": True, "truncation": True, "return_tensors": "pt", "return_token_type_ids": False}
    return dict(tokenizer(texts, max_length=max_length, **options))


def paired_batch(**sides: Batch) -> Batch:
    """Join the batches ``anchor`` and ``positive``, for `contrastive_loss`."""
    return {f"{side}_{name}": value for side, batch in sides.items() for name, value in batch.items()}


def job_of(model: nn.Module, settings: FineTuning, loss: Any, loader: RandomBatches[Batch], seed: int) -> Job:
    """Return a job with AdamW and clipping."""
    return Job(model, adamw(model, settings), loss, loader, clip_grad_norm=1.0, seed=seed)
