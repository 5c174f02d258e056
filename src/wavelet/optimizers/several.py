"""Presents a list of optimizers as one, such as Muon for the matrices and AdamW for the other parameters."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

Optimizers = Optimizer | Sequence[Optimizer]
"""The user's ``optimizer`` argument. Several optimizers each step once per update, in order."""


class Several(Optimizer):
    """A view of several optimizers, whose groups and states are always those of its members."""

    members: list[Optimizer]

    def __init__(self, members: Sequence[Optimizer]) -> None:
        self.__setstate__({"members": list(members), "defaults": {}})

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The groups of all members, in order."""
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> dict[Tensor, Any]:  # type: ignore[override]
        """The state of all members."""
        return {parameter: state for member in self.members for parameter, state in member.state.items()}

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Step each member."""
        for member in self.members:
            member.step()

    def state_dict(self) -> dict[str, Any]:
        """Return each member's state, and all their groups in one list."""
        saved = [member.state_dict() for member in self.members]
        return {"members": saved, "param_groups": [group for state in saved for group in state["param_groups"]]}


def together(optimizers: Optimizers | None) -> Optimizer:
    """Return one optimizer that steps all of the given ones.

    Raises:
        ValueError: The list is empty, an item is not an optimizer, or two optimizers share a parameter.
    """
    if optimizers is None:
        return Several([])
    if not isinstance(optimizers, (list, tuple)):
        return optimizers  # type: ignore[return-value]
    for optimizer in optimizers:
        if not isinstance(optimizer, Optimizer):
            raise ValueError(f"optimizer holds a {type(optimizer).__name__}: give a list of torch.optim.Optimizer.")
    if not optimizers:
        raise ValueError("optimizer is an empty list: give at least one torch.optim.Optimizer.")
    combined = optimizers[0] if len(optimizers) == 1 else Several(optimizers)
    held = Counter(id(parameter) for group in combined.param_groups for parameter in group["params"])
    if max(held.values(), default=1) > 1:
        raise ValueError("two of the optimizers have the same parameter: give each parameter to one of them.")
    return combined


def members(optimizer: Optimizer) -> Sequence[Optimizer]:
    """Return the individual optimizers in a result of `together`, or in a copy of one."""
    return optimizer.members if isinstance(optimizer, Several) else [optimizer]


def kind(optimizer: Optimizer) -> str:
    """Name the optimizers' classes, for messages and saved states."""
    return ", ".join(type(member).__name__ for member in members(optimizer))
