"""Unedited trainers, experts and quantized layers skip without a replay. `make test-quantized` installs the last."""

import copy
import os

import pytest
import torch
import transformers

import wavelet
from tests.support.processes import started
from tests.tape import quantized_layers as layers
from wavelet.testing import as_large_model

from .models import (
    BATCH,
    SIZES,
    WORDS,
    Encoder,
    assert_close,
    assert_same,
    bert,
    gradients,
    llama,
    of_all,
    of_real,
    run,
)

TEXTS = [" ".join(f"w{3 + (5 * row + place) % 37}" for place in range(2 + row * 7 % 11)) for row in range(12)]


def tokenizer():
    import tokenizers

    vocabulary = {"[PAD]": 0, "[EOS]": 1, "[UNK]": 2, **{f"w{number}": number for number in range(3, WORDS)}}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="[PAD]", unk_token="[UNK]", eos_token="[EOS]"
    )


def trained(model, kind, config, columns, folder, **given):
    """Return how three steps with the trainer's defaults change the weights, and what it logs."""
    datasets = pytest.importorskip("datasets")
    before = copy.deepcopy(dict(model.named_parameters()))
    options = {"max_steps": 3, "per_device_train_batch_size": 4, "optim": "sgd", "learning_rate": 0.5, "use_cpu": True}
    quiet = {"report_to": [], "save_strategy": "no", "disable_tqdm": True, "logging_steps": 1}
    data = datasets.Dataset.from_dict(columns)
    trainer = kind(
        model, args=config(str(folder), **options, **quiet), train_dataset=data, processing_class=tokenizer(), **given
    )
    trainer.train()
    logged = [value for name, value in trainer.state.log_history[0].items() if name != "grad_norm"]
    return {name: weight - before[name] for name, weight in model.named_parameters()}, torch.tensor(logged)


def classify(model, folder):
    columns = {**tokenizer()(TEXTS), "labels": [0, 1] * 6}
    return trained(model, transformers.Trainer, transformers.TrainingArguments, columns, folder)


def test_the_trainer(tmp_path):
    assert_same(lambda model: classify(model, tmp_path), bert, replays=False, tolerance=1e-3)


def train_on_rank(folder, rank):
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1"
    )
    torch.distributed.init_process_group("gloo", f"file://{folder}/meet", rank=rank, world_size=2)

    def predict(model):
        columns = {**(tokens := tokenizer()(TEXTS)), "labels": tokens["input_ids"]}
        collator = transformers.DataCollatorForTokenClassification(tokenizer())
        return trained(
            model, transformers.Trainer, transformers.TrainingArguments, columns, folder, data_collator=collator
        )

    with as_large_model():
        assert_same(lambda model: classify(model, folder), bert, replays=False, tolerance=1e-3)
        assert_same(predict, llama, replays=False, tolerance=1e-3)
    assert transformers.TrainingArguments(str(folder), use_cpu=True).world_size == 2
    torch.distributed.destroy_process_group()


@pytest.mark.distributed
def test_the_trainer_on_two_ranks(tmp_path):
    with started(*[(train_on_rank, tmp_path, rank) for rank in range(2)]) as ranks:
        printed = [rank.communicate() for rank in ranks]
        assert [rank.returncode for rank in ranks] == [0, 0], printed


def test_sft_with_its_defaults(tmp_path):
    trl = pytest.importorskip("trl")

    def program(model):
        return trained(model, trl.SFTTrainer, trl.SFTConfig, {"text": TEXTS}, tmp_path)

    assert_same(program, llama, replays=False, tolerance=5e-2)  # it trains in bfloat16


def test_dpo_with_its_defaults(tmp_path):
    trl = pytest.importorskip("trl")
    columns = {"prompt": [f"{text} " for text in TEXTS], "chosen": TEXTS[::-1], "rejected": TEXTS[3:] + TEXTS[:3]}

    def program(model):
        return trained(model, trl.DPOTrainer, trl.DPOConfig, columns, tmp_path, ref_model=llama())

    assert_same(program, llama, replays=False, tolerance=5e-2)


def mixtral(**options):
    config = transformers.MixtralConfig(
        **SIZES, num_attention_heads=4, num_key_value_heads=2, num_local_experts=4, **options
    )
    return transformers.MixtralForCausalLM(config)


@pytest.mark.parametrize("implementation", ["eager", "grouped_mm"])
def test_experts_and_their_balancing_loss(implementation):
    def program(model):
        return gradients(model, model(**BATCH, output_router_logits=True).loss)

    assert assert_same(program, lambda: mixtral(experts_implementation=implementation), replays=False).computed < 0.7


@pytest.mark.parametrize("implementation", ["eager", "grouped_mm"])
@pytest.mark.parametrize("reads_padding", [False, True])
def test_experts_with_lora(implementation, reads_padding):
    import peft

    def make():
        targets = ["experts.gate_up_proj", "experts.down_proj", "gate.weight"]
        lora = peft.LoraConfig(target_modules=["q_proj"], target_parameters=targets, init_lora_weights=False)
        return peft.get_peft_model(mixtral(experts_implementation=implementation), lora)

    def program(model):
        outputs = model(**BATCH)
        return gradients(model, of_all(outputs.logits) if reads_padding else outputs.loss)

    assert (assert_same(program, make, replays=reads_padding).computed < 0.7) != reads_padding


def test_a_replay_gives_the_experts_their_earlier_weights():
    def program(model):
        logits = model(**BATCH).logits
        for weight in model.parameters():
            weight.detach().mul_(2)
        return logits

    assert_same(program, mixtral)


def test_a_hook_inside_the_experts_sees_all_tokens():
    def program(model):
        seen = []
        model.model.layers[0].mlp.experts.act_fn.register_forward_hook(lambda _, __, output: seen.append(len(output)))
        return model(**BATCH).loss, seen

    assert_same(program, mixtral)


def test_the_written_out_gelu_is_fused_unless_it_has_a_hook():
    def program(model):
        seen = []
        model.transformer.h[0].mlp.act.register_forward_hook(lambda *_: seen.append(None))
        return gradients(model, model.eval()(**BATCH).loss), len(seen)

    config = transformers.GPT2Config(vocab_size=WORDS, n_embd=32, n_layer=2, n_head=2, bos_token_id=1, eos_token_id=1)
    assert assert_same(program, lambda: transformers.GPT2LMHeadModel(config), replays=False).kernels["fused GELU"] == 1


QUANTIZED = {
    "4 bits": layers.bitsandbytes_4_bits,
    "8 bits": lambda: layers.bitsandbytes_8_bits(0.0),
    "8 bits with outliers": lambda: layers.bitsandbytes_8_bits(6.0),
    "torchao int8": layers.torchao_int8,
    "torchao nf4": layers.torchao_nf4,
}


@pytest.mark.parametrize("make_layer", QUANTIZED.values(), ids=QUANTIZED)
@pytest.mark.parametrize("loss", [of_real, of_all])
def test_quantized_layers(make_layer, loss):
    results = []
    for prepare in (lambda model: model), wavelet.optimize:
        torch.manual_seed(0)
        model = Encoder(64)
        for layer in model.layers:
            layer.merge = make_layer()
        results.append(gradients(model, loss(run(prepare(model)))))
    assert_close(*results, tolerance=1e-3)
    assert bool(wavelet.savings(model).replays) == (loss is of_all)


def test_qlora(tmp_path):
    pytest.importorskip("bitsandbytes")
    peft = pytest.importorskip("peft")
    llama(hidden_size=64, intermediate_size=128).save_pretrained(tmp_path)
    results = []
    for prepare in (lambda model: model), wavelet.optimize:
        torch.manual_seed(0)
        config = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
        )
        model = transformers.LlamaForCausalLM.from_pretrained(tmp_path, quantization_config=config, device_map="cpu")
        model = peft.prepare_model_for_kbit_training(model)
        model = prepare(
            peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear", init_lora_weights=False))
        )
        results.append(gradients(model, model.train()(**BATCH).loss))
    assert_close(*results, tolerance=1e-3)
    savings = wavelet.savings(model)
    assert not savings.replays
    assert savings.computed < 0.7
