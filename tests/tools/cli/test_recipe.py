"""Schedules, precision, validation, adapters and resuming, checked against a plain loop and plain transformers."""

import itertools
import json
import re
import signal
from pathlib import Path

import pytest
import torch
import transformers as hf

from wavelet.jobs import FineTuning, load
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.cli.app import run

from .conftest import tokenizer_of, write_job

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "oak", "elm", "ash", "old"]
ROWS = [(f"{'old ' * (n % 4)}{tree}", tree) for n, tree in enumerate(["oak", "elm", "ash"] * 4)]
DATA = "--data a.csv --validation a.csv --batch-size 4"
TREES = [("oak", "A"), ("elm", "B")]
FINGERPRINT_IN_0_5 = "dc823cceb168be7e957f9073e97f85b424fc2dc3a226a45f6e488d31786eab84"  # of questions on those


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    size = {"vocab_size": len(WORDS), "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    encoder = hf.BertConfig(**size, intermediate_size=32)
    hf.BertModel(encoder).save_pretrained("encoder")
    hf.BertModel(encoder, add_pooling_layer=False).save_pretrained("no-pooler")
    hf.GPT2LMHeadModel(hf.GPT2Config(**size, bos_token_id=2, eos_token_id=3)).save_pretrained("decoder")
    for name in ("encoder", "no-pooler", "decoder"):
        tokenizer_of(WORDS, eos_token="[SEP]").save_pretrained(name)
    Path("a.csv").write_text("text,label\n" + "\n".join(map(",".join, ROWS)))
    write_job(Path("job.py"))


def train(arguments):
    assert run(f"train {arguments} --json run.json --force".split()) == 0
    return json.loads(Path("run.json").read_text())


def plain_loop(job, num_steps, *, accumulate=1, after_update=lambda step: None, bf16=False):
    """Yield each batch's loss."""
    for step, batch in enumerate(itertools.islice(LoaderPosition(job.loader), num_steps), 1):
        with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
            loss = job.loss(job.model, batch)
        (loss / accumulate).backward()
        if step % accumulate == 0:
            if job.clip_grad_norm:
                torch.nn.utils.clip_grad_norm_(job.model.parameters(), job.clip_grad_norm)
            job.optimizer.step()
            job.optimizer.zero_grad()
            after_update(step)
        yield loss.item()


@pytest.mark.parametrize(
    ("flags", "name", "accumulate"),
    [
        ("--lr-schedule linear --lr-warmup 2", "linear", 1),
        ("--lr-schedule cosine --lr-warmup 25% --accumulate 2", "cosine", 2),
        ("--lr-warmup 2 --plain", "constant_with_warmup", 1),
    ],
)
def test_schedules_are_those_of_transformers(flags, name, accumulate):
    job = load("job.py")
    scheduler = hf.get_scheduler(name, job.optimizer, num_warmup_steps=2, num_training_steps=12 // accumulate)
    expected = list(plain_loop(job, 12, accumulate=accumulate, after_update=lambda _: scheduler.step()))
    assert train(f"job.py --epochs 3 {flags}")["losses"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (f"encoder {DATA}", ["3", "17"]),
        (f"encoder {DATA} --accumulate 2", ["2", "25"]),
        (f"encoder {DATA} --epochs 1", []),
        (f"encoder {DATA} --steps 2", []),
        ("job.py", []),
    ],
)
def test_a_default_run_of_few_updates_advises_more_epochs(arguments, advice, capsys):
    train(arguments)
    found = re.search(r"only (\d+) updates.*--epochs (\d+) --force", "".join(capsys.readouterr()))
    assert list(found.groups() if found else ()) == advice


def test_the_advice_on_epochs_can_be_followed_beside_checkpoints(capsys):
    arguments = ["train", "encoder", *DATA.split(), "--save", "run"]
    assert run(arguments) == 0
    advice = re.search("Train it again with `(.*?)`", "".join(capsys.readouterr()))[1]
    assert run([*arguments, *advice.split()]) == 0


def test_bf16():
    expected, exact = (list(plain_loop(load("job.py"), 4, bf16=bf16)) for bf16 in (True, False))
    assert train("job.py --bf16")["losses"] == pytest.approx(expected, rel=1e-5) != exact


@pytest.mark.parametrize("flags", ["", "--plain"])
def test_fp16_scales_the_loss(flags):
    job, scaler, expected = load("job.py"), torch.amp.GradScaler("cpu"), []
    for batch in itertools.islice(LoaderPosition(job.loader), 8):
        with torch.autocast("cpu", torch.float16):
            loss = job.loss(job.model, batch)
        scaler.scale(loss).backward()
        scaler.step(job.optimizer)
        scaler.update()
        job.optimizer.zero_grad()
        expected.append(loss.item())
    assert 2**8 < scaler.get_scale() < 2**16  # it has skipped some updates, which a run without scaling would make
    assert train(f"job.py --fp16 --steps 8 {flags}")["losses"] == pytest.approx(expected, rel=1e-5)


def test_two_precisions_are_refused(refused):
    assert "give one of them" in refused("train", "job.py", "--bf16", "--fp16")


def test_validation_before_training_and_after_each_epoch_changes_nothing(capsys):
    job = load("encoder", batch_size=4, fine_tuning=FineTuning("a.csv", "a.csv", learning_rate=0.01))
    expected = [job.evaluate().loss]
    expected += [job.evaluate().loss for step, _ in enumerate(plain_loop(job, 9), 1) if step % 3 == 0]
    result = train(f"encoder {DATA} --epochs 3 --lr 0.01")
    assert [validation["step"] for validation in result["validations"]] == [0, 3, 6]
    losses = [validation["loss"] for validation in result["validations"]]
    assert [*losses, result["validation_loss"]] == pytest.approx(expected, rel=1e-4)
    assert "Validation after epoch 2: loss" in capsys.readouterr().out
    at_the_end = train(f"encoder {DATA} --epochs 3 --lr 0.01 --validate end")
    assert (at_the_end["validations"], at_the_end["losses"]) == ([], result["losses"])


def test_a_validation_between_epochs_that_raises_loses_no_steps(capsys):
    write_job(Path("job.py"), loss="mse_loss(model(batch[0]), batch[1]) if model.training else 1 / 0")
    assert run(["train", "job.py", "--epochs", "2", "--validate", "epochs", "--output", "out.pt"]) == 1
    assert "after epoch 1 has failed" in capsys.readouterr().err
    assert Path("out.pt").exists()


def test_a_signal_does_not_wait_for_a_validation(capsys):
    stopping = f"(model.training or __import__('signal').raise_signal({int(signal.SIGTERM)}) or 1)"
    write_job(Path("job.py"), loss=f"{stopping} * mse_loss(model(batch[0]), batch[1])")
    handler = signal.getsignal(signal.SIGCHLD)
    assert run(["train", "job.py", "--validate", "epochs", "--save", "run"]) == 143
    signal.signal(signal.SIGCHLD, handler)
    assert "Validation before" not in capsys.readouterr().out


def test_lora_dropout():
    model = load("encoder", fine_tuning=FineTuning("a.csv", lora=2, lora_dropout=0.0)).model
    assert model.peft_config["default"].lora_dropout == 0


def run_printed_lines(capsys, **names):
    exec(capsys.readouterr().out.rpartition("To load the result in Python:")[2], names)
    return names.get("model")


@pytest.mark.parametrize("arguments", ["encoder", "decoder", "decoder --task lm"])
def test_the_printed_lines_load_an_adapter_that_gives_the_reported_loss(arguments, capsys):
    result = train(f"{arguments} {DATA} --batch-size 12 --epochs 5 --lr 0.02 --lora 2 --adapter-only --output out")
    assert not Path("out/model.safetensors").exists()
    model = run_printed_lines(capsys)
    assert ("generated_text" if "lm" in arguments else "'label'") in capsys.readouterr().out
    texts, labels = zip(*ROWS, strict=True)
    end = "[SEP]" if "lm" in arguments else ""
    batch = hf.AutoTokenizer.from_pretrained("out")([text + end for text in texts], padding=True, return_tensors="pt")
    if end:
        targets = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
    else:
        targets = torch.tensor([list(model.config.id2label.values()).index(label) for label in labels])
    loss = model(batch.input_ids, attention_mask=batch.attention_mask, labels=targets).loss
    assert result["validation_loss"] == pytest.approx(loss.item(), abs=1e-5)


def test_the_printed_lines_load_a_whole_model(capsys):
    train(f"encoder {DATA} --steps 1 --output out")
    run_printed_lines(capsys)
    assert re.search("'label': '(oak|elm|ash)'", capsys.readouterr().out)
    result = train("job.py --output out.pt")
    job = load("job.py")
    run_printed_lines(capsys, model=job.model)
    assert job.evaluate().loss == result["validation_loss"]


@pytest.mark.parametrize(
    ("flags", "then"), [("", 0.03), ("--lr-schedule linear", 0.03), ("--update delayed --waves 1", 0.03), ("", None)]
)
def test_a_resumed_run_applies_a_new_learning_rate(flags, then):
    command = f"encoder {DATA} --steps 6 --save run --every 3 {flags}"
    train(f"{command} --lr 0.01")
    resumed = train(f"{command} --resume 3 {f'--lr {then}' if then else ''}")
    job = load("encoder", batch_size=4, fine_tuning=FineTuning("a.csv", "a.csv", learning_rate=0.01))

    def set_rate(step):
        rate = then if then and step >= 3 else 0.01
        job.optimizer.param_groups[0]["lr"] = rate * (1 - step / 6 if "linear" in flags else 1)

    assert resumed["losses"] == pytest.approx(list(plain_loop(job, 6, after_update=set_rate))[3:], rel=1e-4)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--steps 4 --lr-schedule linear", "schedule linear over 2 updates"),
        ("--steps 2", "learning-rate schedule"),
        ("--steps 2 --lr-schedule linear --text {text}.", "trained on other examples"),
        ("--steps 2 --lr-schedule linear --lora 2", "other parameters"),
    ],
)
def test_a_resumed_run_refuses_what_it_cannot_apply(flags, message, capsys):
    train(f"encoder {DATA} --steps 2 --lr-schedule linear --save run")
    assert run(f"train encoder {DATA} --save run --resume auto {flags}".split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("job.py --lr-warmup soon", "a share such as 5%"),
        ("job.py --lr-schedule linear --lr-warmup 4", "all 4 updates"),
        ("job.py --lr-schedule linear --update predicted", "default rule"),
        ("job.py --adapter-only", "give --output"),
        (f"encoder {DATA} --adapter-only --output out", "give a rank"),
        (f"encoder {DATA} --lora-dropout 0.1", "give their rank"),
        (f"encoder {DATA} --lora 2 --lora-dropout 1", "less than 1"),
        (f"encoder {DATA} --lora 2 --adapter-only --output decoder --force", "holds a whole model"),
        (f"no-pooler {DATA} --lora 2 --adapter-only --output out", "lacks bert.pooler"),
    ],
)
def test_refusals(arguments, message, capsys):
    assert run(f"train {arguments}".split()) == 2
    assert message in capsys.readouterr().err


def test_a_run_on_choices_with_doubled_letters_is_resumed(monkeypatch, capsys):
    rows = [{"question": f"old {tree}", "choices": ["A)oak", "B)elm"], "answer": key} for tree, key in 4 * TREES]
    Path("q.jsonl").write_text("\n".join(map(json.dumps, rows)))
    command = "decoder --data q.jsonl --batch-size 4 --save run"
    with monkeypatch.context() as patch:
        patch.setattr("wavelet.jobs.data.choices._without_own_keys", lambda choices: choices)
        assert FineTuning("q.jsonl").read_data().fingerprint() == FINGERPRINT_IN_0_5
        train(f"{command} --epochs 1")
    assert FineTuning("q.jsonl").read_data().fingerprint() != FINGERPRINT_IN_0_5
    assert train(f"{command} --epochs 2 --resume auto")["resumed_from"] == 2

    Path("q.jsonl").write_text("\n".join(map(json.dumps, rows[1:])))
    assert run(f"train {command} --epochs 2 --resume 2".split()) == 2
    assert "trained on other examples" in capsys.readouterr().err
