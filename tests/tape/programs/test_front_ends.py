"""Programs through the launcher, the trainers, DDP and the engine."""

import copy
import tempfile
from contextlib import contextmanager, nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import transformers

import wavelet
from tests.emulated_cuda.worker import on_cuda, on_each_gpu
from wavelet.devices import move

from .pairs import PACKED, Pair, assert_close, batch_of, gradient_of, model_of, own_loss, with_programs


def assert_same_training(model, train, *, tolerance=2e-3):
    """Compare how ``train(model)`` changes the weights, with and without the launcher's patch."""
    changes = []
    for is_patched in False, True:
        trained = copy.deepcopy(model)
        with wavelet.patch(skip=True) if is_patched else nullcontext() as patch, with_programs():
            train(trained)
            assert not is_patched or "CUDA graphs" in patch.last_schedule.rewritten, patch.last_schedule
        pairs = zip(trained.named_parameters(), model.parameters(), strict=True)
        changes.append({name: new.detach().cpu() - old.detach().cpu() for (name, new), old in pairs})
    assert_close(changes[1], changes[0], tolerance)


@on_each_gpu
def test_an_own_loop_gets_programs_and_the_fused_adam():
    optimizers = []

    def train(model):
        optimizers.append(optimizer := torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3))
        for seed in range(3):
            outputs = model(**batch_of("llama", seed))
            outputs.loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    with mock.patch.object(torch, "_fused_adamw_", side_effect=torch._fused_adamw_) as kernel:
        assert_same_training(model_of("llama"), train)
    assert kernel.call_count == 3
    theirs, ours = (optimizer.state_dict() for optimizer in optimizers)
    assert ours["param_groups"] == theirs["param_groups"]
    assert {(state["step"].device.type, state["step"].item()) for state in ours["state"].values()} == {("cpu", 3)}


@on_cuda
def test_without_the_switch_a_gpu_is_left_to_torch_and_the_summary_names_it():
    model = model_of("bert")
    with wavelet.patch() as patch, with_programs():
        own_loss(model, batch_of("bert", 0))
        assert "wavelet run --skip" in patch.last_schedule.reason


@pytest.mark.parametrize("checkpoints", [False, True])
@on_each_gpu
def test_the_trainer_with_lora(checkpoints):
    def train(model):
        with tempfile.TemporaryDirectory() as folder:
            arguments = transformers.TrainingArguments(
                folder, per_device_train_batch_size=1, gradient_accumulation_steps=2, max_steps=2, optim="sgd",
                learning_rate=1.0, save_strategy="no", report_to=[], remove_unused_columns=False, disable_tqdm=True,
                dataloader_pin_memory=False, gradient_checkpointing=checkpoints,
            )  # fmt: skip
            batches = [move(batch_of("llama", seed), torch.device("cpu")) for seed in range(4)]
            transformers.Trainer(model, arguments, lambda some: some[0], batches).train()

    assert_same_training(model_of("llama", lora=True), train)


@on_cuda
def test_the_sft_trainer_with_its_defaults():
    import datasets
    import trl

    from tests.tape.test_libraries import tokenizer

    def train(model):
        with tempfile.TemporaryDirectory() as folder:
            arguments = trl.SFTConfig(
                folder, per_device_train_batch_size=6, max_steps=2, optim="sgd", learning_rate=1.0, save_strategy="no",
                report_to=[], disable_tqdm=True, dataloader_pin_memory=False,
            )  # fmt: skip
            texts = [{"input_ids": list(range(3, 6 + 2 * number))} for number in range(12)]
            trl.SFTTrainer(model, arguments, None, datasets.Dataset.from_list(texts), None, tokenizer()).train()

    kernels_of_cpu = {"_use_triton": lambda _: False, "_MM_OUT_DTYPE_DEVICES": ()}  # the GPU's are not emulated
    with mock.patch.multiple("trl.kernels.chunked_logprob", **kernels_of_cpu):
        assert_same_training(model_of("llama", lora=True), train, tolerance=6e-2)


@contextmanager
def group_of_one():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True, "bucket_cap_mb": 0.001}], ids=str)
@on_each_gpu
def test_ddp_gets_each_blocks_gradients_during_the_backward(options):
    pair, order = Pair(model_of("llama")), []
    with group_of_one():
        wrappers = {model: torch.nn.parallel.DistributedDataParallel(model, **options) for model in pair.models}
        layers = pair.optimized.model.layers
        layers[1].mlp.up_proj.weight.register_post_accumulate_grad_hook(lambda _: order.append("gradient"))
        replay = torch.cuda.CUDAGraph.replay
        with mock.patch.object(torch.cuda.CUDAGraph, "replay", lambda graph: order.append("graph") or replay(graph)):
            for seed in 0, 1, 0:
                pair.step(batch_of("llama", seed), lambda model, batch: own_loss(wrappers[model], batch))
    assert order == ["graph", "graph", "graph", "gradient", "graph"] * 3
    pair.assert_only(PACKED, 6)


@pytest.mark.parametrize("options", [{}, {"microbatches": 2}, {"budget": "1GiB"}], ids=str)
@on_each_gpu
def test_the_engine(options):
    plain, batch = model_of("bert"), batch_of("bert", 0, size=12)
    model = copy.deepcopy(plain)
    own_loss(plain, batch).backward()
    with with_programs(), wavelet.Wavelet(model, None, own_loss, skip=True, **options) as engine:
        for _ in range(2):
            model.zero_grad()
            engine.backward(batch)
            assert_close(gradient_of(model), gradient_of(plain), 2e-4)
    assert ("CUDA graphs" in engine.schedule.rewritten) == ("budget" not in options), engine.schedule
