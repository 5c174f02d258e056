"""Every public name, parameter and flag of a release still exists."""

import importlib
import json

import pytest

import wavelet

from . import surface

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def old(release):
    return json.loads((release / "surface.json").read_text())


def test_documented_names_exist(old):
    exported = [f"{package}.{name}" for package in ("wavelet", "wavelet.exchange") for name in old["exported"][package]]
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


def test_every_module_and_export_of_the_last_release_imports(recordings):
    old = json.loads((recordings / "cfec9d5/surface.json").read_text())
    for name in old["modules"]:
        module = importlib.import_module(name)
        assert not [each for each in old["exported"].get(name, ()) if not hasattr(module, each)], name


def test_an_old_path_gives_the_same_object_and_names_the_new_one():
    with pytest.warns(DeprecationWarning, match=r"wavelet\.training\.step"):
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
