"""A state of a release opens without its verdicts, keeps all else, and goes on to the weights of that release."""

import copy

import pytest
import torch

from tests.support.texts import texts

from . import decisions, fast_paths
from .conftest import ARCHIVES

pytestmark = pytest.mark.usefixtures("group_of_one")

STATE_VERSIONS = {"0.2.0": 6, "0.4.0": 8, "0.5.0": 8, "0.6.0": 8, "0.7.0": 8, "0.8.0": 9}


@pytest.mark.parametrize("name", decisions.PROGRAMS)
@pytest.mark.parametrize("version", STATE_VERSIONS)
def test_a_state_drops_only_its_verdicts(version, name):
    state, _ = torch.load(ARCHIVES / f"{version}-decisions.pt")[name]
    assert state["version"] == STATE_VERSIONS[version]
    with decisions.engine_of(name) as engine:
        engine.load_state_dict(copy.deepcopy(state))
        loaded = engine.state_dict()
        assert not loaded["in_place"]["findings"]
        if budget := state["in_place"].get("budget"):
            assert loaded["in_place"]["budget"]["bytes"] == budget["bytes"]
        assert loaded["version"] == 10
        assert (loaded["num_batches"], loaded["num_steps"]) == (decisions.SAVED_AT, decisions.SAVED_AT)
        for key in ("weights", "buffers"):
            torch.testing.assert_close(loaded[key], state[key], rtol=0, atol=0)
        assert loaded["random"]["python"] == state["random"]["python"]
        assert loaded["optimizers"] == state["optimizers"]
        assert engine.step(texts(decisions.SAVED_AT, size=32)).loss > 0


@pytest.mark.parametrize("name", fast_paths.PROGRAMS)
@pytest.mark.parametrize("version", fast_paths.RELEASES)
def test_a_run_continues_on_the_fast_path_to_the_weights_of_a_release(recordings, version, name):
    state, _, expected_weights = torch.load(recordings / version / "fast-paths" / f"{name}.pt")
    history, weights = fast_paths.resume(name, state)
    assert [has_layout for _, has_layout in history] == [name.startswith("images")] * len(history)
    num_skipping = len(history) if name.startswith("skipping") else 0
    if name.startswith("reading-padding"):
        # Each of two waves pauses after two replays. Only since 0.9.0 does a state count those before it.
        num_skipping = 4 - decisions.SAVED_AT if state["version"] >= 10 else 4
    assert ["skipping" in path for path, _ in history] == [index < num_skipping for index in range(len(history))]
    torch.testing.assert_close(weights, expected_weights, rtol=1e-5, atol=1e-5)
