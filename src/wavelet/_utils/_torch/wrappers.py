"""Private parts of DDP and FSDP2, which let microbatches run on one rank without any communication.

``wrapper`` is always a ``DistributedDataParallel`` module.
"""

import sys
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

JOIN = "Join"


def only_ddp_can(wrapper: Any) -> str:
    """Name what would be lost if the engine synchronized the ranks in place of this DDP; empty if nothing would."""
    used = {
        "a DDP communication hook": wrapper._get_ddp_logging_data().get("comm_hook") or hasattr(wrapper, "buffer_hook"),
        "a DDP subclass with its own forward": type(wrapper).forward is not nn.parallel.DistributedDataParallel.forward,
        "DDP's delay_all_reduce_named_params": wrapper._delay_all_reduce_params,
        "DDP's Python reducer": wrapper._use_python_reducer,
        "DDP's process_group": wrapper.process_group.size() != torch.distributed.get_world_size(),
        "parameters that DDP ignores": ignores_parameters(wrapper.module),
        JOIN: wrapper._join_config.enable,
    }
    return next((name for name, is_used in used.items() if is_used), "")


def ignored_by_ddp(model: nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that the model has told DDP to leave alone."""
    return set(getattr(model, "_ddp_params_and_buffers_to_ignore", ()))


def ignores_parameters(model: nn.Module) -> bool:
    """Whether the model has told DDP to leave any parameter alone."""
    ignored = ignored_by_ddp(model)
    return bool(ignored) and any(name in ignored for name, _ in model.named_parameters())


def broadcast_buffers_if_due(wrapper: Any) -> None:
    """Broadcast the buffers if DDP's forward would."""
    if wrapper.will_sync_module_buffers():
        wrapper._sync_buffers()


def pass_through_ddp(wrapper: Any, loss: Tensor) -> Tensor:
    """Let DDP do what it does around a forward, as if its module had returned ``loss``."""
    # A further call in the same batch broadcasts the same buffers again, and the graph may have saved them.
    with torch.autograd._unsafe_preserve_version_counter(tuple(wrapper.buffers())):  # type: ignore[attr-defined]
        wrapper._pre_forward(loss)
    passed: Tensor = wrapper._post_forward(loss)
    return passed


def is_called_by_fsdp() -> bool:
    """Whether this thread is in one of FSDP2's hooks. They run before and after a unit's forward, and not around it."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(name.startswith("torch.distributed.fsdp._fully_shard") for name in modules)


def reduces_each_backward(model: nn.Module) -> bool:
    """Whether FSDP2 leaves the gradient of the next backward, and nothing else, in the shards' ``.grad``."""
    groups = _groups(model)
    held = (
        parameter.unsharded_accumulated_grad is not None
        or getattr(getattr(parameter, "_unsharded_param", None), "grad", None) is not None
        for group in groups
        for parameter in group.fsdp_params
    )
    is_on = all(
        group.reduce_grads and group.all_reduce_grads and group._partial_reduce_output is None for group in groups
    )
    return is_on and not any(held) and not _is_finalized_manually(model)


def abandon_forward(model: nn.Module) -> None:
    """Let FSDP2 forget a forward that has raised, or that gets no backward."""
    for state in _states(model):
        if state._is_root and hasattr(state, "_reset_iter_state"):
            state._reset_iter_state()
    for group in _groups(model):
        group.reshard()


def can_gather(model: Any) -> bool:
    """Whether the model is FSDP2's root, and is an ordinary model once its weights are gathered."""
    if not hasattr(model, "_get_fsdp_state"):
        return False
    root, *others = states = _states(model)
    return (
        root._is_root is not False
        and not _is_finalized_manually(model)
        and not any(state._is_root for state in others)
        and not any(state._mp_policy.param_dtype or state._mp_policy.output_dtype for state in states)
        and not any(
            parameter.is_dtensor or parameter.offload_to_cpu
            for group in _groups(model)
            for parameter in group.fsdp_params
        )
    )


@contextmanager
def gathered(model: Any) -> Iterator[None]:
    """Gather all weights, and keep FSDP2's hooks idle, as they are while activation checkpointing recomputes."""
    states = _states(model)
    states[0]._lazy_init()
    phases = type(states[0]._training_state)
    try:
        for group in _groups(model):
            group.unshard()
            group.wait_for_unshard()
        for state in states:
            state._training_state = phases.PRE_BACKWARD
        yield
    finally:
        for state in states:
            state._training_state = phases.IDLE
        for group in _groups(model):
            group.reshard()


def reduce_gathered(model: Any) -> None:
    """Reduce-scatter the gradients of the gathered weights, as FSDP2 does at the end of a backward."""
    root = model._get_fsdp_state()
    if hasattr(root._state_ctx, "manual_backward_finalization_active"):  # which the beginning of a backward sets
        root._state_ctx.manual_backward_finalization_active = False
    root._root_post_backward_final_callback()


@contextmanager
def kept_gathered(model: nn.Module) -> Iterator[None]:
    """Let FSDP2 work as usual, except that it keeps the weights that it has gathered."""
    with ExitStack() as stack:
        for group in _groups(model):
            stack.callback(group.reshard)
            group.reshard = lambda: None
            stack.callback(delattr, group, "reshard")
        yield


def _is_finalized_manually(model: nn.Module) -> bool:
    """From torch 2.16 on, the user may leave the end of a backward, with its reductions, to a later call."""
    return any(getattr(state._state_ctx, "manual_backward_finalization", False) for state in _states(model))


def _states(model: Any) -> list[Any]:
    states = (module._get_fsdp_state() for module in model.modules() if hasattr(module, "_get_fsdp_state"))
    return list(dict.fromkeys(states))


def _groups(model: nn.Module) -> list[Any]:
    found = (getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group] for state in _states(model))
    return [group for groups in found for group in groups if group is not None]
