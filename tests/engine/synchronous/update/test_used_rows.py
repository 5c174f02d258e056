"""The update of an embedding's used rows has the bits of torch's dense one."""

import copy
import io
import mmap
import sys
from functools import partial, wraps
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.exchange import ranks
from tests.support.texts import Text, assert_close, classify, texts
from wavelet.devices.zeros import resizable_zeros_like
from wavelet.engine.synchronous.update import used_rows

NUM_ROWS, WIDTH, UNUSED = 4096, 32, 4001
ADAMW = partial(torch.optim.AdamW, lr=1e-2, weight_decay=0.1, fused=True)


@pytest.fixture(autouse=True)
def updated(monkeypatch):
    """The number of rows in each update that was not dense."""
    counts = []
    write_back = used_rows.UsedRowsOfTable._write_back
    for module in ("runner.model", "synchronous.update.updater"):
        monkeypatch.setattr(f"wavelet.engine.{module}.LARGE_TABLE", 2**16)
    monkeypatch.setattr(
        used_rows.UsedRowsOfTable,
        "_write_back",
        lambda used, *args: (counts.append(len(used.rows)), write_back(used, *args)),
    )
    return counts


def bag(width=WIDTH):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(NUM_ROWS, width), nn.Linear(width, width))


def with_head_in_same_memory():
    model = bag().append(nn.Linear(WIDTH, NUM_ROWS))
    model[-1].weight.data = model[0].weight.data
    return model


def loss(model, ids):
    return model(ids).tanh().square().mean()


def tied_loss(model, ids):
    return F.cross_entropy(F.linear(model(ids), model[0].weight).flatten(0, 1), ids.flatten())


def ids_of(number):
    """New rows keep coming, and old ones fall out of use."""
    return 7 * (number // 2 + torch.randint(40, (4, 5), generator=torch.Generator().manual_seed(number)))


class Run:
    """The engine, or the plain loop, with a falling learning rate."""

    def __init__(self, optimizer=ADAMW, model=bag, loss=loss, *, is_plain=False, **options):
        self.model, self.loss, self.options = model(), loss, options
        self.table = next(self.model.parameters())
        self.optimizer = optimizer(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, 1.0, 0.1, 200)
        self.engine = None
        if not is_plain:
            options = {"waves": 1, "fused": True, **options}
            self.engine = wavelet.Wavelet(self.model, self.optimizer, loss, scheduler=self.scheduler, **options)

    def train(self, numbers, batch_of=ids_of):
        accumulate = self.options.get("accumulate", 1)
        for number in numbers:
            if self.engine is not None:
                self.engine.step(batch_of(number))
                continue
            (self.loss(self.model, batch_of(number)) / accumulate).backward()
            if (number + 1) % accumulate == 0:
                if "clip_grad_norm" in self.options:
                    nn.utils.clip_grad_norm_(self.model.parameters(), self.options["clip_grad_norm"])
                self.optimizer.step()
                self.scheduler.step()
                self.optimizer.zero_grad()
        return self

    def parts(self):
        return self.model, self.optimizer, self.scheduler, self.engine

    def state(self):
        return {"weights": self.model.state_dict(), "optimizer": self.optimizer.state_dict()["state"]}


def assert_same(ours, plain, tolerance=0.0):
    torch.testing.assert_close(ours.state(), plain.state(), rtol=tolerance, atol=tolerance, equal_nan=True)


@pytest.mark.parametrize(("options", "tolerance"), [({}, 0.0), ({"clip_grad_norm": 0.01}, 1e-5)])
def test_200_updates_with_a_schedule_accumulation_and_a_resume(options, tolerance, updated):
    first = Run(accumulate=2, **options).train(range(151))
    file = io.BytesIO()
    torch.save([part.state_dict() for part in first.parts()], file)
    file.seek(0)
    resumed = Run(accumulate=2, **options)
    for part, state in zip(resumed.parts(), torch.load(file), strict=True):
        part.load_state_dict(state)
    resumed.train(range(151, 400))

    assert len(updated) == 200
    assert updated[-1] == len(torch.cat([ids_of(number) for number in range(400)]).unique())
    assert_same(resumed, Run(is_plain=True, accumulate=2, **options).train(range(400)), tolerance)
    assert_same(resumed, first.train(range(151, 400)))


CASES = {
    "Adam": ({"optimizer": partial(torch.optim.Adam, fused=True)}, True),
    "amsgrad": ({"optimizer": partial(ADAMW, amsgrad=True)}, True),
    "maximize": ({"optimizer": partial(ADAMW, maximize=True)}, True),
    "coupled-decay": ({"optimizer": partial(torch.optim.Adam, weight_decay=0.1, fused=True)}, False),
    "no-eps": ({"optimizer": partial(ADAMW, eps=0.0)}, False),
    "unfused": ({"optimizer": partial(ADAMW, fused=False)}, False),
    "SGD": ({"optimizer": partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1)}, False),
    "odd-width": ({"model": partial(bag, 19)}, False),
    "bfloat16": ({"model": lambda: bag().bfloat16()}, False),
    "tied": ({"loss": tied_loss}, False),
    "tied-through-data": ({"model": with_head_in_same_memory}, False),
    "turned-off": ({"fused": False}, False),
}


@pytest.mark.filterwarnings("ignore:this processor has no units")
@pytest.mark.parametrize("case", CASES)
def test_it_has_the_same_bits_or_is_dense(case, updated):
    options, is_sparse = CASES[case]
    assert_same(Run(**options).train(range(4)), Run(is_plain=True, **options).train(range(4)))
    assert len(updated) == 4 * is_sparse


def test_an_optimizer_with_torchs_defaults_gets_it_too(updated):
    assert_same(Run(partial(ADAMW, fused=None)).train(range(3)), Run(is_plain=True).train(range(3)))
    assert len(updated) == 3


@pytest.mark.parametrize("moment", ["exp_avg", "exp_avg_sq"])
def test_a_state_that_is_edited_unseen_by_torch_is_respected(moment, updated):
    runs = Run(), Run(is_plain=True)
    for run in runs:
        run.train(range(2))
        run.optimizer.state[run.table][moment].numpy()[UNUSED, 3] = 1e-9
        run.train(range(2, 4))
    assert_same(*runs)
    assert len(updated) == 4


def test_a_table_learns_after_its_step_counter_has_stopped_growing(updated):
    runs = Run(), Run(is_plain=True)
    for run in runs:
        run.train(range(2))
        run.optimizer.state[run.table]["step"].fill_(2**24 - 1)
        run.train(range(2, 5))
    assert_same(*runs)
    assert len(updated) == 5


def test_the_moments_grow_in_place_with_their_table(updated):
    runs = [Run(partial(ADAMW, amsgrad=True), is_plain=is_plain) for is_plain in (False, True)]
    for run in runs:
        run.train(range(2))
        run.table.data = F.pad(run.table.data, (0, 0, 0, 100))
        for moment in ("exp_avg", "exp_avg_sq", "max_exp_avg_sq"):
            run.optimizer.state[run.table][moment].resize_(run.table.shape)[NUM_ROWS:] = 0
        run.train(range(2, 4))
    assert_same(*runs)
    assert len(updated) == 4


@pytest.mark.parametrize("is_shared", [False, True])
def test_new_moments_are_zero_whatever_their_memory_held_and_spare_its_neighbours(is_shared, monkeypatch):
    memory = torch.ones(100_000)
    if is_shared:
        memory.share_memory_()
    monkeypatch.setattr(torch, "empty", lambda *_, **__: memory[3:-3])
    assert not resizable_zeros_like(memory[3:-3]).any()
    assert memory.sum() == 6


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares a page of zeros")
def test_new_moments_take_no_memory():
    def resident_bytes():
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    before = resident_bytes()
    moment = resizable_zeros_like(torch.empty(2**20, 64, device="meta"))
    moment[::1000] = 1
    assert resident_bytes() - before < moment.nbytes / 2


@pytest.mark.parametrize("way", ["hook", "wrapper"])
def test_code_inside_the_step_sees_the_whole_table(way):
    run, shapes = Run(), []
    step = run.optimizer.step

    def look(*_):
        shapes.append(run.optimizer.param_groups[0]["params"][0].grad.shape)

    if way == "hook":
        run.optimizer.register_step_pre_hook(look)
    else:
        run.optimizer.step = wraps(step)(lambda: (look(), step()))
    run.train(range(2))
    assert shapes == 2 * [(NUM_ROWS, WIDTH)]


def test_an_interrupt_before_the_step_changes_nothing(monkeypatch):
    run = Run().train(range(2))
    before = copy.deepcopy(run.state())

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("wavelet.optimizers.optimizer_step.clip", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run.train([2])
    torch.testing.assert_close(run.state(), before, rtol=0, atol=0)
    assert run.optimizer.param_groups[0]["params"][0] is run.table


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        layers = Text(width=WIDTH, depth=1).layers
        self.words, self.layer = nn.Embedding(NUM_ROWS, WIDTH, padding_idx=0), layers[0]

    def forward(self, ids, mask):
        return self.layer(self.words(ids), mask.bool()[:, None])


@pytest.mark.parametrize("holder", ["nobody", "user", "after_update"])
def test_the_memory_of_the_gradient_is_used_again_unless_others_know_it(holder, updated, monkeypatch):
    gradients, is_spare = [], []
    find = used_rows.find_used_rows

    def look(optimizer, tables):
        gradient = tables[0].grad
        is_spare.append(not gradient.untyped_storage().resizable())
        if holder == "user":
            gradients.append((gradient, gradient.clone()))
        return find(optimizer, tables)

    monkeypatch.setattr(used_rows, "find_used_rows", look)
    job = {"optimizer": partial(ADAMW, eps=1e-3), "model": Classifier, "loss": classify}
    after_update = (lambda model: model.words.weight.grad.fill_(1)) if holder == "after_update" else None
    ours = Run(**job, microbatches=1, skip=True, after_update=after_update).train(range(4), texts)
    plain = Run(**job, is_plain=True).train(range(4), texts)

    assert ours.engine.schedule.computed < 1
    assert len(updated) == 4
    assert is_spare[-1] == (holder != "after_update")
    assert_close([ours.optimizer.state[ours.table]["exp_avg"]], [plain.optimizer.state[plain.table]["exp_avg"]], 1e-4)
    assert all(torch.equal(*pair) for pair in gradients)


def test_a_backward_after_a_step_leaves_a_gradient_that_can_be_resized():
    run = Run(model=Classifier, loss=classify, microbatches=1, skip=True).train(range(4), texts)
    run.engine.backward(texts(3))
    assert run.table.grad.untyped_storage().resizable()


def train_on_rank(rank, size):
    wavelet.engine.runner.model.LARGE_TABLE = wavelet.engine.synchronous.update.updater.LARGE_TABLE = 2**16
    ours = Run().train(range(rank, 8, size))
    ours.engine.close()
    return ours.state()


@pytest.mark.distributed
def test_each_of_two_ranks_updates_the_rows_of_the_other():
    plain = Run(is_plain=True, accumulate=2).train(range(8))
    for state in ranks.run(train_on_rank, 2):
        torch.testing.assert_close(state, plain.state())
