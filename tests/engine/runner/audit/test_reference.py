"""The plain loop of an audit computes what a real one does, so that a right gradient passes."""

import re

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.audit_reference import reference_error
from tests.support.texts import assert_plain
from wavelet.devices import tensors_in

SIZE = 4
"""Of every dimension of every input, so that one number suits all layers."""
ABSTRACT = {
    "Module",
    "Container",
    "ModuleDict",
    "ModuleList",
    "ParameterDict",
    "ParameterList",
    "RNNBase",
    "RNNCellBase",
}
LAYERS = [
    name
    for name, value in vars(nn).items()
    if isinstance(value, type) and issubclass(value, nn.Module) and name not in ABSTRACT
]
CLASSES = torch.arange(SIZE)
SIGNS = torch.tensor([1.0, -1.0, -1.0, 1.0])
BLOCK = {"d_model": SIZE, "nhead": 2, "dim_feedforward": 8, "dropout": 0.0}

MAKERS = {
    "AdaptiveLogSoftmaxWithLoss": lambda kind: kind(SIZE, SIZE, [2], div_value=2),
    "Bilinear": lambda kind: kind(SIZE, SIZE, SIZE),
    "ConstantPad.d": lambda kind: kind(1, 0.5),
    "Conv.*": lambda kind: kind(SIZE, SIZE, 2),
    "DataParallel|Sequential": lambda kind: kind(nn.Linear(SIZE, SIZE)),
    ".*Dropout.*": lambda kind: kind(0.0),
    "Embedding|EmbeddingBag|Linear.*|.*Cell": lambda kind: kind(SIZE, SIZE),
    "Fold": lambda kind: kind((SIZE, SIZE), 2, stride=2),
    "FractionalMaxPool.d": lambda kind: kind(2, output_size=2),
    "GroupNorm": lambda kind: kind(2, SIZE),
    "GRU|LSTM|RNN": lambda kind: kind(SIZE, SIZE, num_layers=2, bidirectional=True),
    "Lazy.*Norm.d": lambda kind: kind(),
    "LazyConv.*|MultiheadAttention": lambda kind: kind(SIZE, 2),
    "LPPool.d": lambda kind: kind(2, 2),
    "Threshold": lambda kind: kind(0.1, 2.0),
    "Transformer": lambda kind: kind(num_encoder_layers=1, num_decoder_layers=1, **BLOCK),
    "TransformerDecoder": lambda kind: kind(nn.TransformerDecoderLayer(**BLOCK), 2),
    "TransformerEncoder": lambda kind: kind(nn.TransformerEncoderLayer(**BLOCK), 2),
    "Transformer.*Layer": lambda kind: kind(**BLOCK),
    "Unflatten": lambda kind: kind(1, (2, 2)),
    "Upsampl.*": lambda kind: kind(scale_factor=2),
    "LazyLinear|.*Norm.*": lambda kind: kind(SIZE),
    ".*(Pool|Unpool|Pad|LRN).d|.*[Ss]huffle|Unfold": lambda kind: kind(2),
    ".*": lambda kind: kind(),
}
"""How to make a layer, by the first pattern that matches its name."""

CALLS = {
    "BCELoss": lambda layer, x: layer(x[0].sigmoid(), x[1].sigmoid()),
    ".*Cell": lambda layer, x: layer(x[0], layer(x[1])),
    "CosineEmbeddingLoss": lambda layer, x: layer(x[0], x[1], SIGNS),
    "CTCLoss": lambda layer, x: layer(x.log_softmax(2), CLASSES.clamp(min=1)[:, None], (SIZE,) * SIZE, (1,) * SIZE),
    "Embedding.*": lambda layer, x: layer(CLASSES.view(2, 2)),
    "GaussianNLLLoss": lambda layer, x: layer(x[0], x[1], x[2].exp()),
    "HingeEmbeddingLoss|.*SoftMarginLoss": lambda layer, x: layer(x[0], SIGNS.expand(SIZE, SIZE)),
    "KLDivLoss|PoissonNLLLoss": lambda layer, x: layer(x[0], x[1].softmax(1)),
    "MarginRankingLoss": lambda layer, x: layer(x[0, 0], x[0, 1], SIGNS),
    "MaxUnpool.d": lambda layer, x: layer(*getattr(F, f"max_pool{x.dim() - 2}d")(x, 2, return_indices=True)),
    "MultiLabelMarginLoss": lambda layer, x: layer(x[0], torch.tensor([[1, 2, -1, 0]] * SIZE)),
    "NLLLoss2d": lambda layer, x: layer(x, CLASSES.expand(SIZE, SIZE, SIZE)),
    ".*CrossEntropyLoss|NLLLoss|MultiMarginLoss|.*WithLoss": lambda layer, x: layer(x[0], CLASSES),
    "Triplet.*|MultiheadAttention": lambda layer, x: layer(x, x.flip(0), x.flip(1)),
    ".*(Loss|Similarity|Distance)|Bilinear|Transformer(Decoder.*)?": lambda layer, x: layer(x, x.flip(0)),
    ".*": lambda layer, x: layer(x),
}
"""How to call it with an input, likewise."""


def lookup(table, name):
    return next(value for pattern, value in table.items() if re.fullmatch(pattern, name))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", LAYERS)
def test_every_layer_of_torch_has_the_results_of_a_real_run(name):
    def loss(model, batch):
        results = lookup(CALLS, name)(model["layer"], model["stem"](batch))
        return sum(result.sin().sum() for result in tensors_in(results))

    torch.manual_seed(0)
    model = nn.ModuleDict({"stem": nn.Linear(SIZE, SIZE), "layer": lookup(MAKERS, name)(getattr(nn, name))})
    num_dims = 2 + int(name[-2]) if re.search(r"\dd$", name) else 3
    batch = torch.randn([SIZE] * num_dims)
    loss(model, batch)  # a lazy layer gets its parameters
    assert reference_error(model, loss, batch) < 1e-6


@pytest.mark.parametrize(
    "write",
    [
        lambda saved: saved.data.mul_(2),
        lambda saved: saved.detach().numpy().fill(2),
        lambda saved: saved.unsafe_chunk(2)[0].detach().mul_(2),
    ],
    ids=["data", "numpy", "chunk"],
)
def test_a_write_that_autograd_does_not_count_reaches_the_backward(write):
    def loss(model, batch):
        hidden = model(batch)
        result = hidden.sin().exp().sum()
        write(hidden)
        return result

    assert reference_error(nn.Linear(SIZE, SIZE), loss, torch.randn(SIZE, SIZE)) < 1e-6


@pytest.mark.usefixtures("large_models")
@pytest.mark.parametrize("kind", [nn.GRU, nn.GRUCell, nn.LSTMCell])
def test_a_recurrent_layer_passes_its_audit_and_is_split(kind):
    def loss(model, batch):
        first, *_ = tensors_in(model(batch.transpose(0, 1) if kind is nn.GRU else batch[:, 0]))
        return first.square().mean()

    torch.manual_seed(0)
    model = kind(16, 256)  # its gates are large enough for the file
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, torch.randn(32, 3, 16), path="split")
    assert engine.schedule.audit.share == 1
