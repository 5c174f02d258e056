"""The demo of the waves: its link delays every system's bytes, its losses are the plain loop's, and its drawing."""

import itertools
import json
import re
import shutil
import subprocess
import time
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import wavelet
from tests.exchange.ranks import run as run_ranks
from wavelet.tools.bench.two_ranks import demo
from wavelet.tools.bench.two_ranks.emulated_link import EmulatedLink
from wavelet.tools.bench.two_ranks.systems import NUM_FILLING, NUM_WARM_UP, RankTraining
from wavelet.tools.bench.two_ranks.timeline import Timeline, draw
from wavelet.tools.cli import bench_waves
from wavelet.tools.cli.app import run

RATE = 80_000_000
TASK = demo.DemoTask("unused", rounds=2, steps=2)
NUM_IN_TURN = NUM_FILLING + TASK.steps


def bytes_of(spans):
    return sum(end - start for start, end in spans) * RATE / 8


def three_transfers(rank, size):
    link, original = EmulatedLink(), dist.all_reduce
    link.set_rate(RATE)
    summed, sent = torch.full([100_000], rank + 1.0), torch.full([50_000], rank + 1.0)
    swapped, received = torch.zeros(50_000), torch.zeros(20_000)
    sizes = [len(sent) * (peer != rank) for peer in range(size)]
    other_group = dist.new_group()
    with link.installed():
        started = time.perf_counter()
        works = [
            dist.all_reduce(summed, async_op=True),
            dist.all_to_all_single(swapped, sent, sizes, sizes, group=other_group, async_op=True),
            other_group.recv([received], 1 - rank, 7),
            other_group.send([sent[:20_000]], 1 - rank, 7),
        ]
        for work in works:
            work.wait()
        seconds = time.perf_counter() - started
    assert dist.all_reduce is original
    assert [set(each.tolist()) for each in (summed, swapped, received)] == [{3}, {2 - rank}, {2 - rank}]
    return link.busy, seconds


@pytest.mark.distributed
def test_transfers_of_all_groups_wait_for_their_bytes_in_one_queue():
    for spans, seconds in run_ranks(three_transfers, 2):
        assert [bytes_of([span]) for span in spans] == pytest.approx([400_000, 200_000, 80_000])
        assert all(earlier[1] <= later[0] for earlier, later in itertools.pairwise(spans))
        assert seconds >= 680_000 * 8 / RATE


def test_a_failed_transfer_raises_in_its_waiter(monkeypatch):
    class Broken:
        def wait(self):
            raise RuntimeError("Connection closed by peer")

    monkeypatch.setattr(dist, "all_reduce", lambda tensor, async_op: Broken())
    with EmulatedLink().installed(), pytest.raises(RuntimeError, match="closed by peer"):
        dist.all_reduce(torch.zeros(1))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(50, 64), nn.Flatten(), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 3))


def loss_of(model, batch):
    return F.cross_entropy(model(batch), batch[:, 0] % 3)


def training_of(rank):
    generator = torch.Generator().manual_seed(rank)
    batches = list(torch.randint(50, (NUM_WARM_UP + TASK.rounds * NUM_IN_TURN, 8, 4), generator=generator))
    return RankTraining("small", make_model, partial(torch.optim.SGD, lr=0.3), loss_of, batches)


def delayed_shares(rank, size):
    training, link, shares = training_of(rank), EmulatedLink(), {}
    gradient_bytes = sum(weight.nbytes for weight in make_model().parameters())
    link.set_rate(RATE)
    with link.installed():
        for name in demo.TITLES:
            system = demo.system_of(name, training, link, 5)
            system.turn([], training.batches[:NUM_WARM_UP])
            link.busy.clear()
            system.turn([], training.batches[:4])
            shares[name] = bytes_of(link.busy) / 4 / gradient_bytes
            if name == "exact":
                assert wavelet.savings(system.step.__self__.model).waves.overlapped == 5  # of seven, with one drain
            if system.engine:
                system.engine.close()
    return shares


@pytest.mark.distributed
def test_no_system_sends_its_gradient_past_the_link():
    for shares in run_ranks(delayed_shares, 2):
        assert shares == pytest.approx(dict.fromkeys(demo.TITLES, 1), abs=0.02)


def compared(rank, size):
    link = EmulatedLink()
    with link.installed():
        return demo.compare(TASK, training_of(rank), link, RATE, 5, link.busy)


@pytest.mark.distributed
def test_all_but_the_papers_rule_have_the_losses_of_a_plain_loop_on_both_ranks_batches():
    model, optimizer = training_of(0).build()
    losses = []
    for pair in zip(training_of(0).batches, training_of(1).batches, strict=True):
        loss = loss_of(model, torch.cat(pair))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    wanted = torch.tensor(losses[NUM_WARM_UP:]).view(TASK.rounds, NUM_IN_TURN).mean(1).tolist()

    found = {name: [turn["loss"] for turn in turns] for name, turns in run_ranks(compared, 2)[0].items()}
    for name in ("ddp", "default", "exact"):
        assert found[name] == pytest.approx(wanted, rel=1e-4)
    assert found["neighbour"] != pytest.approx(wanted, rel=1e-2)


def test_a_timeline_shows_which_batch_computes_and_when_the_link_sends():
    # The process computes from 10 to 13 and from 15 to 18, there on half a core. Its steps run from 11 to 15 to 19.
    used = itertools.accumulate([0, 1, 1, 1, 0.05, 0, 0.5, 0.5, 0.5, 0, 1])
    readings = list(zip(range(10, 21), used, strict=True))
    timeline = Timeline.of([11, 15, 19], readings, [(2, 5), (12, 13), (13, 15), (17, 17.2), (18, 25)])
    assert timeline == ([4, 8], [(0, 2), (4, 7)], [(1, 4), (6, pytest.approx(6.2)), (7, 8)])
    assert draw(timeline, 1) == ("11..222.", ".===...=")


@pytest.mark.distributed
def test_the_command_prints_what_it_has_measured(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(bench_waves, "demo_job", lambda comparison: "char-gpt")
    monkeypatch.setattr(bench_waves, "BATCH_SIZE", 2)
    assert run(["bench", "--demo-waves", "--rounds", "1", "--json", str(tmp_path / "waves.json")]) == 0
    printed = capsys.readouterr().out
    stored = json.loads((tmp_path / "waves.json").read_text())["waves"]
    turns = {name: turn for name, (turn,) in stored["systems"].items()}

    assert "The link is emulated" in printed
    assert f"{stored['bits_per_second'] / 1e6:.0f} Mbit/s" in printed
    assert printed.count("  computing  ") == printed.count("  sending    ") == 4
    assert max(map(len, printed.splitlines())) <= 80
    for name, title in demo.TITLES.items():
        update = "its own" if name == "neighbour" else "DDP's"
        speed = turns["ddp"]["seconds"] / turns[name]["seconds"]
        assert re.search(rf"{title} +{turns[name]['seconds']:.2f} +{speed:.2f} .* {update}", printed)
    for name in ("exact", "neighbour"):
        gain = f"{turns['default']['seconds'] / turns[name]['seconds']:.2f}"
        assert f"{gain} × ({gain}–{gain}) with {demo.TITLES[name]}" in printed
    for name in ("default", "exact"):
        assert turns[name]["loss"] == pytest.approx(turns["ddp"]["loss"], rel=1e-3)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["char-gpt"], "has its own model"),
        (["--ranks", "4"], "--ranks cannot be combined"),
        (["--demo"], "--demo cannot be combined"),
        (["--learning-rate", "0.1"], "--learning-rate needs a Hugging Face model"),
    ],
)
def test_the_command_refuses_what_it_would_ignore(arguments, cause, capsys):
    assert run(["bench", "--demo-waves", *arguments]) == 2
    assert cause in capsys.readouterr().err


def test_without_gloo_the_command_says_why_it_cannot_run(monkeypatch, capsys):
    monkeypatch.setattr(dist, "is_gloo_available", lambda: False)
    assert run(["bench", "--demo-waves"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "no torch.distributed with gloo" in line


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("failing", ["neither", "--demo", "--demo-waves"])
def test_make_runs_both_demos_and_fails_if_either_does(failing, tmp_path):
    (tmp_path / "wavelet").write_text(f'#!/bin/sh\necho "ran $2"\ntest "$2" != "{failing}"\n')
    (tmp_path / "wavelet").chmod(0o755)
    makefile = Path(__file__).parents[3] / "Makefile"
    command = ["make", "--silent", "--file", makefile, "--old-file", ".venv/demo", "demo", f"BIN={tmp_path}"]
    made = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert made.stdout.splitlines() == ["ran --demo", "ran --demo-waves"]
    assert (made.returncode == 0) == (failing == "neither")
