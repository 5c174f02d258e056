"""A tiny encoder, its padded batch, and the comparison of a program with and without `wavelet.optimize`."""

import copy

import torch
from torch import nn
from torch.nn import functional as F

import wavelet

WORDS = 40
LENGTHS = torch.tensor([11, 4, 8, 2, 9, 6])
REAL = torch.arange(11) < LENGTHS[:, None]
MASK = REAL.long()
IDS = torch.randint(2, WORDS, REAL.shape, generator=torch.Generator().manual_seed(0)) * MASK
LABELS = IDS.masked_fill(~REAL, -100)
BATCH = {"input_ids": IDS, "attention_mask": MASK, "labels": LABELS}
SIZES = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "pad_token_id": 0}


class Layer(nn.Module):
    def __init__(self, width, dropout, is_eager):
        super().__init__()
        self.heads, self.merge = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.norm, self.dropout, self.is_eager = nn.LayerNorm(width), nn.Dropout(dropout), is_eager

    def forward(self, hidden, mask):
        query, key, value = self.heads(hidden).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4).split(1)
        query, key, value, visible = query[0], key[0], value[0], mask[:, None, None].bool()
        if self.is_eager:
            self.weights = (query @ key.mT / 4).masked_fill(~visible, -torch.inf).softmax(-1)
            mixed = self.dropout(self.weights) @ value
        else:
            mixed = F.scaled_dot_product_attention(query, key, value, visible, self.dropout.p * self.training)
        return self.norm(hidden + self.dropout(self.merge(mixed.transpose(1, 2).flatten(2)).tanh()))


class Encoder(nn.Module):
    def __init__(self, width=32, dropout=0.0, *, is_eager=False, num_outputs=WORDS):
        super().__init__()
        self.words = nn.Embedding(WORDS, width)
        self.layers = nn.ModuleList(Layer(width, dropout, is_eager) for _ in range(2))
        self.head = nn.Linear(width, num_outputs)

    def forward(self, ids, mask, call=lambda layer, *args: layer(*args)):
        hidden = self.words(ids)
        for layer in self.layers:
            hidden = call(layer, hidden, mask)
        return self.head(hidden)


def bert(kind="BertForSequenceClassification", **options):
    import transformers

    rates = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return getattr(transformers, kind)(
        transformers.BertConfig(**{**SIZES, "num_attention_heads": 2, **rates, **options})
    )


def llama(**options):
    import transformers

    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "bos_token_id": 1, "eos_token_id": 1}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**{**SIZES, **heads, **options}))


def run(model):
    return model(IDS, MASK)


def of_real(outputs):
    """A loss that does not read the padding."""
    return outputs[REAL].sin().sum()


def of_all(outputs):
    return outputs.cos().mean()


def gradients(model, loss=None):
    if loss is not None:
        loss.backward()
    return {name: weight.grad for name, weight in model.named_parameters()}


def update(model):
    torch.optim.SGD(model.parameters(), 0.001).step()
    model.zero_grad()


def assert_same(program, make=Encoder, *, replays=None, tolerance=1e-4, **options):
    """Run ``program(model)`` with and without `optimize`, compare the results, and return the savings.

    It must skip. ``replays`` says whether it replays, before its results are read for the comparison.
    """
    torch.manual_seed(0)
    plain = make()
    optimized = wavelet.optimize(copy.deepcopy(plain), **options)
    torch.manual_seed(1)
    wanted = program(plain)
    torch.manual_seed(1)
    found = program(optimized)
    savings = wavelet.savings(optimized)
    assert_close(found, wanted, tolerance)
    if options.get("skip", True):
        first_time = savings.multiplications - savings.repeated_multiplications
        assert savings.replays or first_time < savings.plain_multiplications, "nothing was skipped"
    assert replays is None or bool(savings.replays) == replays, savings
    return savings


def assert_close(found, wanted, tolerance=1e-4):
    """Compare each tensor by its norm. A dict of gradients also shares a floor, since some of them are only noise."""
    if isinstance(wanted, dict):
        assert found.keys() == wanted.keys()
        assert [value is None for value in found.values()] == [value is None for value in wanted.values()]
        found, wanted = (
            torch.cat([value.flatten() for value in side.values() if value is not None]) for side in (found, wanted)
        )
    if isinstance(wanted, (tuple, list)):
        for pair in zip(found, wanted, strict=True):
            assert_close(*pair, tolerance)
    elif isinstance(wanted, torch.Tensor):
        assert (found.shape, found.dtype) == (wanted.shape, wanted.dtype)
        found, wanted = (torch.tensor(side.tolist(), dtype=torch.float64) for side in (found, wanted))
        assert torch.dist(found, wanted) <= tolerance * wanted.norm()
    else:
        assert found == wanted
