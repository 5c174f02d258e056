"""Code that begins to change state after a warm-up changes it once for each batch, as in the plain loop."""

import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet

START = 2


def assigned_teacher(model):
    def term(inputs, scores):
        with torch.no_grad():
            for ours, theirs in zip(teacher.parameters(), model.parameters(), strict=True):
                ours.data = 0.9 * ours.data + 0.1 * theirs.data
        return F.mse_loss(scores, teacher(inputs).detach())

    teacher = nn.Linear(8, 4)
    return term, lambda: teacher.weight


def averaged_model(model):
    def term(inputs, scores):
        average.update_parameters(model)
        return F.mse_loss(scores, average(inputs).detach())

    average = torch.optim.swa_utils.AveragedModel(nn.Linear(8, 4))
    return term, lambda: average.n_averaged


class Queue(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("keys", torch.randn(60, 4))
        self.end = 0

    def push(self, keys):
        self.keys[self.end + torch.arange(len(keys))] = keys.detach()
        self.end += len(keys)


def queue_outside_the_model(model):
    def term(inputs, scores):
        negatives = (scores @ queue.keys.clone().T).logsumexp(1).mean()
        queue.push(scores)
        return negatives

    queue = Queue()
    return term, lambda: queue.keys * queue.end


def free_tensor(model):
    def term(inputs, scores):
        center.lerp_(scores.detach().mean(0), 0.5)
        return (scores - center.clone()).square().mean()

    center = torch.zeros(4)
    return term, lambda: center


def counter(model):
    """It changes neither the graph nor a result that an audit compares."""

    def term(inputs, scores):
        count.add_(1)
        return 0

    count = torch.zeros(())
    return term, lambda: count


def list_in_a_dict(model):
    def term(inputs, scores):
        vars(model)["history"]["sizes"].append(len(scores))  # no code names it, so only a snapshot has it
        return 0

    model.history = {"sizes": []}
    return term, lambda: torch.tensor(model.history["sizes"])


def own_generator(model):
    generator = torch.Generator().manual_seed(0)
    return lambda _, scores: F.mse_loss(scores, torch.randn(scores.shape, generator=generator)), generator.get_state


def train(make, is_plain, is_hidden=False):
    def loss(model, batch):
        scores = model(batch)
        return scores.square().mean() + (find_term()(batch, scores) if step >= START else 0)

    torch.manual_seed(0)
    model, results = nn.Linear(8, 4), []
    term, state = make(model)
    find_term = weakref.ref(term) if is_hidden else lambda: term
    with wavelet.Wavelet(model, None, loss) as engine:
        for step, batch in enumerate(torch.randn(START + 2, 12, 8)):
            if is_plain:
                loss(model, batch).backward()
            else:
                engine.backward(batch)
                assert (engine.schedule.microbatches > 1) == (step < START)
            results.append(model.weight.grad.clone())
    return results, state()


@pytest.mark.parametrize(
    "make",
    [assigned_teacher, averaged_model, queue_outside_the_model, free_tensor, counter, list_in_a_dict, own_generator],
)
def test_it_is_changed_once_for_each_batch(make):
    torch.testing.assert_close(train(make, is_plain=False), train(make, is_plain=True))


@pytest.mark.parametrize(
    "make", [assigned_teacher, averaged_model, queue_outside_the_model, free_tensor, own_generator]
)
def test_so_is_state_that_no_name_reaches(make):
    torch.testing.assert_close(train(make, is_plain=False, is_hidden=True), train(make, is_plain=True))
