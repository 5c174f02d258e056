"""Code that does not ask ``__torch_function__`` gets the true tensor, or an error that names the switch."""

import copy
from contextlib import ExitStack
from functools import partial, wraps
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.support.torch_versions import needs_torchscript
from wavelet._utils._torch import functions
from wavelet.tape.lazy.tensor import LazyTensor

from .models import IDS, MASK, Encoder, assert_close, assert_same, gradients, of_all, of_real, run, update


class Reversed(torch.autograd.Function):
    forward = staticmethod(lambda ctx, values: values.clone())
    backward = staticmethod(lambda ctx, gradient: -gradient)


def test_a_custom_function_passes_its_gradient_on():
    assert_same(lambda model: gradients(model, of_real(Reversed.apply(run(model)))), replays=True)


reverse = Reversed.apply


def test_an_apply_in_a_global_variable_passes_its_gradient_on():
    assert_same(lambda model: gradients(model, of_real(reverse(run(model)))), replays=True)


def test_a_global_apply_that_is_written_in_c_is_intercepted_and_then_restored(monkeypatch):
    """The patch for torch 2.14 and later, on any version."""
    native, seen = vars(torch._C._FunctionBase)["apply"].__get__(None, Reversed), []
    monkeypatch.setitem(globals(), "reverse", native)
    monkeypatch.setattr(functions, "_APPLY_IS_IN_PYTHON", False)
    monkeypatch.setattr(functions, "_interceptor", lambda _run, function, *_: seen.append(function))
    with ExitStack() as stack:
        functions._install(stack)
        reverse(torch.ones(1))
    assert seen == [Reversed]
    assert reverse is native


def test_an_unseen_function_is_refused_before_a_partial_backward_can_lose_its_gradient():
    unseen_apply = vars(torch._C._FunctionBase)["apply"].__get__(None, Reversed)
    hidden = run(wavelet.optimize(Encoder()))
    with pytest.raises(wavelet.LazyTensorError, match=r"without Wavelet's knowledge.*skip=False"):
        unseen_apply(hidden)


def test_an_apply_that_was_bound_before_the_patch_loses_no_gradient(apply=Reversed.apply):
    def program(model):
        return gradients(model, of_real(apply(run(model))))

    if torch.__version__ < "2.14":
        assert_same(program, replays=True)
    else:  # it is then written in C
        with pytest.raises(wavelet.LazyTensorError, match="without Wavelet's knowledge"):
            program(wavelet.optimize(Encoder()))


def test_a_function_that_repeats_a_module_in_its_backward_gets_the_same_dropout():
    class Repeating(torch.autograd.Function):
        @staticmethod
        def forward(ctx, hidden, block):
            ctx.block, ctx.state, ctx.hidden = block, torch.get_rng_state(), hidden.detach().requires_grad_()
            ctx.output = block(hidden).clone()
            return ctx.output.clone()

        @staticmethod
        def backward(ctx, gradient):
            with torch.enable_grad(), torch.random.fork_rng(devices=[]):
                torch.set_rng_state(ctx.state)
                again = ctx.block(ctx.hidden)
            repeated.append((again, ctx.output))
            return *torch.autograd.grad(again, ctx.hidden, gradient), None

    def call(layer, hidden, mask):
        return Repeating.apply(hidden, lambda given: nn.functional.dropout(layer(given, mask), 0.5))

    repeated = []
    of_real(wavelet.optimize(Encoder(dropout=0.3))(IDS, MASK, call)).backward()
    assert len(repeated) == 2
    assert_close(*zip(*repeated, strict=True))


def test_full_backward_hooks_see_torchs_gradients():
    def program(model):
        seen = []
        model.layers[1].merge.register_full_backward_hook(lambda _, inputs, outputs: seen.append([*inputs, *outputs]))
        return gradients(model, of_real(run(model))), seen

    assert_same(program)


@pytest.mark.filterwarnings("ignore:`torch.jit.*:DeprecationWarning")
@needs_torchscript
def test_torchscript_gets_true_tensors():
    def program(model):
        unit = torch.jit.CompilationUnit("def pool(hidden):\n    return hidden.sin().mean()\n")
        return gradients(model, unit.pool(run(model)) + of_real(torch.jit.script(nn.Linear(40, 3))(run(model))))

    assert_same(program, replays=True)


def test_a_subclass_of_an_output_has_its_gradient():
    class Marked(torch.Tensor):
        pass

    assert_same(lambda model: gradients(model, of_all(run(model).as_subclass(Marked))), replays=True)


def test_constructors_in_cpp_get_true_values():
    def program(model):
        outputs = run(model)
        with pytest.warns(UserWarning, match="copy construct"):
            copied = torch.tensor(outputs)
        return (
            copied,
            torch.tensor([outputs.detach()[1, -1, 0]]),
            torch.as_tensor(run(model).detach(), dtype=torch.float64),
        )

    assert_same(program, replays=True)


TAKERS = {
    "vmap": torch.vmap(torch.sin),
    "grad": torch.func.grad(lambda outputs: outputs.sin().sum()),
    "jvp": lambda outputs: torch.func.jvp(torch.sin, (outputs,), (outputs,))[1],
    "cond": lambda outputs: torch.cond(outputs[0, 0, 0] > 0, torch.sin, torch.cos, (outputs,)),
    "cond with closures": lambda outputs: torch.cond(torch.tensor(True), lambda: outputs * 2, lambda: outputs + 1),
    "while_loop": lambda outputs: torch.while_loop(
        lambda count, _: count < 2, lambda count, x: (count + 1, x.sin()), (torch.tensor(0), outputs)
    )[1],
}


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("take", TAKERS.values(), ids=TAKERS)
def test_a_transform_or_a_higher_order_operator_takes_a_lazy_tensor_with_its_gradient(take, is_inside):
    def program(model):
        if is_inside:
            model.head.register_forward_hook(lambda _, __, outputs: take(outputs))
        return gradients(model, of_all(run(model) if is_inside else take(run(model))))

    assert_same(program, replays=True)


def test_other_code_that_would_lose_the_gradient_of_an_output_is_refused():
    outputs = run(wavelet.optimize(Encoder()))
    with pytest.raises(wavelet.LazyTensorError, match=r"C\+\+ code passes .*model, skip=False"):
        with torch._C.DisableTorchFunctionSubclass():
            outputs.sin()


def is_tensor(value):
    return type(value) is torch.Tensor


TYPE_TESTS = {
    "equal": lambda output: type(output) == torch.Tensor,  # noqa: E721
    "helper": partial(is_tensor),
    "generator": lambda output: all(type(each) in {torch.Tensor} for each in [output]),
    "name": lambda output: type(output).__name__ == "Tensor",
    "class": lambda output: output.__class__ is torch.Tensor,
}


@pytest.mark.parametrize("test", TYPE_TESTS.values(), ids=TYPE_TESTS)
def test_a_hook_that_tests_a_type_takes_the_plain_loops_branch_without_a_replay(test):
    def program(model):
        seen = []
        model.layers[0].register_forward_hook(lambda _, __, output: seen.append(test(output)))
        model.layers[1].register_forward_pre_hook(lambda _, args: seen.append(test(args[0])))
        return gradients(model, of_real(run(model))), seen

    assert_same(program, replays=False)


@pytest.mark.parametrize(("owner", "name"), [(F, "layer_norm"), (F, "linear"), (torch.Tensor, "tanh")])
def test_an_operator_that_the_program_has_replaced_runs_once(owner, name):
    plain, original = Encoder(), getattr(owner, name)
    model = wavelet.optimize(copy.deepcopy(plain))
    with mock.patch.object(owner, name, wraps(original)(lambda *args, **kwargs: 2 * original(*args, **kwargs))):
        assert_close(*(gradients(each, of_real(run(each))) for each in (model, plain)))
    assert f".{name}" in str(wavelet.savings(model))
    assert isinstance(run(model), LazyTensor)


def test_a_transform_around_the_model_is_left_to_torch():
    plain = Encoder()
    by_weights = torch.func.grad(lambda weights: of_real(torch.func.functional_call(plain, weights, (IDS, MASK))))
    wanted = by_weights(dict(plain.named_parameters()))
    wavelet.optimize(plain)
    assert_close(by_weights(dict(plain.named_parameters())), wanted)


class TorchsEncoder(nn.Module):
    def __init__(self, batch_first):
        super().__init__()
        self.words, self.batch_first = nn.Embedding(40, 32), batch_first
        layer = nn.TransformerEncoderLayer(32, 2, 48, 0.0, batch_first=batch_first)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=batch_first)
        self.entry = nn.Linear(32, 32)

    def forward(self, ids, mask):
        hidden = self.entry(self.words(ids if self.batch_first else ids.t()))
        hidden = self.layers(hidden, src_key_padding_mask=mask == 0)
        return hidden if self.batch_first else hidden.transpose(0, 1)


@pytest.mark.parametrize("batch_first", [False, True])
def test_torchs_encoder_skips_in_training(batch_first):
    savings = assert_same(
        lambda model: gradients(model, of_real(run(model))), lambda: TorchsEncoder(batch_first), replays=False
    )
    assert savings.computed == pytest.approx(MASK.float().mean())


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_torchs_encoder_keeps_its_zeros_in_evaluation():
    assert_same(torch.no_grad()(lambda model: run(model.eval()).mean(1)), lambda: TorchsEncoder(True))


class WithUnusedHead(Encoder):
    def __init__(self, returns_more):
        super().__init__()
        self.returns_more = returns_more
        self.unused, self.side = nn.Linear(3, 3), nn.Linear(40, 3)

    def forward(self, *args):
        outputs = super().forward(*args)
        ignored = {"ignored": self.side(outputs), "first": self.side(outputs[:, 0])} if self.returns_more else {}
        return {"outputs": outputs, **ignored}


@pytest.mark.parametrize("option", ["find_unused_parameters", "static_graph"])
@pytest.mark.parametrize("loss", [of_real, of_all])
def test_ddp_finds_the_graph_of_the_rows(group_of_one, option, loss):
    def program(model):
        wrapped = DistributedDataParallel(model, **{option: True})
        for _ in range(3):
            update(model)
            loss(run(wrapped)["outputs"]).backward()
        return gradients(model)

    assert_same(program, lambda: WithUnusedHead(option == "find_unused_parameters"), replays=loss is of_all)


@pytest.mark.parametrize("option", ["find_unused_parameters", "static_graph"])
def test_so_it_does_if_the_wrapper_itself_is_optimized(group_of_one, option):
    model = WithUnusedHead(option == "find_unused_parameters")
    plain = copy.deepcopy(model)
    wrapped = wavelet.optimize(DistributedDataParallel(model, **{option: True}))
    for _ in range(3):
        for side in wrapped, plain:
            side.zero_grad()
            of_real(run(side)["outputs"]).backward()
    torch.testing.assert_close(gradients(model), gradients(plain), rtol=1e-4, atol=1e-4)
    assert (wavelet.savings(model).computed < 1, wavelet.savings(model).replays) == (True, {})


def test_a_collective_gets_an_embedding_that_has_a_gradient(group_of_one):
    def program(model):
        first = run(model)[:, 0].contiguous()
        gathered, outputs = [torch.zeros_like(first)], run(model)
        torch.distributed.all_gather(gathered, first)
        torch.distributed.all_reduce(outputs)
        return gathered, outputs

    assert_same(program)


def test_a_sharded_model_gets_the_kernels_and_holds_no_weights(group_of_one):
    from torch.distributed.fsdp import fully_shard

    results = []
    for prepare in (lambda model: model), wavelet.optimize:
        torch.manual_seed(0)
        model = prepare(Encoder())
        for module in (*model.layers, model):
            fully_shard(module, mesh=torch.distributed.device_mesh.init_device_mesh("cpu", (1,)))
        of_real(run(model)).backward()
        results.append({name: gradient.full_tensor() for name, gradient in gradients(model).items()})
    assert_close(*results)
    savings = wavelet.savings(model)
    assert (savings.forwards, savings.computed, savings.replays.total()) == (1, 1, 0)
    assert "1 without skipping, since FSDP frees each weight" in str(savings)


def test_a_custom_function_in_inference_mode_may_call_the_model():
    class Calling(torch.autograd.Function):
        forward = staticmethod(lambda ctx, scale, model: run(model) * scale)

    assert_same(torch.inference_mode()(lambda model: Calling.apply(torch.ones(1), model)))


def test_an_output_that_is_assigned_to_data_shares_its_true_memory():
    @torch.no_grad()
    def program(model):
        bank, outputs, other = nn.Parameter(torch.zeros(1)), run(model), run(model)
        bank.data = outputs
        other.data = run(model) + 1
        outputs.mul_(2)
        return bank, other

    assert_same(program, replays=True)
