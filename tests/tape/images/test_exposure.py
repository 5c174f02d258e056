"""Other code gets the plain loop's tensor: its strides, its aliases, and the effect of writes on the backward."""

import copy
import io
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.programs.images.uses import USES, viewed
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.images.tensor import ImageTensor, hidden_state

from .networks import (
    LAYERS,
    LAYOUTS,
    Network,
    assert_as_plain,
    fixed_norm,
    group_norm,
    kept_results,
    pixels,
    score,
    train,
)

BATCH = {"num_dropped": torch.tensor([3]), "is_annotated": torch.tensor([True, True, False])}
ACTIVATIONS = {"ReLU": nn.ReLU, "ReLU6": nn.ReLU6, "SiLU": nn.SiLU, "Tanh": nn.Tanh}


@pytest.mark.parametrize("name", [name for name in USES if "mask from" not in name or "float32" in name])
def test_a_use_gets_the_plain_loops_tensor(name):
    model = Network(between=lambda model, maps: USES[name](model.norm(maps), BATCH))
    assert_as_plain(model, kernels={"channels-last", "fast normalization"}, fast_dropout=False)


UNCOUNTED_WRITES = {
    "in data": lambda maps: maps.data.mul_(0.5).sub_(0.3),
    "to data": lambda maps: setattr(maps, "data", maps.data.flip(1) - 0.3),
    "in NumPy": lambda maps: maps.detach().numpy()[:, ::2].fill(0.25),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.parametrize("write", UNCOUNTED_WRITES)
def test_the_backward_sees_an_uncounted_write_where_torchs_does(write, layer, activation, layout):
    def step(model):
        kept = kept_results(getattr(model, layer))
        loss = score(model(pixels(layout=layout)))
        UNCOUNTED_WRITES[write](kept.pop())
        loss.backward()

    assert_as_plain(Network(ACTIVATIONS[activation]), step, {"fast convolutions", "fast normalization"})


def test_the_backward_sees_an_uncounted_write_to_the_input():
    def step(model):
        images = pixels()
        loss = score(model(images))
        images.data.mul_(2)
        loss.backward()

    assert_as_plain(Network(), step)


@pytest.mark.parametrize("norm", [nn.BatchNorm2d, fixed_norm, group_norm])
@pytest.mark.parametrize("activation", ACTIVATIONS)
def test_the_backward_sees_an_uncounted_write_to_the_weights(activation, norm):
    def step(model):
        loss = score(model(pixels()))
        for weight in model.parameters():
            weight.data.add_(0.1)
        loss.backward()

    assert_as_plain(Network(ACTIVATIONS[activation], norm), step, {"fast convolutions", "fused activations"})


def test_a_recomputation_sees_an_uncounted_write():
    def block(model, maps):
        maps = model.norm(maps).tanh()
        maps.data.mul_(0.5)
        return maps.sigmoid()

    model = Network(between=lambda model, maps: checkpoint(block, model, maps, use_reentrant=False))
    assert_as_plain(model, kernels={"fast normalization"})


@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("layer", [layer for layer in LAYERS if layer != "dilated"])
def test_a_counted_write_stops_the_backward_where_it_stops_torchs(layer, activation):
    def step(model):
        kept = kept_results(getattr(model, layer))
        loss = score(model(pixels()))
        kept.pop().mul_(2)
        try:
            loss.backward()
        except RuntimeError as error:
            model.zero_grad()
            return "modified by an inplace operation" in str(error)
        return "no error"

    assert_as_plain(Network(ACTIVATIONS[activation]), step, {"fast convolutions", "fast normalization"})


def changed_result(model, maps):
    return model.norm(maps).mul_(2).relu()


def overwritten_residual(model, maps):
    return maps.clone().add_(model.norm(maps)).relu()


def changed_residual(model, maps):
    residual = maps.clone()
    total = model.norm(maps) + residual
    residual *= 3
    return total.relu() + residual


def scaled_residual(model, maps):
    return torch.add(model.norm(maps), maps, alpha=2).relu()


def doubled(model, maps):
    normalized = model.norm(maps)
    return (normalized + normalized).relu_()


def residual_without_activation(model, maps):
    return model.norm(maps) + maps


def two_readers(model, maps):
    normalized = model.norm(maps)
    return model.second(normalized) + F.silu(normalized) * normalized.relu() + normalized.square()


def read_and_then_overwritten(model, maps):
    normalized = model.norm(maps)
    before = normalized + 1
    assert normalized.relu_() is normalized
    return before * normalized


def frozen_in_between(model, maps):
    normalized = model.norm(maps)
    model.norm.weight.requires_grad_(False)
    activated = normalized.relu()
    model.norm.weight.requires_grad_(True)
    return activated


def activated_without_gradient(model, maps):
    normalized = model.norm(maps)
    with torch.no_grad():
        normalized.relu_()
    return normalized


def normalized_part(model, maps):
    first, second = torch.cat([maps, maps.tanh()], 1).chunk(2, 1)
    return model.norm(second).relu() + model.second(first) + viewed(first)


def written_part(_, maps):
    whole = F.max_pool2d(maps, 1)
    with torch.no_grad():
        first, _ = whole.split([8, 24], 1)
        first.zero_()
    return whole


def ordinary_residual(model, maps):
    shortcut = maps.flip(3)
    shortcut.register_hook(viewed)
    return model.norm(maps) + shortcut


def ordinary_residual_of_tokens(model, maps):
    shortcut = maps.flip(3)
    shortcut.register_hook(viewed)
    total = model.norm(maps) + shortcut
    return total.permute(0, 2, 3, 1).contiguous().tanh().permute(0, 3, 1, 2).contiguous()


def scripted(model, maps):
    with torch.jit.optimized_execution(False):
        unit = torch.jit.CompilationUnit("def rows(maps):\n  return maps.view(-1).cumsum(0).view(maps.shape) / 9\n")
        return unit.rows(model.norm(maps))


def computed_weight(model, maps):
    return F.conv2d(model.norm(maps), maps[:1].tanh().expand(32, -1, -1, -1)[..., :3, :3] / 32, padding=1)


@pytest.mark.parametrize(
    "between",
    [
        *(changed_result, overwritten_residual, changed_residual, scaled_residual, doubled, two_readers),
        *(residual_without_activation, read_and_then_overwritten, frozen_in_between, activated_without_gradient),
        *(normalized_part, written_part, ordinary_residual, ordinary_residual_of_tokens, scripted, computed_weight),
    ],
)
def test_only_what_is_unchanged_is_fused(between):
    assert_as_plain(Network(between=between), kernels={"fast convolutions", "fast normalization"})


def test_questions_about_a_tensor_leave_it_hidden():
    def ask(model):
        maps = model(pixels())
        sizes = maps.shape, maps.size(), maps.size(-1), maps.dim(), maps.ndim, len(maps), maps.numel()
        answers = sizes, maps.dtype, maps.device, maps.requires_grad, maps.is_leaf, maps.contiguous() is maps
        assert type(maps) is torch.Tensor or hidden_state(maps) is not None
        return answers, maps.stride(), maps.is_contiguous(), maps.float() is maps

    assert_as_plain(Network(), ask)


def through_a_file(maps):
    file = io.BytesIO()
    torch.save(maps, file)
    return torch.load(io.BytesIO(file.getvalue()))


@pytest.mark.parametrize(
    "keep",
    [
        through_a_file,
        lambda maps: pickle.loads(pickle.dumps(maps.detach())),
        lambda maps: copy.deepcopy(maps.detach()),
        nn.Parameter,
        lambda maps: torch.from_dlpack(maps.detach()),
        lambda maps: torch.stack([maps, maps]),
        lambda maps: F.l1_loss(maps, torch.zeros(maps.shape)),
        lambda maps: torch.func.grad(lambda factor: (maps * factor).sum())(torch.ones(())),
        lambda maps: str(maps.detach().round()[0, 0, 0].abs()),
    ],
)
def test_an_output_can_be_kept_in_any_way(keep):
    assert_as_plain(Network(), lambda model: keep(model(pixels())))


def test_a_compiled_loss_gets_the_output():
    compiled = torch.compile(lambda maps: maps.view(-1).cumsum(0).square().mean(), backend="aot_eager")
    assert_as_plain(Network(), lambda model: compiled(model(pixels())).backward())


@pytest.mark.parametrize("transform", [torch.vmap, torch.func.grad])
def test_a_transform_gets_the_output_with_its_gradient(transform):
    transformed = transform(lambda maps: maps.sin().sum())
    assert_as_plain(Network(), lambda model: transformed(model(pixels())).square().mean().backward())


def test_code_that_takes_a_tensor_unseen_raises_where_it_would_lose_a_gradient():
    maps = wavelet.optimize(Network())(pixels())
    assert type(maps) is ImageTensor
    with torch._C.DisableTorchFunctionSubclass():
        with torch.no_grad():
            assert maps.sin().is_contiguous()
        with pytest.raises(LazyTensorError, match="channels_last=False"):
            maps.sin().sum().backward()


class Captioned(nn.Module):
    """Adds the embeddings of padded tokens to its maps, in either order."""

    def __init__(self, add):
        super().__init__()
        torch.manual_seed(0)
        self.add, self.convolution, self.text = add, nn.Conv2d(3, 32, 1), nn.Linear(8, 30)

    def forward(self, images, tokens, attention_mask):
        return self.add(self.convolution(images), self.text(tokens).view(3, 32, 5, 6))


@pytest.mark.parametrize(
    "add", [torch.add, lambda maps, text: text + maps, lambda *both: torch.cat(both, 1), F.mse_loss]
)
def test_an_operator_may_get_an_image_tensor_and_a_lazy_tensor(add):
    def step(model):
        output = model(
            pixels(), torch.randn(3, 32, 8), attention_mask=torch.arange(32) < torch.tensor([[32], [4], [9]])
        )
        output.square().mean().backward()
        if "_wavelet" in vars(model):
            assert wavelet.savings(model).replays
        return output

    assert_as_plain(Captioned(add), step, {"channels-last"})


class Marked(torch.Tensor):
    """It has torch's own handler, which gives each result the class."""


class Viewing(torch.Tensor):
    """It changes the result of each convolution by its position in memory."""

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        result = super().__torch_function__(func, types, args, kwargs)
        return viewed(result) if func is torch.conv2d else result


@pytest.mark.parametrize("kind", [Marked, Viewing])
def test_a_tensor_subclass_gets_its_convolutions_and_they_get_the_kernels(kind):
    def step(model):
        output = model(pixels().as_subclass(kind))
        score(output).backward()
        return output, type(output)

    assert_as_plain(Network(), step, {"channels-last"})


def test_a_copy_of_the_model_trains_while_an_output_of_the_original_lives():
    model = wavelet.optimize(Network())
    output = train(model)
    assert torch.equal(train(copy.deepcopy(model)), output)
