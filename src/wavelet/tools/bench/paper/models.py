"""The paper's models with random weights, each as a sequence of units at which it can be partitioned."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

Batch = tuple[Tensor, Tensor]
"""Inputs and targets."""
_CLASSES = 1000
_WORDS = 30_522


class Size(NamedTuple):
    """The samples of a rank's batch, and the pixels of an image's side or the tokens of a text."""

    samples: int
    width: int


class PaperModel(NamedTuple):
    """One of the paper's models, with its batch sizes.

    Args:
        title: The model's name as the paper writes it.
        make: A function that builds the model's units, in order.
        on_gpu: The size of a batch on a GPU. For images, this is the paper's size.
        is_text: Whether the model finds the span of an answer in a text. Otherwise it classifies images.
        is_partitioned: Whether the paper uses the model for model parallelism.
    """

    title: str
    make: Callable[[], list[nn.Module]]
    on_cpu: Size = Size(8, 64)
    on_gpu: Size = Size(64, 224)
    is_text: bool = False
    is_partitioned: bool = False

    def build(self, device: torch.device) -> nn.Sequential:
        """Return the model, with the same weights at every call."""
        torch.manual_seed(0)
        return nn.Sequential(*self.make()).to(device).train()

    def batch(self, size: Size, seed: int, device: torch.device) -> Batch:
        """Return random data without any padding."""
        generator = torch.Generator().manual_seed(seed)
        if self.is_text:
            inputs = torch.randint(1, _WORDS, size, generator=generator)
            targets = torch.randint(size.width, (size.samples, 2), generator=generator)
        else:
            inputs = torch.randn(size.samples, 3, size.width, size.width, generator=generator)
            targets = torch.randint(_CLASSES, (size.samples,), generator=generator)
        return inputs.to(device), targets.to(device)


def loss_of(model: nn.Module, batch: Batch) -> Tensor:
    """Return the cross-entropy over the classes of an image, or over the positions of a span's two ends."""
    inputs, targets = batch
    return F.cross_entropy(model(inputs), targets)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    """Return the optimizer of all systems. Its learning rate is so low that random data lets nothing diverge."""
    return torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)


class _BertLayer(nn.Module):
    """Makes a BERT layer return only its hidden states, which transformers 4 wraps in a tuple."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, hidden: Tensor) -> Any:
        result = self.layer(hidden)
        return result[0] if isinstance(result, tuple) else result


def _bert() -> list[nn.Module]:
    import transformers

    model = transformers.BertForQuestionAnswering(transformers.BertConfig(vocab_size=_WORDS))
    return [model.bert.embeddings, *map(_BertLayer, model.bert.encoder.layer), model.qa_outputs]


def _resnet(depths: list[int]) -> list[nn.Module]:
    import transformers

    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(depths=depths, num_labels=_CLASSES))
    blocks = (block for stage in model.resnet.encoder.stages for block in stage.layers)
    return [model.resnet.embedder, *blocks, nn.Sequential(model.resnet.pooler, model.classifier)]


def _vgg(name: str) -> list[nn.Module]:
    try:
        import torchvision
    except (ImportError, RuntimeError) as error:  # a build for another torch raises RuntimeError
        raise ImportError(f"it needs the torchvision that matches this torch ({error})") from None

    model = torchvision.models.get_model(name)
    units: list[nn.Sequential] = []
    for layer in (*model.features, model.avgpool, nn.Flatten(), *model.classifier):
        if isinstance(layer, (nn.Conv2d, nn.Linear)):
            units.append(nn.Sequential())
        units[-1].append(layer)
    return list(units)


_OF_RESNETS = Size(16, 64)
"""With fewer samples and one thread, torch takes a much slower kernel for 1 × 1 convolutions."""
MODELS = {
    "resnet-50": PaperModel("ResNet-50", partial(_resnet, [3, 4, 6, 3]), _OF_RESNETS),
    "resnet-101": PaperModel("ResNet-101", partial(_resnet, [3, 4, 23, 3]), _OF_RESNETS),
    "vgg-16": PaperModel("VGG-16", partial(_vgg, "vgg16")),
    "vgg-19-bn": PaperModel("VGG-19-BN", partial(_vgg, "vgg19_bn"), is_partitioned=True),
    "bert": PaperModel("BERT", _bert, Size(2, 64), Size(8, 384), is_text=True, is_partitioned=True),
}
