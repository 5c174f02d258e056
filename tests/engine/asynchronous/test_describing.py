"""The schedule says when an update cannot run beside the next batch."""

import pytest

from tests.exchange import ranks
from tests.support.texts import Text, classify, schedule_as_large, texts

from .test_fast_path import assert_skip, train


def schedule_on_rank(rank, size, has_hook):
    schedule_as_large()
    after_update = (lambda model: None) if has_hook else None
    return train(Text(depth=1), classify, [texts()] * 2, update="neighbour", after_update=after_update)[1][-1]


@pytest.mark.distributed
def test_an_update_with_a_hook_is_said_to_wait():
    (with_hook, _), (without, _) = ranks.run_all(schedule_on_rank, 2, [(True,), (False,)])
    assert_skip([with_hook, without])
    assert "update waits for that batch because it runs a hook" in with_hook.reason
    assert "exchanges and updates" in without.reason
    assert "a second wave: on" in without.explain()
