"""Builds the asynchronous runtime's replicas, update rule, waves and exchange, once the number of waves is known."""

from __future__ import annotations

from typing import NamedTuple

from wavelet.devices import Device, make_device
from wavelet.engine.asynchronous.forward import Forward
from wavelet.engine.asynchronous.memory import Memory
from wavelet.engine.asynchronous.microbatching import Microbatching
from wavelet.engine.asynchronous.ranks import ReplicaSync
from wavelet.engine.asynchronous.replica import check_model, make_replicas
from wavelet.engine.asynchronous.rules import IMPLEMENTATIONS
from wavelet.engine.asynchronous.rules.rule import UpdateRule
from wavelet.engine.asynchronous.sharded import in_shards
from wavelet.engine.asynchronous.user_state import UserState
from wavelet.engine.asynchronous.wave import WaveGroup
from wavelet.engine.common.meeting import meet_ranks
from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import LossScale
from wavelet.exchange import Exchange, Setting
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.waves.buffers_and_attributes import BufferSlots


class Machinery(NamedTuple):
    """The components of the asynchronous runtime."""

    device: Device
    exchange: Exchange
    rule: UpdateRule
    waves: WaveGroup
    forward: Forward
    memory: Memory


def make_machinery(options: Options, user_state: UserState, num_waves: int) -> Machinery:
    """Connect to the other ranks and build the components. With ``waves="auto"``, rank 0's number of waves is used.

    Raises:
        ValueError: the model cannot run in waves, or the ranks differ.
    """
    model = user_state.model
    where = check_model(model, num_waves=num_waves)
    exchange = meet_ranks(options, model, user_state.optimizer, where, num_waves)
    num_waves = exchange.of_first(num_waves) if options.chosen else num_waves
    bounded = options.request is not None
    device = make_device(where, num_waves, options.streams, bounded=bounded)
    replicas = make_replicas(model, num_waves, options.replicate, compile=options.compile)
    if sharded := is_sharded(model):
        replicas = in_shards(replicas, options.timeout)
        device.forwards_wait = False  # while one wave waits for weights, another can compute
    buffers = BufferSlots(model).clone()
    make_rule = IMPLEMENTATIONS[options.update]
    rule = make_rule(
        [replica.parameters for replica in replicas],
        user_state.parameters,
        user_state.optimizer,
        options.settings.among(num_waves),
        LossScale.of(options.grad_scaler, num_waves),
        device,
    )
    rule.exchange = exchange
    if (after_update := options.after_update) is not None:
        rule.after_update = lambda wave: after_update(replicas[wave].model)
    elif not sharded:  # what is gathered has its place in memory
        rule.share_frozen()
    user_state.attach(rule, buffers)
    waves = WaveGroup(replicas, rule, device, options.timeout)
    splits = options.tuning.asks_for_microbatches
    exchange.attach(Setting.of(ReplicaSync(waves, rule, device, buffers, bounded=bounded, splits=splits)))
    microbatching = Microbatching(replicas, device, options) if splits else None
    forward = Forward(
        options.loss,
        options.autocast,
        device,
        buffers,
        user_state,
        exchange,
        microbatching,
        weighs=make_rule.whole_rounds,
    )
    return Machinery(device, exchange, rule, waves, forward, Memory(options.request, waves, rule, device))
