"""Whatever autograd offers gives torch's gradients, with the plain loop's strides, also through the fused nodes."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from wavelet.devices.convolutional import calls

from .networks import (
    ALL_KERNELS,
    FUSED,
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

NETWORKS = {
    "ReLU": Network,
    "ReLU6": partial(Network, nn.ReLU6, fixed_norm),
    "SiLU": partial(Network, nn.SiLU, group_norm),
}
IN_PLACE = {
    "ReLU in place": partial(Network, partial(nn.ReLU, inplace=True), group_norm),
    "ReLU6 in place": partial(Network, partial(nn.ReLU6, inplace=True)),
    "SiLU in place": partial(Network, partial(nn.SiLU, inplace=True), fixed_norm),
}
each_network = pytest.mark.parametrize("network", (NETWORKS | IN_PLACE).values(), ids=list(NETWORKS | IN_PLACE))
each_layer = pytest.mark.parametrize("layer", LAYERS)


def by_position(gradient):
    """It fails for a channels-last gradient."""
    return (gradient.view(-1) * torch.linspace(0, 2, gradient.numel())).view(gradient.shape)


def late_hook(_, loss, maps):
    maps.register_hook(by_position)
    loss.backward()


def retained(_, loss, maps):
    maps.retain_grad()
    loss.backward()
    return maps.grad


def taken_alone(_, loss, maps):
    gradient = torch.autograd.grad(loss, maps, retain_graph=True)
    loss.backward()
    return gradient, maps


def taken_with_the_weights(model, loss, maps):
    return torch.autograd.grad(loss, (maps, *model.parameters()))


def as_input_of_backward(model, loss, maps):
    loss.backward(inputs=[maps, model.norm.bias])
    return maps.grad


def between_two_backwards(model, loss, maps):
    loss.backward(retain_graph=True)
    return retained(model, loss + maps.square().mean(), maps)


@each_network
@each_layer
@pytest.mark.parametrize(
    "access", [late_hook, retained, taken_alone, taken_with_the_weights, as_input_of_backward, between_two_backwards]
)
def test_the_gradient_of_an_activation_can_be_asked_for_after_the_forward(access, layer, network):
    def scenario(model):
        kept = kept_results(getattr(model, layer))
        return access(model, score(model(pixels())), *kept)

    assert_as_plain(network(), scenario)


@pytest.mark.parametrize("network", NETWORKS.values(), ids=list(NETWORKS))
@each_layer
@pytest.mark.parametrize("kind", ["tensor", "node", "full_backward", "full_backward_pre", "backward"])
@pytest.mark.filterwarnings("ignore:Using a non-full backward hook", "ignore:Full backward hook is firing")
def test_a_hook_sees_and_changes_the_plain_loops_gradients(kind, layer, network):
    def scenario(model):
        seen, module = [], getattr(model, layer)

        def change(_, gradients, *others):
            seen.append((gradients, others))
            first, *rest = gradients
            return None if first is None else (by_position(first), *rest)

        def hook_the_result(_, __, maps):
            maps.register_hook(lambda gradient: change(None, (gradient,))[0])

        def hook_the_node(_, __, maps):
            maps.grad_fn.register_hook(partial(change, None))

        if kind == "tensor":
            module.register_forward_hook(hook_the_result)
        elif kind == "node":
            module.register_forward_hook(hook_the_node)
        else:
            getattr(module, f"register_{kind}_hook")(change)
        train(model)
        assert len(seen) == 1
        return seen

    assert_as_plain(network(), scenario, {"fast convolutions", "fast normalization"})


@each_network
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_gradient_penalty_has_torchs_second_derivative(layout, network):
    def penalize(model):
        images = pixels(layout=layout).requires_grad_()
        loss = score(model(images))
        gradients = torch.autograd.grad(loss, (images, model.norm.weight, model.second.weight), create_graph=True)
        penalty = sum(gradient.square().sum() for gradient in gradients)
        second = torch.autograd.grad(penalty, (images, model.second.weight), retain_graph=True)
        (loss + penalty).backward()
        return gradients, second, images.grad

    assert_as_plain(network(), penalize, ALL_KERNELS - {"channels-last"})


@each_network
@pytest.mark.parametrize("way", ["is_grads_batched", "vmap"])
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_batched_gradients_are_torchs(way, network):
    def differentiate(model):
        images = pixels().requires_grad_()
        output, inputs = model(images).flatten(), (images, *model.parameters())
        vectors = torch.randn(2, *output.shape)
        if way == "vmap":
            found = torch.vmap(lambda vector: torch.autograd.grad(output, inputs, vector))(vectors)
        else:
            found = torch.autograd.grad(output, inputs, vectors, is_grads_batched=True)
        return [gradient.contiguous() for gradient in found]

    assert_as_plain(network(), differentiate)


def test_a_saliency_map_and_the_hooks_of_weights_get_the_usual_strides():
    def scenario(model):
        seen, images = [], pixels().requires_grad_()
        for weight in (images, *model.parameters()):
            weight.register_hook(seen.append)
        score(model.eval()(images)).backward()
        return images.grad, sorted(gradient.squeeze().stride() for gradient in seen)

    assert_as_plain(Network(), scenario)


def test_a_gan_trains_with_several_backwards():
    def adversarial_step(model):
        generator, critic = model
        fake = generator(pixels(channels=16))
        critic(F.interpolate(pixels(1), fake.shape[2:])).mean().neg().backward()
        critic(fake.detach()).mean().backward()
        with torch.no_grad():
            for weight in critic.parameters():
                weight.sub_(weight.grad, alpha=0.01)
        critic(fake).square().mean().backward()
        return fake

    critic = Network(partial(nn.LeakyReLU, 0.2, inplace=True))
    nn.utils.parametrizations.spectral_norm(critic.second)
    upsample = nn.ConvTranspose2d(16, 32, 4, 2, 1, bias=False), nn.BatchNorm2d(32), nn.ReLU(inplace=True)
    assert_as_plain(nn.ModuleList([nn.Sequential(*upsample, nn.Conv2d(32, 3, 3), nn.Tanh()), critic]), adversarial_step)


def test_a_backward_reads_the_running_statistics_as_they_are_then():
    def both_modes(model):
        loss = score(model.eval()(pixels()))
        (loss + score(model.train()(3 * pixels(1)))).backward()

    assert_as_plain(Network(), both_modes)


def test_a_backward_under_autocast_stays_in_float32():
    def step(model):
        loss = score(model(pixels(channels=192)))
        with torch.autocast("cpu"):
            loss.backward()

    assert_as_plain(nn.Sequential(nn.Conv2d(192, 192, 1), nn.Conv2d(192, 192, 1)), step, {"fast convolutions"})


def test_a_second_backward_needs_retain_graph():
    def twice(model):
        loss = model(pixels()).sum()
        loss.backward()
        with pytest.raises(RuntimeError, match="a second time"):
            loss.backward()

    assert_as_plain(Network(), twice)


def test_layers_that_the_loss_leaves_out_get_no_gradient():
    class Blocks(torch.autograd.Function):
        forward = staticmethod(lambda _, maps: maps.clone())
        backward = staticmethod(lambda *_: None)

    def step(model):
        Blocks.apply(model(pixels())).sum().backward()
        assert model.first.weight.grad is None

    assert_as_plain(Network(), step)


def block(model, maps):
    return F.max_pool2d(model.second(model.activation(model.norm(maps))), 3, 1, 1)


CHECKPOINTS = {
    "argument": lambda run, model, maps: run(partial(block, model), maps),
    "nested": lambda run, model, maps: run(lambda maps: run(partial(block, model), maps.sigmoid()) + maps, maps),
    "in a list": lambda run, model, maps: run(lambda other, held: block(model, held[0].detach()) + other, maps, [maps]),
}


@each_network
@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize("way", CHECKPOINTS)
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
def test_a_checkpointed_block_gets_the_kernels(way, is_reentrant, network):
    model = network()
    model.between = partial(CHECKPOINTS[way], partial(checkpoint, use_reentrant=is_reentrant))
    counts = assert_as_plain(model, kernels=FUSED - {"recomputed activations"})
    assert counts["fast normalization"] > 2


@pytest.mark.parametrize("layer", ["first", "norm", "activation", "second", "relu"])
def test_a_block_is_recomputed_alike_after_a_hook_that_only_its_forward_had(layer, monkeypatch):
    monkeypatch.setattr(calls, "MIN_CONVERTED_CHANNELS", 64)  # so no layer would convert outside of a block

    def step(model):
        seen = []
        with getattr(model, layer).register_forward_hook(lambda _, __, maps: seen.append(maps.flatten())):
            loss = score(checkpoint(model, pixels(), use_reentrant=False))
        loss.backward()
        return seen

    assert_as_plain(Network(), step, {"fast convolutions", "fast normalization", "fast max pooling"})


@pytest.mark.parametrize("reader", ["prelu", "second", "norm", "pool"])
def test_a_block_is_recomputed_alike_after_its_closure_was_exposed(reader):
    def between(model, maps):
        read = partial(F.prelu, weight=model.norm.bias) if reader == "prelu" else getattr(model, reader)
        result = checkpoint(lambda: read(maps).sigmoid(), use_reentrant=False)
        return result + maps.flip(3).mean()

    assert_as_plain(Network(between=between), kernels={"fast convolutions"})
