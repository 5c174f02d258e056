"""A tensor-parallel model on two ranks, against the plain loop on the whole model."""

from contextlib import ExitStack

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import wavelet
from tests.support.texts import Text, assert_close, gradients, next_token, path_of, texts
from wavelet.exchange import AllReduce, Alone
from wavelet.integrations.gradient import ToolGradient
from wavelet.testing import as_large_model

from . import ranks


def parallel_text(mesh):
    """Its embeddings and norms stay plain tensors."""
    plan = {
        "layers.*.attention": ColwiseParallel(output_layouts=Replicate()),
        "layers.*.out": RowwiseParallel(input_layouts=Replicate()),
    }
    return parallelize_module(Text(), mesh, plan)


def whole(tensors):
    return [tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in tensors]


def assert_plain_gradient(mesh):
    model, plain = parallel_text(mesh), Text()
    with wavelet.Wavelet(model, None, next_token) as engine:
        for seed in range(2):
            step, wanted = engine.backward(texts(seed)), next_token(plain, texts(seed))
            wanted.backward()
            assert_close(whole(parameter.grad for parameter in model.parameters()), gradients(plain))
            assert step.loss == pytest.approx(wanted.item())
            assert path_of(engine.schedule) == "whole" and "tensor-parallel" in engine.schedule.reason
            model.zero_grad()


def assert_plain_weights_after_resuming(mesh, folder):
    plain, options = Text(), {"lr": 0.1, "momentum": 0.9}
    plain_optimizer = torch.optim.SGD(plain.parameters(), **options)
    for seed in range(2):
        next_token(plain, texts(seed)).backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 0.1)
        plain_optimizer.step()
        plain_optimizer.zero_grad()

        model = parallel_text(mesh)
        optimizer = torch.optim.SGD(model.parameters(), **options)
        engine = wavelet.Wavelet(model, optimizer, next_token, clip_grad_norm=0.1)
        with wavelet.Checkpoints(folder) as checkpoints, engine:
            if seed:
                checkpoints.load(engine=engine)
            engine.step(texts(seed))
            checkpoints.save(seed, engine=engine)
        assert_close(whole(model.parameters()), list(plain.parameters()))


def assert_alone_takes_a_budget_a_scaler_and_a_state_of_dtensors(mesh):
    """As in earlier releases, which needed ``Alone()`` and saved the optimizer's state as it was."""
    plain, model = Text(), parallel_text(mesh)
    plain_optimizer, optimizer = (torch.optim.SGD(net.parameters(), 0.1, momentum=0.9) for net in (plain, model))
    wavelet.Wavelet(model, optimizer, next_token, exchange=Alone(), grad_scaler=torch.amp.GradScaler("cpu")).close()
    with wavelet.Wavelet(model, optimizer, next_token, exchange=Alone(), budget="1GiB") as engine:
        for seed in range(2):
            engine.step(texts(seed))
            engine.load_state_dict({**engine.state_dict(), "optimizers": [optimizer.state_dict()]})
            next_token(plain, texts(seed)).backward()
            plain_optimizer.step()
            plain_optimizer.zero_grad()
    assert_close(whole(model.parameters()), list(plain.parameters()))


def assert_refusals(mesh):
    model = parallel_text(mesh)
    remedies = {
        "leave exchange out": {"exchange": AllReduce()},
        "leave update= out": {"update": "delayed"},
        "autocast=torch.bfloat16": {"grad_scaler": torch.amp.GradScaler("cpu")},
        "smaller batches with accumulate=": {"budget": "1GiB"},
    }
    for remedy, options in remedies.items():
        with pytest.raises(ValueError, match=f"tensor-parallel.*{remedy}"):
            wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, **options)
    with pytest.raises(ValueError, match="the trainer's own tensor parallelism"):
        ToolGradient(model, None, {}, ExitStack())

    own_rank = init_device_mesh("cpu", (2, 1), mesh_dim_names=("data", "tensor"))["tensor"]
    with pytest.raises(ValueError, match=r"over 1 of 2 ranks.*fully_shard.*Alone\(\)"):
        wavelet.Wavelet(parallel_text(own_rank), None, next_token)
    wavelet.Wavelet(parallel_text(own_rank), None, next_token, exchange=Alone()).close()


def assert_plain_shards_are_kept(mesh):
    """Transformers marks a model in this way, also where its shards are no DTensors."""
    model = nn.Linear(2, 2)
    model._tp_size, model._device_mesh = mesh.size(), mesh
    nn.init.constant_(model.weight, mesh.get_rank())
    wavelet.Wavelet(model, None, next_token).close()
    assert model.weight.eq(mesh.get_rank()).all()


def train(rank, size, folder):
    mesh = init_device_mesh("cpu", (size,))
    with as_large_model():
        assert_plain_gradient(mesh)
        assert_plain_weights_after_resuming(mesh, folder)
        assert_alone_takes_a_budget_a_scaler_and_a_state_of_dtensors(mesh)
        assert_refusals(mesh)
        assert_plain_shards_are_kept(mesh)
    return rank


@pytest.mark.distributed
def test_a_tensor_parallel_model_trains_as_the_plain_loop_or_is_refused(tmp_path):
    assert ranks.run(train, 2, tmp_path) == [0, 1]
