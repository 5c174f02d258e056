"""What the options for a Hugging Face model leave in the job and in its saved result."""

from dataclasses import replace

import pytest
import transformers as hf

from wavelet.jobs import FineTuning, load
from wavelet.tools.cli.app import run

from .test_pretrained_models import folder, train  # noqa: F401


def test_the_length_of_a_run_is_not_the_limit_of_its_model(capsys):
    train("encoder --max-length 8", "a.csv")
    loading = capsys.readouterr().out.partition("in Python:\n")[2]
    tokenizer = hf.AutoTokenizer.from_pretrained("out")
    assert (tokenizer.model_max_length, len(tokenizer("very " * 600, truncation=True).input_ids)) == (512, 512)
    exec(loading.replace("A text", "very " * 600), {})
    assert "'label'" in capsys.readouterr().out


def test_the_adapters_get_their_alpha_and_targets_and_the_optimizer_its_decay():
    settings = FineTuning("a.csv", lora=2, lora_alpha=6, lora_target=["key", "intermediate.dense"], weight_decay=0.3)
    job = load("encoder", fine_tuning=settings)
    adapted = {name: module for name, module in job.model.named_modules() if hasattr(module, "lora_A")}
    assert [name.partition("layer.0.")[2] for name in adapted] == ["attention.self.key", "intermediate.dense"]
    assert {module.scaling["default"] for module in adapted.values()} == {3}
    assert job.optimizer.param_groups[0]["weight_decay"] == 0.3
    with pytest.raises(ValueError, match=r"--lora-target kye names no layer: .* query, key, value"):
        load("encoder", fine_tuning=replace(settings, lora_target=["query", "kye"]))


def test_a_resumed_run_takes_another_weight_decay():
    def norm_after(decay):
        assert run(f"train encoder --data a.csv --steps 1 --save run-{decay}".split()) == 0
        options = f"--steps 2 --save run-{decay} --resume auto --weight-decay {decay} --output out-{decay}"
        assert run(f"train encoder --data a.csv {options}".split()) == 0
        return hf.AutoModel.from_pretrained(f"out-{decay}").embeddings.LayerNorm.weight.norm().item()

    assert norm_after(2000) == pytest.approx(norm_after(0) * (1 - 2000 * 5e-5), rel=1e-3)


def test_a_folder_of_adapters_is_refused_as_a_start(capsys):
    train("decoder --lora 2 --adapter-only", "a.txt")
    assert run(["train", "out", "--data", "a.txt"]) == 2
    assert "holds only LoRA adapters" in capsys.readouterr().err
