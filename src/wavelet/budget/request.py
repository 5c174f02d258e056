"""Validates and holds the engine's memory arguments: ``budget``, ``blocks`` and ``plan``."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from wavelet.budget.budget import Budget
from wavelet.budget.plan import Plan
from wavelet.budget.search import check_waves
from wavelet.devices import bytes_of


@dataclass(frozen=True)
class Request:
    """The user's memory settings, which are either a budget or a plan.

    Args:
        budget: The memory limit, as in `wavelet.plan`, or None if a plan is given.
        plan: An existing plan, or None to make one while training.
        blocks: The names of the modules that start each block after the first, or None to find them automatically.
    """

    budget: Budget | None
    plan: Plan | None
    blocks: tuple[str, ...] | None

    @classmethod
    def of(cls, model: nn.Module, waves: int | str, budget: object, plan: object, blocks: object) -> Request | None:
        """Validate the engine's arguments and return their request, or None if there is no budget and no plan.

        Raises:
            ValueError: An argument is invalid.
        """
        if plan is not None and not isinstance(plan, Plan):
            raise ValueError(f"plan is a {type(plan).__name__}: it must come from wavelet.plan().")
        if plan is not None and (budget is not None or blocks is not None):
            raise ValueError("give plan= alone: it has a budget and blocks already.")
        if blocks is not None and budget is None:
            raise ValueError("blocks= has no meaning without budget=: give both, or neither.")
        if budget is None and plan is None:
            return None
        check_waves(waves)
        device = next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
        allowed = None if budget is None else Budget.of(budget).resolved(device, sum(map(bytes_of, model.parameters())))
        return cls(allowed, plan, block_names(model, blocks))


def block_names(model: nn.Module, blocks: object) -> tuple[str, ...] | None:
    """Convert the user's ``blocks``, which are submodules or their names, to names. None stays None.

    Raises:
        ValueError: ``blocks`` is not a list of the model's submodules or their names.
    """
    if blocks is None:
        return None
    known = {name: module for name, module in model.named_modules() if name}
    named = {id(module): name for name, module in known.items()}
    if isinstance(blocks, (str, nn.Module)) or not isinstance(blocks, Sequence) or not blocks:
        raise ValueError(f"blocks={blocks!r} makes no sense: give a list of modules of the model, or their names.")
    names: list[str] = []
    for block in blocks:
        name = named.get(id(block), block)
        if not isinstance(name, str) or name not in known:
            raise ValueError(f"blocks names {name!r}, which is no module of the model.")
        names.append(name)
    return tuple(names)
