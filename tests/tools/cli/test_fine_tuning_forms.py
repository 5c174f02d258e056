"""Training on answers, pairs and scores, checked against plain transformers on the saved model."""

import json
import math
from pathlib import Path

import pytest
import torch
import transformers as hf
from torch.nn.functional import cross_entropy, mse_loss

from tests.jobs.data_files import as_parquet
from wavelet.jobs import FineTuning, JobFileError, load
from wavelet.tools.cli.app import run

from .conftest import tokenizer_of

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "user", "assistant", "yes", "no", "why", "so"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} [SEP] {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
TURNS = [("why" + " so" * (n % 3), "yes" + " no" * n) for n in range(11)]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tokenizer = tokenizer_of(WORDS, eos_token="[SEP]")
    size = {"vocab_size": len(WORDS), "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    hf.BertModel(hf.BertConfig(**size, intermediate_size=32)).save_pretrained("encoder")
    for name in ("base", "chat"):
        hf.GPT2LMHeadModel(hf.GPT2Config(**size, bos_token_id=2, eos_token_id=3)).save_pretrained(name)
    for name in ("encoder", "base", "chat"):
        tokenizer.chat_template = TEMPLATE if name == "chat" else None
        tokenizer.save_pretrained(name)


def write(rows):
    Path("a.jsonl").write_text("\n".join(map(json.dumps, rows)))


def chat(*contents):
    return {"messages": [{"role": ("user", "assistant")[n % 2], "content": each} for n, each in enumerate(contents)]}


def train(model, rows):
    write(rows)
    options = "--data a.jsonl --validation a.jsonl --steps 6 --learning-rate 0.02 --model out --json run.json"
    assert run(f"train {model} {options}".split()) == 0
    return json.loads(Path("run.json").read_text())["validation_loss"]


def answers_in(model, **settings):
    (batch,) = load(model, fine_tuning=FineTuning("a.jsonl", **settings)).loader
    return [" ".join(WORDS[label] if label >= 0 else "-" for label in row) for row in batch["labels"].tolist()]


@pytest.mark.parametrize(("model", "prompt"), [("chat --lora 2", "user {} [SEP] assistant"), ("base", "[CLS] {}")])
def test_the_loss_is_the_mean_over_the_tokens_of_the_answers(model, prompt, capsys):
    printed = train(model, [{"question": question, "answer": answer, "id": 1} for question, answer in TURNS])
    saved, losses = hf.AutoModelForCausalLM.from_pretrained("out"), []
    for question, answer in TURNS:
        before, after = ([*map(WORDS.index, text.split())] for text in (prompt.format(question), f"{answer} [SEP]"))
        logits = saved(torch.tensor([before + after])).logits[0, len(before) - 1 : -1]
        losses += cross_entropy(logits, torch.tensor(after), reduction="none").tolist()
    assert printed == pytest.approx(sum(losses) / len(losses), abs=1e-5)
    shown = capsys.readouterr().out
    for words in ("loss on the answers", "answer (--answer-column)", "ignored: id", "11 for training", "'yes [SEP]'"):
        assert words in shown


@pytest.mark.parametrize("last", ["", "{% if loop.last and m.role == 'assistant' %}so {% endif %}"])
def test_every_answer_of_a_chat_counts_even_if_the_template_marks_the_last(last):
    Path("chat/chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }} ", last + "{{ m.content }}"))
    write([chat("why", "yes", "why", "no")])
    assert answers_in("chat") == [f"- - - - yes [SEP] - - - - {'so ' * bool(last)}no [SEP]"]


def test_examples_whose_answer_is_cut_off_are_reported():
    write([chat("why " * 20, "yes"), chat("why", "no")])
    with pytest.warns(UserWarning, match="1 of 2 examples are left out"):
        assert answers_in("chat", max_length=8) == ["- - - - no [SEP]"]
    with pytest.raises(ValueError, match="raise --max-length"):
        answers_in("chat", max_length=4)


def test_a_template_may_write_a_turn_by_its_position():
    Path("chat/chat_template.jinja").write_text(
        TEMPLATE.replace("{{ m.role }}", "{{ 'so ' * (loop.index == 5) }}{{ m.role }}")
    )
    write([chat("why", "yes", "why", "no", "yes", "yes", "why", "no")])
    assert answers_in("chat") == ["- - - - yes [SEP] - - - - no [SEP] - - - - - yes [SEP] - - - - no [SEP]"]


@pytest.mark.parametrize(
    ("last", "max_length"), [("", 11), ("", 1000), ("{% if loop.last and m.role == 'assistant' %}so {% endif %}", 11)]
)
def test_a_long_chat_is_not_rendered_again_for_each_answer(last, max_length, monkeypatch):
    Path("chat/chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }} ", last + "{{ m.content }}"))
    rendered, render = [], hf.PreTrainedTokenizerBase.apply_chat_template

    def counting(tokenizer, messages, **options):
        rendered.extend(messages)
        return render(tokenizer, messages, **options)

    def num_rendered(num_answers):
        rendered.clear()
        write([chat(*["why", "yes"] * num_answers)])
        labels = ("- - - - yes [SEP] " * num_answers).split()
        assert answers_in("chat", max_length=max_length) == [" ".join(labels[:max_length])]
        return len(rendered)

    monkeypatch.setattr(hf.PreTrainedTokenizerBase, "apply_chat_template", counting)
    assert 0 < num_rendered(100) <= 12 * num_rendered(10)


def test_a_long_chat_needs_a_template():
    write([chat("why", "yes", "why", "no")])
    with pytest.raises(ValueError, match="no chat template"):
        answers_in("base")


@pytest.mark.parametrize("column", ["label", "score"])
def test_pairs_with_a_class_or_a_score(column):
    targets = [n % 2 if column == "label" else n / 4 for n in range(len(TURNS))]
    rows = [{"sentence1": a, "sentence2": b, column: target} for (a, b), target in zip(TURNS, targets, strict=True)]
    printed = train("encoder", rows)
    firsts, seconds = map(list, zip(*TURNS, strict=True))
    batch = hf.AutoTokenizer.from_pretrained("out")(firsts, seconds, padding=True, return_tensors="pt")
    logits = hf.AutoModelForSequenceClassification.from_pretrained("out")(**batch).logits
    loss = (cross_entropy if column == "label" else mse_loss)(logits.squeeze(1), torch.tensor(targets))
    assert printed == pytest.approx(loss.item(), abs=1e-5)


def test_repeated_options_all_count_and_class_names_are_saved(capsys):
    for name in "ab":
        rows = [{"text": answer, "label": n % 2, "tone": question} for n, (question, answer) in enumerate(TURNS)]
        Path(f"{name}.parquet").write_bytes(as_parquet(rows, label=["poor", "fine"]))
    sources = "--data a.parquet --data b.parquet --validation a.parquet --validation b.parquet"
    assert run(f"train encoder {sources} --ignore-column tone --drop-rows text=yes --steps 1 --model out".split()) == 0
    assert hf.AutoConfig.from_pretrained("out").id2label == {0: "poor", 1: "fine"}
    shown = capsys.readouterr().out
    for words in ("poor (10), fine (10)", "left out: 2 with text=yes", "20 for training, 20 for validation"):
        assert words in shown
    assert run(["train", "encoder", "--data", "a.parquet", "b.parquet"]) == 2
    assert "put a pattern in quotes" in capsys.readouterr().err


def test_a_template_that_drops_system_prompts_is_refused():
    write([{**chat("why", "yes"), "system": "so"}])
    assert answers_in("chat") == ["- - - - - - - yes [SEP]"]
    Path("chat/chat_template.jinja").write_text(TEMPLATE.replace("messages", "messages if m.role != 'system'"))
    with pytest.raises(ValueError, match="leaves out system prompts"):
        answers_in("chat")
    assert answers_in("chat", ignore_column=["system"]) == ["- - - - yes [SEP]"]


@pytest.fixture
def example(monkeypatch):
    """Trains an example job file for a step, and gives its loss and a batch."""

    def train(name, model, rows):
        write(rows)
        monkeypatch.setenv("DATA", "a.jsonl")
        monkeypatch.setenv("MODEL", model)
        path = str(Path(__file__).parents[3] / "examples" / f"{name}.py")
        (batch,) = load(path).loader
        assert run(["train", path, "--json", "run.json"]) == 0
        return json.loads(Path("run.json").read_text())["training_loss"], batch

    return train


def test_the_example_of_token_classification(example):
    _, batch = example("token_classification", "encoder", [{"words": ["yes so", "no"], "ner": ["O", "B"]}])
    assert batch["labels"].tolist() == [[-100, 1, -100, 0, -100]]


def test_the_example_of_several_labels(example):
    _, batch = example(
        "multi_label", "encoder", [{"text": "yes", "labels": ["b", "a"]}, {"text": "no", "labels": ["b"]}]
    )
    assert sorted(batch["labels"].tolist()) == [[0, 1], [1, 1]]


def test_the_example_of_preferences_starts_as_its_own_reference(example):
    rows = [{"prompt": question, "chosen": answer, "rejected": "so"} for question, answer in TURNS[:3]]
    loss, batch = example("preferences", "chat", rows)
    assert loss == pytest.approx(math.log(2), abs=1e-5)
    assert all(row[row >= 0].tolist() == [WORDS.index("so"), 3] for row in batch["rejected"]["labels"])


def test_the_example_of_tool_calls(example):
    rows = [chat("why", None, "so", "yes")]
    rows[0]["messages"][1]["tool_calls"] = [{"function": {"name": "no"}}]
    with pytest.raises(JobFileError, match="leaves out tool calls"):
        example("tool_calls", "chat", rows)
    calls = "{% for call in m.tool_calls or [] %}{{ call.function.name }}{% endfor %} [SEP]"
    Path("chat/chat_template.jinja").write_text(TEMPLATE.replace("[SEP]", calls))
    _, batch = example("tool_calls", "chat", rows)
    assert [WORDS[label] for label in batch["labels"][0] if label >= 0] == ["no", "[SEP]", "yes", "[SEP]"]
