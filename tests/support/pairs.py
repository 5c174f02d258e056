"""Cases in which each two values of two parameters meet, where all of all would be too many."""

import itertools

import pytest


def pairwise(**choices):
    """`pytest.mark.parametrize` for what the names say; the values of the first name change the slowest."""
    places = [range(len(values)) for values in choices.values()]
    cases = list(itertools.product(*places))
    missing = set().union(*map(_pairs, cases))
    taken = []
    while missing:
        taken.append(max(cases, key=lambda case: len(_pairs(case) & missing)))
        missing -= _pairs(taken[-1])
    values = [[of[place] for of, place in zip(choices.values(), case, strict=True)] for case in sorted(taken)]
    return pytest.mark.parametrize(tuple(choices), values)


def _pairs(case):
    return set(itertools.combinations(enumerate(case), 2))
