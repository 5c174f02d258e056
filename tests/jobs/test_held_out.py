"""Which examples a run holds out, and which rows count as trained."""

import random

import pytest

from wavelet.jobs import reading_record
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.held_out import split_indexes
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import FineTuning, TrainingData


def texts(*numbers):
    return Examples([f"text {number}" for number in numbers], None)


@pytest.mark.parametrize("groups_copies", [False, True])
def test_distinct_examples_are_split_as_in_the_releases(groups_copies):
    shuffled = list(range(137))
    random.Random(0).shuffle(shuffled)
    assert split_indexes(texts(*range(137)), groups_copies=groups_copies) == (shuffled[:13], shuffled[13:])


COPIES = [number % 50 for number in range(200)]
NAMES = list(map(str, range(200)))


@pytest.mark.parametrize(
    "examples",
    [
        texts(*COPIES),
        Examples(list(map(str, COPIES)), NAMES),
        Examples(["the same"] * 200, NAMES, pairs=list(map(str, COPIES))),
        Examples(NAMES, NAMES, checksums=COPIES),
    ],
    ids=["texts", "other-labels", "pairs", "images"],
)
def test_copies_stay_on_one_side(examples):
    held_out, training = split_indexes(examples, groups_copies=True)
    assert sorted(held_out + training) == list(range(200))
    assert len(held_out) == 20
    assert not {COPIES[index] for index in held_out} & {COPIES[index] for index in training}


def test_a_row_with_more_copies_than_a_tenth_is_trained_on():
    held_out, _ = split_indexes(texts(*[0] * 150, *range(1, 51)), groups_copies=True)
    assert len(held_out) == 20
    assert min(held_out) >= 150


def test_an_example_that_is_lost_moves_no_other():
    examples = texts(*range(100))
    whole = split_indexes(examples, groups_copies=True)
    lost = {whole[0][0], whole[1][0]}
    assert split_indexes(examples, set(range(100)) - lost, groups_copies=True) == (whole[0][1:], whole[1][1:])


@pytest.mark.parametrize(("num_copies", "overlaps"), [(10, False), (11, True)])
@pytest.mark.parametrize("trained", [0, 1, 2])
def test_the_overlap_counts_rows(trained, num_copies, overlaps):
    record = ReadingRecord.of(TrainingData(texts(trained), None), FineTuning())
    assert record.overlaps(texts(*[trained] * num_copies, *range(100, 200 - num_copies))) == overlaps


@pytest.mark.parametrize(("first", "overlaps"), [(1960, False), (1700, True)])
def test_the_overlap_with_a_large_training_set_is_estimated(monkeypatch, first, overlaps):
    monkeypatch.setattr(reading_record, "_NUM_CHECKSUMS", 400)
    record = ReadingRecord.of(TrainingData(texts(*range(2000)), None), FineTuning())
    assert record.overlaps(texts(*range(first, first + 1000))) == overlaps
