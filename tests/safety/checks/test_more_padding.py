"""A tolerance hides no error that grows with the padding, and the samples that show this cost no right model its gain.

Each run begins with texts of nearly equal lengths, whose error is within the tolerance, and goes on with shorter ones.
"""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.inside.test_guards import contrast
from tests.support.texts import assert_plain
from wavelet.batch.padding import find_sides
from wavelet.batch.rows import Rows
from wavelet.engine.runner.audit import real_run
from wavelet.engine.runner.audit.auditor import BatchAudit
from wavelet.engine.runner.audit.baseline import Inconclusive
from wavelet.safety.checks.more_padding import with_more_padding

pytestmark = [pytest.mark.usefixtures("large_models"), pytest.mark.filterwarnings("ignore:this processor has no units")]
WIDTH = 48
NEARLY_FULL, SPARSE = 40, 4
"""The shortest text of a batch. The former has just enough padding to skip it."""
PRECISIONS = {"float32": 1e-5, "inner autocast": 4e-2, "16-bit model": 4e-2}
"""With the tolerance for each."""


class Tagger(nn.Module):
    """Computes features for each token. Its table of positions may have no room for any wider batch."""

    def __init__(self, precision="float32", num_positions=512):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(100, 16)
        self.positions = nn.Embedding(num_positions, 16)
        self.layer = nn.Linear(16, 32)
        self.head = nn.Linear(32, 3)
        self.precision = precision
        self.to(torch.bfloat16 if precision == "16-bit model" else torch.float32)

    def forward(self, batch, pool):
        ids = batch["input_ids"]
        with torch.autocast("cpu", torch.bfloat16, enabled=self.precision == "inner autocast"):
            hidden = self.layer(self.words(ids) + self.positions(torch.arange(ids.size(1)))).sigmoid()
            scores = self.head(pool(hidden, batch["attention_mask"][..., None].to(hidden.dtype)))
        return F.cross_entropy(scores.float(), batch["labels"])


def texts(shortest, *, left=False):
    """The first is full, and the others are up to an eighth longer than ``shortest``."""
    generator = torch.Generator().manual_seed(shortest)
    lengths = shortest + torch.randint(1 + shortest // 8, (12,), generator=generator)
    lengths[0] = WIDTH
    mask = (torch.arange(WIDTH) < lengths[:, None]).long()
    mask = mask.flip(1) if left else mask
    ids = torch.randint(1, 100, mask.shape, generator=generator) * mask
    return {"input_ids": ids, "attention_mask": mask, "labels": torch.zeros(12, dtype=torch.long)}


def masked_mean(hidden, mask):
    return (hidden * mask).sum(1) / mask.sum(1)


def with_width(weight):
    """Return a pooling that depends on the padded width, and sends the padding no gradient."""
    return lambda hidden, mask: (1 - weight) * masked_mean(hidden, mask) + weight * (hidden * mask).mean(1)


def with_padding(weight):
    """Return a pooling that adds up the padding's features, and sends them no gradient."""

    def pool(hidden, mask):
        return masked_mean(hidden, mask) + weight * (hidden.detach() * (1 - mask)).sum(1) / mask.sum(1)

    return pool


def train(model, loss, path, *, left=False, **options):
    """Compare a nearly full batch and a sparse one with the plain loop, and return the last reason."""
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for shortest in (NEARLY_FULL, SPARSE):
            assert_plain(engine, model, loss, texts(shortest, left=left), PRECISIONS[model.precision], path=path)
    return engine.schedule.reason


@pytest.mark.without_audits("an audit would find the fault too")
@pytest.mark.parametrize("num_positions", [512, WIDTH])
@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_check_finds_that_trimming_changes_a_mean_over_the_width(precision, num_positions):
    pool = with_width(2e-4 if precision == "float32" else 0.2)
    reason = train(Tagger(precision, num_positions), lambda model, batch: model(batch, pool), "split", skip=False)
    assert "changes by" in reason and "with the amount of its padding" in reason


@pytest.mark.parametrize("num_positions", [512, WIDTH])
@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_audit_finds_that_skipping_changes_a_sum_over_the_padding(precision, num_positions):
    pool = with_padding(3e-5 if precision == "float32" else 0.05)
    model = Tagger(precision, num_positions)
    reason = train(model, lambda model, batch: model(batch, pool), "whole", microbatches=1, skip=True)
    assert "depends on the padding" in reason and "on samples with more padding" in reason


def doubled_if_mostly_padding(model, batch):
    is_mostly_padding = batch["attention_mask"].float().mean() < 0.5
    return model(batch, lambda hidden, mask: masked_mean(hidden, mask) * (1 + is_mostly_padding))


@pytest.mark.parametrize("is_rejected", [False, True], ids=["compared", "rejected"])
def test_a_check_that_leaves_them_to_the_audit_misses_nothing(is_rejected, monkeypatch):
    def reject(*_):
        raise Inconclusive("a verification has failed")

    if is_rejected:
        monkeypatch.setattr("wavelet.engine.runner.audit.more_padding._first_fault", reject)
    with wavelet.Wavelet(model := Tagger(), None, doubled_if_mostly_padding, skip=False) as engine:
        assert_plain(engine, model, doubled_if_mostly_padding, texts(NEARLY_FULL), path="split")
    assert "with the amount of its padding" in engine.schedule.reason


def test_not_even_a_routine_audit_completes_such_a_check_without_them(monkeypatch):
    """No known run has its first check in a routine audit, so this one is declared routine."""
    commit_real_run, offered, real_attempts = BatchAudit.commit_real_run, [], []

    def as_routine(audit, choice, *others):
        offered.append(choice.awaits_whole_batch)
        with monkeypatch.context() as patch:
            patch.setattr(audit, "_is_routine", True)
            return commit_real_run(audit, choice, *others)

    monkeypatch.setattr(BatchAudit, "commit_real_run", as_routine)
    monkeypatch.setattr(real_run, "commit_if_equal", lambda attempt, _: real_attempts.append(attempt))
    with wavelet.Wavelet(model := Tagger(), None, doubled_if_mostly_padding, skip=False) as engine:
        assert_plain(engine, model, doubled_if_mostly_padding, texts(NEARLY_FULL), path="split")
    assert offered[0]
    assert not real_attempts


def test_the_audit_finds_a_dependence_on_the_width_that_begins_after_the_check():
    def loss(model, batch):
        return model(batch, with_width(now["weight"]))

    model, now = Tagger("inner autocast"), {"weight": 0.0}
    with wavelet.Wavelet(model, None, loss, skip=False, audit=1) as engine:
        assert_plain(engine, model, loss, texts(NEARLY_FULL), 4e-2, path={"split", "split trimmed"})
        now["weight"] = 0.2
        with pytest.warns(wavelet.ScheduleWarning, match="on samples with more padding.*'trimming'"):
            assert_plain(engine, model, loss, texts(NEARLY_FULL), 4e-2, path="split")


def test_skipping_in_microbatches_is_compared_with_the_padding_that_trimming_would_remove():
    def pool(hidden, mask):  # the padding's features are zero, so trimming is right
        return masked_mean(hidden, mask) + 0.02 * hidden.detach().sum(1) / mask.sum(1)

    def loss(model, batch):
        with torch.autocast("cpu", torch.bfloat16):
            scores = model[2](pool(model[1](model[0](batch["input_ids"])).tanh(), batch["attention_mask"][..., None]))
        return F.cross_entropy(scores.float(), batch["labels"])

    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(100, 16, padding_idx=0), nn.Linear(16, 32, bias=False), nn.Linear(32, 3))
    model.precision = "inner autocast"
    assert "on samples with more padding" in train(model, loss, "split trimmed")


def test_a_loss_that_needs_its_samples_in_groups_is_compared_on_all_of_them():
    def loss(model, batch):
        batch["labels"].view(-1, 4)
        return model(batch, with_padding(0.05))

    assert "on samples with more padding" in train(Tagger("inner autocast"), loss, "whole", microbatches=1, skip=True)


def test_the_texts_of_a_multiple_choice_get_more_padding_too():
    def loss(model, batch):
        return model({name: field.flatten(0, 1) for name, field in batch.items()}, with_padding(0.05))

    model = Tagger("inner autocast")
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for shortest in (NEARLY_FULL, SPARSE):
            batch = {name: field.unflatten(0, (-1, 3)) for name, field in texts(shortest).items()}
            assert_plain(engine, model, loss, batch, 4e-2, path="whole")
    assert "on samples with more padding" in engine.schedule.reason


@pytest.mark.parametrize("couples_samples", [False, True], ids=["microbatches", "inside modules"])
def test_a_budget_does_not_trim_a_mean_over_the_width(couples_samples):
    class Encoder(Tagger):
        def forward(self, input_ids, attention_mask):
            with torch.autocast("cpu", torch.bfloat16):
                hidden = self.layer(self.words(input_ids)).repeat(1, 1, 16).sigmoid()
                return self.head(with_width(0.2)(hidden, attention_mask[..., None])[:, :32]).float()

    def loss(model, batch):
        scores = model(batch["input_ids"], batch["attention_mask"])
        return contrast(scores) if couples_samples else F.cross_entropy(scores, batch["labels"])

    model = Encoder()
    paths = {"inside", "inside skipping"} if couples_samples else {"split", "split skipping"}
    with wavelet.Wavelet(model, None, loss, budget="2MiB") as engine:
        for shortest in (NEARLY_FULL, SPARSE):
            assert_plain(engine, model, loss, texts(shortest), 4e-2, path=paths)
            assert engine.schedule.kept == 1, engine.schedule


def test_a_loss_that_needs_whole_texts_is_compared_on_wider_rows():
    def loss(model, batch):
        assert int(batch["attention_mask"].sum(1).min()) not in range(SPARSE + 1, NEARLY_FULL)
        return model(batch, with_width(0.2))

    assert "with the amount of its padding" in train(Tagger("inner autocast"), loss, "split", skip=False)


@pytest.mark.parametrize("left", [False, True])
@pytest.mark.parametrize("precision", PRECISIONS)
def test_a_model_whose_table_of_positions_is_full_keeps_its_gain(precision, left):
    model = Tagger(precision, num_positions=WIDTH)
    if left:  # trimming would move the positions
        nn.init.zeros_(model.positions.weight).requires_grad_(False)
    reason = train(model, lambda model, batch: model(batch, masked_mean), "split skipping", left=left)
    assert "padding stays" not in reason


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("offset", [0, 1, 2], ids=["lengths", "last token", "other index"])
def test_a_field_that_counts_tokens_does_not_convict_shortened_texts(offset, is_frozen):
    def loss(model, batch):
        def pool(hidden, _):
            mask = torch.arange(hidden.size(1)) < batch["ends"][:, None] + offset
            return masked_mean(hidden, mask[..., None].float())

        return model(batch, pool)

    model = Tagger().requires_grad_(not is_frozen)
    model.head.requires_grad_()
    with wavelet.Wavelet(model, None, loss) as engine:
        batch = texts(40)
        batch["ends"] = batch["attention_mask"].sum(1) - offset
        assert_plain(engine, model, loss, batch, path="split skipping")
    assert engine.schedule.kept < 1, engine.schedule


@pytest.mark.parametrize("left", [False, True])
def test_a_shortened_text_keeps_its_ends_and_each_field_its_own_padding(left):
    mask = (torch.arange(32) < torch.tensor([[30], [32]])).long()
    ids = torch.arange(1, 33) * mask
    batch = {"ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}
    batch = {name: field.flip(1) if left else field for name, field in batch.items()}
    rows = Rows.of(batch, None)
    padded = next(with_more_padding(rows, [0], find_sides(batch, [0]), may_widen=False)).batch
    found = {name: (field.flip(1) if left else field)[0].tolist() for name, field in padded.items()}
    text = [1, 2, 30] if left else [1, 2, 29, 30]  # on the left, one column of padding belongs to the text
    assert found["ids"] == text + [0] * (32 - len(text))
    assert found["labels"] == text + [-100] * (32 - len(text))
    assert found["attention_mask"] == [1] * len(text) + [0] * (32 - len(text))
