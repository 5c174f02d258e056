"""A loss may use a model that an asynchronous engine trains. Undoing a call of that loss must keep the drain."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from tests.support import oracle
from tests.support.texts import Text, classify, path_of, pooled, texts

from .test_fast_path import assert_same_updates, classify_images, convolutional, images, make, sgd

pytestmark = pytest.mark.usefixtures("large_models")
NUM_ROUNDS = 3


def distilling_from(teacher):
    def loss(model, batch):
        with torch.no_grad():
            targets = teacher(batch["pixels"].flip(1))
        scores = model(batch["pixels"])
        return F.cross_entropy(scores, batch["classes"]) + F.mse_loss(scores, targets)

    return loss


@pytest.mark.parametrize("options", [{}, {"update": "neighbour"}, {"budget": "1GiB"}], ids=str)
@pytest.mark.parametrize("is_training", [False, True])
def test_a_student_finds_the_statistics_of_its_teacher(options, is_training):
    teacher, student, batches = convolutional(), convolutional(), list(map(images, range(NUM_ROUNDS)))
    trained = oracle.train(teacher, sgd, classify_images, batches, rule="delayed", waves=2)
    reference = convolutional().train(is_training)
    values = [*trained.weights, *trained.buffers]
    for tensor, value in zip([*reference.parameters(), *reference.buffers()], values, strict=True):
        tensor.data.copy_(value)
    wanted = distilling_from(reference)(convolutional(), images(9)).item()

    with make(teacher, classify_images, update="delayed", microbatches=1) as teaching:
        teaching.step_many(batches)
        with make(student, distilling_from(teacher.train(is_training)), **options) as learning:
            assert learning.step(images(9)).loss == pytest.approx(wanted, rel=1e-5)
            assert "fast convolutions" in learning.schedule.rewritten
    torch.testing.assert_close(teacher.state_dict(), reference.state_dict())


@pytest.mark.parametrize("second_rule", ["synchronous", "neighbour"])
def test_mutual_distillation_trains_as_without_checks_and_keeps_its_threads(second_rule):
    def train(**options):
        first, second = convolutional(), convolutional()
        with (
            make(first, distilling_from(second), update="neighbour", **options) as first_engine,
            make(second, distilling_from(first), update=second_rule, **options) as second_engine,
        ):
            for seed in range(NUM_ROUNDS):
                for engine in (first_engine, second_engine):
                    engine.step(images(seed))
                    assert ("fast convolutions" in engine.schedule.rewritten) == ("audit" in options)
        assert int(first[1].num_batches_tracked) == int(second[1].num_batches_tracked) == 2 * NUM_ROUNDS
        assert torch.get_num_threads() == 2
        return first.state_dict(), second.state_dict()

    torch.testing.assert_close(train(audit=2), train(microbatches=1), rtol=1e-4, atol=1e-5)


def test_a_student_skips_padding_and_leaves_its_briefly_frozen_teacher_trainable():
    teacher, student, reference = Text(depth=1), Text(depth=1), Text(depth=1)
    teacher.register_buffer("written_by_drains", torch.zeros(3))
    optimizer = sgd(reference.parameters())

    def loss(model, batch):
        teacher.requires_grad_(False)
        targets = pooled(teacher, batch)
        teacher.requires_grad_(True)
        return F.mse_loss(pooled(model, batch), targets)

    with make(teacher, classify, update="neighbour", microbatches=1) as teaching, make(student, loss) as learning:
        for batch in map(texts, range(NUM_ROUNDS)):
            teaching.step(batch)
            learning.step(batch)
            assert path_of(learning.schedule) == "whole skipping", learning.schedule
            assert all(parameter.requires_grad for parameter in teacher.parameters())
            loss(reference, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert_same_updates(Text(depth=1), list(student.parameters()), list(reference.parameters()))


class Counting(nn.Linear):
    """Counts its calls in one buffer, and in the length of another, which a drain must therefore replace."""

    def __init__(self):
        super().__init__(1, 1)
        self.register_buffer("count", torch.zeros(()))
        self.register_buffer("marks", torch.zeros(1))

    def forward(self, inputs):
        self.count += 1
        if self.training:
            self.marks.resize_(len(self.marks) + 1).fill_(1)
        return super().forward(inputs).sum()


class CountingSGD(torch.optim.SGD):
    """Counts its steps in its group, as the schedule-free optimizers do."""

    def __init__(self, parameters):
        super().__init__([{"params": parameters, "steps": 0}], lr=1)

    def step(self):
        self.param_groups[0]["steps"] += 1
        super().step()


def test_an_engine_whose_tensors_the_loss_does_not_use_is_not_drained():
    other = convolutional()

    def loss(model, batch):
        return classify_images(model, batch) / other[0].weight.size(0)

    with make(other, classify_images, update="delayed", microbatches=1) as others_engine:
        others_engine.step(images(0))
        with make(convolutional(), loss) as engine:
            engine.step(images(1))
            assert "fast convolutions" in engine.schedule.rewritten
        assert others_engine.runtime._lifecycle.running
