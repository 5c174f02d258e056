"""Private parts of DDP around its reducer. ``wrapper`` is always a ``DistributedDataParallel`` module."""

import inspect
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.patches import lend_attribute
from wavelet._utils._torch.tensors import num_users_of_storage, storage_id

CommunicationHook = Callable[[Any, Any], "torch.futures.Future[Tensor]"]
OWN_HOOK = "the script has a communication hook of its own"
_SECONDS_PER_NANOSECOND = 1e-9
_KNOWN_OPTIONS = frozenset(
    {
        "batched_grad_copy",
        "broadcast_buffers",
        "bucket_cap_mb",
        "bucket_cap_mb_list",
        "check_reduction",
        "device_ids",
        "device_mesh",
        "dim",
        "find_unused_parameters",
        "forward_sync_buffers",
        "gradient_as_bucket_view",
        "init_sync",
        "lazy_bucket_allocation",
        "output_device",
        "process_group",
        "static_graph",
    }
)
"""DDP's options with which the waves are known to give its results. Any other must have its default."""
WITHOUT_SYNC = {
    "require_backward_grad_sync": False,
    "require_forward_param_sync": False,
    "_static_graph_delay_allreduce_enqueued": True,
}
"""The flags with which a wrapper exchanges neither its gradients nor its buffers."""


def before_forwards(stack: ExitStack, notice: Callable[[Any], None]) -> None:
    """Until ``stack`` closes, call ``notice`` with each wrapper that begins a forward."""
    _call_first(stack, DistributedDataParallel, "_pre_forward", notice)


def before_reductions(stack: ExitStack, notice: Callable[[Any], None]) -> None:
    """Until ``stack`` closes, call ``notice`` with each reducer whose next backward will overwrite its buckets.

    DDP says so after a forward. Under manual optimization, Lightning says so before each backward within the forward.
    """
    _call_first(stack, dist.Reducer, "prepare_for_backward", notice)  # type: ignore[attr-defined]


def _call_first(stack: ExitStack, owner: type, name: str, notice: Callable[[Any], None]) -> None:
    original = getattr(owner, name)

    @never_compiled(callees_too=True)
    def give_notice(instance: Any) -> None:
        notice(instance)

    # Dynamo traces a wrapper only under the Python reducer. It calls a function with this mark as it does so.
    vars(give_notice)["_dynamo_marked_constant"] = True

    @never_compiled(callees_too=False)  # so that a compiled wrapper gives notice too
    def method(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        give_notice(instance)
        return original(instance, *args, **kwargs)

    lend_attribute(stack, owner, name, method)


def sync_flags(wrapper: Any) -> dict[str, bool]:
    """Return the wrapper's values for `WITHOUT_SYNC` as they would be outside of ``no_sync``."""
    return {name: getattr(wrapper, name, False) for name in WITHOUT_SYNC} | {"require_backward_grad_sync": True}


def set_sync_flags(wrapper: Any, flags: dict[str, bool]) -> None:
    """Set the wrapper's flags to `WITHOUT_SYNC`, or to a result of `sync_flags`."""
    vars(wrapper).update(flags)


def register_hook(wrapper: Any, hook: CommunicationHook) -> None:
    """Give the reducer a hook for good, of which a copy or a pickle of the wrapper knows nothing."""
    dist._register_comm_hook(wrapper.reducer, None, hook)  # type: ignore[attr-defined]


def offer_later_hooks(stack: ExitStack, takes: Callable[[Any, Any, CommunicationHook], bool]) -> None:
    """Until ``stack`` closes, offer a script's hooks to ``takes`` first, since a reducer accepts only one."""
    original = DistributedDataParallel.register_comm_hook

    def register_comm_hook(wrapper: Any, state: Any, hook: CommunicationHook) -> None:
        if not takes(wrapper, state, hook):
            original(wrapper, state, hook)

    lend_attribute(stack, DistributedDataParallel, "register_comm_hook", register_comm_hook)


def after_reducer(callback: Callable[[], None]) -> None:
    """From the hook of a backward's last bucket, run a callback once the reducer has finished that backward."""
    queue = Variable._execution_engine.queue_callback
    queue(lambda: queue(callback))  # the reducer queues its own callback after the hook has returned


def is_in_backward() -> bool:
    """Whether this thread runs a backward. Under ``Join``, a rank without data calls the hook outside of any."""
    return torch._C._current_graph_task_id() != -1


def joins(wrapper: Any) -> bool:
    """Whether the wrapper has been in a ``Join`` context, for ranks with uneven numbers of batches."""
    return bool(wrapper._join_config.enable)


def divides_by_all_ranks(wrapper: Any) -> bool:
    """Whether the mean gradient also counts the ranks that have run out of data."""
    return not joins(wrapper) or bool(wrapper._divide_by_initial_world_size)


def has_ordered_buckets(wrapper: Any) -> bool:
    """Whether each bucket lists its parameters in the order of the backward. Otherwise it has the model's order."""
    return bool(wrapper._has_rebuilt_buckets)


def obstacle_to_hook(wrapper: Any) -> str:
    """Return why the wrapper's gradients cannot all go through one hook of ours, or an empty string."""
    found = {
        OWN_HOOK: wrapper._get_ddp_logging_data().get("comm_hook"),
        "DDP has delay_all_reduce_named_params": wrapper._delay_all_reduce_params,
        "DDP uses its Python reducer": wrapper._use_python_reducer,
    }
    return next((obstacle for obstacle, is_found in found.items() if is_found), "")


def unknown_option(wrapper: Any) -> str:
    """Return the name of an option that the wrapper has now and that is not known to work, or an empty string."""
    attributes = vars(wrapper)
    for name, default in _other_options().items():
        value = getattr(wrapper, name) if name in vars(DistributedDataParallel) else attributes.get(name, default)
        if (value or None) != (default or None):
            return name
    return ""


@cache
def _other_options() -> dict[str, Any]:
    """Return the defaults of the installed DDP's other options: its arguments, and the properties that can be set."""
    arguments = inspect.signature(DistributedDataParallel.__init__).parameters.values()
    members = vars(DistributedDataParallel).items()
    options: dict[str, Any] = {name: None for name, member in members if isinstance(member, property) and member.fset}
    options |= {each.name: each.default for each in arguments if each.default is not each.empty}
    return {name: default for name, default in options.items() if name not in _KNOWN_OPTIONS}


def may_skip_gradients(wrapper: Any) -> bool:
    """Whether the reducer leaves the gradient of a parameter alone if no rank has used it."""
    return bool(wrapper.find_unused_parameters or wrapper.static_graph) and not wrapper.gradient_as_bucket_view


def is_kept_natively(gradient: Tensor) -> bool:
    """Whether more than Python and its parameter refers to a gradient, as a DLPack capsule does."""
    return bool(gradient._use_count() > 2)


def has_foreign_view(wrapper: Any, buffer: Tensor, weights: Sequence[Tensor], num_own_views: int) -> bool:
    """After a backward with ``gradient_as_bucket_view``, whether more than DDP and the caller can see a bucket."""
    gradients = [weight.grad for weight in weights]
    views = [each for each in gradients if each is not None and storage_id(each) == storage_id(buffer)]
    # The reducer has two views for each weight, of which one is the gradient. It has dropped those of a lazy bucket.
    is_lazy = getattr(wrapper, "lazy_bucket_allocation", False)
    num_views, num_holders = (len(views), 2) if is_lazy else (2 * len(weights), 3)
    if any(view._use_count() > num_holders for view in views):
        return True
    return num_users_of_storage(buffer) != 1 + num_views + num_own_views


def mean_seconds_waiting(wrapper: Any) -> float:
    """Return how long the all-reduce outlasts the backward, in the mean of the steps that DDP has timed."""
    timed = wrapper._get_ddp_logging_data()
    nanoseconds = timed.get("avg_backward_comm_time", 0) - timed.get("avg_backward_compute_comm_overlap_time", 0)
    return float(nanoseconds * _SECONDS_PER_NANOSECOND)
