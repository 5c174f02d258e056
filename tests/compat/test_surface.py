"""Every public name, parameter and flag of a release still exists."""

import importlib
import json
import pickle
import subprocess
import sys

import pytest

import wavelet
from wavelet import _moved

from . import surface

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def old(release):
    return json.loads((release / "surface.json").read_text())


def test_documented_names_exist(old):
    exported = [f"{package}.{name}" for package, names in old["exported"].items() for name in names]
    assert not [name for name in (*old["documented"], *exported) if not surface.exists(name)]


def test_calls_mean_the_same(old):
    for name, before in old["documented"].items():
        now = surface.parameters(name)
        for key, (position, default) in before.items():
            assert key in now, name
            assert position in (None, now[key][0]), (name, key)
            # With update=None, a loaded state or plan brings its own rule.
            assert default in (None, now[key][1]) or (key, now[key][1]) == ("update", "None"), (name, key)
        assert not [key for key, (_, default) in now.items() if key not in before and default is None], name


def test_flags_keep_their_defaults(old):
    now = surface.commands()
    for command, flags in old["commands"].items():
        for flag, default in flags.items():
            assert now[command].get(flag) in (default, "None"), (command, flag)


def test_every_alias_leads_somewhere():
    homes = [home for homes in _moved.MODULES.values() for home in homes]
    for path in (*_moved.PATHS, *_moved.MODULES, *homes):
        importlib.import_module(f"wavelet.{path}")
    assert not [name for name in _moved.NAMES if not surface.exists(f"wavelet.{name}")]


def test_documented_paths_of_moved_packages_are_the_same_modules_and_do_not_warn():
    code = """if True:
        import wavelet
        assert wavelet.schedules.Schedule is wavelet.Schedule
        from wavelet.schedules import *
        from wavelet.simulation.cluster import Link
        from wavelet.in_place.chooser import Chooser
        import wavelet.memory.plan as old, wavelet.waves.memory.plan as new
        from wavelet.replicas import face
        assert old is new and Schedule is wavelet.Schedule and face.__name__.endswith("asynchronous.user_state")
        assert (Link.__module__, Chooser.__module__) == (
            "wavelet.planning.simulation.cluster", "wavelet.engine.runner.choosing.chooser"
        )
    """
    subprocess.run([sys.executable, "-W", "error::DeprecationWarning:__main__", "-c", code], check=True)
    assert pickle.loads(b"cwavelet.memory.plan\nPlan\n.") is wavelet.Plan
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("wavelet.memory.missing")


def test_the_planning_functions_of_the_first_release_give_its_results():
    from wavelet.planning import Chain, best_interlock, exposed_seconds, least_budget, other_waits

    assert exposed_seconds([1, 2, 1], [3, 1, 2], [2, 0]) == 2
    assert other_waits([1, 2, 1], [3, 1, 2], 4, after_seconds=1) == (8, 6)
    chain = Chain.of_parts([4, 4], [1, 1])
    assert least_budget(chain, best_interlock(chain, 2, 8)) == chain.peak == 8


def test_an_old_path_gives_the_same_object_and_names_the_new_one():
    with pytest.warns(DeprecationWarning, match=r"wavelet\.engine\.common\.step"):
        from wavelet.step import Step
    assert Step is wavelet.Step
    assert wavelet.measure.profile is wavelet.profile
    with pytest.raises(ImportError):
        from wavelet.step import Missing  # noqa: F401
    assert not hasattr(wavelet.updates, "Missing")


def test_the_old_partial_sync_takes_its_old_arguments():
    from wavelet.planning import partial_sync

    with pytest.warns(FutureWarning, match="deprecated"):
        plan = partial_sync([0, 0, 0], [3, 1, 2], 2, fill=False, after_seconds=2)
    assert (plan.assignment, plan.period, plan.wait_seconds) == (((0,), (1, 2)), 2, 2)
