"""A step searches the user's objects once, and no attempt relies on a search from before a call of the loss."""

import types

import pytest
import torch

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, classify, next_token, path_of, texts
from wavelet.devices import make_own_device
from wavelet.model.module_tree import ModuleTree
from wavelet.optimizations.ledger import Ledger
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.rehearsal import LastSearch, rehearsal

pytestmark = pytest.mark.usefixtures("large_models")


def count_instances(kind, monkeypatch):
    made, begin = [], kind.__init__
    monkeypatch.setattr(kind, "__init__", lambda *args, **kwargs: made.append(begin(*args, **kwargs)))
    return made


@pytest.mark.parametrize("options", [{}, {"microbatches": 1, "skip": True}], ids=str)
def test_a_step_makes_one_search_and_one_ledger(options, monkeypatch):
    with wavelet.Wavelet(Text(), None, classify, **options) as engine:
        for _ in range(3):
            engine.backward(texts())
        searches, ledgers = count_instances(Reach, monkeypatch), count_instances(Ledger, monkeypatch)
        engine.backward(texts())
    assert "skipping" in path_of(engine.schedule)
    assert (len(searches), len(ledgers)) == (1, 1)


def test_a_rehearsal_outdates_the_search():
    model, last = Text(), LastSearch()
    found = last.search(classify, ModuleTree(model))
    assert last.take() is found
    assert last.take() is None

    last.search(classify, ModuleTree(model))
    with rehearsal(model, make_own_device(torch.device("cpu"))):
        pass
    assert last.take() is None


@pytest.mark.parametrize("size", [1, 3], ids=["alone", "overlapping"])
def test_a_list_that_is_new_in_each_update_is_restored_after_a_failed_attempt(size):
    holder, calls = types.SimpleNamespace(sizes=[]), Log()

    def loss(model, batch):
        calls.append(update)
        holder.sizes.append(len(batch["ids"]))
        result = next_token(model, batch)
        return result.sqrt() if update == 4 else result  # a new operator, for which the attempt is abandoned

    with wavelet.Wavelet(Text(), None, loss) as engine:
        for update in range(6):
            holder.sizes = []
            engine.backward_many([texts(update)] * size)
            assert holder.sizes == [len(texts(update)["ids"])] * size
    assert sum(number == 4 for number in calls) > size
