"""Ranks exchange the rows of a sparse embedding under each asynchronous rule, on both schedules."""

import pytest

from tests.exchange import ranks
from tests.support import models
from tests.support.texts import Text, classify, schedule_as_large, texts

from .test_fast_path import RULES, assert_same_updates, assert_skip, make, send_predictions_exactly, serial, train

pytestmark = pytest.mark.distributed


def text_model(*, sparse):
    model = Text(depth=1)
    model.positions.sparse = sparse
    return model


def batches_of(rank):
    """Rank 1 uses more rows, and has one batch fewer."""
    return [texts(10 * step + rank, longest=10 + 4 * rank) for step in range(5 - rank)]


def train_on_rank(rank, size, update, options):
    schedule_as_large()
    send_predictions_exactly()
    return train(text_model(sparse=True), classify, batches_of(rank), update=update, **options)[:2]


@pytest.mark.parametrize("update", RULES)
def test_two_ranks_train_a_sparse_table_as_the_oracle_trains_a_dense_one(update):
    dense = text_model(sparse=False)
    cases = [(update, {}), (update, {"microbatches": 1}), (update, {"accumulate": 2})]
    if update == "neighbour":  # Averaging the waves includes their sparse momentum.
        cases.append((update, {"resync": 1}))
    for (_, options), results in zip(cases, ranks.run_all(train_on_rank, 2, cases), strict=True):
        (weights, schedules), (other_weights, _) = results
        if options.pop("microbatches", None):
            assert {schedule.overlap for schedule in schedules} == {"backward"}
        else:
            assert_skip(schedules)
        models.assert_same(weights, other_weights)
        assert_same_updates(dense, weights, serial(dense, classify, [batches_of(0), batches_of(1)], update, **options))


def refuse_budget(rank, size):
    with pytest.raises(ValueError, match=r"'positions' has sparse gradients, .* under a budget"):
        make(text_model(sparse=True), classify, update="neighbour", budget="1GiB")


def test_a_budget_is_refused():
    ranks.run(refuse_budget, 2)
