"""Which batches are audited: regular ones, and those whose program, data or features are new."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_plain, classify, logits, pooled, texts
from wavelet.engine.runner.attempts import forward_verification
from wavelet.engine.runner.choosing.choice import BatchChoice

SPLIT = "split skipping"


def audited(model, loss, batches, path=SPLIT, **options):
    """Return the number of the last audited batch after each one."""
    found = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for batch in batches:
            assert_plain(engine, model, loss, batch, path=path)
            found.append(engine.schedule.audit and engine.schedule.audit.batch)
    return found


@pytest.mark.parametrize(
    ("audit", "wanted"), [(None, [None] * 3), (1, [0, 1, 2]), (3, [0, 0, 0, 3]), ("auto", [*[0] * 64, 64])]
)
def test_how_often_it_runs(audit, wanted):
    assert audited(Text(depth=1), classify, [texts()] * len(wanted), audit=audit) == wanted


def test_it_runs_by_default_once_a_learning_rate_above_zero_has_moved_the_weights():
    model, found = Text(depth=1), []
    optimizer = torch.optim.SGD(model.parameters())
    with wavelet.Wavelet(model, optimizer, classify) as engine:
        for learning_rate in (0.0, 0.0, 0.1, 0.1, 0.1):
            optimizer.param_groups[0]["lr"] = learning_rate
            engine.step(texts())
            found.append(engine.schedule.audit.batch)
    assert found == [0, 0, 0, 3, 3]
    assert "batch 3 passed an audit within" in str(engine.schedule.audit)


def test_whole_audits_take_the_place_of_the_repeated_checks():
    def num_checks(audit):
        with wavelet.Wavelet(Text(depth=1), None, classify, audit=audit) as engine:
            for _ in range(11):
                engine.backward(texts())
            return engine.runtime.chooser.splitter.num_checks

    assert (num_checks("auto"), num_checks(None)) == (1, 2)


NEW_DATA = {
    "much wider": lambda: texts(longest=40, padding="none"),
    "a width that no microbatch keeps": lambda: texts(padding="fixed"),
    "one sample": lambda: texts(size=1),
    "padding on the other side": lambda: texts(padding="left"),
}


@pytest.mark.parametrize("kind", NEW_DATA)
def test_it_runs_once_for_each_new_kind_of_data(kind):
    options = {"microbatches": 1, "skip": True} if kind == "padding on the other side" else {}
    batches = [texts(), texts(), NEW_DATA[kind](), NEW_DATA[kind]()]
    paths = {SPLIT, "split trimmed", "whole skipping", "whole"}
    assert audited(Text(depth=1, positions=False), classify, batches, paths, **options) == [0, 0, 2, 2]


def centered(features):
    return features - features.detach().sum(0) / len(features)


LATER = {  # none of these adds a kind of node to the graph
    "a statistic of the batch": (centered, "whole skipping"),
    "a branch that no microbatch takes": (lambda rows: centered(rows) if len(rows) > 8 else rows, "whole skipping"),
    "a harmless line": (lambda features: features - 0.0, SPLIT),
}


@pytest.mark.parametrize("change", LATER)
def test_a_line_that_runs_for_the_first_time_is_audited_before_its_batch_counts(change):
    def loss(model, batch):
        features = pooled(model, batch) - 1.0
        return F.cross_entropy(later(features) if step >= 2 else features, batch["classes"])

    model, (later, path) = Text(depth=1), LATER[change]
    with wavelet.Wavelet(model, None, loss) as engine:
        for step in range(3):
            assert_plain(engine, model, loss, texts(), path=path if step >= 2 else SPLIT)
    assert engine.schedule.audit.batch == 2


def test_a_new_line_that_only_an_audit_finds_wrong_causes_no_warning(monkeypatch):
    def loss(model, batch):
        features = pooled(model, batch)
        return F.cross_entropy(features * (1.5 if len(features) == 12 else 1) if step else features, batch["classes"])

    model = Text(depth=1)
    monkeypatch.setattr(BatchChoice, "forget_checks", lambda _: None)
    monkeypatch.setattr(forward_verification, "require_checked_operators", lambda *_: None)
    with wavelet.Wavelet(model, None, loss) as engine:
        for step, path in enumerate((SPLIT, "whole")):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path=path)
    assert "an audit has found" in engine.schedule.reason


def test_another_module_of_a_known_class_outside_the_model_is_new():
    def loss(model, batch):
        scores = pooled(model, batch)
        return F.cross_entropy(scores, softmaxes[step](3 * scores.detach()))

    model, softmaxes = Text(depth=1), [nn.Softmax(1), nn.Softmax(0)]
    with wavelet.Wavelet(model, None, loss) as engine:
        for step, path in enumerate((SPLIT, "whole skipping")):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path=path)


def test_a_module_that_replaces_one_of_its_class_is_new():
    def loss(model, batch):
        scores = pooled(model, batch)
        return F.cross_entropy(scores, model.softmax(3 * scores.detach()))

    model = Text(depth=1)
    model.softmax = nn.Softmax(1)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path=SPLIT)
        model.softmax = nn.Softmax(0)
        assert_plain(engine, model, loss, texts(), path="whole skipping")


def test_a_kernel_that_an_audited_batch_had_given_up_is_audited_when_it_comes_back():
    def loss(model, batch):
        weights = batch["attention_mask"] + (step > 0)
        return (logits(model, batch) * weights[..., None]).square().sum()

    model, found = Text(depth=1, dropout=1e-12), []
    with wavelet.Wavelet(model, None, loss, trim=False, skip=True, audit=2) as engine:
        for step in (0, 0, 1, 1):  # noqa: B007
            engine.backward(texts())
            found.append((engine.schedule.audit.batch, "fast dropout" in engine.schedule.rewritten))
    assert found == [(0, True), (0, True), (2, False), (3, True)]


def test_a_module_that_is_called_for_the_first_time_is_audited_but_another_expert_is_not():
    def loss(model, batch):
        return F.cross_entropy(model.get_submodule(name)(pooled(model.text, batch)), batch["classes"])

    model = nn.ModuleDict({"text": Text(depth=1), "experts": nn.ModuleList([nn.Linear(23, 23), nn.Linear(23, 23)])})
    model["head"] = nn.Linear(23, 23)
    found = []
    with wavelet.Wavelet(model, None, loss) as engine:
        for name in ("experts.0", "experts.1", "head"):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path=SPLIT)
            found.append(engine.schedule.audit.batch)
    assert found == [0, 0, 2]


@pytest.mark.parametrize("read", [torch.Tensor.item, torch.Tensor.exp])
def test_what_only_the_real_forward_logs_is_audited_at_most_once(read):
    """Only a check can tell it from logging that must happen once for the batch, and an audit follows that check."""

    def loss(model, batch):
        result = classify(model, batch)
        if not engine.checking and step % 2:
            logged.append(read(result))
        return result

    model, logged = Text(depth=1), []
    with wavelet.Wavelet(model, None, loss) as engine:
        for step in range(6):  # noqa: B007
            engine.backward(texts())
    assert engine.schedule.audit.batch == 1
    assert engine.schedule.microbatches > 1
    assert len(logged) == 3 * engine.schedule.microbatches  # the attempt that was abandoned has left no entry


def test_a_resumed_run_audits_its_first_batch_and_remembers_the_rest():
    model, found, state = Text(depth=1), [], None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for widths in ((40, 14, 14), (14, 40)):
        with wavelet.Wavelet(model, optimizer, classify) as engine:
            if state is not None:
                engine.load_state_dict(state)
            for longest in widths:
                engine.step(texts(longest=longest))
                found.append(engine.schedule.audit.batch)
            state = engine.state_dict()
    assert found == [0, 1, 1, 3, 3]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"audit": 0}, "audit"),
    ],
)
def test_settings_that_cannot_be_audited_are_refused(options, message):
    model = Text()
    with pytest.raises(ValueError, match=message):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), classify, **options)
