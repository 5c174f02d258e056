"""Small transformers on the emulated GPU, and the plain loop that they are compared with."""

import copy

import torch
import transformers

from tests.emulated_cuda import gpu
from wavelet.devices import move

CUDA, WORDS = torch.device("cuda:0"), 50
_SIZES = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}


def model_of(family, dropout=0.0, device=CUDA):
    torch.manual_seed(0)
    if family == "t5":
        config = transformers.T5Config(
            vocab_size=WORDS, d_model=32, d_kv=8, d_ff=64, num_layers=1, num_heads=4, dropout_rate=dropout,
            decoder_start_token_id=0,
        )  # fmt: skip
        return transformers.T5ForConditionalGeneration(config).to(device)
    if family == "llama":
        config = transformers.LlamaConfig(**_SIZES, num_attention_heads=4, num_key_value_heads=2, pad_token_id=0)
        return transformers.LlamaForCausalLM(config).to(device)
    rates = dict.fromkeys(("hidden_dropout_prob", "attention_probs_dropout_prob"), dropout)
    config = transformers.BertConfig(**_SIZES, **rates, num_attention_heads=4, max_position_embeddings=64)
    return transformers.BertForSequenceClassification(config).to(device)


def batch_of(family, seed, size=16, width=40):
    generator = torch.Generator().manual_seed(seed)

    def padded(width):
        lengths = torch.randint(4, width, (size, 1), generator=generator)
        lengths[0] = width
        mask = torch.arange(width) < lengths
        return torch.randint(2, WORDS, mask.shape, generator=generator) * mask, mask

    ids, mask = padded(width)
    targets, are_targets = padded(width // 2 + 1) if family == "t5" else (ids, mask)
    labels = ids[:, 0] % 2 if family == "bert" else targets.masked_fill(~are_targets, -100)
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}


def loss(model, batch):
    return model(**batch).loss


def plain_backward(model, batch, dtype=None, loss=loss, scaler=None):
    with torch.autocast("cuda", dtype, enabled=dtype is not None):
        value = loss(model, move(batch, CUDA))
    (scaler.scale(value) if scaler else value).backward()
    return value.detach()


def counted(work, *arguments, **options):
    """Return the counts of a call; its peak is without what was there before."""
    before = torch.cuda.memory_allocated()
    with gpu.counting() as counts:
        work(*arguments, **options)
    counts.peak -= before
    return counts


def assert_few_waits(found, plain, more=2):
    assert found.waits.total() <= plain.waits.total() + more, found.waits - plain.waits


def pair(family):
    model = model_of(family)
    return model, copy.deepcopy(model)
