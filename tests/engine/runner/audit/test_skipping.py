"""Only an audit compares skipping with the plain loop, so skipping waits for one."""

import os
import warnings

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, assert_plain, classify, logits, next_token, path_of, pooled, texts
from wavelet.engine.runner.audit import baseline, comparison, parts
from wavelet.optimizations.skipping import rows
from wavelet.safety.checks.stand_ins import StandIns

WHOLE = {"microbatches": 1, "skip": True}


def with_maximum_over_padding(model, batch, strength=1.0):
    """It sends the padding no gradient, so no verification notices it."""
    scale = 1 + strength * logits(model, batch).detach().amax(1)
    return F.cross_entropy(pooled(model, batch) * scale, batch["classes"])


def counting_samples(loss, sizes):
    def counted(model, batch):
        sizes.append(len(batch["ids"]))
        return loss(model, batch)

    return counted


@pytest.mark.parametrize("options", [{}, WHOLE], ids=["split", "whole"])
def test_without_audits_skipping_is_compared_on_four_samples(options):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, with_maximum_over_padding, audit=None, **options) as engine:
        assert_plain(engine, model, with_maximum_over_padding, texts(), path={"whole", "split"})
    assert "the loss depends on the padding" in engine.schedule.reason


def test_without_audits_that_comparison_is_made_once():
    sizes = Log()
    with wavelet.Wavelet(Text(depth=1), None, counting_samples(classify, sizes), audit=None, **WHOLE) as engine:
        for _ in range(70):
            engine.backward(texts())
    assert list(sizes) == [2, 2, 4, 4, 2, 2, *[12] * 70]  # the last pair has more padding
    assert (path_of(engine.schedule), engine.schedule.audit) == ("whole skipping", None)


@pytest.mark.parametrize("audit", ["auto", None])
def test_skipping_waits_until_an_audit_has_been_conclusive(audit):
    def loss(model, batch):
        return classify(model, batch) * batch["factor"].mean()

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, audit=audit, **WHOLE) as engine:
        engine.backward({**texts(), "factor": torch.full((12,), torch.nan)})
        assert path_of(engine.schedule) == "whole"
        assert "all tokens are computed because the batch could not be audited" in engine.schedule.reason
        model.zero_grad()
        assert_plain(engine, model, loss, {**texts(), "factor": torch.ones(12)}, path="whole skipping")


def test_an_inconclusive_audit_does_not_permit_a_new_program(monkeypatch):
    def loss(model, batch):
        return with_maximum_over_padding(model, batch) if is_late else classify(model, batch)

    def fill_disk(*args, **kwargs):
        raise OSError("the disk is full")

    model, is_late = Text(depth=1), False
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
        monkeypatch.setattr(baseline, "run_plainly", fill_disk)
        is_late = True
        for _ in range(7):
            assert_plain(engine, model, loss, texts(), path="whole")


def test_a_loss_whose_state_cannot_be_restored_is_called_once_after_a_warning():
    def noisy(model, batch):
        return classify(model, batch) * (1 + int.from_bytes(os.urandom(4), "big") / 2**32)

    sizes = Log()
    with wavelet.Wavelet(Text(depth=1), None, counting_samples(noisy, sizes), **WHOLE) as engine:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            warnings.simplefilter("ignore", wavelet.OptionWarning)
            for _ in range(3):  # by chance, an audit may blame one feature after another before it sees the cause
                engine.backward(texts())
        sizes.clear()
        for _ in range(10):
            engine.backward(texts())
    assert ["gives another result each time" in str(warning.message) for warning in caught] == [True]
    assert list(sizes) == [12] * 10


@pytest.mark.parametrize(
    "output",
    [
        lambda scores: scores.amax(1).argmax(-1),
        lambda scores: scores.amax(1).argmax(-1).tolist(),
        lambda scores: int((scores > 0).sum()),
        lambda scores: {"nested": float(scores.max())},
        lambda scores: scores.amax(1).numpy(),
    ],
    ids=["integers", "list", "count", "nested float", "array"],
)
def test_an_output_of_any_type_that_reads_the_padding_keeps_all_tokens(output):
    def loss(model, batch):
        scores = logits(model, batch)
        return {"loss": F.cross_entropy(scores[:, 0], batch["classes"]), "metric": output(scores.detach())}

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
    assert "the output 'metric'" in engine.schedule.reason


@pytest.mark.parametrize("uses_step", [False, True])
def test_both_sides_have_the_loss_scale(uses_step, monkeypatch):
    """Without it the gradient is zero in 16 bits, and an audit would show nothing."""

    def loss(model, batch):
        return 1e-9 * F.cross_entropy(pooled(model, batch).half().float(), batch["classes"])

    model = Text(depth=1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**30)
    with wavelet.Wavelet(model, optimizer, loss, grad_scaler=scaler, **WHOLE) as engine:
        (engine.step if uses_step else engine.backward)(texts())
    assert (path_of(engine.schedule), engine.schedule.audit.batch) == ("whole skipping", 0)


class TestBriefAudits:
    @pytest.fixture(autouse=True)
    def _as_if_large(self, monkeypatch):
        monkeypatch.setattr(parts, "_BRIEF_WORK", 0)

    def trained(self, loss, batches, **options):
        model = Text(depth=1)
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss, **options) as engine:
            for batch in batches:
                engine.step(batch)
        return engine.schedule

    def test_a_line_that_is_new_after_the_first_update_gets_a_whole_audit(self):
        def loss(model, batch):
            scores = pooled(model, batch)
            return F.cross_entropy(scores.tanh() if batch["is_late"][0] else scores, batch["classes"])

        batches = [{**texts(), "is_late": torch.full((12,), is_late)} for is_late in (False, True)]
        assert self.trained(loss, batches).audit[::2] == (1, 1.0)

    def test_a_loss_that_refuses_a_part_gets_a_whole_audit(self):
        def in_pairs(model, batch):
            return pooled(model, batch).view(-1, 2, 23).prod(1).mean()

        schedule = self.trained(in_pairs, [texts()] * 2)
        assert schedule.audit[::2] == (1, 1.0)
        assert path_of(schedule) == "whole skipping"

    def test_under_a_budget_the_size_is_measured_once(self, monkeypatch):
        searches = []
        most_samples = comparison.most_samples
        monkeypatch.setattr(comparison, "most_samples", lambda *args: searches.append(args[0]) or most_samples(*args))
        schedule = self.trained(next_token, [texts(size=32)] * 2, budget="1GiB")
        assert searches == [8]
        assert schedule.audit[::2] == (1, 0.25)

    def test_a_part_has_padding_even_if_the_first_microbatches_have_none(self, monkeypatch):
        batch = texts(size=32, padding="none")
        batch["ids"][:2, 2:] = batch["attention_mask"][:2, 2:] = 0
        batch["labels"][:2, 2:] = -100
        batch["ids"][2, 3:] = batch["attention_mask"][2, 3:] = 0
        batch["labels"][2, 3:] = -100
        written = []
        monkeypatch.setattr(rows, "write_stand_ins", lambda stand_ins, *_: written.append(stand_ins))
        # Those made-up samples have padding in any case.
        monkeypatch.setattr("wavelet.engine.runner.audit.comparison.fault_with_more_padding", lambda *_: None)
        schedule = self.trained(classify, [batch], budget="1GiB")
        assert schedule.audit.share == 0.25
        assert StandIns.OUTLIERS in written
