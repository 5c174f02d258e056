"""Users' texts, ids and encodings come through the commands unchanged, and run nowhere."""

import csv
import decimal
import io
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.data_files import as_parquet
from wavelet._utils.text.terminal import printable, quoted
from wavelet.tools.cli.app import run

from .test_recipe import folder, train  # noqa: F401
from .test_scores import evaluate, save_classifier, write


def predict(arguments, output="out.jsonl"):
    assert run(f"predict {arguments} --output {output} --force".split()) == 0
    return Path(output).read_bytes().decode()


def column(name, predictions):
    return [json.loads(line, parse_float=lambda text: f"number {text}")[name] for line in predictions.splitlines()]


@pytest.mark.parametrize(
    ("name", "content", "ids"),
    [
        ("a.csv", 'id,text\n"A7  ",oak\n"  A7",oak\n A7 ,oak\n007,oak\n', ["A7  ", "  A7", " A7 ", "007"]),
        ("a.csv", "text, id\noak, 7\n", ["7"]),
        ("a.tsv", 'text\tid\noak\tA7 \noak\t" A7"\n', ["A7 ", " A7"]),
        ("a.jsonl", '{"doc_id": 1.1, "text": "oak"}\n{"doc_id": 1.10, "text": "oak"}', ["number 1.1", "number 1.10"]),
        (
            "a.json",
            '[{"id": 1e5, "text": "oak"}, {"id": 12345678901234567890, "text": "oak"}]',
            ["number 1e5", 12345678901234567890],
        ),
        ("a.parquet", as_parquet([{"id": decimal.Decimal("0.00000010"), "text": "oak"}]), ["number 0.00000010"]),
    ],
    ids=range(6),
)
def test_ids_come_back_as_they_were_written(name, content, ids):
    save_classifier("model", ["no", "yes"])
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    assert column("id", predict(f"model --data {name}")) == ids
    in_csv = [row["id"] for row in csv.DictReader(io.StringIO(predict(f"model --data {name}", "out.csv")))]
    assert in_csv == [str(value).removeprefix("number ") for value in ids]


def test_no_separator_begins_a_formula():
    save_classifier("model", ["+ve", "-ve"])
    texts = [f"oak{separator}{start}1+1" for separator in ",;|\t\n" for start in ("=", ' "=', "+", "-", "@")]
    write("a.csv", "text,id", ((text, text) for text in texts))
    written = predict("model --data a.csv", "out.csv")
    for separator in ",;|\t":
        cells = [cell for row in csv.reader(io.StringIO(written), delimiter=separator) for cell in row]
        assert {cell for cell in cells if cell.lstrip(' "').startswith(tuple("=+-@"))} <= {"+ve", "-ve"}
    rows = list(csv.DictReader(io.StringIO(written)))
    assert [row["text"].replace("'", "") for row in rows] == texts
    assert {row["label"] for row in rows} <= {"+ve", "-ve"}


def test_a_class_that_gets_an_apostrophe_gets_a_warning(capsys):
    save_classifier("model", ["=A1", "=B1"])
    write("a.csv", "text", [["oak"]])
    assert ",'=" in predict("model --data a.csv", "out.csv")
    assert "get an apostrophe, first '=" in capsys.readouterr().err


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_redirected_output_keeps_escape_codes(is_terminal, capsys, monkeypatch):
    save_classifier("model", ["no", "yes"])
    write("a.csv", "text", [["oak \x1b[2J\x9b elm"]])
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    assert run(["predict", "model", "--data", "a.csv"]) == 0
    assert (r"oak \x1b[2J\x9b elm" if is_terminal else "oak \x1b[2J\x9b elm") in capsys.readouterr().out


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize(
    "word", ["بی\u200cطرف", "a\u00a0b\u3000", "$(echo ran) `x` 'y' !z", "a\tb\x1b1\n\\'", "caf\udce9"]
)
def test_an_offered_word_can_be_shown_and_pasted(word):
    assert printable(quoted(word)) == quoted(word)
    pasted = subprocess.check_output(["bash", "-c", f"printf %s {quoted(word)}".encode()])
    assert pasted == word.encode(errors="surrogateescape")


def test_powershell_runs_no_part_of_an_offered_word(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    assert [quoted(word) for word in ("5 $", "a `$(b)", "”; b")] == ['"5 $"', '"a ```$(b)"', '"`”; b"']


@pytest.mark.parametrize("command", ["evaluate", "predict"])
def test_cut_texts_are_counted(command, capsys):
    save_classifier("model", ["no", "yes"])
    write("a.csv", "text,label", [["oak " * 20, "no"], ["oak", "yes"], ["elm " * 20, "yes"]])
    assert run([command, "model", "--data", "a.csv", "--max-length", "8"]) == 0
    assert "2 of 3 texts reach 8 tokens" in capsys.readouterr().err


def test_cut_validation_texts_are_counted_apart(capsys):
    write("a.csv", "text,label", [["oak", "no"], ["elm", "yes"]])
    write("b.csv", "text,label", [["oak " * 20, "no"], ["ash", "yes"]])
    train("encoder --data a.csv --validation b.csv --max-length 8 --steps 1")
    printed = capsys.readouterr().out
    assert printed.count("reach 8 tokens") == 1
    assert "1 of 2 validation texts reach 8 tokens" in printed


def test_the_process_of_predict_writes_all_rows_before_its_quick_exit():
    save_classifier("model", ["no", "yes"])
    write("a.csv", "text", [[f"oak {number}"] for number in range(40)])
    program = "import atexit, wavelet.__main__ as m; atexit.register(print, 'taken apart'); m.main()"
    printed = subprocess.check_output([sys.executable, "-c", program, "predict", "model", "--data", "a.csv"], text=True)
    assert sum("oak" in row for row in printed.splitlines()) == 40
    assert "taken apart" not in printed


@pytest.mark.parametrize("separator", ["\t", ";", " | "])
def test_predict_reads_a_labelled_text_file_as_train_did(separator, capsys):
    texts = [f"the oak {number}" for number in range(12)]
    Path("a.txt").write_text("".join(f"{text}{separator}{('no', 'yes')[n % 2]}\n" for n, text in enumerate(texts)))
    Path("new.txt").write_text("an oak, an elm\nan ash; a fir\n")
    train("encoder --data a.txt --text {1} --label {2} --plain --steps 1 --output out")
    assert column("text", predict("out --data a.txt")) == texts
    assert column("text", predict("out --data new.txt")) == ["an oak, an elm", "an ash; a fir"]

    save_classifier("model", ["no", "yes"])
    assert run(["predict", "model", "--data", "a.txt"]) == 2
    assert "Give `--text '{1}'` to leave them out, or `--text-column text`" in capsys.readouterr().err
    assert column("text", predict("model --data a.txt --text {1}")) == texts
    assert column("text", predict("model --data a.txt --text-column text")) == Path("a.txt").read_text().splitlines()


def test_a_numbered_column_is_not_cut_at_the_commas_of_some_texts(capsys):
    save_classifier("model", ["no", "yes"])
    Path("a.csv").write_text("an oak, an elm\nan ash, a fir\na yew\n")
    assert run(["predict", "model", "--data", "a.csv", "--text", "{1}"]) == 2
    assert "put double quotes around a text" in " ".join(capsys.readouterr().err.split())
    Path("a.csv").write_text('"an oak, an elm"\n"an ash, a fir"\na yew\n')
    assert column("text", predict("model --data a.csv --text {1}")) == ["an oak, an elm", "an ash, a fir", "a yew"]


def test_a_saved_run_and_its_model_remember_the_encoding(capsys):
    content = "text,label\n" + "".join(f"дуб {n},{('да', 'нет')[n % 2]}\n" for n in range(20))
    Path("a.csv").write_bytes(content.encode("cp1251"))
    Path("utf8.csv").write_bytes(content.encode())
    train("encoder --data a.csv --encoding cp1251 --steps 1 --save run")
    assert train("encoder --data a.csv --steps 2 --save run --resume auto --output out")["resumed_from"] == 1
    assert run(["train", "encoder", "--data", "a.csv", "--save", "run", "--resume", "7"]) == 2
    assert "holds no checkpoint of step 7" in capsys.readouterr().err
    for name in ("a.csv", "utf8.csv"):
        assert column("text", predict(f"out --data {name}"))[0] == "дуб 0"
        assert "is read as cp1251" in capsys.readouterr().err
        assert {score["label"] for score in evaluate(f"out --data {name}")["classes"]} <= {"да", "нет"}
