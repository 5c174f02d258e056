"""Small models of the families that people train, with random weights, as their users make them."""

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
import transformers as hf
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations
from torch.optim import Optimizer
from torch.utils.checkpoint import checkpoint

Loss = Callable[[nn.Module, Any], Any]
NUM_SAMPLES = 16


def adamw(model: nn.Module) -> list[Optimizer]:
    """What most of them are trained with."""
    return [torch.optim.AdamW((each for each in model.parameters() if each.requires_grad), lr=1e-3)]


@dataclass(frozen=True)
class Family:
    """A kind of model.

    Args:
        name: as tables have it.
        make: gives a model and its loss; after `torch.manual_seed`.
        batch: draws a batch of so many samples.
        optimizers: for the model.
        options: of the engine, for what the defaults do not cover.
        note: for the table.
    """

    name: str
    make: Callable[[], tuple[nn.Module, Loss]]
    batch: Callable[[int], Any]
    optimizers: Callable[[nn.Module], list[Optimizer]] = adamw
    options: dict[str, Any] = field(default_factory=dict)
    note: str = ""


def tokens(length: int = 32, vocabulary: int = 128) -> Callable[[int], dict[str, Tensor]]:
    """Texts that are their own labels."""

    def draw(count: int) -> dict[str, Tensor]:
        drawn = torch.randint(1, vocabulary, (count, length))
        return {"input_ids": drawn, "labels": drawn}

    return draw


def images(size: int = 32, classes: int = 10) -> Callable[[int], tuple[Tensor, Tensor]]:
    """Noise, with classes."""
    return lambda count: (torch.randn(count, 3, size, size), torch.randint(0, classes, (count,)))


def _its_own(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    loss: Tensor = model(**batch).loss
    return loss


def _classes(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    return F.cross_entropy(model(batch[0]), batch[1])


def _hugging(kind: Any, config: Any, **fields: Any) -> Callable[[], tuple[nn.Module, Loss]]:
    return lambda: (kind(config(**fields)), _its_own)


_SMALL = {"vocab_size": 128, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
_ENDS = {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0}
_LLAMA = {**_SMALL, **_ENDS, "intermediate_size": 128, "num_key_value_heads": 2}


class Residual(nn.Module):
    """A block of a ResNet."""

    def __init__(self, width: int) -> None:
        super().__init__()
        parts = (nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU())
        self.inner = nn.Sequential(*parts, nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width))

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(x + self.inner(x))


def resnet() -> tuple[nn.Module, Loss]:
    """With BatchNorm, which couples the samples of a batch."""
    blocks = [Residual(16), Residual(16), nn.AvgPool2d(4), Residual(16)]
    return nn.Sequential(nn.Conv2d(3, 16, 3, padding=1), *blocks, nn.Flatten(), nn.Linear(1024, 10)), _classes


class UNet(nn.Module):
    """Down, up, and across."""

    def __init__(self) -> None:
        super().__init__()
        self.down, self.middle = nn.Conv2d(3, 16, 3, stride=2, padding=1), nn.Conv2d(16, 16, 3, padding=1)
        self.up, self.last = nn.ConvTranspose2d(16, 16, 2, stride=2), nn.Conv2d(19, 3, 3, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        inside = F.silu(self.middle(F.silu(self.down(x))))
        out: Tensor = self.last(torch.cat([F.silu(self.up(inside)), x], 1))
        return out


def unet() -> tuple[nn.Module, Loss]:
    """As a denoiser: the noise is drawn in the forward."""

    def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        noise = torch.randn_like(batch[0])
        return F.mse_loss(model(batch[0] + noise), noise)

    return UNet(), loss


class Recurrent(nn.Module):
    """Any of PyTorch's, over tokens."""

    def __init__(self, kind: Any) -> None:
        super().__init__()
        self.embedding, self.last = nn.Embedding(128, 32), nn.Linear(64, 128)
        self.inner = kind(32, 64, num_layers=2, dropout=0.1, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.last(self.inner(self.embedding(x))[0])
        return out


def _next_token(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    x = batch["input_ids"]
    return F.cross_entropy(model(x[:, :-1]).flatten(0, 1), x[:, 1:].flatten())


class GraphNet(nn.Module):
    """Graph convolutions on one sparse adjacency, which is a buffer; a sample is a node."""

    def __init__(self) -> None:
        super().__init__()
        edges = torch.rand(256, 256).lt(0.05).float() + torch.eye(256)
        self.register_buffer("adjacency", (edges / edges.sum(1, keepdim=True)).to_sparse())
        self.register_buffer("features", torch.randn(256, 32))
        self.first, self.second = nn.Linear(32, 64), nn.Linear(64, 10)

    def forward(self, nodes: Tensor) -> Tensor:
        hidden = torch.relu(self.first(torch.sparse.mm(self.adjacency, self.features)))
        out: Tensor = self.second(torch.sparse.mm(self.adjacency, hidden))[nodes]
        return out


class VAE(nn.Module):
    """Draws in its forward."""

    def __init__(self) -> None:
        super().__init__()
        self.encode, self.decode = nn.Linear(64, 32), nn.Linear(16, 64)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        mean, log_variance = self.encode(x).chunk(2, 1)
        return self.decode(mean + torch.randn_like(mean) * (log_variance / 2).exp()), mean, log_variance


def vae() -> tuple[nn.Module, Loss]:
    """With its two losses."""

    def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        out, mean, log_variance = model(batch[0])
        divergence: Tensor = -0.5 * (1 + log_variance - mean**2 - log_variance.exp()).sum(1).mean()
        return F.mse_loss(out, batch[0]) + 0.01 * divergence

    return VAE(), loss


class Contrastive(nn.Module):
    """MoCo: a momentum encoder, which `follow` moves after each update, and a queue of keys, which is a buffer."""

    queue: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.query = perceptron()
        self.key = copy.deepcopy(self.query).requires_grad_(False)
        self.register_buffer("queue", F.normalize(torch.randn(128, 10)))

    def forward(self, x: Tensor) -> Tensor:
        query, key = F.normalize(self.query(x)), F.normalize(self.key(x + 0.1))
        logits = torch.cat([(query * key).sum(1, keepdim=True), query @ self.queue.clone().T], 1) / 0.1
        self.queue = torch.cat([self.queue, key.detach()])[-128:]
        return F.cross_entropy(logits, torch.zeros(len(x), dtype=torch.long))

    def follow(self) -> None:
        """After an update."""
        for slow, fast in zip(self.key.parameters(), self.query.parameters(), strict=True):
            slow.lerp_(fast, 0.01)


def moco() -> tuple[nn.Module, Loss]:
    """The model gives the loss."""
    return Contrastive(), lambda model, batch: model(batch[0])


def perceptron(width: int = 64) -> nn.Sequential:
    """What many of these are made of."""
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 10))


def rows(count: int) -> tuple[Tensor, Tensor]:
    """Noise in rows, with classes."""
    return torch.randn(count, 64), torch.randint(0, 10, (count,))


def distillation() -> tuple[nn.Module, Loss]:
    """From a frozen teacher outside of the model."""
    teacher = perceptron(256).eval().requires_grad_(False)

    def loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return F.kl_div(model(batch[0]).log_softmax(1), teacher(batch[0]).softmax(1), reduction="batchmean")

    return perceptron(), loss


class LowRank(nn.Module):
    """LoRA: a frozen layer, and a small one beside it."""

    def __init__(self, inner: nn.Linear) -> None:
        super().__init__()
        self.inner = inner.requires_grad_(False)
        self.down, self.up = nn.Linear(inner.in_features, 4, bias=False), nn.Linear(4, inner.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.inner(x) + self.up(self.down(x))
        return out


def lora() -> tuple[nn.Module, Loss]:
    """Of an MLP."""
    model = perceptron(512)
    model[0], model[3] = LowRank(model[0]), LowRank(model[3])  # type: ignore[arg-type]
    return model, _classes


class Bag(nn.Module):
    """Embeddings with sparse gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.last = nn.Embedding(5000, 32, sparse=True), nn.Linear(32, 10)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.last(self.words(x).mean(1))
        return out


class Adversaries(nn.Module):
    """A generator and its critic."""

    def __init__(self) -> None:
        super().__init__()
        self.generator = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64))
        self.critic = nn.Sequential(nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1))


def gan() -> tuple[nn.Module, Loss]:
    """Both losses from one forward; the critic has no gradient of the generator's."""

    def loss(model: Any, batch: tuple[Tensor, Tensor]) -> dict[str, Tensor]:
        real, fake = batch[0], model.generator(torch.randn(len(batch[0]), 16))
        critic = F.softplus(-model.critic(real)).mean() + F.softplus(model.critic(fake.detach())).mean()
        model.critic.requires_grad_(False)
        generator = F.softplus(-model.critic(fake)).mean()
        model.critic.requires_grad_(True)
        return {"loss": critic + generator, "critic": critic, "generator": generator}

    return Adversaries(), loss


def normalised() -> tuple[nn.Module, Loss]:
    """Weights that are computed from others."""
    model = perceptron()
    parametrizations.weight_norm(model[0])
    parametrizations.spectral_norm(model[3])
    return model, _classes


class Recomputed(nn.Module):
    """Activation checkpointing, with dropout inside."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ModuleList([nn.Sequential(nn.Linear(64, 64), nn.GELU(), nn.Dropout(0.1)) for _ in range(3)])
        self.last = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        for part in self.parts:
            x = checkpoint(part, x, use_reentrant=False)
        out: Tensor = self.last(x)
        return out


def _module(make: Callable[[], nn.Module], loss: Loss = _classes) -> Callable[[], tuple[nn.Module, Loss]]:
    return lambda: (make(), loss)


def families() -> Iterator[Family]:
    """All of them."""
    text = tokens()
    yield Family(
        "BERT, masked words", _hugging(hf.BertForMaskedLM, hf.BertConfig, **_SMALL, intermediate_size=128), text
    )
    gpt2 = {"vocab_size": 128, "n_embd": 64, "n_layer": 2, "n_head": 4, "n_positions": 64, **_ENDS}
    yield Family("GPT-2", _hugging(hf.GPT2LMHeadModel, hf.GPT2Config, **gpt2), text)
    yield Family("Llama", _hugging(hf.LlamaForCausalLM, hf.LlamaConfig, **_LLAMA), text)
    experts = {**_LLAMA, "num_local_experts": 4, "num_experts_per_tok": 2}
    yield Family("Mixtral, a mixture of experts", _hugging(hf.MixtralForCausalLM, hf.MixtralConfig, **experts), text)
    t5 = {"vocab_size": 128, "d_model": 64, "d_kv": 16, "d_ff": 128, "num_layers": 2, "num_heads": 4}
    t5 |= {"decoder_start_token_id": 0, "pad_token_id": 0}
    yield Family("T5", _hugging(hf.T5ForConditionalGeneration, hf.T5Config, **t5), text)
    mamba = {"vocab_size": 128, "hidden_size": 32, "num_hidden_layers": 2, "state_size": 8, **_ENDS}
    yield Family("Mamba", _hugging(hf.MambaForCausalLM, hf.MambaConfig, **mamba), tokens(16))
    vit = {"image_size": 32, "patch_size": 8, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    yield Family(
        "ViT",
        _hugging(hf.ViTForImageClassification, hf.ViTConfig, **vit, intermediate_size=128, num_labels=10),
        lambda count: dict(zip(("pixel_values", "labels"), images()(count), strict=True)),
    )
    whisper = {"vocab_size": 128, "num_mel_bins": 16, "encoder_layers": 1, "decoder_layers": 1, "d_model": 32}
    whisper |= {"encoder_attention_heads": 2, "decoder_attention_heads": 2, "max_source_positions": 32}
    whisper |= {"encoder_ffn_dim": 64, "decoder_ffn_dim": 64, "decoder_start_token_id": 0, **_ENDS}
    yield Family(
        "Whisper",
        _hugging(hf.WhisperForConditionalGeneration, hf.WhisperConfig, **whisper),
        lambda count: {"input_features": torch.randn(count, 16, 64), "labels": torch.randint(1, 128, (count, 12))},
    )
    yield Family("ResNet", resnet, images())
    yield Family("U-Net, a denoiser", unet, images())
    yield Family("LSTM", _module(lambda: Recurrent(nn.LSTM), _next_token), text)
    yield Family("GRU", _module(lambda: Recurrent(nn.GRU), _next_token), text)
    yield Family(
        "graph convolutions, sparse adjacency",
        _module(GraphNet),
        lambda count: (torch.randint(0, 256, (count,)), torch.randint(0, 10, (count,))),
    )
    yield Family("VAE", vae, rows)
    yield Family(
        "MoCo: momentum encoder, queue", moco, rows, options={"after_update": Contrastive.follow}, note="`after_update`"
    )
    yield Family("distillation from a frozen teacher", distillation, rows)
    yield Family("LoRA", lora, rows)
    yield Family(
        "embeddings with sparse gradients",
        _module(Bag),
        lambda count: (torch.randint(0, 5000, (count, 12)), torch.randint(0, 10, (count,))),
        optimizers=lambda model: [
            torch.optim.SparseAdam([model.get_parameter("words.weight")]),
            torch.optim.AdamW(model.get_submodule("last").parameters()),
        ],
        note="`optimizer=[SparseAdam(…), AdamW(…)]`",
    )
    yield Family(
        "Muon beside AdamW",
        _module(perceptron),
        rows,
        optimizers=lambda model: [
            torch.optim.Muon([each for each in model.parameters() if each.dim() == 2]),
            torch.optim.AdamW([each for each in model.parameters() if each.dim() != 2]),
        ],
        note="`optimizer=[Muon(…), AdamW(…)]`",
    )
    yield Family(
        "GAN",
        gan,
        rows,
        optimizers=lambda model: [torch.optim.Adam(part.parameters(), lr=2e-4) for part in model.children()],
        note="both models in one step",
    )
    yield Family("weight and spectral norm", normalised, rows)
    yield Family("activation checkpointing", _module(Recomputed), rows)
    yield Family("bf16", _module(perceptron), rows, options={"autocast": torch.bfloat16}, note="`autocast`")
    yield Family(
        "compiled",
        _module(lambda: nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))),
        rows,
        options={"compile": True},
        note="`compile`; compiled dropout draws other numbers than PyTorch's own",
    )
