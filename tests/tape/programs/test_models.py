"""Real architectures get programs, and keep the plain loop's gradient."""

from unittest import mock

import pytest
import torch
import transformers

import wavelet
from tests.emulated_cuda.worker import on_each_gpu

from .pairs import CUDA, DENSE, PACKED, Pair, batch_of, model_of, own_loss, with_programs


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@pytest.mark.parametrize(
    "family", ["bert", "llama", "modernbert", "gemma3_text", "gpt2", "roberta", "distilbert", "qwen3"]
)
@pytest.mark.ci_cases("*bert-*", "*llama-*", "*gemma3_text-*", "*gpt2-bf16")
@on_each_gpu
def test_blocks_run_packed_from_graphs(family, precision):
    pair = Pair(model_of(family), precision)
    for seed in 0, 1, 0, 2:
        pair.step(batch_of(family, seed))
        pair.update()  # a cast of the weights that a graph had kept would now be stale
    pair.assert_only(PACKED, 8)
    assert pair.savings.computed < 0.8


@pytest.mark.parametrize(("family", "cause"), [("mpnet", "a bias for its positions"), ("mixtral", "the block")])
@on_each_gpu
def test_other_blocks_are_right_and_say_why(family, cause):
    pair = Pair(model_of(family))
    with mock.patch("wavelet.tape.programs.stacks.Stack.has_repeated", return_value=False):
        for seed in 0, 1:
            pair.step(batch_of(family, seed, width=20 + seed))
    assert not pair.savings.programs
    assert all(cause in found for found in pair.savings.without_programs), pair.savings
    assert pair.savings.without_programs.total() == 4


@pytest.mark.parametrize("family", ["mpnet", "deberta-v2", "gemma2"])
@on_each_gpu
def test_attention_with_a_bias_or_a_cap_gets_dense_graphs(family):
    pair = Pair(model_of(family, dropout=0.2, lora=True))
    for seed in 0, 1:
        pair.step(batch_of(family, seed))
    pair.assert_only(DENSE, 4)


@on_each_gpu
def test_hidden_states_that_were_asked_for_do_not_end_the_programs():
    def with_hidden_states(model, batch):
        outputs = model(**batch, output_hidden_states=True)
        return outputs.loss + (outputs.hidden_states[1] * batch["attention_mask"][..., None]).square().mean()

    pair = Pair(model_of("bert"))
    pair.step(batch_of("bert", 0), with_hidden_states)
    pair.step(batch_of("bert", 0))
    pair.assert_only(PACKED, 4)


@pytest.mark.parametrize("precision", ["float32", "bf16"])
@on_each_gpu
def test_lora_with_left_padding_and_a_smaller_last_batch(precision):
    pair = Pair(model_of("llama", lora=True), precision)
    for seed, size in (0, 6), (1, 6), (2, 3):
        pair.step(batch_of("llama", seed, size=size, side="left"))
    pair.assert_only(PACKED, 6)


@on_each_gpu
def test_blocks_that_fill_a_cache():
    pair = Pair(model_of("llama", use_cache=True), "bf16")
    for seed in 0, 1, 0:
        pair.step(batch_of("llama", seed))
    pair.assert_only(PACKED, 6)
    with with_programs(), pair.autocast():
        outputs = pair.optimized(**batch_of("llama", 0))
    cache = next(value for value in outputs.values() if isinstance(value, transformers.Cache))
    with pytest.raises(wavelet.LazyTensorError, match="gradient of a cache"):
        torch.autograd.grad(outputs.loss, cache.layers[0].keys)


@pytest.mark.parametrize("reentrant", [False, True])
@on_each_gpu
def test_checkpointed_blocks(reentrant):
    model = model_of("llama", lora=True)
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    model.enable_input_require_grads()
    pair = Pair(model)
    for seed in 0, 1, 0:
        pair.step(batch_of("llama", seed))
    if not reentrant:
        pair.assert_only(PACKED, 6)


@on_each_gpu
def test_evaluation_between_steps():
    pair = Pair(model_of("bert", dropout=0.0), "bf16")

    def evaluate(model, mode):
        with mode(), pair.autocast():
            return model.eval()(**batch_of("bert", 3)).logits.float()

    for mode in torch.no_grad, torch.inference_mode:
        pair.step(batch_of("bert", 0), lambda model, batch: own_loss(model.train(), batch))
        pair.compare(lambda model, mode=mode: evaluate(model, mode))
    pair.assert_only(PACKED, 8)


@on_each_gpu
def test_a_scaler_with_accumulation():
    pair = Pair(model_of("bert"), "fp16")

    def accumulate(model):
        scaler, losses = torch.amp.GradScaler(init_scale=256), []
        for seed in 0, 0, 1:
            with pair.autocast():
                losses.append(own_loss(model, batch_of("bert", seed)))
            scaler.scale(losses[-1]).backward()
        return losses

    pair.compare(accumulate)
    pair.assert_only(PACKED, 6)


@pytest.mark.parametrize("kind", ["resnet", "vit"])
@on_each_gpu
def test_images_get_dense_graphs(kind):
    torch.manual_seed(0)
    if kind == "resnet":
        config = transformers.ResNetConfig(embedding_size=16, hidden_sizes=[16, 32], depths=[2, 2], layer_type="basic")
    else:
        sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
        config = transformers.ViTConfig(**sizes, image_size=32, patch_size=8, hidden_dropout_prob=0.2)
    pair = Pair(transformers.AutoModelForImageClassification.from_config(config).to(CUDA).train())
    with torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
        for seed in range(3):
            images = torch.randn(4, 3, 32, 32, generator=torch.Generator().manual_seed(seed))
            pair.step({"pixel_values": images.to(CUDA), "labels": torch.tensor([0, 1, 1, 0]).to(CUDA)})
    pair.assert_only(DENSE, 6)
    for ours, theirs in zip(pair.optimized.buffers(), pair.plain.buffers(), strict=True):
        torch.testing.assert_close(ours.cpu(), theirs.cpu(), rtol=1e-3, atol=1e-5)
