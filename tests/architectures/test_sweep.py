"""The sweep over the architectures of transformers tells a right gradient from a wrong one."""

import pytest

pytest.importorskip("transformers", minversion="5.27")

from tests.emulated_cuda.worker import on_cuda

from . import programs
from .cases import find_case
from .examining import examine, outcome_of
from .tasks import tasks_of


def test_an_architecture_skips_and_splits():
    *_, record = examine("albert")
    assert record["outcome"] == "skips"
    assert record["detail"].endswith("splits")


def test_another_gradient_is_reported(monkeypatch):
    case = find_case("albert", tasks_of("albert"), {})
    next(iter(case.wanted[0].gradients.values())).add_(1)
    monkeypatch.setattr("tests.architectures.examining.is_only_rounding", lambda _: False)
    assert outcome_of(case)["outcome"] == "WRONG"


@pytest.mark.parametrize("name", ["bart", "clip", "qwen2", "t5"])
@on_cuda
def test_an_architecture_keeps_its_stored_outcome_with_programs(name):
    *_, record = programs.examine(name)
    assert record["outcome"] == programs.stored_outcomes()[name], record
