"""What a release saved opens whole under the same program, and continues as it did in that release."""

import warnings
from dataclasses import replace
from itertools import product

import pytest
import torch

import wavelet
from tests.exchange import ranks

from . import programs
from .conftest import RELEASES

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
one_rank = pytest.mark.parametrize(
    ("version", "name"),
    [(version, name) for version in RELEASES for name in programs.names(programs.ONE_RANK, version)],
)


def assert_continues(folder, loaded, continued, rank=0):
    saved, last = torch.load(folder / f"expected-{rank}.pt")
    torch.testing.assert_close(loaded, saved, rtol=0, atol=0, msg=lambda text: f"{folder.name}, loaded: {text}")
    torch.testing.assert_close(continued, last, rtol=1e-5, atol=1e-5, msg=lambda text: f"{folder.name}: {text}")


def resume(rank, size, program, folder):
    if program.batch_norm:  # ranks do not inherit the filter of this module
        warnings.filterwarnings("ignore", ".*BatchNorm takes its statistics from")
    with wavelet.Checkpoints(folder / "run") as checkpoints, programs.running(program, 1, rank) as (parts, train):
        step, values, _ = checkpoints.load(**parts)
        assert (step, values) == (program.saved_at, {"note": "kept"})
        return train(0), train(programs.MORE_STEPS)


@one_rank
def test_a_checkpoint_continues(recordings, version, name):
    folder = recordings / version / "one-rank" / name
    assert_continues(folder, *resume(0, 1, programs.ONE_RANK[name], folder))


@one_rank
def test_a_state_dict_continues_and_survives_another_save(recordings, version, name):
    folder = recordings / version / "one-rank" / name
    states, seen = torch.load(folder / "state.pt"), []
    for steps in (4, programs.MORE_STEPS - 4):
        with programs.running(programs.ONE_RANK[name], seed=steps) as (parts, train):
            for key, part in parts.items():
                part.load_state_dict(states[key])
            seen += [train(0), train(steps)]
            states = {key: part.state_dict() for key, part in parts.items()}
    assert_continues(folder, seen[0], seen[-1])


@pytest.mark.ci_cases("0.1.0.early-None", "0.2.0-*", "0.4.0-*", "0.5.0-*", "0.6.0-neighbour", "0.[789].0-None")
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("version", "rule"),
    [*product(RELEASES, ["synchronous", None]), *product(programs.since("0.5.0"), programs.ASYNCHRONOUS_RULES)],
)
def test_checkpoints_of_two_ranks_continue(recordings, version, rule):
    release = recordings / version
    names = programs.names(programs.TWO_RANKS, release.name)
    cases = [(programs.TWO_RANKS[name], release / "two-ranks" / name) for name in names]
    cases = [(program, folder) for program, folder in cases if program.options.get("update") == rule]
    for (_, folder), results in zip(cases, ranks.run_all(resume, 2, cases), strict=True):
        for rank, result in enumerate(results):
            assert_continues(folder, *result, rank)


def finish_update(rank, size, folder):
    program = programs.TWO_RANKS[folder.name]
    program = program if size > 1 else replace(program, exchange=())
    with wavelet.Checkpoints(folder / "run") as checkpoints, programs.running(program, 1, rank) as (parts, _):
        engine = parts["engine"]
        checkpoints.load(engine=engine)
        assert engine.state_dict()["position"]
        engine.flush()
        return engine.state_dict()["weights"]


@pytest.mark.distributed
def test_one_rank_finishes_the_update_that_two_have_begun(recordings):
    name = "all-reduce-synchronous-accumulate-2"
    versions = [version for version in RELEASES if name in programs.names(programs.TWO_RANKS, version)]
    cases = [(recordings / version / "two-ranks" / name,) for version in versions]
    for case, (wanted, _) in zip(cases, ranks.run_all(finish_update, 2, cases), strict=True):
        torch.testing.assert_close(finish_update(0, 1, *case), wanted)
