"""Validates the engine's ``exchange`` argument, connects the ranks, and builds the exchange that it selects.

The strategies and their transport are imported only once it is clear that this rank does not train alone.
"""

import math
import os
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet.exchange.choice import Choice, Training
from wavelet.exchange.exchange import Alone, Exchange
from wavelet.exchange.groups import group_of
from wavelet.exchange.tensor_parallel import check_not_exchanged, check_spans_all_ranks, is_tensor_parallel


def check_exchange(
    choice: object,
    timeout: float,
    model: nn.Module,
    optimizer: Optimizer,
    *,
    update: str,
    waves: int | str,
    clip: float | None,
    grad_scaler: torch.amp.GradScaler | None = None,
) -> Choice | None:
    """Validate the ``exchange`` argument and return its `Choice`, or None for a rank that trains alone.

    Args:
        choice: The user's ``exchange`` argument.
        timeout, model, optimizer, update, waves, clip, grad_scaler: The engine's arguments. ``clip`` is its
            ``clip_grad_norm``.

    Raises:
        ValueError: ``choice`` is not an exchange, would outlast the engine's ``timeout``, cannot send the model's
            sparse gradients, or conflicts with other arguments. Or torchrun has started several ranks without a process
            group. Or the model is tensor-parallel, and has an exchange or covers only some of the ranks.
    """
    if isinstance(choice, Alone) or (choice is None and _trains_alone(model)):
        return None

    from wavelet.exchange.algorithms.all_reduce import AllReduce
    from wavelet.exchange.parsing import complete_choice_of

    if choice is None:
        choice = AllReduce(timeout=min(60.0, timeout / 2))
    if isinstance(choice, str):
        choice = complete_choice_of(choice)()
    if not isinstance(choice, Choice):
        what = f"the class {choice.__name__}" if isinstance(choice, type) else f"a {type(choice).__name__}"
        raise ValueError(
            f"exchange is {what}: use an instance from wavelet.exchange, such as AllReduce() or LocalSGD(period=8)."
        )
    if choice.timeout >= timeout:
        raise ValueError(
            f"the exchange gives up after {choice.timeout:g} s and the engine after timeout={timeout:g} s: the "
            "exchange's timeout must be the shorter one, so that its error can name the missing rank."
        )
    sends_rows = isinstance(choice, AllReduce) and choice.compress is None
    for name, module in () if sends_rows else model.named_modules():
        if getattr(module, "sparse", False) is True:
            raise ValueError(
                f"{name!r} has sparse gradients, which only an uncompressed AllReduce exchanges: make it with "
                "sparse=False."
            )
    num_ranks = dist.get_world_size(group_of(choice.group))
    if num_ranks > 1:
        check_not_exchanged(model, choice)
    scaling = grad_scaler is not None and grad_scaler.is_enabled()
    choice.check(Training(model, optimizer, update, waves, None if clip == math.inf else clip, num_ranks, scaling))
    return None if num_ranks == 1 else choice


def choice_with_overlap(choice: object) -> Choice | None:
    """Return the `Choice` for the user's ``exchange`` argument if it has ``overlap_forward=True``, or else None."""
    if isinstance(choice, str):
        from wavelet.exchange.parsing import complete_choice_of

        choice = complete_choice_of(choice)()
    return choice if isinstance(choice, Choice) and getattr(choice, "overlap_forward", False) else None


def asks_only_for_overlap(choice: Choice | None) -> bool:
    """Return whether a choice is ``AllReduce(overlap_forward=True)`` with the defaults of all other arguments."""
    from wavelet.exchange.algorithms.all_reduce import AllReduce

    return type(choice) is AllReduce and vars(choice) == vars(AllReduce(overlap_forward=True))


def averages_all_ranks(choice: object) -> bool:
    """Return whether a choice asks for nothing but the mean gradient of all ranks, which DDP computes too."""
    from wavelet.exchange.algorithms.all_reduce import AllReduce

    return type(choice) is AllReduce and choice.compress is None and choice.group is None


def _trains_alone(model: nn.Module) -> bool:
    """Return whether a rank that was given no exchange needs none."""
    if not (dist.is_available() and dist.is_initialized()):
        _check_no_others()
        return True
    if dist.get_world_size() == 1:
        return True
    if is_tensor_parallel(model):
        check_spans_all_ranks(model)
        return True
    return False


def _check_no_others() -> None:
    """Raise if torchrun has started several ranks, since without a process group each would silently train alone."""
    if "TORCHELASTIC_RUN_ID" in os.environ and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise ValueError(
            f"torchrun has started {os.environ['WORLD_SIZE']} ranks, but there is no process group: call "
            "torch.distributed.init_process_group() first, or give exchange=wavelet.exchange.Alone() to train a model "
            "on each."
        )


def connect(
    choice: Choice | None, device: torch.device, facts: Mapping[str, Any], tensors: Sequence[Tensor]
) -> Exchange:
    """Connect the ranks, check that their ``facts`` are equal, and broadcast rank 0's ``tensors``.

    Args:
        choice: The exchange's settings from `check_exchange`, or None for a rank that trains alone.
        facts: The properties of the model and the engine that all ranks must share, by name.
        tensors: The tensors that must start equal on all ranks. They are overwritten in place.

    Raises:
        ValueError: The ranks' ``facts`` or exchange settings differ.
    """
    if choice is None:
        return Alone()

    from wavelet.exchange.sync.implementations import make_exchange
    from wavelet.exchange.transport.ranks import Ranks

    ranks = Ranks(group_of(choice.group), device, choice.timeout - min(6.0, choice.timeout / 4))
    ranks.check_alike({**facts, **choice.facts()})
    ranks.broadcast(tensors)
    return make_exchange(choice, ranks)
