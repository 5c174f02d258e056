"""A wave's own weights and buffers, which take the place of the user's in the model while the wave runs its code.

All waves use the one model, since their forwards run in order on the caller's thread. A backward needs no model: its
graph leads to the weights that the forward has found there.
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.autograd import copy_gradient_hooks
from wavelet._utils._torch.modules import RNN_WEIGHT_LISTS, buffer_table, parameter_table
from wavelet._utils.attributes import replaced_attributes
from wavelet.model.buffers_and_attributes import BufferSlots, cloned

Lend = Callable[[Mapping[int, Tensor]], AbstractContextManager[None]]
"""Surrounds a wave's use of the model. It takes the wave's tensor for the id of each of the user's."""


class WaveTensors:
    """Copies of a model's weights and buffers, with their ties, attributes and gradient hooks.

    Args:
        lend: Lets code that holds one of the user's tensors, as in a list or a closure, use the wave's.
        forward: A compiled forward, which the model has only while the tensors are installed.

    Attributes:
        parameters: The weights, in the order of ``model.parameters()``.
        buffers: The places of the model's buffers, which hold this wave's inside `installed`.
        modes: Each module's ``training`` and each weight's ``requires_grad``. It is a new pair whenever they change.
    """

    def __init__(self, model: nn.Module, lend: Lend = lambda _: nullcontext(), forward: Any = None) -> None:
        self.model, self._lend, self._forward = model, lend, forward
        self.modules: list[nn.Module] = list(model.modules())
        self.buffers = BufferSlots(model)
        self._places: list[tuple[dict[str, Any], str]] = []
        self._own: list[Any] = []
        self.parameters = self._copy_tensors()
        # Another wave's weights are in the model if its forward has lent it.
        self._by_users = dict(zip(map(id, model.parameters()), self.parameters, strict=True))
        training = [module.training for module in self.modules]
        self.modes = (training, [parameter.requires_grad for parameter in self.parameters])

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Put the tensors into the model. A buffer that is replaced meanwhile stays this wave's.

        Raises:
            ValueError: A weight or a buffer has left its place.
        """
        if missing := [name for table, name in self._places if name not in table]:
            raise ValueError(f"a module no longer has {missing[0]!r}: make a new engine for the new model.")
        theirs = self._swap(self._own)
        try:
            with ExitStack() as stack:
                stack.enter_context(self._lend(dict(zip(map(id, theirs), self._own, strict=True)) | self._by_users))
                if self._forward is not None:
                    stack.enter_context(replaced_attributes(self.model, forward=self._forward))
                yield
        finally:
            self._own = self._swap(theirs)

    def tied(self, loss: Tensor, weight: float | None) -> tuple[Tensor, float | None]:
        """Return a loss of the model as a function of `parameters`, together with its weight."""
        return loss, weight

    def set_modes(self, *, training: list[bool], trainable: list[bool]) -> None:
        """Note the modules' modes, and set each weight's ``requires_grad``, which a loss may have changed too."""
        if (training, trainable) != self.modes:
            self.modes = (training, trainable)
        if trainable != [parameter.requires_grad for parameter in self.parameters]:
            for parameter, requires_grad in zip(self.parameters, trainable, strict=True):
                parameter.requires_grad_(requires_grad)

    def _copy_tensors(self) -> list[nn.Parameter]:
        weights = {id(weight): _copy_of(weight) for weight in self.model.parameters()}
        for module in self.modules:
            self._add_places(parameter_table(module), weights)
            if isinstance(module, nn.RNNBase):  # or each forward would move the weights into a new chunk for cuDNN
                self._places += [(vars(module), name) for name in RNN_WEIGHT_LISTS]
                self._own += [vars(module)[name] for name in RNN_WEIGHT_LISTS]
        self._copy_buffers()
        return list(weights.values())

    def _copy_buffers(self) -> None:
        buffers = {id(buffer): cloned(buffer) for buffer in self.model.buffers()}
        for module in self.modules:
            self._add_places(buffer_table(module), buffers)

    def _add_places(self, table: dict[str, Any], copies: Mapping[int, Tensor | None]) -> None:
        for name, tensor in table.items() if isinstance(table, dict) else ():  # TorchScript's tables are not
            self._places.append((table, name))
            self._own.append(None if tensor is None else copies[id(tensor)])

    def _swap(self, values: list[Any]) -> list[Any]:
        before = [table.get(name) for table, name in self._places]
        for (table, name), value in zip(self._places, values, strict=True):
            table[name] = value
        return before


def _copy_of(weight: nn.Parameter) -> nn.Parameter:
    gradient, weight.grad = weight.grad, None  # a subclass would copy it too
    try:
        own = copy.deepcopy(weight)
    finally:
        weight.grad = gradient
    vars(own).update(vars(weight) | vars(own))
    copy_gradient_hooks(weight, own)
    return own
