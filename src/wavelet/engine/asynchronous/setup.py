"""Builds the asynchronous runtime's tensors, update rule, waves and exchange, once the number of waves is known."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from wavelet.devices import Device, make_device
from wavelet.devices.gradients import Gradients
from wavelet.engine.asynchronous.forward import Forward
from wavelet.engine.asynchronous.memory import Memory
from wavelet.engine.asynchronous.model_checks import check_model
from wavelet.engine.asynchronous.runners import Runners, against_runners
from wavelet.engine.asynchronous.sharded import sharded_tensors
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.engine.asynchronous.user_state import UserState
from wavelet.engine.asynchronous.validation import check_sparse_gradients
from wavelet.engine.asynchronous.wave import WaveGroup, report_gradient
from wavelet.engine.common.meeting import meet_ranks
from wavelet.engine.common.options import Options
from wavelet.exchange import Exchange, ExchangeRuntime, Share
from wavelet.exchange.sync.rows import embeddings_of
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.model.buffers_and_attributes import BufferSlots
from wavelet.model.compiling import compiled_forward
from wavelet.optimizers import LossScale
from wavelet.waves.rules import IMPLEMENTATIONS
from wavelet.waves.rules.rule import UpdateRule


class Machinery(NamedTuple):
    """The components of the asynchronous runtime.

    Args:
        rule: Owns the waves' weights and optimizers, and turns gradients into updates.
        waves: Each wave's tensors, and the thread that runs its backwards and updates.
        forward: Runs each forward on the caller's thread, and carries the buffers from one wave to the next.
        memory: Keeps the memory budget, if there is one.
    """

    device: Device
    exchange: Exchange
    rule: UpdateRule
    waves: WaveGroup
    forward: Forward
    memory: Memory


def make_machinery(options: Options, user_state: UserState, num_waves: int, clock: RehearsalClock) -> Machinery:
    """Connect to the other ranks and build the components. With ``waves="auto"``, rank 0's number of waves is used.

    ``user_state`` holds the user's model and optimizer. Each wave gets a copy of their tensors, and ``user_state``
    is then attached to the copies, to keep both sides in sync.

    Raises:
        ValueError: The model cannot run in waves, or the ranks differ.
    """
    model = user_state.model
    where = check_model(model, num_waves=num_waves)
    check_sparse_gradients(options, model)
    exchange = meet_ranks(options, model, user_state.optimizer, where, num_waves)
    num_waves = exchange.of_first(num_waves) if options.chosen else num_waves
    bounded = options.memory_limit is not None
    device = make_device(where, num_waves, options.streams, bounded=bounded)
    if sharded := is_sharded(model):
        tensors = sharded_tensors(model, user_state.lending, num_waves)
    else:
        releases_lock = num_waves > 1 and where.type == "cpu"
        compiled = compiled_forward(model, release_lock=releases_lock) if options.compile else None
        tensors = [WaveTensors(model, user_state.lending, compiled) for _ in range(num_waves)]
    buffers = BufferSlots(model).clone()
    make_rule = IMPLEMENTATIONS[options.update]
    rule = make_rule(
        [own.parameters for own in tensors],
        user_state.parameters,
        user_state.optimizer,
        options.settings.among(num_waves),
        LossScale.of(options.grad_scaler, num_waves),
        device,
    )
    rule.exchange = exchange
    waves = WaveGroup(tensors, rule, device, options.timeout)
    if (after_update := options.after_update) is not None:
        rule.after_update = lambda wave: waves[wave].call_with_model(after_update)
    elif not sharded:  # FSDP2 gathers from fixed storage, which must not be replaced
        rule.share_frozen()
    user_state.attach(rule, buffers)
    obstacle = against_runners(options, model, device)
    # The ranks' weights stay equal only if all of them round alike, whatever schedules their batches have.
    may_change_bits, is_fused = exchange.of_first((not obstacle, options.tuning.fused))
    if may_change_bits and is_fused:
        rule.fuse_steps_if_large()
    embeddings = embeddings_of(model, only_sparse=not may_change_bits)
    sync = WaveSync(waves, rule, device, buffers, embeddings, bounded=bounded, has_runners=not obstacle)
    exchange.attach(sync)
    runners = Runners(waves, device, options, obstacle, clock)
    forward = Forward(options, device, buffers, user_state, exchange, runners, weighs=make_rule.whole_rounds)
    return Machinery(device, exchange, rule, waves, forward, Memory(options.memory_limit, waves, rule, device))


class WaveSync(ExchangeRuntime):
    """Answers an exchange's calls on behalf of the waves and their update rule.

    Args:
        buffers: The model's buffers as the last forward left them.
        embeddings: The indexes of the parameters that are sent by rows.
        bounded: Whether there is a memory budget.
        has_runners: Whether a runner may compute the gradient of a batch.
    """

    def __init__(
        self,
        waves: WaveGroup,
        rule: UpdateRule,
        device: Device,
        buffers: list[Tensor | None],
        embeddings: list[int],
        *,
        bounded: bool,
        has_runners: bool,
    ) -> None:
        super().__init__([list(wave) for wave in rule.weights], buffers, embeddings, waves.turns)
        self._waves, self._rule, self._device = waves, rule, device
        self._bounded, self._has_runners = bounded, has_runners
        # The last prediction that read the round's sum: its task's number, and its position on the device's stream.
        self._last_read: tuple[float, object] = (-math.inf, None)
        self.num_trajectories = len(rule.optimizers)
        self.num_parts = rule.num_contributed(rule.round_size - 1)
        self.predicting, self.updates_per_wave = rule.predicting, not rule.whole_rounds

    def describe(self) -> dict[str, Any]:
        return self._waves.describe()

    def newest_wave(self) -> int:
        return self._rule.newest

    def round_share(self, wave: int, number: int) -> Share | None:
        task = self._waves[wave].task
        if self._bounded or task is None:  # A budget holds only if buckets are sent as in the profiled steps.
            return None
        if self._last_read[0] != number - 1 and not self._waves.turns.is_turn_of(number):
            return None
        return self._rule.share_with(task.share)

    def take_gradients(self, wave: int, indexes: Sequence[int]) -> Gradients:
        if self._rule.whole_rounds:  # Other waves wrote and read the sum, on their own streams.
            self._device.after_turns(wave)
            self._device.follow(self._last_read[1], wave)
        return self._rule.fold(wave, indexes)

    def release_sum(self, wave: int) -> None:
        task = self._waves[wave].task
        self._last_read = (math.inf if task is None else task.number, self._device.order(wave))

    def inverse_loss_scale(self, wave: int) -> float:
        return self._rule.inverse_scale(wave)

    def wave_stream(self, wave: int) -> AbstractContextManager[Any]:
        return self._device.running(wave)

    def wait_until(self, number: int, ready: Callable[[], bool]) -> None:
        self._waves.turns.wait_in_wave(lambda: number, ready)

    def add_gradient_listener(self, wave: int, listener: Callable[[int], None]) -> None:
        if self._has_runners:
            self._waves[wave].listener = listener
            return
        for index, parameter in enumerate(self.weights[wave]):
            if parameter.is_floating_point() or parameter.is_complex():
                trains = parameter.requires_grad
                parameter.requires_grad_(True)  # A frozen parameter accepts no hook.
                parameter.register_post_accumulate_grad_hook(partial(report_gradient, listener, index))
                parameter.requires_grad_(trains)
