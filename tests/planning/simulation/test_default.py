"""The default's row: its schedule against times worked out by hand, and what is recorded of a real engine."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from wavelet.planning.simulation import strategies
from wavelet.planning.simulation.cluster import Cluster, Link
from wavelet.planning.simulation.comparison import simulate_strategy
from wavelet.planning.simulation.layers import Layers
from wavelet.planning.simulation.recorder import record_workloads
from wavelet.planning.simulation.workload import UsedRows, Workload
from wavelet.tools.cli.simulation import SimulatedModel, usual_strategies
from wavelet.waves import schedules

LAYERS = Layers(forward=(1, 1), backward=(2, 2), bytes=(3e6, 3e6), update=0.5)


def simulate(workload, hosts=2, rate=1e6):
    return simulate_strategy(strategies.default(workload, 25e6), workload.layers, Cluster(hosts, Link(rate, 0)), 1)


@pytest.mark.parametrize(
    ("schedule", "hidden"),
    [
        (schedules.serial(4, 1), 0.2),
        (schedules.tick_tock(4, 2), 0.2),
        (schedules.layer_by_layer(4, 2, 1), 0.6),
        (schedules.layer_by_layer(4, 4, 1), 2),
        (schedules.layer_by_layer(4, 4, 2, 2), 2),
    ],
)
def test_the_last_backward_of_the_first_layer_hides_communication(schedule, hidden):
    outcome = simulate(Workload(LAYERS, schedule, (0.4, 0.3, 0.2, 0.1)))
    assert (outcome.compute_seconds, outcome.seconds) == pytest.approx((6.5, 6.5 + 6 - hidden))


@pytest.mark.parametrize(("rate", "exposed"), [(1e12, 0), (3e6, 0.5 + 0.5), (1e6, 1.5 + 1.5 + 0.25)])
def test_exact_waves_hide_the_upper_layers_all_gather_behind_the_lower_layers_update_and_forward(rate, exposed):
    """Both halves of the first layer's exchange are exposed. Its update and its forward then take 1.25 seconds."""
    strategy = strategies.exact_waves(Workload(LAYERS, schedules.serial(1, 1), (1,)), 25e6)
    outcome = simulate_strategy(strategy, LAYERS, Cluster(2, Link(rate, 0)), 1)
    assert (outcome.seconds, outcome.sent_bytes) == pytest.approx((6.5 + exposed, 6e6), rel=1e-4)


@pytest.mark.parametrize(("hosts", "used"), [(4, 0.4), (16, 0.8), (64, 1)])
def test_more_ranks_use_more_rows(hosts, used):
    workload = Workload(LAYERS, schedules.serial(1, 1), (1,), (UsedRows(0, 1000, 0.2, 0.5),))
    assert simulate(workload, hosts).sent_bytes == pytest.approx(2 * (hosts - 1) / hosts * (3e6 + 1000 + used * 3e6))


@pytest.mark.parametrize(
    ("num_waves", "rate", "seconds"),
    [(1, 1e6, 6.5 + 6), (2, 2e6, 6.5), (2, 0.5e6, 12)],
    ids=["nothing leaves during the backward", "computing is longer", "sending is longer"],
)
def test_a_second_wave_on_the_fast_path_computes_while_the_first_sends(num_waves, rate, seconds):
    strategy = strategies.fast_waves(Workload(LAYERS, schedules.serial(1, 1), (1,)), num_waves, 25e6)
    assert simulate_strategy(strategy, LAYERS, Cluster(2, Link(rate, 0)), 1).seconds == pytest.approx(seconds)


def test_a_prediction_costs_an_update_and_half_a_byte_for_each_weight():
    strategy = strategies.fast_waves(Workload(LAYERS, schedules.serial(1, 1), (1,)), 2, 25e6, predicts=True)
    outcome = simulate_strategy(strategy, LAYERS, Cluster(2, Link(1e9, 0)), 1)
    assert (outcome.seconds, outcome.sent_bytes) == pytest.approx((6.5 + 0.5, 6e6 * (1 + 1 / 8)))


@pytest.mark.parametrize(
    ("kernels", "is_on_cpu"), [(("fast attention",), True), ((), True), (("fast attention",), False)]
)
def test_the_command_gives_the_waves_the_defaults_speed_only_where_they_have_its_kernels(kernels, is_on_cpu):
    plain = Workload(LAYERS.scaled(2, LAYERS.variation), schedules.serial(1, 1), (1,))
    fast = Workload(LAYERS, replace(plain.schedule, rewritten=kernels), (1,))
    model = SimulatedModel("net", {1: LAYERS, 2: LAYERS}, {2: None}, {"plain": plain, "default": fast}, is_on_cpu)
    (waves,) = (strategy for strategy in usual_strategies(model, 25e6, 2) if strategy.waves == 2)
    assert model.layers_for(waves).compute == (fast if kernels and is_on_cpu else plain).layers.compute


def test_many_ranks_wait_for_the_longest_batch():
    workload = Workload(replace(LAYERS, update=0, variation=(0.5, 1.5)), schedules.serial(1, 1), (1,))
    assert [simulate(workload, hosts, 1e15).seconds for hosts in (1, 64)] == pytest.approx([6, 9])


def test_a_workload_that_was_stored_with_an_audit_opens():
    workload = Workload(LAYERS, schedules.serial(1, 1), (1,))
    stored = json.loads(json.dumps(workload.to_json()))
    stored["schedule"]["audit"] = [1, 2e-7]
    assert Workload.from_json(stored) == workload


@pytest.mark.parametrize(("microbatches", "name"), [(None, "serial"), ("auto", "layer by layer")])
@pytest.mark.parametrize("tied", [False, True])
def test_a_recorded_workload(monkeypatch, tied, microbatches, name):
    monkeypatch.setattr("wavelet.batch.cost.MIN_WORK", 0)
    monkeypatch.setattr("wavelet.exchange.sync.rows.MIN_BYTES", 0)
    embedding = nn.Embedding(100, 8, padding_idx=0)
    model = nn.Sequential(embedding, nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 100, bias=False))
    if tied:
        model[2].weight = model[0].weight
    before = model[0].weight.clone()
    mask = (torch.arange(16) < torch.arange(2, 18, 2)[:, None]).long()
    batches = [{"input_ids": mask * token, "attention_mask": mask} for token in (1, 2, 3)]

    def loss(model, batch):
        return (model(batch["input_ids"]).square().mean(2) * batch["attention_mask"]).sum(1).mean()

    optimizer = torch.optim.AdamW(model.parameters())
    plain, default = record_workloads(model, optimizer, loss, batches, microbatches=microbatches).values()
    assert torch.equal(model[0].weight, before)
    assert (plain.shares, plain.schedule.trimmed) == ((1,), False)
    assert (default.schedule.name, default.schedule.trimmed) == (name, True)
    assert default.layers.bytes == plain.layers.bytes == (3200,) * (1 if tied else 2)
    # Three batches use their three tokens and the padding.
    assert plain.gradient_bytes(3) == pytest.approx((3200,) if tied else (4 * 32, 3200))
    loaded = Workload.from_json(json.loads(json.dumps(default.to_json())))
    assert (loaded, str(loaded.schedule)) == (default, str(default.schedule))
