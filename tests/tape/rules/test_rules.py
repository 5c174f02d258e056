"""Each entry of the rulebook answers generated calls, and behaves as torch does in all of them."""

import pytest
import torch
from torch import Tensor

from wavelet.tape.lazy.parts import Marked
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import RULES
from wavelet.tape.rules import elementwise, indexing, products

from .comparison import compare
from .subjects import all_subjects

MIN_CASES, MAX_CASES = 25, 500
"""An operator gets further cases until all of its entries have answered one."""
MAX_CASES_OF_FAULT = 300
ONLY_ON_GPU = {"attend_texts"}
"""`tests/tape/test_gpu.py` generates the calls of these rules."""
SUBJECTS = {subject.name: subject for subject in all_subjects()}


def check(subject):
    assert subject.generate is not None, f"{subject.name} needs a generator in calls.py or libraries.py"
    unanswered = subject.entries - ONLY_ON_GPU
    for seed in range(MAX_CASES):
        unanswered -= compare(subject, seed)
        if seed + 1 >= MIN_CASES and not unanswered:
            return
    raise AssertionError(f"no generated call of {subject.name} was answered by {sorted(unanswered)}")


@pytest.mark.parametrize("name", SUBJECTS)
def test_an_operator_behaves_as_in_torch_and_each_of_its_rules_answers(name):
    check(SUBJECTS[name])


def test_each_rule_of_each_operator_belongs_to_a_subject():
    assert len(SUBJECTS) == len(all_subjects())
    tested = {id(subject.rules) for subject in SUBJECTS.values()}
    assert [operator for operator, rules in RULES.items() if id(rules) not in tested] == []


def test_a_rule_that_never_answers_fails(monkeypatch):
    def unsure(call, input):
        return None

    monkeypatch.setitem(RULES, torch.neg, [unsure, *RULES[torch.neg]])
    with pytest.raises(AssertionError, match=r"answered by \['unsure'\]"):
        check(SUBJECTS["torch.neg"])


def test_an_operator_without_a_generator_fails(monkeypatch):
    monkeypatch.setitem(RULES, torch.digamma, RULES[torch.neg])
    (subject,) = [subject for subject in all_subjects() if subject.key is torch.digamma]
    with pytest.raises(AssertionError, match="needs a generator"):
        check(subject)


def _without_marks(values, unknown, *args, **options):
    return Marked(values, None, *args, **options)


@pytest.mark.parametrize(
    ("name", "owner", "attribute", "fault", "symptom"),
    [
        ("Tensor.bmm", products, "Marked", _without_marks, "known entries|other padding"),
        ("Tensor.mul", elementwise, "has_final_zeros", lambda factor: isinstance(factor, Tensor), "derivative"),
        ("Tensor.add", elementwise, "_strides", lambda *_: CONTIGUOUS, "contiguous strides"),
        ("Tensor.transpose", OperatorCall, "may_alias", lambda call, base: None, "write|requires_grad"),
        ("Tensor.gather", indexing, "_is_valid_index", lambda *_: True, "torch raises"),
    ],
    ids=["a made-up value", "a lost gradient", "wrong strides", "a lost alias", "a lost error"],
)
def test_the_comparison_finds(name, owner, attribute, fault, symptom, monkeypatch):
    monkeypatch.setattr(owner, attribute, fault)
    with pytest.raises(AssertionError, match=symptom):
        for seed in range(MAX_CASES_OF_FAULT):
            compare(SUBJECTS[name], seed)
