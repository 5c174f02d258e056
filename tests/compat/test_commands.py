"""The command line resumes a release's runs, reads its JSON, and still writes every key."""

import json
import shutil
from itertools import pairwise

import pytest

import wavelet
from tests.exchange import ranks
from wavelet.planning.simulation.workload import Workload
from wavelet.tools.cli.app import run

from . import job, json_keys, programs
from .conftest import RELEASES
from .json_keys import keys


def read(path):
    return json.loads(path.read_text("utf-8"))


def assert_contains(new, old):
    for key, value in old.items():
        if isinstance(value, dict):
            assert_contains(new[key], value)
        else:
            assert new[key] == value, key


@pytest.mark.parametrize(
    ("version", "name"), [(version, name) for version in RELEASES for name in programs.train_names(version)]
)
def test_a_saved_run_resumes_twice(recordings, version, name, tmp_path):
    release = recordings / version
    folder = shutil.copytree(release / "train" / name, tmp_path / "run")
    expected, losses = read(release / "train" / f"{name}.json"), []
    for steps in (11, 16):
        assert run([*programs.train_command(name, folder, steps), "--json", f"{tmp_path}/{steps}.json"]) == 0
        result = read(tmp_path / f"{steps}.json")
        assert result["update"] == expected["update"]
        losses += result["losses"]
    assert losses == pytest.approx(expected["losses"], abs=1e-5)


@pytest.mark.parametrize("command", programs.JSON_COMMANDS)
def test_no_json_key_is_gone(recordings, command, tmp_path):
    assert run([command, *programs.JSON_COMMANDS[command], "--json", f"{tmp_path}/new.json"]) == 0
    for release in recordings.iterdir():
        gone = set(keys(read(release / f"{command}.json"))) - set(keys(read(tmp_path / "new.json")))
        assert not [path for path in gone if ("schedule", "audit") not in pairwise(path)]


@pytest.mark.distributed
@pytest.mark.ci_cases("jobs", "doctor", "advise", "plan-ranks", "bench-paired", "bench-paper", "*-texts")
@pytest.mark.parametrize("command", json_keys.COMMANDS)
def test_no_key_of_a_measurement_is_gone(recordings, command, forked_workers):
    recorded = {key for file in recordings.glob("*/keys.json") for key in read(file).get(command, ())}
    assert recorded
    gone = recorded.difference(json_keys.written_by(command))
    assert {key.rpartition("/")[2] for key in gone} <= json_keys.RETIRED


def test_the_keys_of_every_released_command_are_recorded(release):
    recorded = {*programs.JSON_COMMANDS, *(arguments[0] for arguments in json_keys.COMMANDS.values())}
    assert recorded | json_keys.WITHOUT_JSON >= read(release / "surface.json")["commands"].keys()


@pytest.mark.parametrize("kind", [wavelet.Profile, wavelet.Plan])
def test_profiles_and_plans_load_whole_and_train(release, kind):
    name = kind.__name__.lower()
    fields = read(release / f"{name}.json")[name]
    loaded = kind.from_json(fields)
    assert_contains(json.loads(json.dumps(loaded.to_json())), fields)
    made, plan = job.job(), loaded if kind is wavelet.Plan else wavelet.plan(loaded, "1.5x", 2)
    with wavelet.Wavelet(made.model, made.optimizer, made.loss, plan=plan) as engine:
        losses = [float(engine.step(made.loader[0]).loss) for _ in range(30)]
        assert engine.update == plan.update
    assert losses[-1] < losses[0]


def test_a_profile_whose_schedule_has_an_audit_opens(recordings):
    written = read(recordings / "0.8.0/profile.json")["workloads"]["default"]
    assert "audit" in written["schedule"]
    loaded = json.loads(json.dumps(Workload.from_json(written).to_json()))
    del written["schedule"]["audit"]
    assert_contains(loaded, written)


def test_simulate_reads_a_profile(release):
    assert run(["simulate", programs.CLUSTER, str(release / "profile.json")]) == 0


@pytest.mark.distributed
def test_the_old_exchange_flags_train():
    flags = ["--exchange", "bmuf", "--period", "2", "--warmup", "1", "--block-momentum", "0.5", "--nesterov"]
    printed = ranks.command("train", programs.JOB, *flags)
    assert '--exchange "BMUF(period=2, warmup=1, block_momentum=0.5, nesterov=True)"' in printed
