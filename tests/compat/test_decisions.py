"""The verdicts that a release has stored as texts lead to the same decisions, and no stored text decides anything."""

import copy
from pathlib import Path

import pytest
import torch

from wavelet._utils._torch.processor import Processor
from wavelet._utils.formats.engine_state import upgrade_engine_state
from wavelet.optimizations.ledger import NEEDS_SKIPPED
from wavelet.optimizations.microbatches.leaks import READS_PADDING

from . import decisions, fast_paths, programs

pytestmark = pytest.mark.usefixtures("group_of_one")

STATE_VERSIONS = {"0.4.0": 8, "0.5.0": 8, "0.6.0": 8, "0.7.0": 8, "0.8.0": 9}


@pytest.fixture(scope="module")
def recorded():
    return torch.load(Path(__file__).with_name("releases") / "0.2.0-decisions.pt")


@pytest.mark.parametrize("name", decisions.PROGRAMS)
def test_a_run_continues_with_the_schedules_and_checks_of_the_release(recorded, name):
    state, expected = copy.deepcopy(recorded[name])
    assert state["version"] == 6
    # The release has given this refusal the same words as the one against trimming.
    history = [(line.replace(NEEDS_SKIPPED, READS_PADDING), checks) for line, checks in decisions.resume(name, state)]
    for (line, checks), (of_release, its_checks) in zip(history, expected, strict=True):
        assert checks == its_checks
        if name == "budget" and int(line.split()[0]) < int(of_release.split()[0]):  # a microbatch takes less memory now
            assert line.partition("computed")[2] == of_release.partition("computed")[2]
        else:
            assert line == of_release


def take_for_the_recording_processor(monkeypatch, state):
    """A state names its processor since version 9, and on any other the engine would decide anew."""
    if state["version"] >= 9:
        signature = state["in_place"]["processor"]
        monkeypatch.setattr(Processor, "signature", lambda _: signature)


@pytest.mark.parametrize("name", decisions.PROGRAMS)
@pytest.mark.parametrize("version", STATE_VERSIONS)
def test_a_run_continues_from_the_verdicts_and_audits_of_a_release(version, name, monkeypatch):
    state, expected = torch.load(Path(__file__).with_name("releases") / f"{version}-decisions.pt")[name]
    assert state["version"] == STATE_VERSIONS[version]
    take_for_the_recording_processor(monkeypatch, state)
    assert decisions.resume(name, state) == expected


@pytest.mark.parametrize("name", fast_paths.PROGRAMS)
@pytest.mark.parametrize("version", fast_paths.RELEASES)
def test_a_run_continues_on_the_fast_path_of_a_release(recordings, version, name, monkeypatch):
    if version == "0.6.0":  # it tries idle kernels again only after 64 batches, and an earlier try adds an audit
        monkeypatch.setattr("wavelet.optimizations.skipping.verdict.next_look", lambda tried_at: tried_at + 64)
    state, expected_history, expected_weights = torch.load(recordings / version / "fast-paths" / f"{name}.pt")
    take_for_the_recording_processor(monkeypatch, state)
    history, weights = fast_paths.resume(name, state)
    assert history == expected_history
    for path, has_layout, _ in history:
        assert ("skipping" in path, has_layout) == (name.startswith("skipping"), name.startswith("images"))
    torch.testing.assert_close(weights, expected_weights, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", fast_paths.PROGRAMS)
@pytest.mark.parametrize("version", programs.since("0.8.0"))
def test_a_run_reaches_the_weights_of_a_release_on_another_processor(recordings, version, name, monkeypatch):
    monkeypatch.setattr(Processor, "signature", lambda _: "another processor")
    state, _, expected_weights = torch.load(recordings / version / "fast-paths" / f"{name}.pt")
    _, weights = fast_paths.resume(name, state)
    torch.testing.assert_close(weights, expected_weights, rtol=1e-5, atol=1e-5)


def reworded(value):
    if isinstance(value, dict):
        return {key: "reworded" if key == "text" else reworded(item) for key, item in value.items()}
    return type(value)(map(reworded, value)) if type(value) in (list, tuple) else value


@pytest.mark.parametrize("name", ["coupled", "reading padding", "nothing to gain"])
def test_a_stored_text_may_be_reworded(recorded, name):
    state, expected = copy.deepcopy(recorded[name])
    state = upgrade_engine_state(state)
    state["in_place"] = reworded(state["in_place"])
    history = decisions.resume(name, state)
    assert any("reworded" in schedule for schedule, _ in history)
    without_reasons = [[(line.partition(":")[0], checks) for line, checks in side] for side in (history, expected)]
    assert without_reasons[0] == without_reasons[1]
