"""A weight that is parametrized for the length of a forward, as for LoRA on experts, does not count as written."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrize

import wavelet
from tests.support.texts import Text, assert_close, assert_plain, classify, gradients, texts


class Shifted(nn.Module):
    def __init__(self, shift):
        super().__init__()
        self.shift = [shift]

    def forward(self, weight):
        return weight + self.shift[0]


class Adapted(nn.Module):
    """With ``writes``, it leaves the sum in its frozen weight."""

    def __init__(self, *, writes=False):
        super().__init__()
        self.text, self.writes = Text(depth=1).requires_grad_(False), writes
        self.shift = nn.Parameter(0.1 * torch.randn_like(self.text.positions.weight))

    def forward(self, ids, mask):
        parametrize.register_parametrization(self.text.positions, "weight", Shifted(self.shift))
        try:
            return self.text(ids, mask)
        finally:
            parametrize.remove_parametrizations(self.text.positions, "weight", leave_parametrized=self.writes)


def test_a_parametrization_that_writes_still_runs_once_for_each_batch():
    model = Adapted(writes=True)
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, classify) as engine:
        for seed in range(2):
            engine.backward(texts(seed))
            classify(plain, texts(seed)).backward()
            assert_close(gradients(model), gradients(plain))
            torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert engine.schedule.computed == 1


@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_lora_on_experts_skips(has_checkpoints):
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")

    def loss(model, batch):
        return model(input_ids=batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"]).loss

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2, "moe_intermediate_size": 16}
    config = transformers.Qwen3MoeConfig(
        **sizes, vocab_size=200, num_hidden_layers=1, num_experts=4, num_experts_per_tok=2, use_cache=False
    )
    lora = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False)
    model = peft.get_peft_model(transformers.Qwen3MoeForCausalLM(config), lora).train()
    if has_checkpoints:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    with wavelet.Wavelet(model, None, loss) as engine:
        num_checks = []
        for _ in range(4):
            assert_plain(engine, model, loss, texts(), path="split skipping")
            num_checks.append(engine.runtime.num_checks)
    assert num_checks[-1] == num_checks[1], "the modules that each forward makes are no new program"
