"""The base class of the asynchronous update rules, which turn the waves' gradients into optimizer steps."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import foreach
from wavelet.devices import Device
from wavelet.devices.gradients import Gradients, add_, all_finite, divide_, give_gradients, multiply_, take_gradients
from wavelet.exchange import Count, Exchange, Share
from wavelet.exchange.exchange import largest_rate
from wavelet.optimizers.hyper_parameters import HyperParameters, Numbers, read_hyper_parameters
from wavelet.optimizers.loss_scale import LossScale
from wavelet.optimizers.optimizer_copy import OptimizerCopy
from wavelet.optimizers.optimizer_state import check_optimizer_state, load_optimizer_state
from wavelet.optimizers.several import kind
from wavelet.waves.update_rules import UpdateSettings

_MIN_FUSED_ELEMENTS = 2**20
"""The smallest model whose updates are fused.

A smaller one takes about a millisecond either way, so its results stay bitwise equal to those of the user's optimizer.
"""


class UpdateRule(ABC):
    """Owns the weights of all waves and the optimizers that change them. Its methods run one at a time, in batch order.

    A *part* is a batch, or the piece of a batch that one wave computes. In a *round*, each of the K waves runs its
    parts and then has its weights updated once. By default a wave sums the gradients of its own ``accumulate`` batches
    in its parameters' ``.grad``, oldest first, and updates with those. `Predicted` overrides that.

    Args:
        weights: Each wave's parameters, in the order of the user's ``model.parameters()``.
        optimizer: The user's optimizer, which is copied.
        settings: The settings for accumulation, clipping and resynchronization.
        loss_scale: The scale of fp16 losses, if any.

    Attributes:
        newest: The index of the wave whose weights the user's model gets at a drain.
        optimizers: The copies of the user's optimizer, either one for each wave or one for all.
    """

    name: ClassVar[str]
    exchange: Exchange  # assigned once the ranks are connected
    whole_rounds: ClassVar[bool] = False
    """Whether an update uses the weighted gradients of all waves, rather than those of its own wave alone."""

    def __init__(
        self,
        weights: Sequence[Sequence[nn.Parameter]],
        user_parameters: Sequence[nn.Parameter],
        optimizer: Optimizer,
        settings: UpdateSettings,
        loss_scale: LossScale | None,
        device: Device,
    ) -> None:
        self.weights = [list(wave) for wave in weights]
        self.num_waves = len(weights)
        self.settings = settings
        self.loss_scale = loss_scale
        self.newest = 0
        self._device = device
        self.shared: list[int] = []
        """The weights that have not been trained yet, for which all waves share one storage."""
        self.after_update: Callable[[int], object] | None = None  # called with the wave that has just been updated
        self._is_fused = False
        self._num_accumulated = [0] * self.num_waves
        self._numbers = Numbers(read_hyper_parameters(optimizer))
        self.optimizers = self._make_optimizers(list(user_parameters), optimizer)

    @abstractmethod
    def _make_optimizers(self, user_parameters: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        """Create one optimizer copy per wave or a single shared one, and initialize the rule's own state."""

    @abstractmethod
    def _update(self, wave: int, gradients: Gradients | None, hyper_parameters: HyperParameters) -> None:
        """Update ``wave`` with its mean gradient. None means that the gradient was not finite, and is skipped."""

    @property
    def round_size(self) -> int:
        """The number of parts in a round. Part m goes to wave m mod K."""
        return self.num_waves * self.settings.accumulate

    def num_parts(self, position: int) -> int:
        """Return the number of parts into which the batch at ``position`` of a round is divided."""
        return 1

    def updates_after(self, position: int) -> bool:
        """Whether the weights of a wave are written after its part at ``position`` of a round."""
        return position >= self.round_size - self.num_waves

    def steps_after(self, position: int) -> bool:
        """Whether the part at ``position`` ends an optimizer step as the user sees it, so that a scheduler steps."""
        return self.updates_after(position)

    @property
    def predicting(self) -> Collection[int]:
        """The waves whose weights are predictions."""
        return ()

    def exchanges(self, wave: int) -> bool:
        """Whether the ranks take part in each other's updates of ``wave``."""
        return True

    def pending(self) -> list[int]:
        """Return the waves that would update if the round were closed now, in that order."""
        return [wave for wave, count in enumerate(self._num_accumulated) if count]

    def share_frozen(self) -> None:
        """Let all waves share the storage of each frozen weight. Do not call this if `after_update` may write one."""
        for index, parameter in enumerate(self.weights[0]):
            if not parameter.requires_grad:
                self.shared.append(index)
                for wave in self.weights:
                    wave[index].data = parameter.data

    def fuse_steps_if_large(self) -> None:
        """Reduce the updates' passes over memory, such as by using the fused kernel wherever the default rule would."""
        self._is_fused = sum(map(Tensor.numel, self.weights[0])) >= _MIN_FUSED_ELEMENTS
        for copy in self.optimizers:
            copy.is_fused = self._is_fused

    def separate(self) -> None:
        """Give each wave its own copy of the shared weights, since some are now trained. All waves must be idle."""
        for index in self.shared:
            for number, wave in enumerate(self.weights):
                if number != self.newest:
                    wave[index].data = wave[index].data.clone()
        self.shared = []

    def inverse_scale(self, wave: int) -> float:
        """Return the factor that undoes the loss scale in the gradients that ``wave`` hands to the exchange."""
        return 1.0 if self.loss_scale is None else self.loss_scale.inverse(wave)

    def num_contributed(self, position: int) -> int:
        """Return how many parts a rank contributes to the update that follows ``position`` of a round."""
        return self.settings.accumulate

    def num_accumulated(self, wave: int) -> int:
        """Return how many parts have been accumulated for the next update of ``wave``."""
        return self._num_accumulated[wave]

    def next_update(self, position: int) -> int:
        """Return the wave that updates next, after ``position`` parts of a round."""
        return max(0, position - (self.round_size - self.num_waves))

    def after_next_update(self, position: int) -> int:
        """Return the position in the round after a flush has made the next update with the parts so far."""
        return (self.round_size - self.num_waves + self.next_update(position) + 1) % self.round_size

    def scaled(self, wave: int, loss: Tensor, share: Share) -> Tensor:
        """Return a part's loss multiplied by its share and by the loss scale of ``wave``."""
        counted = loss if share.size == 1 else loss * share.size
        return counted if self.loss_scale is None else self.loss_scale.scale(counted, wave)

    def factor(self, wave: int, size: float) -> float:
        """Return what `scaled` multiplies by, for a share of this size."""
        return size * (1.0 if self.loss_scale is None else 1 / self.loss_scale.inverse(wave))

    def add_left(self, wave: int, left: Gradients, factor: float) -> None:
        """Add ``factor`` times the gradients ``left``, which the caller's thread computed, to those of ``wave``."""
        if factor != 1:
            multiply_(left, factor)
        total = take_gradients(self.weights[wave])
        add_(total, left)
        give_gradients(self.weights[wave], total)

    def begins(
        self, wave: int, number: int, count: int, hyper_parameters: HyperParameters, trained: Sequence[bool]
    ) -> Count:
        """Announce to the other ranks that the next update of ``wave`` is that of batch ``number``.

        Args:
            number: The number of the update's last batch.
            count: The number of parts that this rank contributes.
            hyper_parameters: This rank's hyperparameters for the update.
            trained: Whether each weight may get a gradient.
        """
        numbers = self._numbers.read(hyper_parameters)
        return self.exchange.begins(wave, number, count, numbers, largest_rate(hyper_parameters), trained)

    def turn(self, wave: int, hyper_parameters: HyperParameters, share: Share, *, updates: bool) -> None:
        """Accumulate the gradient of a backward of ``wave``, and update if one is due."""
        self._num_accumulated[wave] += 1
        if updates:
            self.update(wave, hyper_parameters)

    def update(self, wave: int, hyper_parameters: HyperParameters) -> None:
        """Apply what ``wave`` has accumulated."""
        total, divisor = self.exchange.finish(wave, *self._take(wave))
        if (numbers := self.exchange.numbers(wave)) is not None:
            hyper_parameters = self._numbers.replaced(hyper_parameters, numbers)
        gradients = self._mean(total, divisor)
        self.optimizer_of(wave).grad_norm = None  # the update may be skipped
        # What the update frees may belong to another stream, which would reuse it while this one still reads it.
        self._device.share(self.optimizer_of(wave).replaceable())
        self._update(wave, gradients, hyper_parameters)
        if self.after_update is not None and gradients is not None:
            with torch.no_grad():
                self.after_update(wave)
        if self.loss_scale is not None:
            self.loss_scale.updated(wave, finite=gradients is not None)
        self.exchange.updated(wave)

    def fold(self, wave: int, indexes: Sequence[int]) -> Gradients:
        """Take the gradient sums of some parameters of ``wave``, during the last backward before its update."""
        return take_gradients([self.weights[wave][index] for index in indexes])

    def share_with(self, share: Share) -> Share:
        """Return the total share of the open round after adding a part with ``share``."""
        return share

    def adopt_optimizer(self, optimizer: Optimizer) -> None:
        """Take over groups and states of the user's optimizer."""
        self._device.synchronize()  # the state that is freed here may be reused at once for the next copy
        for copy in self.optimizers:
            copy.adopt(optimizer)
        self._numbers = Numbers(read_hyper_parameters(optimizer), self._numbers.room)

    def regroup(self, optimizer: Optimizer) -> None:
        """Adopt the user's current assignment of parameters to groups."""
        for copy in self.optimizers:
            copy.regroup(optimizer)
        self._numbers = Numbers(read_hyper_parameters(optimizer), self._numbers.room)

    def optimizer_of(self, wave: int) -> OptimizerCopy:
        """Return the optimizer whose state belongs to the weights of ``wave``."""
        return self.optimizers[wave % len(self.optimizers)]

    def write(self, index: int, value: Tensor) -> None:
        """Write ``value`` into parameter ``index`` of every wave."""
        for wave in self.weights:
            if wave[index].data_ptr() != value.data_ptr():
                wave[index].data.copy_(value)
        self.exchange.rewritten(index)

    @torch.no_grad()
    def join_waves(self) -> None:
        """Copy the newest weights, which the user sees, to every wave after a flush."""
        newest = self.weights[self.newest]
        for wave in self.weights:
            if wave is not newest:
                foreach.copy_(list[Tensor](wave), list[Tensor](newest))
        for index in range(len(newest)):
            self.exchange.rewritten(index)
        if self.loss_scale is not None:
            self.loss_scale.join_waves()

    def state_dict(self) -> dict[str, Any]:
        """Return the state that updates change, with the tensors themselves rather than copies."""
        return {
            "weights": [[parameter.detach() for parameter in wave] for wave in self.weights],
            "optimizer": kind(self.optimizers[0].optimizer),
            "optimizers": [copy.optimizer.state_dict() for copy in self.optimizers],
            "applied": [copy.applied for copy in self.optimizers],
            "kept": self.kept(),
            "loss_scale": None if self.loss_scale is None else self.loss_scale.state_dict(),
        }

    def check_state(self, state: dict[str, Any]) -> None:
        """Reject the state of another model or optimizer, before anything is changed.

        Raises:
            ValueError: The parameters, the optimizer or the use of a loss scale differ.
        """
        for saved, own in zip(state["weights"], self.weights, strict=True):
            if [tuple(tensor.shape) for tensor in saved] != [tuple(parameter.shape) for parameter in own]:
                raise ValueError("the state belongs to a model with other parameters.")
        for saved, copy in zip(state["optimizers"], self.optimizers, strict=True):
            check_optimizer_state(copy.optimizer, saved, state.get("optimizer"))
        if (state["loss_scale"] is None) != (self.loss_scale is None):
            raise ValueError(
                f"the state was saved {'without' if state['loss_scale'] is None else 'with'} a loss_scale."
            )

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        first, *others = state["weights"]
        if not all(torch.equal(first[index], saved[index]) for index in self.shared for saved in others):
            self.separate()  # they were trained before they were frozen
        for saved, own in zip(state["weights"], self.weights, strict=True):
            for tensor, parameter in zip(saved, own, strict=True):
                parameter.copy_(tensor)
        for copy, saved, applied in zip(self.optimizers, state["optimizers"], state["applied"], strict=True):
            load_optimizer_state(copy.optimizer, saved)
            copy.applied = applied
        self.load_kept(state["kept"])
        if self.loss_scale is not None:
            self.loss_scale.load_state_dict(state["loss_scale"])

    def kept(self) -> dict[str, Any]:
        """Return the rule's own state between updates for a checkpoint, without copying its tensors."""
        gradients = [[parameter.grad for parameter in wave] for wave in self.weights]
        return {"gradients": gradients, "num_folded": list(self._num_accumulated), "newest": self.newest}

    def load_kept(self, kept: dict[str, Any]) -> None:
        """Restore what `kept` returned."""
        self.newest, self._num_accumulated = kept["newest"], list(kept["num_folded"])
        for wave, gradients in zip(self.weights, kept["gradients"], strict=True):
            for parameter, gradient in zip(wave, gradients, strict=True):
                parameter.grad = gradient

    def _take(self, wave: int) -> tuple[Gradients, Share]:
        """Take the gradient sum for the update of ``wave``, together with this rank's share of it."""
        count, self._num_accumulated[wave] = self._num_accumulated[wave], 0
        return take_gradients(self.weights[wave]), Share(count)

    def _largest_norm(self, hyper_parameters: HyperParameters) -> float | None:
        """Return the norm to which the optimizer's gradient is clipped."""
        return self.exchange.max_gradient_norm(hyper_parameters, self.settings.clip_grad_norm)

    def _mean(self, total: Gradients, divisor: float) -> Gradients | None:
        if self.loss_scale is not None and not all_finite(total):
            return None
        if divisor not in (0, 1):
            divide_(total, divisor)
        return total
