"""`wavelet train --save`: a run that goes on gives what one that never stopped gives, bit for bit."""

import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import pytest
import torch

import wavelet as library
from tests.exchange import ranks
from tests.support.processes import started, until
from wavelet.jobs import load as load_job
from wavelet.tools.cli.app import run as run_command

from .conftest import command_line

HOW_TO_RESUME = "To continue, repeat the command with --resume auto"
JOB = """
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader
import wavelet


def job(seed=0, batch_size=8):
    model = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.Unflatten(1, (8, 1)), torch.nn.BatchNorm1d(8), torch.nn.Flatten(),
        torch.nn.Dropout(0.1), torch.nn.Linear(8, 1),
    )
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    data = [(x, x.sum(0, keepdim=True)) for x in torch.randn(40, 4)]
    loader = DataLoader(data, batch_size=batch_size, shuffle=True)
    return wavelet.Job(
        model, optimizer, lambda model, batch: mse_loss(model(batch[0]), batch[1]), loader,
        validation=DataLoader(data, batch_size=8), scheduler=torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99),
    )
"""


@pytest.fixture
def path(tmp_path):
    """A job of five batches a pass with Adam, a scheduler, BatchNorm, dropout and a shuffled DataLoader."""
    file = tmp_path / "small.py"
    file.write_text(JOB)
    return str(file)


@pytest.fixture
def here(path, tmp_path, monkeypatch, capsys):
    """Runs `train` on the job in this process; gives the exit code and what was printed on standard error."""
    monkeypatch.chdir(tmp_path)

    def train(*arguments):
        code = run_command(["train", path, *map(str, arguments)])
        return code, capsys.readouterr().err

    return train


def result(tmp_path, name):
    return json.loads((tmp_path / name).read_text())


def names(folder):
    return sorted(path.name for path in folder.iterdir() if path.name != ".lock")


@pytest.mark.ci_cases("--update neighbour --acc*", "--update synchronous*", "--budget*")
@pytest.mark.parametrize(
    "options",
    [
        ("--update", "neighbour"),
        ("--update", "synchronous", "--accumulate", "2"),
        ("--update", "delayed", "--waves", "1"),
        ("--update", "neighbour", "--accumulate", "2"),
        ("--budget", "2x"),
    ],
    ids=" ".join,
)
def test_going_on_is_bitwise_the_same(options, here, tmp_path):
    """First to batch 13 of 24, in the third pass and in an open round; in two steps; and with steps in excess."""
    assert here("--steps", 24, *options, "--json", "whole.json") == (0, "")
    save = ("--save", "run", "--every", 5, *options)
    assert here("--steps", 13, *save, "--json", "first.json") == (0, "")
    assert names(tmp_path / "run") == ["step-00000010", "step-00000013"]
    assert here("--steps", 24, *save, "--resume", "auto", "--json", "second.json") == (0, "")
    assert names(tmp_path / "run") == ["step-00000020", "step-00000024"]
    whole, first, second = (result(tmp_path, f"{name}.json") for name in ("whole", "first", "second"))
    assert first["losses"] + second["losses"] == whole["losses"]
    assert second["validation_loss"] == whole["validation_loss"]
    assert (whole["resumed_from"], first["resumed_from"], second["resumed_from"]) == (None, None, 13)
    assert second["steps"] == 11

    assert here("--steps", 24, *save, "--resume", "auto", "--json", "third.json") == (0, "")
    third = result(tmp_path, "third.json")
    assert (third["steps"], third["losses"], third["training_loss"]) == (0, [], None)
    assert third["validation_loss"] == whole["validation_loss"]
    assert names(tmp_path / "run") == ["step-00000020", "step-00000024"]


def test_passes_count_from_the_beginning(here, tmp_path):
    assert here("--epochs", 4, "--json", "whole.json")[0] == 0
    assert here("--epochs", 2, "--save", "run", "--json", "first.json")[0] == 0
    assert here("--epochs", 4, "--save", "run", "--resume", "auto", "--json", "second.json")[0] == 0
    whole, first, second = (result(tmp_path, f"{name}.json") for name in ("whole", "first", "second"))
    assert (first["steps"], second["steps"]) == (10, 10)
    assert first["losses"] + second["losses"] == whole["losses"]


def test_a_plain_model_file(here, path, tmp_path):
    """Of the run as it ends, and of a checkpoint without training."""
    assert here("--steps", 4, "--save", "run", "--model", "trained.pt")[0] == 0
    assert here("--steps", 4, "--save", "run", "--resume", "auto", "--model", "saved.pt", "--json", "out.json")[0] == 0
    trained, saved = (torch.load(tmp_path / f"{name}.pt", weights_only=True) for name in ("trained", "saved"))
    assert all(torch.equal(trained[name], saved[name]) for name in trained)
    job = load_job(path)
    job.model.load_state_dict(saved)
    assert job.evaluate().loss == result(tmp_path, "out.json")["validation_loss"]


def test_a_job_file_whose_name_is_no_text(here, path, tmp_path, monkeypatch):
    """Its results are there in the end, and it can go on."""
    name = os.fsdecode(b"sm\xffll.py")
    try:
        Path(path).rename(tmp_path / name)
    except OSError:
        pytest.skip("there are no such names here")
    run = ("train", name, "--save", "run", "--resume", "auto", "--json", "out.json", "--force")
    for steps in ("4", "8"):
        assert run_command([*run, "--steps", steps]) == 0
    assert result(tmp_path, "out.json")["job"] == name[:-3]
    assert result(tmp_path, "out.json")["resumed_from"] == 4


def test_the_number_of_waves_that_auto_chose_stays(here, tmp_path):
    assert here("--waves", "auto", "--steps", 8, "--save", "run", "--json", "first.json")[0] == 0
    save = ("--waves", "auto", "--steps", 12, "--save", "run", "--resume", "auto")
    assert here(*save, "--json", "second.json")[0] == 0
    assert result(tmp_path, "first.json")["waves"] == result(tmp_path, "second.json")["waves"]


def test_one_may_go_back(here, tmp_path):
    assert here("--steps", 12, "--save", "run", "--every", 4, "--keep", 3)[0] == 0
    assert here("--steps", 6, "--save", "run", "--resume", 4, "--keep", 3)[0] == 0
    assert names(tmp_path / "run") == [
        "step-00000004",
        "step-00000006",
        "step-00000008.abandoned",
        "step-00000012.abandoned",
    ]


def test_auto_begins_where_there_is_nothing(here, tmp_path):
    assert here("--steps", 4, "--save", "run", "--resume", "auto", "--json", "out.json") == (0, "")
    assert result(tmp_path, "out.json")["resumed_from"] is None
    assert names(tmp_path / "run") == ["step-00000004"]


def test_a_torn_checkpoint_is_named_and_left_out(here, tmp_path):
    assert here("--steps", 8, "--save", "run", "--every", 4)[0] == 0
    (tmp_path / "run" / "step-00000008" / ".metadata").unlink()
    code, printed = here("--steps", 8, "--save", "run", "--resume", "auto", "--json", "out.json")
    assert code == 0
    warning = "wavelet: run/step-00000008 is damaged: it has no .metadata. Step 4 is used instead."
    assert set(printed.splitlines()) == {warning}
    assert result(tmp_path, "out.json")["resumed_from"] == 4
    assert names(tmp_path / "run") == ["step-00000004", "step-00000008", "step-00000008.unreadable"]


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--save", "run"], "holds checkpoints (the newest of step 4): add --resume auto"),
        (["--save", "run", "--resume", "never"], "or --force to start afresh"),
        (["--save", "run", "--resume", "3"], "holds no checkpoint of step 3: there are 4"),
        (["--save", "run", "--resume", "newest"], "give auto, never or the step"),
        (["--save", "run", "--resume", "auto", "--update", "delayed"], "with update synchronous, and this run has"),
        (["--save", "run", "--resume", "auto", "--waves", "1"], "with waves 2, and this run has waves 1"),
        (["--save", "run", "--resume", "auto", "--seed", "3"], "with seed 0, and this run has seed 3"),
        (["--save", "run", "--resume", "auto", "--accumulate", "2"], "with accumulate 1, and"),
        (["--save", "run", "--resume", "auto", "--batch-size", "4"], "with samples per batch 8, and"),
        (["--save", "run", "--every", "0"], "--every"),
        (["--save", "run", "--keep", "0"], "--keep"),
        (["--save", "small.py"], "small.py is a file: give a folder"),
        (["--save", "small.py/run"], "the folder cannot be written (Not a directory)"),
        (["--every", "3", "--keep", "2"], "--every and --keep belong to --save"),
        (["--resume", "auto"], "--resume belongs to --save"),
        (["--save", "run", "--plain"], "does not support --save"),
    ],
)
def test_refusals(arguments, sentence, here, tmp_path):
    assert here("--steps", 4, "--save", "run")[0] == 0
    code, printed = here("--steps", 8, *arguments)
    assert code == 2
    assert sentence in printed
    assert len(printed.splitlines()) == 1
    assert names(tmp_path / "run") == ["step-00000004"]


def test_a_checkpoint_of_another_job_or_model_is_refused(here, path, tmp_path):
    assert here("--steps", 4, "--save", "run")[0] == 0
    (tmp_path / "small.py").write_text(JOB.replace("scheduler=", 'name="other", scheduler='))
    code, printed = here("--steps", 8, "--save", "run", "--resume", "auto")
    assert (code, "with job small, and this run has job other" in printed) == (2, True), printed
    (tmp_path / "small.py").write_text(JOB.replace("4, 8)", "4, 9)").replace("1d(8)", "1d(9)").replace("(8, ", "(9, "))
    code, printed = here("--steps", 8, "--save", "run", "--resume", "auto")
    assert (code, "other parameters" in printed) == (2, True), printed
    (tmp_path / "small.py").write_text(JOB.replace("optim.Adam", "optim.SGD"))
    code, printed = here("--steps", 8, "--save", "run", "--resume", "auto")
    assert (code, "with optimizer Adam, and this run has optimizer SGD" in printed) == (2, True), printed


def test_force_starts_afresh(here, tmp_path):
    assert here("--steps", 8, "--save", "run", "--every", 4)[0] == 0
    assert here("--steps", 3, "--save", "run", "--force", "--json", "out.json")[0] == 0
    assert names(tmp_path / "run") == ["step-00000003"]
    assert result(tmp_path, "out.json")["resumed_from"] is None


def test_a_disk_that_is_full(here, tmp_path, monkeypatch):
    from tests.checkpoints.folders import refuse_writing

    assert here("--steps", 4, "--save", "run")[0] == 0
    with monkeypatch.context() as patch:
        refuse_writing(patch)
        code, printed = here("--steps", 8, "--save", "run", "--resume", "auto")
    assert code == 1
    assert "step 8 was not saved in run (No space left on device)" in printed.splitlines()[-1]
    assert names(tmp_path / "run") == ["step-00000004"]


def test_where_none_can_be_read_nothing_begins(here, tmp_path):
    assert here("--steps", 4, "--save", "run")[0] == 0
    (tmp_path / "run" / "step-00000004" / ".metadata").write_bytes(b"")
    for options in ((), ("--resume", "auto"), ("--resume", "4")):
        code, printed = here("--steps", 3, "--save", "run", *options)
        assert (code, len(printed.splitlines()), "is damaged" in printed) == (2, 1, True), printed
    assert names(tmp_path / "run") == ["step-00000004"]
    assert here("--steps", 3, "--save", "run", "--force") == (0, "")
    assert names(tmp_path / "run") == ["step-00000003"]


def test_weights_that_cannot_be_read(here, tmp_path):
    """The values can, and the run goes on from the checkpoint before."""
    assert here("--steps", 8, "--save", "run", "--every", 4)[0] == 0
    file = tmp_path / "run" / "step-00000008" / "__0_0.distcp"
    data = bytearray(file.read_bytes())
    data[200] ^= 1  # in the first tensor, a weight
    file.write_bytes(data)
    code, printed = here("--steps", 8, "--save", "run", "--resume", "auto", "--json", "out.json")
    assert (code, "Loading step 4 instead" in printed) == (0, True), printed
    assert result(tmp_path, "out.json")["resumed_from"] == 4


UNEVEN = JOB.replace("for x in torch.randn(40, 4)", 'for x in torch.randn(24 if os.environ["RANK"] == "1" else 40, 4)')


@pytest.mark.distributed
def test_ranks_with_loaders_of_other_lengths(tmp_path, monkeypatch):
    """Five and three batches a pass: all save together as long as all have batches, and behind the last of all."""
    (tmp_path / "uneven.py").write_text("import os\n" + UNEVEN)

    monkeypatch.chdir(tmp_path)

    def train(*arguments):
        ranks.command("train", "uneven.py", "--save", "run", "--every", 3, "--keep", 9, *arguments)

    train("--epochs", "2", "--json", "whole.json")
    assert names(tmp_path / "run") == [f"step-{step:08d}" for step in (3, 6, 10)]
    train("--epochs", "3", "--resume", "auto", "--json", "longer.json")
    assert names(tmp_path / "run") == [f"step-{step:08d}" for step in (3, 6, 10, 12, 15)]
    train("--epochs", "2", "--resume", "3", "--json", "again.json")
    abandoned = [f"step-{step:08d}.abandoned" for step in (6, 10, 12, 15)]
    assert names(tmp_path / "run") == sorted([*(f"step-{step:08d}" for step in (3, 6, 10)), *abandoned])
    whole, longer, again = (result(tmp_path, f"{name}.json") for name in ("whole", "longer", "again"))
    assert (longer["resumed_from"], longer["steps"]) == (10, 5)
    assert again["losses"] == whole["losses"][3:]
    assert again["validation_loss"] == whole["validation_loss"]


def saving(path, *arguments):
    """Trains without an end, with a checkpoint after each batch."""
    return started((command_line, "train", path, "--steps", "100000000", "--save", "run", "--every", "1", *arguments))


def wait_for_checkpoints(folder, *processes, above=0):
    """Until there is one of a step above; gives its step."""

    def newest():
        return max((int(path.name[5:]) for path in folder.glob("step-*")), default=0)

    until(lambda: newest() > above, *processes)
    return newest()


@pytest.mark.skipif(sys.platform == "win32", reason="signals")
@pytest.mark.parametrize("seed", range(2))
def test_interrupted_at_a_random_moment(seed, path, tmp_path, monkeypatch):
    """Ctrl-C, most likely while a checkpoint is being written: what is there is whole, and nothing else is."""
    monkeypatch.chdir(tmp_path)
    with saving(path) as (process,):
        wait_for_checkpoints(tmp_path / "run", process)
        time.sleep(random.Random(seed).random() * 0.1)
        process.send_signal(signal.SIGINT)
        printed, _ = process.communicate()
        assert process.returncode == 130
    reached = library.Checkpoints(tmp_path / "run").latest()
    assert printed.decode().endswith(f"wavelet: interrupted: step {reached} is saved in run. {HOW_TO_RESUME}\n")
    left = names(tmp_path / "run")
    assert left
    assert all(name.startswith("step-") for name in left)
    checkpoints = library.Checkpoints(tmp_path / "run")
    for name in left:
        assert checkpoints.load(int(name[5:])).values["run"]["job"] == "small"


@pytest.mark.skipif(sys.platform == "win32", reason="signals")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")  # which only pytest shows
@pytest.mark.parametrize(("number", "cause"), [(signal.SIGTERM, "ended by SIGTERM"), (signal.SIGINT, "interrupted")])
def test_terminated_and_resumed(number, cause, path, here, tmp_path, monkeypatch):
    """As a scheduler or a terminal does it: to the loader's workers too. The batch that was under way is saved."""
    Path(path).write_text(JOB.replace("shuffle=True", "shuffle=True, num_workers=1"))
    monkeypatch.chdir(tmp_path)
    arguments = ("train", path, "--save", "run", "--epochs", "1000", "--every", "3")
    with started((in_a_session_of_its_own, *arguments)) as (process,):
        wait_for_checkpoints(tmp_path / "run", process)
        os.killpg(process.pid, number)
        printed, _ = process.communicate()
    reached = library.Checkpoints(tmp_path / "run").latest()
    sentence = f"wavelet: {cause}: step {reached} is saved in run. {HOW_TO_RESUME}"
    assert (process.returncode, printed.decode().splitlines()[-1]) == (128 + number, sentence)
    assert b"Traceback" not in printed
    epochs = ("--epochs", reached // 5 + 1)
    assert here(*epochs, "--save", "run", "--resume", "auto", "--json", "resumed.json") == (0, "")
    assert here(*epochs, "--json", "whole.json") == (0, "")
    resumed, whole = result(tmp_path, "resumed.json"), result(tmp_path, "whole.json")
    assert resumed["resumed_from"] == reached
    assert resumed["losses"] == whole["losses"][reached:]


SIGNALLED_DATA = """
import signal


class Signalled(list):
    def __getitem__(self, index):
        assert torch.utils.data.get_worker_info()
        signal.raise_signal({number})
        return super().__getitem__(index)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems spawn their workers")
@pytest.mark.parametrize("name", ["SIGINT", "SIGHUP"])
def test_workers_have_the_jobs_classes_and_outlive_the_terminals_signals(name, path, wavelet, tmp_path):
    """The main process decides when the run ends, since other ranks may still need this one's next batch."""
    assert wavelet("train", path, "--epochs", 2, "--json", "alone.json").returncode == 0
    loader = "DataLoader(Signalled(data), num_workers=1, worker_init_fn=lambda _: None,"
    Path(path).write_text(JOB.replace("DataLoader(data,", loader, 1) + SIGNALLED_DATA.format(number=f"signal.{name}"))
    done = wavelet("train", path, "--epochs", 2, "--save", "run", "--json", "workers.json")
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert "Warning" not in done.stderr
    assert result(tmp_path, "workers.json")["losses"] == result(tmp_path, "alone.json")["losses"]


def in_a_session_of_its_own(*arguments):
    os.setsid()
    command_line(*arguments)


@pytest.mark.distributed
def test_terminated_ranks(path, tmp_path, monkeypatch):
    """One is told, and all end behind the same batch."""
    monkeypatch.chdir(tmp_path)
    with ranks.commanded("train", path, "--save", "run", "--steps", 100_000_000, "--every", 3) as processes:
        wait_for_checkpoints(tmp_path / "run", *processes)
        processes[1].send_signal(signal.SIGTERM)
        printed = "".join(process.communicate()[0].decode() for process in processes)
    reached = library.Checkpoints(tmp_path / "run").latest()
    assert f"wavelet: ended by SIGTERM: step {reached} is saved in run. {HOW_TO_RESUME}\n" in printed


CTRL_C_IN_THE_SECOND_EPOCH = """
import itertools, os, signal

calls = itertools.count(1)


def mse_loss(outputs, targets):
    if next(calls) == 7:
        os.killpg(os.getpid(), signal.SIGINT)
    return torch.nn.functional.mse_loss(outputs, targets)
"""


@pytest.mark.distributed
@pytest.mark.skipif(sys.platform != "linux", reason="other systems spawn their workers")
def test_ranks_with_workers_save_at_ctrl_c(path, tmp_path, monkeypatch):
    """A terminal signals every process. Each rank still needs its workers until both have reached the same step."""
    monkeypatch.chdir(tmp_path)
    with_workers = JOB.replace("DataLoader(data,", "DataLoader(data, num_workers=1,", 1)
    Path(path).write_text(with_workers + CTRL_C_IN_THE_SECOND_EPOCH)
    endless = "--steps", 100_000_000, "--every", 3
    with ranks.commanded("train", path, "--save", "run", *endless, function=in_a_session_of_its_own) as processes:
        printed = "".join(process.communicate()[0].decode() for process in processes)
    reached = library.Checkpoints(tmp_path / "run").latest()
    assert f"wavelet: interrupted: step {reached} is saved in run. {HOW_TO_RESUME}\n" in printed
    assert "Traceback" not in printed


@pytest.mark.skipif(sys.platform == "win32", reason="signals")
def test_killed_and_resumed(path, tmp_path, wavelet, monkeypatch):
    """kill -9 twice, whatever the process is doing; the one that ends has the result of one that lived."""
    monkeypatch.chdir(tmp_path)
    reached = 0
    for _ in range(2):
        with saving(path, "--resume", "auto") as (process,):  # leaving it is the kill
            reached = wait_for_checkpoints(tmp_path / "run", process, above=reached + 3)
    newest = library.Checkpoints(tmp_path / "run").latest()
    assert newest >= reached
    end = ("--steps", newest + 10)
    done = wavelet("train", path, "--save", "run", *end, "--resume", "auto", "--json", "killed.json")
    assert done.returncode == 0, done.stderr
    assert wavelet("train", path, *end, "--json", "whole.json").returncode == 0
    killed, whole = result(tmp_path, "killed.json"), result(tmp_path, "whole.json")
    assert killed["losses"] == whole["losses"][killed["resumed_from"] :]
    assert killed["validation_loss"] == whole["validation_loss"]
