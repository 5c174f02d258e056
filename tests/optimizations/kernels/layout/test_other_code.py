"""Code that is not known to be safe gets the plain loop's tensors, and the rest of the model keeps its kernels."""

import copy
import pickle
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy
import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional as F
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

import wavelet
from tests.support.logs import Log
from tests.support.texts import assert_close, gradients
from wavelet.optimizations.kernels.convolutional.functions import FastConvolution
from wavelet.optimizations.kernels.layout.tensors import PrivateTensors

from ..convolutional.networks import ALONE, WITH_KERNELS, Network, assert_trains_plainly, classify, images

pytestmark = pytest.mark.usefixtures("large_models")
MIXING = torch.arange(32 * 32.0).sin().view(32, 32, 1, 1) / 8


def by_memory(tensor):
    """Scale each element by its place in memory, so that any other layout gives other values and no error."""
    ramp = torch.linspace(0.5, 1.5, tensor.numel())
    return tensor * ramp.as_strided(tensor.shape, tensor.stride())


def scripted(function):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it is deprecated
        return torch.jit.script(function)


class ByMemory(nn.Module):
    def forward(self, maps):
        return by_memory(maps)


class Hidden(torch.autograd.Function):
    """Stands for an extension."""

    @staticmethod
    def forward(ctx, maps):
        with torch._C.DisableTorchFunction():
            return by_memory(maps)

    @staticmethod
    def backward(ctx, gradient):
        return by_memory(gradient)


class Saving(torch.autograd.Function):
    @staticmethod
    def forward(ctx, maps):
        ctx.save_for_backward(maps.tanh())
        return maps * 2

    @staticmethod
    def backward(ctx, gradient):
        return by_memory(gradient) * by_memory(*ctx.saved_tensors)


class Reflected:
    def __radd__(self, maps):
        return by_memory(maps)


def with_a_written_mask(maps, dtype):
    mask = torch.ones_like(maps, dtype=dtype)
    mask.flatten()[::3] = 0
    return maps * mask


def after(action):
    def use(maps):
        action(maps)
        return maps

    return use


def with_a_late_hook(maps):
    result = F.conv2d(maps, MIXING)
    maps.register_hook(by_memory)
    return result


def with_a_hooked_leaf(maps):
    def require_usual_strides(gradient):
        assert gradient.is_contiguous()

    offsets = torch.zeros(maps.shape, requires_grad=True)
    offsets.register_hook(require_usual_strides)
    return maps + offsets


def with_a_written_part(maps):
    frozen = F.conv2d(maps.detach(), MIXING)
    first, second = frozen.split([8, 24], dim=1)
    first.relu_()
    F.dropout(second, inplace=True).view(len(maps), -1)[:, ::3] = 0
    frozen.flatten()[::5] = 1
    return maps * frozen + torch.cat([second, first], 1)


def with_unused_parts(maps):
    parts = maps.chunk(2, 1)
    swapped = torch.cat(parts[::-1], 1)
    return by_memory(maps.mul_(2)) + swapped


def added_to_a_view(maps):
    total = torch.zeros(2, *maps.shape)
    half = total[0].add_(maps)
    half.flatten()[::2] *= 3
    return total.sum(0)


def added_to_a_slice(maps):
    total = torch.zeros(len(maps), 64, *maps.shape[2:])
    total[:, :32].add_(maps).cos_()
    return total[:, :32]


def read_in_inference_mode(maps):
    with torch.inference_mode():
        peak = float(by_memory(maps).max())
    return maps.mul_(peak)


def with_a_tangent(maps):
    with forward_ad.dual_level():
        result = F.conv2d(forward_ad.make_dual(maps, maps.detach().cos()), MIXING)
        return by_memory(forward_ad.unpack_dual(result).tangent)


def under_saved_tensor_hooks(maps):
    with torch.autograd.graph.saved_tensors_hooks(lambda saved: by_memory(saved.detach()), lambda saved: saved):
        return maps.tanh()


def noisy_block(maps):
    return F.conv2d(F.dropout(maps * 2, inplace=True), MIXING).tanh()


def with_a_captured_input(maps, *, use_reentrant):
    frozen = F.conv2d(maps.detach(), MIXING)
    result = checkpoint(
        lambda x: x * F.max_pool2d(frozen, 3, 1, 1) * F.dropout(frozen), maps, use_reentrant=use_reentrant
    )
    return result + by_memory(frozen)


def nested_block(maps):
    return checkpoint(noisy_block, F.conv2d(maps, MIXING), use_reentrant=False)


def selective_contexts():
    def policy(_, operator, *args, **kwargs):
        is_saved = operator is torch.ops.aten.tanh.default
        return CheckpointPolicy.MUST_SAVE if is_saved else CheckpointPolicy.PREFER_RECOMPUTE

    return create_selective_checkpoint_contexts(policy)


USES = {
    "strides": by_memory,
    "a write through a view": after(lambda maps: maps.view(len(maps), -1)[:, :50].mul_(3)),
    "a write to a copy": after(lambda maps: maps.permute(0, 2, 3, 1).contiguous().mul_(2)),
    "a write through NumPy": after(lambda maps: maps.detach().numpy().reshape(-1)[:50].fill(1)),
    "a write through data": after(lambda maps: maps.data.flatten()[:50].zero_()),
    "a boolean mask": partial(with_a_written_mask, dtype=torch.bool),
    "an integer mask": partial(with_a_written_mask, dtype=torch.uint8),
    "a view of a comparison": lambda maps: maps * (maps > 0).view(-1).float().mean(),
    "NumPy": lambda maps: maps * float(numpy.asarray(maps.relu().detach()).ravel("K")[:40].sum()),
    "pickling": lambda maps: maps + by_memory(pickle.loads(pickle.dumps(F.conv2d(maps.detach(), MIXING)))),
    "dropout": F.dropout,
    "dropout of a permutation": lambda maps: F.dropout(maps.permute(0, 2, 3, 1)).permute(0, 3, 1, 2),
    "a draw by name": lambda maps: maps + torch.rand_like(input=maps),
    "parts": lambda maps: torch.cat([part + part.flatten(2).cumsum(2).view_as(part) for part in maps.chunk(2, 1)], 1),
    "parts of a part": lambda maps: by_memory(torch.cat(2 * maps.chunk(2, 1)[1].chunk(2, 1), 1)),
    "a write to a part": with_a_written_part,
    "a write beside unused parts": with_unused_parts,
    "a list": lambda maps: by_memory(torch.hstack([maps, maps]))[:, ::2],
    "circular padding": lambda maps: by_memory(F.pad(maps, (1, 1, 1, 1), "circular")),
    "a layout of the user's": lambda maps: by_memory(maps.to(memory_format=torch.channels_last)),
    "an operand in that layout": lambda maps: by_memory(torch.ones(3, 5, 6, 32).permute(0, 3, 1, 2) * maps),
    "a weight in that layout": lambda maps: by_memory(F.conv2d(maps, MIXING.to(memory_format=torch.channels_last))),
    "a sum in a view": added_to_a_view,
    "a sum in a slice": added_to_a_slice,
    "five dimensions": lambda maps: by_memory(maps * torch.ones(2, 1, 1, 1, 1))[1],
    "a reflected operator": lambda maps: maps + Reflected(),
    "a hook": after(lambda maps: maps.register_hook(by_memory)),
    "a hook on a leaf": with_a_hooked_leaf,
    "a late hook": with_a_late_hook,
    "a hook on a node": lambda maps: after(
        lambda result: result.grad_fn.register_hook(lambda passed, got: (by_memory(passed[0]) + by_memory(got[0]),))
    )(F.max_pool2d(maps, 3, 1, 1)),
    "a custom function": lambda maps: Hidden.apply(maps),  # noqa: PLW0108
    "an alias of its apply": Saving.apply,
    "a scripted function": lambda maps: scripted(by_memory)(maps),  # noqa: PLW0108
    "a scripted module": lambda maps: scripted(ByMemory())(maps),  # noqa: PLW0108
    "inference mode": read_in_inference_mode,
    "a closure in vmap": lambda maps: by_memory(torch.vmap(lambda factor: factor * maps)(torch.ones(2))[0]),
    "a forward derivative": with_a_tangent,
    "saved-tensor hooks": under_saved_tensor_hooks,
    "a checkpoint": partial(checkpoint, noisy_block, use_reentrant=False),
    "a reentrant checkpoint": partial(checkpoint, noisy_block, use_reentrant=True),
    "nested checkpoints": partial(checkpoint, nested_block, use_reentrant=False),
    "a selective checkpoint": partial(checkpoint, noisy_block, use_reentrant=False, context_fn=selective_contexts),
    "a captured input": partial(with_a_captured_input, use_reentrant=False),
    "that in a reentrant checkpoint": partial(with_a_captured_input, use_reentrant=True),
}


@pytest.fixture
def convolved(monkeypatch):
    """The shapes of the weights that the kernels have got."""

    def forward(ctx, maps, weight, *others):
        shapes.add(tuple(weight.shape))
        return original(ctx, maps, weight, *others)

    shapes, original = set(), FastConvolution.forward
    monkeypatch.setattr(FastConvolution, "forward", staticmethod(forward))
    return shapes


@pytest.mark.parametrize("case", USES)
def test_a_use_gets_the_plain_loops_tensor(case, convolved):
    model = Network(lambda model, maps: model.norm(USES[case](maps)).relu())
    schedule = assert_trains_plainly(model, **ALONE)
    assert schedule.rewritten == WITH_KERNELS, schedule
    assert tuple(model.second.weight.shape) in convolved


@pytest.mark.parametrize("case", [case for case in USES if "scripted" not in case])
def test_each_passes_its_audit_behind_a_normalization(case):
    model = Network(lambda model, maps: USES[case](model.norm(maps)).relu())
    schedule = assert_trains_plainly(model, fast_dropout=False)
    assert schedule.rewritten == WITH_KERNELS, schedule


def read_statistics(module, inputs, output):
    assert output.data.view(-1).isfinite().all()
    assert output.detach().numpy().flags.c_contiguous


HOOKS = {
    "forward": lambda layer: layer.register_forward_hook(lambda module, inputs, output: by_memory(output)),
    "before the forward": lambda layer: layer.register_forward_pre_hook(lambda module, inputs: by_memory(*inputs)),
    "statistics": lambda layer: layer.register_forward_hook(read_statistics),
    "backward": lambda layer: layer.register_full_backward_hook(lambda module, passed, got: (by_memory(*passed),)),
    "before the backward": lambda layer: layer.register_full_backward_pre_hook(lambda module, got: (by_memory(*got),)),
    "spectral norm": nn.utils.spectral_norm,
}


@pytest.mark.parametrize("hook", HOOKS)
def test_a_modules_hook_gets_them_too(hook):
    def hooked():
        model = Network(lambda model, maps: model.norm(maps).relu())
        for layer in (model.norm, model.second):
            HOOKS[hook](layer)
        return model

    model, plain = hooked(), hooked()
    with wavelet.Wavelet(model, None, classify) as engine:
        for batch in map(images, range(2)):
            engine.backward(batch)
            classify(plain, batch).backward()
    assert engine.schedule.rewritten == WITH_KERNELS, engine.schedule
    assert_close(gradients(model), gradients(plain))


@pytest.mark.filterwarnings("ignore:Using a non-full backward hook")
@pytest.mark.parametrize("kind", ["alone", "beside a forward hook", "on the last node"])
def test_a_backward_hook_runs_once_for_each_batch(kind):
    def doubled(module, passed_on, received):
        calls.append("backward")
        return 2 * passed_on[0], *passed_on[1:]

    model, calls = Network(), Log()
    register = model.second.register_backward_hook if "node" in kind else model.second.register_full_backward_hook
    register(doubled)
    if "forward" in kind:
        model.second.register_forward_hook(lambda *_: calls.append("forward"))
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), classify) as engine:
        for batch in map(images, range(3)):
            engine.step(batch)
    assert calls == 3 * (["forward", "backward"] if "forward" in kind else ["backward"])
    assert (engine.schedule.waves, engine.schedule.rewritten) == (1, WITH_KERNELS if kind == "alone" else ())


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=["usual", "channels-last"])
def test_what_the_loss_keeps_or_returns_has_the_plain_loops_strides(layout):
    def between(model, maps):
        model.kept = [maps, model.norm(maps).relu(), maps.tanh()]
        model.kept[1].retain_grad()
        return model.kept[1] * 2

    def loss(model, batch):
        own = model.first(batch["pixel_values"]).contiguous(memory_format=layout)
        return {"loss": classify(model, batch), "maps": F.conv2d(own, MIXING)}

    model, plain = Network(between), Network(between)
    wanted = loss(plain, images())
    wanted["loss"].backward()
    with wavelet.Wavelet(model, None, loss, **ALONE) as engine:
        found = engine.backward(images()).outputs
    assert engine.schedule.rewritten == WITH_KERNELS
    torch.testing.assert_close(
        (found["maps"], model.kept, model.kept[1].grad),
        (wanted["maps"], plain.kept, plain.kept[1].grad),
        check_stride=True,
    )


def test_what_only_the_graph_keeps_is_not_copied(monkeypatch):
    def counted(private, tensor, *others):
        shapes.append(tensor.shape)
        original(private, tensor, *others)

    shapes, original = [], PrivateTensors._restore_whole
    monkeypatch.setattr(PrivateTensors, "_restore_whole", counted)
    assert assert_trains_plainly(Network(), **ALONE).rewritten == WITH_KERNELS
    assert shapes == [(3, 4, 1, 1)]


def on_another_thread(maps):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(by_memory, maps).result()


def with_a_changed_input(maps):
    result = F.conv2d(usual := maps.flip(3), MIXING * maps.mean())
    usual.data.mul_(2)
    return result


def with_an_earlier_alias(maps):
    array = maps.detach().numpy()
    result = F.conv2d(maps, MIXING * maps.mean())
    array *= 2
    return result


def with_a_rounded_result(maps):
    result = F.conv2d(maps, MIXING).tanh()
    result.detach().numpy()[:2] = 0.5
    return result + 1


def with_own_gradient(maps):
    return maps + by_memory(*torch.autograd.grad(F.conv2d(maps, MIXING).square().sum(), maps, retain_graph=True))


UNSEEN, WRITES = "the forward passes an activation to code", "the forward writes through .data or NumPy"
REFUSED = {
    "an extension": (Hidden.apply, UNSEEN),
    "Variable": (lambda maps: maps * by_memory(torch.autograd.Variable(maps)), UNSEEN),
    "Tensor": (lambda maps: maps * by_memory(torch.Tensor(F.conv2d(maps.detach(), MIXING))), UNSEEN),
    "DLPack": (lambda maps: maps * by_memory(torch.from_dlpack(torch.to_dlpack(maps))), UNSEEN),
    "another thread": (on_another_thread, UNSEEN),
    "vmap": (lambda maps: by_memory(torch.vmap(torch.sin)(maps)), UNSEEN),
    "a changed input": (with_a_changed_input, WRITES),
    "an earlier alias": (with_an_earlier_alias, WRITES),
    "a changed result": (with_a_rounded_result, WRITES),
    "that in a checkpoint": (partial(checkpoint, with_a_rounded_result, use_reentrant=False), WRITES),
    "a gradient": (with_own_gradient, "the loss function takes a gradient of its own"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_where_a_copy_cannot_help_the_layout_is_off(case):
    use, cause = REFUSED[case]
    schedule = assert_trains_plainly(Network(lambda model, maps: use(maps)), **ALONE)
    assert not schedule.rewritten
    assert f"channels-last is off because {cause}" in schedule.reason


def test_an_audit_notices_unseen_code_that_leaves_neither_a_node_nor_an_alias():
    def between(model, maps):
        targets = F.conv2d(maps.detach(), MIXING)
        return maps * by_memory(call_unseen(doubled, targets))

    doubled = torch.jit.CompilationUnit("def doubled(maps):\n    return maps * 2\n").doubled
    call_unseen = type(doubled).__call__  # from before the patch, and so like an extension that calls ATen
    schedule = assert_trains_plainly(Network(between))
    assert f"channels-last is off because {UNSEEN}" in schedule.reason


def test_an_audit_of_one_image_passes_where_torchs_own_backward_is_wrong():
    def loss(model, pixels, *, is_exact=False):
        maps = model[:-1](pixels)
        if is_exact:
            maps.register_hook(torch.Tensor.contiguous)
        return model[-1](maps.flatten(2).transpose(1, 2)).sin().mean()

    torch.manual_seed(0)
    layers = nn.Conv2d(3, 32, 3), nn.Tanh(), nn.Conv2d(32, 32, 3, bias=False), nn.BatchNorm2d(32), nn.LayerNorm(32)
    model, pixels = nn.Sequential(*layers), torch.randn(1, 3, 9, 9)
    plain = copy.deepcopy(model)
    loss(plain, pixels, is_exact=True).backward()
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(pixels)
    assert engine.schedule.rewritten == WITH_KERNELS, engine.schedule
    assert_close(gradients(model), gradients(plain))


def test_torchs_group_norm_gets_frozen_images_in_the_usual_layout():
    """Its backward would crash the process, so the forward looks first."""

    def between(model, maps):
        result = model.norm(maps)
        with torch._C.DisableTorchFunction():
            assert maps.is_contiguous()
        return result

    model = Network(between, partial(nn.GroupNorm, 4))
    model.first.requires_grad_(False)
    schedule = assert_trains_plainly(model, microbatches=1, channels_last=True, fast_convolutions=False, audit=None)
    assert schedule.rewritten == ("channels-last",), schedule


def test_an_audit_of_one_image_keeps_the_users_layout_of_a_gradient():
    model = Network(lambda model, maps: model.norm(Hidden.apply(maps))).to(memory_format=torch.channels_last)
    assert assert_trains_plainly(model, images(count=1)).rewritten == ("fast convolutions",)
