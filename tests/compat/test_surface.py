"""Every public name, parameter and flag of a release still exists."""

import json

import pytest

from . import surface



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
