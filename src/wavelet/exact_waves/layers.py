"""Says which weights belong to one layer, so that a failure never leaves a layer with half an update."""

from collections.abc import Sequence

from torch import Tensor, nn


class WeightLayers:
    """A layer is a module without children. Any other weight stands alone, since its neighbours may be used far later.

    Args:
        weights: The parameters to which indexes refer.
        model: The module that has them.
    """

    def __init__(self, weights: Sequence[Tensor], model: nn.Module) -> None:
        self._weights = weights
        self._names: dict[int, str] = {}  # by the id of a weight
        self._layers: dict[int, str] = {}
        for prefix, module in model.named_modules():
            is_layer = not any(True for _ in module.children())
            is_container = isinstance(module, (nn.ParameterList, nn.ParameterDict))
            for name, weight in module.named_parameters(prefix, recurse=False):
                self._names.setdefault(id(weight), name)
                self._layers.setdefault(id(weight), prefix if is_layer and not is_container else name)

    def of(self, index: int) -> str | int:
        """Return a key that the weights of one layer share."""
        return self._layers.get(id(self._weights[index]), index)

    def name_of(self, index: int) -> str:
        """Return a weight's name for a message."""
        return self._names.get(id(self._weights[index]), f"parameter {index}")
