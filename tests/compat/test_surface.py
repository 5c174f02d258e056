"""Every public name, parameter and flag of a release still exists, unless the manual says what has become of it."""

import json
from pathlib import Path

import pytest

from . import surface

RETIRED = {
    "wavelet.Schedule.audit",
    "wavelet.decisions",
    "wavelet.engine.runner.choosing",
    "wavelet.engine.runner.features",
    "wavelet.engine.synchronous.chooser",
    "wavelet.engine.synchronous.choosing",
    "wavelet.engine.synchronous.features",
    "wavelet.engine.updates",
    "wavelet.in_place",
    "wavelet.memory",
    "wavelet.planning.Chain",
    "wavelet.planning.Interlock",
    "wavelet.planning.OtherWaits",
    "wavelet.planning.PartialSyncPlan",
    "wavelet.planning.best_interlock",
    "wavelet.planning.exposed_seconds",
    "wavelet.planning.least_budget",
    "wavelet.planning.other_waits",
    "wavelet.planning.seconds_per_batch",
    "wavelet.planning.simulate",
    "wavelet.planning.worst_state",
    "wavelet.replicas",
    "wavelet.schedules",
    "wavelet.simulation",
    "wavelet.step",
    "wavelet.updates",
    "wavelet.waves.refusal",
    "wavelet.waves.schedules.Audit",
    "wavelet.waves.schedules.split_backward",
    "wavelet.waves.stored",
    "wavelet.waves.wave",
}
"""The names that are gone, each with all that it held."""
CHANGED_DEFAULTS = {"update": "None", "audit": "None"}
"""With ``update=None``, a loaded state or plan brings its own rule."""


def is_retired(name):
    return any(f"{name}.".startswith(f"{retired}.") for retired in RETIRED)


def without_audit(parameters):
    """Return the fields of an earlier `Schedule` without ``audit``, so that the later ones move up."""
    gap, _ = parameters["audit"]
    return {key: (place - (place > gap), default) for key, (place, default) in parameters.items() if key != "audit"}


@pytest.fixture
def old(release):
    return json.loads((release / "surface.json").read_text())


def test_documented_names_exist(old):
    exported = [f"{package}.{name}" for package, names in old["exported"].items() for name in names]
    assert not [name for name in (*old["documented"], *exported) if not (is_retired(name) or surface.exists(name))]


def test_the_manual_lists_each_retired_name():
    page = (Path(__file__).parents[2] / "docs/upgrading.md").read_text("utf-8")
    assert not [name for name in RETIRED if surface.exists(name) or f"`{name}`" not in page]


def test_calls_mean_the_same(old):
    for name, before in old["documented"].items():
        if is_retired(name):
            continue
        now = surface.parameters(name)
        kept = without_audit(before) if name.endswith(".Schedule") and "audit" in before else before
        for key, (position, default) in kept.items():
            assert key in now, name
            assert position in (None, now[key][0]), (name, key)
            assert default in (None, now[key][1]) or (key, now[key][1]) in CHANGED_DEFAULTS.items(), (name, key)
        assert not [key for key, (_, default) in now.items() if key not in before and default is None], name


def test_flags_keep_their_defaults(old):
    now = surface.commands()
    for command, flags in old["commands"].items():
        for flag, default in flags.items():
            assert now[command].get(flag) in (default, "None"), (command, flag)
