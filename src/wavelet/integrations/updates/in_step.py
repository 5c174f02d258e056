"""A strategy under the synchronous rule. The script's optimizer makes each update, so it has the only state."""

from torch import nn

from wavelet._utils._torch.tensors import version_of
from wavelet.devices.gradients import copy_all, divide_, give_gradients, take_gradients
from wavelet.exchange import Count, Share
from wavelet.exchange.exchange import largest_rate
from wavelet.integrations.updates.exchanging import ExchangedSteps, ScriptTraining


class SynchronousSteps(ExchangedSteps):
    """Lets the exchange change the gradients before the script's step, and the weights after it."""

    def __init__(self, training: ScriptTraining) -> None:
        self._versions = list(map(version_of, training.weights))
        super().__init__(training, [training.weights], 1)

    def after_step(self) -> None:
        self._exchange.updated(0)
        self._before_forward()  # which applies the buffers' mean, so that a checkpoint has it
        self._versions = list(map(version_of, self.training.weights))

    def release(self) -> None:
        """The script has had its weights all along."""

    def _prepare_weights(self) -> None:
        """Tell the exchange, which may keep copies, of the weights that the script has written since its step."""
        for index in self._written():
            self._exchange.rewritten(index)

    def _written(self) -> list[int]:
        versions = zip(map(version_of, self.training.weights), self._versions, strict=True)
        return [index for index, (now, before) in enumerate(versions) if now != before]

    def _begin_update(self, trained: list[bool]) -> Count:
        rate = largest_rate(self.training.optimizer.param_groups)
        return self._exchange.begins(0, self._number, 1, [], rate, trained)

    def _exchange_gradients(self) -> None:
        weights = self.training.weights
        with self._exchange.backward(0):
            pass
        gradients, divisor = self._exchange.finish(0, take_gradients(weights), Share())
        if divisor != 1:
            divide_(gradients, divisor)
        give_gradients(weights, gradients)
        if (max_norm := self._exchange.max_gradient_norm(self.training.optimizer.param_groups, None)) is not None:
            nn.utils.clip_grad_norm_(weights, max_norm)

    def _settle(self) -> None:
        """What the script has written since its last step stays, as when it has loaded its best checkpoint."""
        written = [self.training.weights[index].data for index in self._written()]
        copies = [weight.clone() for weight in written]
        self._exchange.settle()
        copy_all(written, copies)
