"""Drives an exchange through the steps of a script's optimizer."""

import weakref
from abc import abstractmethod
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.waiting import Turns
from wavelet.exchange import Count, Exchange, ExchangeRuntime, Share
from wavelet.exchange.sync.rows import embeddings_of
from wavelet.integrations.updates.counts import UpdateCounts


class ScriptTraining(NamedTuple):
    """What one optimizer of a script trains.

    Args:
        model: All modules that DDP wraps, which are none in a single process.
        owner: The optimizer, which the script may drop.
        weights: The optimizer's, in the model's order.
        exchange: It is connected to the other ranks, and not yet attached.
        timeout: The seconds for which a rank waits for the others.
    """

    model: nn.Module
    owner: weakref.ref[Optimizer]
    weights: list[nn.Parameter]
    exchange: Exchange
    timeout: float
    counts: UpdateCounts

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer, while it lives."""
        optimizer = self.owner()
        assert optimizer is not None
        return optimizer


class ExchangedSteps(ExchangeRuntime):
    """The base class of what stands between a script's gradients and its weights.

    All that a script has accumulated for one step counts as one batch, and all ranks count equally, as under DDP.
    Nothing is sent during a backward, since the script may yet clip or unscale its gradient.

    Args:
        sets: The sets of weights that the exchange sees, one for each wave.
    """

    updates_per_wave = True

    def __init__(self, training: ScriptTraining, sets: list[list[nn.Parameter]], num_trajectories: int) -> None:
        everything = list(training.model.parameters())
        tables = {id(everything[index]) for index in embeddings_of(training.model)}
        embeddings = [index for index, weight in enumerate(training.weights) if id(weight) in tables]
        buffers: list[Tensor | None] = [buffer.data for buffer in training.model.buffers()]
        super().__init__(sets, buffers, embeddings, Turns(training.timeout))
        self.training, self.num_trajectories, self._exchange = training, num_trajectories, training.exchange
        self._form = self._form_of(training.weights)
        self._number = 0  # of the batch that the script is computing
        self._has_begun = self._is_announced = False
        self._exchange.attach(self)
        self._exchange.watch()

    def describe(self) -> dict[str, Any]:
        return {"batches": self._number, "doing": f"after {self._number} steps"}

    def suits(self, weights: Sequence[nn.Parameter]) -> bool:
        """Whether these steps can go on with the weights that the optimizer has now."""
        return self._form_of(weights) == self._form

    @property
    def has_older_weights(self) -> bool:
        """Whether the model has weights for a batch, which are not the newest."""
        return False

    def interrupt_batch(self) -> None:
        """Give a model with a batch's older weights the newest ones, until its next training forward."""

    def begin_batch(self) -> None:
        """Prepare for a training forward. Only the first after a step has any effect."""
        if not self._has_begun and self.training.owner() is not None:
            if self.turns.failure is not None:
                raise self.turns.failure
            self._has_begun = True
            self._prepare_weights()
            if self._exchange.sends_before_forward:
                self._announce()
            self._before_forward()

    def before_step(self) -> None:
        """Exchange the script's gradients, which are final."""
        self.begin_batch()
        self._announce()
        self._before_forward()  # in the first step, and if the script has skipped one, that is still due
        self._exchange.after_forward(self._wave, None)
        self._exchange_gradients()
        self._end_batch()
        self.training.counts.num_steps += 1

    @abstractmethod
    def after_step(self) -> None:
        """Follow the step of the script's optimizer."""

    def finish(self) -> None:
        """Leave the newest weights and optimizer state with the script. All ranks must call this.

        Raises:
            ExchangeError: Another rank has failed.
        """
        if self._is_announced:  # by a forward that no step has followed
            with self._exchange.backward(self._wave):
                pass
            self._exchange.finish(self._wave, [None] * len(self.training.weights), Share())
            self._exchange.updated(self._wave)
        if not self._exchange.alike:
            self._find_buffers()
            self._settle()

    @abstractmethod
    def release(self) -> None:
        """Give the script its weights as they are, whatever the other ranks do."""

    @property
    def _wave(self) -> int:
        return self._number % len(self.weights)

    def _form_of(self, weights: Sequence[nn.Parameter]) -> list[Hashable]:
        return [(id(weight), weight.shape, weight.dtype, weight.device) for weight in weights]

    @abstractmethod
    def _prepare_weights(self) -> None:
        """Give the model the weights for the next batch."""

    @abstractmethod
    def _begin_update(self, trained: list[bool]) -> Count:
        """Call the exchange's ``begins``."""

    @abstractmethod
    def _exchange_gradients(self) -> None:
        """Take the gradients of the script's weights, and leave there what its own step should apply."""

    @abstractmethod
    def _settle(self) -> None:
        """Call the exchange's ``settle``."""

    def _announce(self) -> None:
        if not self._is_announced:
            self._is_announced = True
            count = self._begin_update([weight.requires_grad for weight in self.training.weights])
            if count.must_be_known:
                self.wait_until(self._number, lambda: count.known)
                count.total  # noqa: B018  (it raises if the ranks train different weights)

    def _before_forward(self) -> None:
        self._find_buffers()
        self._exchange.before_forward(self._wave)

    def _find_buffers(self) -> None:
        """The exchange knows buffers by their places. Its writes must not disturb a graph that has saved them."""
        buffers = [buffer.data for buffer in self.training.model.buffers()]
        if len(buffers) == len(self.buffers):
            self.buffers[:] = buffers

    def _end_batch(self) -> None:
        self._number += 1
        self._has_begun = self._is_announced = False
