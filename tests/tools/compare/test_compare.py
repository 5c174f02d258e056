"""`wavelet compare` on real scripts, and its verdict on given records."""

import json
import re
import subprocess
import sys
import time
from multiprocessing.shared_memory import SharedMemory
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn

from wavelet.tools.compare.command import compare
from wavelet.tools.compare.first_update import FirstUpdate
from wavelet.tools.compare.record import Record
from wavelet.tools.compare.runs import ProbedRun, run_both
from wavelet.tools.compare.verdict import describe, judge

SCRIPT = """
import atexit, os, pathlib, subprocess, sys
import numpy
import torch
import torch.distributed as dist
from torch import nn

way = sys.argv[1]
if way == "child":
    sys.exit(subprocess.run([sys.executable, __file__, "loop"]).returncode)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
if way == "unseeded":
    torch.seed()
if way.endswith("lock"):
    import filelock
    lock = filelock.FileLock("lock")
    try:
        lock.acquire(blocking=False)
    except filelock.Timeout:
        assert way == "awaited lock"
        pathlib.Path("blocked").touch()
        lock.acquire()
if way == "workers":
    import psutil
    worker = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    with open("workers", "a") as file:
        print(worker.pid, file=file)
if way == "little memory":
    import wavelet.devices.available_memory as memory
    free = 0 if pathlib.Path("first").exists() else 2**60
    memory.available_bytes = lambda _: free
    pathlib.Path("first").touch()
if way == "shared memory":
    from multiprocessing.shared_memory import SharedMemory
    memory = SharedMemory(create=True, size=1)
    print("shared memory:", memory.name)
if way == "broken":
    import wavelet.tape.lazy.tokens as tokens
    pack = tokens.RealTokens.pack
    tokens.RealTokens.pack = lambda *args, **kwargs: pack(*args, **kwargs) * 1.1


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(50, 256, padding_idx=0)
        self.layers = nn.Sequential(nn.Linear(256, 512), nn.GELU(), nn.Dropout(0.3), nn.Linear(512, 256))

    def forward(self, input_ids, attention_mask):
        return self.layers(self.words(input_ids))[attention_mask.bool()].square().mean()


model = nn.parallel.DistributedDataParallel(Model()) if dist.is_initialized() else Model()
optimizer = torch.optim.AdamW(model.parameters())
generator = numpy.random.default_rng()
atexit.register(pathlib.Path("at-exit").touch)


def closure():
    mask = torch.arange(32) < torch.randint(2, 16, (16, 1))
    optimizer.zero_grad()
    model(torch.randint(1, 50, mask.shape) * mask, attention_mask=mask.long()).mul(generator.random()).backward()


try:
    for step in range({"short": 5, "tiny": 2}.get(way, 1000)):
        if way == "workers":
            others = [int(pid) for pid in pathlib.Path("workers").read_text().split() if int(pid) != worker.pid]
            with open("steps", "a") as file:
                print(step, *(psutil.Process(pid).status() for pid in others if psutil.pid_exists(pid)), file=file)
        assert way != f"fails at {step}"
        if way == "new optimizers":
            optimizer = torch.optim.AdamW(model.parameters())
        if way == "phases" and step < 3:
            optimizer = torch.optim.AdamW((model.layers if step == 2 else model.words).parameters())
        if way == "closure":
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()
finally:
    pathlib.Path("finally").touch()
"""


def compared(folder, way, *flags, launcher=()):
    (folder / "train.py").write_text(SCRIPT, encoding="utf-8")
    options = ["--updates", "6", "--json", "result.json", *flags]
    command = [sys.executable, *launcher, "-m", "wavelet", "compare", *options, "train.py", way]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    path = folder / "result.json"
    return process, json.loads(path.read_text(encoding="utf-8")) if path.exists() else None


@pytest.mark.parametrize("way", ["loop", "closure", "new optimizers", "phases"])
def test_a_script_with_dropout_and_without_a_seed_has_the_same_gradient_and_never_saves(tmp_path, way):
    process, result = compared(tmp_path, way)
    assert process.returncode == 0, process.stderr
    assert process.stderr.startswith("wavelet compare: the script runs twice")
    assert "of the plain loop's multiplications" in process.stderr
    assert "fast dropout" in process.stderr
    assert (result["updates"], result["gradient"]["not_compared"]) == (6, None)
    assert result["gradient"]["difference"] < 1e-5
    assert "First gradient: equal up to rounding" in process.stdout
    assert sorted(path.name for path in tmp_path.iterdir()) == ["result.json", "train.py"]


def runs_in(folder, monkeypatch, way, room=0):
    monkeypatch.chdir(folder)
    monkeypatch.setitem(run_both.__globals__, "_ROOM_FOR_SECOND_RUN", room)
    (folder / "train.py").write_text(SCRIPT, encoding="utf-8")
    return run_both(["train.py", way], [], 6)


def steps_in(folder):
    return [line.split() for line in (folder / "steps").read_text(encoding="utf-8").splitlines()]


def test_the_runs_take_turns_and_the_workers_of_the_waiting_one_stand_still(tmp_path, monkeypatch):
    assert all(run.has_taken_turns for run in runs_in(tmp_path, monkeypatch, "workers"))
    steps = steps_in(tmp_path)
    assert [int(number) for number, *_ in steps] == [0, 1, 0, 1, 2, 2, 3, 3, 4, 4, 5, 5]
    assert [status for _, status in steps[2:-1]] == ["stopped"] * 9


def test_without_room_for_both_one_run_follows_the_other(tmp_path, monkeypatch):
    assert not any(run.has_taken_turns for run in runs_in(tmp_path, monkeypatch, "workers", room=2**40))
    assert [int(number) for number, *_ in steps_in(tmp_path)] == [*range(6)] * 2


def test_the_second_run_takes_turns_although_it_has_used_up_the_room(tmp_path, monkeypatch):
    assert all(run.has_taken_turns for run in runs_in(tmp_path, monkeypatch, "little memory", room=2))


def test_a_script_that_cannot_run_twice_at_once_runs_alone(tmp_path):
    process, result = compared(tmp_path, "lock")
    assert (process.returncode, result["updates"], result["gradient"]["differs"]) == (0, 6, False), process.stderr
    assert "one run after the other" in process.stdout


def test_a_run_that_waits_for_the_others_lock_starts_again(tmp_path, monkeypatch):
    clock = SimpleNamespace(sleep=time.sleep, monotonic=lambda: 1e6 * (tmp_path / "blocked").exists())
    monkeypatch.setitem(run_both.__globals__, "time", clock)
    _, ours = runs_in(tmp_path, monkeypatch, "awaited lock")
    assert (len(ours.record.seconds), ours.has_taken_turns, (tmp_path / "blocked").exists()) == (6, False, True)


def test_the_scripts_own_error_is_not_blamed_on_wavelet(tmp_path):
    process, result = compared(tmp_path, "fails at 3")
    assert (process.returncode, result) == (1, None)
    assert "the script has failed under python" in process.stderr


def test_a_killed_run_leaves_no_shared_memory(tmp_path):
    process, _ = compared(tmp_path, "shared memory")
    names = re.findall(r"shared memory: (\S+)", process.stderr)
    assert (len(names), "leaked shared" in process.stderr) == (2, False)
    for name in names:
        with pytest.raises(FileNotFoundError):
            SharedMemory(name)


def test_a_command_that_has_the_launcher_already_is_refused(monkeypatch, capsys):
    run = run_of([1] * 4, has_launcher=True)
    monkeypatch.setitem(compare.__globals__, "run_both", lambda *_: (run, run))
    assert compare([__file__]) == 1
    assert "both runs have had Wavelet" in capsys.readouterr().err


def test_a_broken_rule_fails_the_command(tmp_path):
    process, result = compared(tmp_path, "broken")
    assert (process.returncode, result["gradient"]["differs"]) == (1, True)
    assert "DIFFERENT" in process.stdout


def test_a_script_that_seeds_itself_anew_is_not_blamed_on_wavelet(tmp_path):
    process, result = compared(tmp_path, "unseeded")
    assert process.returncode == 0
    assert "different weights" in result["gradient"]["not_compared"]


def test_a_script_that_trains_in_a_process_without_the_launcher_is_refused(tmp_path):
    process, result = compared(tmp_path, "child")
    assert (process.returncode, result) == (1, None)
    assert "neither run has had Wavelet" in process.stderr


def test_a_script_with_fewer_updates_ends_by_itself(tmp_path):
    process, result = compared(tmp_path, "short")
    assert (process.returncode, result["updates"], result["gradient"]["differs"]) == (0, 5, False)


def test_a_script_with_too_few_updates_is_refused(tmp_path):
    process, result = compared(tmp_path, "tiny")
    assert (process.returncode, result) == (1, None)
    assert "under python, the script has ended after 2 " in process.stderr


@pytest.mark.distributed
def test_under_torchrun_with_the_waves(tmp_path):
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
    process, result = compared(tmp_path, "loop", "--waves", launcher=torchrun)
    assert process.returncode == 0, process.stderr
    assert process.stdout.count("First gradient: equal") == 1
    assert (result["flags"], result["in_turns"]) == (["--waves"], False)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["result.json", "train.py"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["--updates", "2"], "at least 4"), (["--json", __file__], "add --force"), (["--update", "newest"], "newest")],
)
def test_a_mistake_is_named_before_the_script_runs(arguments, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        compare([*arguments, __file__])
    assert message in capsys.readouterr().err


def run_of(seconds, gradient=(3.0, 4.0), **fields):
    return ProbedRun(Record(seconds=seconds, peak_bytes=2**20, **fields), numpy.array(gradient))


def test_the_start_up_cost_is_repaid_by_the_steady_gain():
    verdict = judge(run_of([2, 1, 1, 1, 9, 1]), run_of([6.5, 0.5, 0.5, 0.5, 0.5, 9]), changes_update=False)
    assert (verdict.speed, verdict.start_up_seconds, verdict.steps_to_repay) == (2, 5, 10)
    assert "Start-up cost: 5.0 s, repaid after 10 steps" in describe(verdict)
    assert judge(run_of([1] * 4), run_of([2, 1, 1, 1]), changes_update=False).steps_to_repay is None
    noisy = judge(run_of([1] * 7), run_of([2, 1, 0.8, 1.2, 0.9, 1.1, 0.9]), changes_update=False)
    assert (noisy.speed > 1.1, noisy.steps_to_repay) == (True, None)


def test_the_speed_is_that_of_the_same_updates_whatever_the_machine_does_meanwhile():
    verdict = judge(run_of([1, 1, 2, 4, 9]), run_of([1, 1, 1, 4, 3]), changes_update=False)
    assert "Speed: 2.00 times that under python (1.50 to 2.50 in half of the steps)" in describe(verdict)


@pytest.mark.parametrize(
    ("found", "rounding", "differs"),
    [((3, 4.1), "float32", True), ((3, 4.1), "16 bits", False), ((3, numpy.nan), "16 bits", True)],
)
def test_the_tolerance_follows_the_arithmetic(found, rounding, differs):
    verdict = judge(run_of([1] * 4, rounding=rounding), run_of([1] * 4, found), changes_update=False)
    assert verdict.gradient.differs == differs


def test_other_batches_and_another_update_are_not_compared():
    plain, ours = run_of([1] * 4), run_of([1] * 4, (0, 1), inputs=1)
    assert "different batches" in judge(plain, ours, changes_update=False).gradient.not_compared
    assert "its own gradient" in judge(plain, ours, changes_update=True).gradient.not_compared


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2, 4, 4))

    def forward(self, x):
        return x @ self.weight


@pytest.mark.parametrize(("make", "rounding"), [(Experts, "float32"), (lambda: nn.Conv1d(4, 4, 1), "convolutions")])
def test_only_a_convolution_gets_its_loose_tolerance(make, rounding, tmp_path):
    model, record = make(), Record()
    update = FirstUpdate(record, tmp_path / "gradient.npy")
    model(torch.ones(2, 4, 4)).sum().backward()
    update.before_step(torch.optim.SGD(model.parameters()), has_closure=False, saves=False)
    assert record.rounding == rounding
