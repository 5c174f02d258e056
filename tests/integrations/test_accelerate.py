"""Accelerate's loop in waves, against the same loop without them."""

import os
from contextlib import nullcontext
from functools import partial
from itertools import chain

import pytest
import torch
from accelerate import Accelerator, DistributedType
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tests.exchange.ranks import assert_all_resume
from tests.support import models
from wavelet.batch import cost
from wavelet.integrations.accelerate import Waves

from .compare import PREDICTED, SPLIT, assert_close_weights, reset_accelerate, weights_of


def prepared(accumulate, dropout=0.0, count=48):
    """As Accelerate's examples begin."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(dropout), nn.Linear(16, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    x = torch.randn(count, 8)
    loader = DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=8)
    return accelerator, *accelerator.prepare(model, optimizer, loader, schedule)


def epoch(accelerator, model, optimizer, loader, schedule):
    """The loop of Accelerate's documentation, and an evaluation."""
    model.train()
    losses = []
    for x, y in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(x), y)
            accelerator.backward(loss)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        losses.append(loss.item())
    model.eval()
    with torch.no_grad():
        losses.append(sum(nn.functional.cross_entropy(model(x), y).item() for x, y in loader))
    return losses


@pytest.mark.parametrize(("accumulate", "options"), [(1, {}), (2, {"update": "synchronous"}), (3, PREDICTED), (4, {})])
def test_the_plain_loops_rule_ends_where_the_plain_loop_does(accumulate, options):
    plain = prepared(accumulate)
    theirs = [epoch(*plain) for _ in range(2)]
    accelerator, model, optimizer, *rest = prepared(accumulate)
    with Waves(accelerator, model, optimizer, **options) as waves:
        mine = [epoch(accelerator, model, optimizer, *rest) for _ in range(2)]
    assert waves.engine.update == options.get("update", "synchronous")
    for one, other in zip(mine, theirs, strict=True):
        assert one == pytest.approx(other, rel=1e-4)
    for one, other in zip(model.parameters(), plain[1].parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-3, atol=1e-5)
    assert "forward" not in vars(model)


def go_on_twice(folder, rank=0, **options):
    """An epoch, a saved state, another epoch; and the second one once more from that state."""
    found = []
    for resumes in (False, True):
        accelerator, model, optimizer, *rest = prepared(2, dropout=0.2)
        torch.manual_seed(rank + 10 * resumes)
        with Waves(accelerator, model, optimizer, **({} if resumes else options)):
            if resumes:
                accelerator.load_state(folder)
            else:
                epoch(accelerator, model, optimizer, *rest)
                accelerator.save_state(folder)
            epoch(accelerator, model, optimizer, *rest)
        found.append(models.trained_weights(model))
        reset_accelerate()
    return found


@pytest.mark.parametrize("options", [{}, PREDICTED])
def test_a_saved_state_goes_on_bitwise(tmp_path, options):
    models.assert_same(*go_on_twice(tmp_path, **options))


def on_ranks(folder):
    rank = int(os.environ["RANK"])
    cost.MIN_WORK = 0
    for options in ({}, {"loss": loss_of}, {"loss": loss_of, **SPLIT}, {"exchange": "AllReduce()"}):
        test_clipping_stays_in_the_loop("norm", options)
    torch.save(go_on_twice(folder, rank, **PREDICTED), f"{folder}/{rank}.pt")


@pytest.mark.distributed
def test_on_two_ranks_all_have_the_same_and_resume_bitwise(tmp_path):
    assert_all_resume(tmp_path, on_ranks)


def test_a_budget_without_a_loss_keeps_the_update_and_says_that_it_does_not_hold():
    wanted = epoch(*prepared(2))
    accelerator, model, optimizer, *rest = prepared(2)
    with pytest.warns(UserWarning, match="budget= has no effect"):
        waves = Waves(accelerator, model, optimizer, budget="1GiB")
    with waves:
        assert epoch(accelerator, model, optimizer, *rest) == pytest.approx(wanted, rel=1e-4)
    assert waves.engine.update == "synchronous"


@pytest.mark.parametrize("accumulate", [1, 2])
def test_clipping_gives_the_norm_of_an_update_before(accumulate):
    # With 40 samples an epoch's last update may have one batch.
    accelerator, model, optimizer, loader, _ = prepared(accumulate, count=40)
    found = []
    with Waves(accelerator, model, optimizer, update="predicted", clip_grad_norm=1.0):
        for x, y in chain(loader, loader):
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.cross_entropy(model(x), y))
                if accelerator.sync_gradients:
                    found.append(accelerator.clip_grad_norm_(model.parameters(), 1.0).item())
                optimizer.step()
    assert found[0] == found[1] != found[2]
    assert all(norm > 0 for norm in found)


def test_what_is_wrong_in_a_loop_is_told():
    accelerator, model, optimizer, loader, _ = prepared(2)
    x, y = next(iter(loader))
    with (
        pytest.raises(ValueError, match="has no forward before it"),
        Waves(accelerator, model, optimizer, update="predicted"),
    ):
        accelerator.backward(torch.zeros((), requires_grad=True))
    with (
        pytest.raises(ValueError, match=r"call accelerator\.backward"),
        Waves(accelerator, model, optimizer, update="predicted"),
    ):
        model(x).sum().backward()
        optimizer.step()
    with (
        pytest.raises(ValueError, match=r"no optimizer\.step\(\) has followed"),
        Waves(accelerator, model, optimizer, update="predicted"),
    ):
        for _ in range(3):
            with accelerator.accumulate(model):
                accelerator.backward(model(x).sum())
    with (
        pytest.raises(ValueError, match=r"clip_grad_norm=1\.0"),
        Waves(accelerator, model, optimizer, update="predicted"),
    ):
        accelerator.backward(nn.functional.cross_entropy(model(x), y))
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
    with pytest.raises(RuntimeError, match="of the user"), Waves(accelerator, model, optimizer, update="predicted"):
        model(x)
        raise RuntimeError("of the user")
    assert "backward" not in vars(accelerator)


@pytest.mark.parametrize("clears", [False, True])
@pytest.mark.parametrize("left_out", [2, 5], ids=["in the middle", "the last"])
def test_a_batch_without_a_backward_is_left_out(left_out, clears):
    """As one whose loss is not finite."""

    def train(accelerator, model, optimizer, loader, schedule):
        for number, (x, y) in enumerate(loader):
            loss = nn.functional.cross_entropy(model(x), y)
            if number == left_out:
                if clears:
                    optimizer.zero_grad()
                continue
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()

    plain = prepared(1)
    train(*plain)
    accelerator, model, optimizer, *rest = prepared(1)
    with Waves(accelerator, model, optimizer, update="predicted"):
        train(accelerator, model, optimizer, *rest)
    for one, other in zip(model.parameters(), plain[1].parameters(), strict=True):
        torch.testing.assert_close(one, other)


def test_a_batch_that_others_of_its_update_came_before_cannot_be_left_out():
    accelerator, model, optimizer, loader, _ = prepared(2)
    with (
        pytest.raises(ValueError, match="has left out a batch"),
        Waves(accelerator, model, optimizer, update="predicted"),
    ):
        for number, (x, _) in enumerate(loader):
            with accelerator.accumulate(model):
                loss = model(x).sum()
                if number != 1:
                    accelerator.backward(loss)
                    optimizer.step()
                optimizer.zero_grad()


def loss_of(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


@pytest.mark.parametrize("options", [{}, {"loss": loss_of}, {"loss": loss_of, **SPLIT}])
@pytest.mark.parametrize("clip", ["norm", "value", "torch"])
def test_clipping_stays_in_the_loop(clip, options):
    weights, losses = [weights_of(prepared(2)[1])], ([], [])
    for in_waves in (False, True):
        accelerator, model, optimizer, loader, _ = prepared(2, count=37)
        clips = {"norm": accelerator.clip_grad_norm_, "value": accelerator.clip_grad_value_}
        with Waves(accelerator, model, optimizer, **options) if in_waves else nullcontext() as waves:
            for batch in loader:
                with accelerator.accumulate(model):
                    if in_waves and "loss" in options:
                        loss = waves.backward(batch)
                        assert (waves.engine.schedule.microbatches > 1) == ("microbatches" in options)
                    else:
                        accelerator.backward(loss := loss_of(model, batch))
                    if accelerator.sync_gradients:
                        clips.get(clip, nn.utils.clip_grad_norm_)(model.parameters(), 0.01)
                    optimizer.step()
                    optimizer.zero_grad()
                losses[in_waves].append(loss.item())
        weights.append(weights_of(model))
    assert_close_weights(*weights)
    assert losses[1] == pytest.approx(losses[0], rel=1e-4)


def test_the_clipping_option_clips():
    found = []
    for options in ({}, PREDICTED):
        accelerator, model, optimizer, *rest = prepared(1)
        with Waves(accelerator, model, optimizer, clip_grad_norm=0.01, **options):
            found.append(epoch(accelerator, model, optimizer, *rest))
    assert found[0] == pytest.approx(found[1], rel=1e-5)
    assert found[0] != pytest.approx(epoch(*prepared(1)), rel=1e-5)


@pytest.mark.parametrize("kind", ["DEEPSPEED", "FSDP"])
def test_other_backends_run_unmodified_or_are_refused(kind):
    accelerator, model, optimizer, *_ = prepared(2)
    accelerator.state.distributed_type = DistributedType(kind)
    with pytest.warns(UserWarning, match=kind), Waves(accelerator, model, optimizer):
        assert "backward" not in vars(accelerator)
    with pytest.raises(ValueError, match=kind):
        Waves(accelerator, model, optimizer, **PREDICTED)


def test_under_an_asynchronous_rule_the_loop_may_add_a_penalty_on_weights():
    def trained(waves):
        torch.manual_seed(0)
        accelerator, model, optimizer, loader, _ = prepared(1)
        with waves(accelerator, model, optimizer):
            for x, y in loader:
                accelerator.backward(nn.functional.cross_entropy(model(x), y) + model[0].weight.square().sum())
                optimizer.step()
                optimizer.zero_grad()
        return list(model.parameters())

    torch.testing.assert_close(trained(partial(Waves, update="delayed", waves=1)), trained(lambda *_: nullcontext()))
