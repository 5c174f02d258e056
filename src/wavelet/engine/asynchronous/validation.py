"""Rejects the optimizers, models, options and losses that the asynchronous runtime does not support.

A loss that trains tensors outside the model is rejected before a wave's thread writes their gradients.
"""

from collections.abc import Iterable
from types import MethodType
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import self_tests
from wavelet._utils._torch.autograd import next_node_number
from wavelet._utils._torch.tensors import base_of
from wavelet.devices import local, tensors_in
from wavelet.devices.device import RandomState
from wavelet.engine.common.options import Options
from wavelet.engine.common.validation import check_all_optimized, check_inside_model, needs_closure
from wavelet.engine.optimizers import members
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.model.compiling import is_compiled
from wavelet.model.graph import Graph


def check_optimizer_copies(optimizer: Optimizer, model: nn.Module) -> None:
    """Reject an optimizer that cannot be copied for the replicas.

    Raises:
        ValueError: The optimizer needs a closure, or updates parameters outside ``model``.
    """
    if not isinstance(optimizer, Optimizer):
        raise ValueError(f"optimizer is a {type(optimizer).__name__}: it must be a torch.optim.Optimizer.")
    for member in members(optimizer):
        _check_step(member)
    check_inside_model(optimizer, model)
    check_all_optimized(optimizer, model)


def _check_step(optimizer: Optimizer) -> None:
    if needs_closure(optimizer):
        raise ValueError(
            f"{type(optimizer).__name__} needs a closure that evaluates the model again, which waves cannot give it: "
            "use an optimizer whose step() needs only gradients."
        )
    step = vars(optimizer).get("step")
    if step is not None and not isinstance(step, MethodType) and not hasattr(step, "_wrapped_by_lr_sched"):
        raise ValueError(
            "optimizer.step was replaced by a function, which steps this optimizer and not the waves' copies of it: "
            "use optimizer.register_step_post_hook."
        )


def check_asynchronous_microbatches(options: Options, model: nn.Module) -> None:
    """Raise a ValueError for a way of splitting batches that only the default rule supports."""
    if options.tuning.split is not None:
        raise ValueError(f"split= needs update='synchronous', but the rule is {options.update!r}.")
    if options.tuning.asks_for_microbatches and (setting := needs_plain_forwards(options, model)):
        raise ValueError(
            f"update={options.update!r} does not support microbatches= with {setting}: leave microbatches= out, "
            "or use update='synchronous'."
        )


def check_sparse_gradients(options: Options, model: nn.Module) -> None:
    """Raise a ValueError if ranks would exchange sparse gradients under a budget, which cannot bound their sum."""
    if options.exchange is None or options.memory_limit is None:
        return
    for name, module in model.named_modules():
        if getattr(module, "sparse", False) is True:
            raise ValueError(
                f"{name!r} has sparse gradients, which update={options.update!r} does not exchange under a budget or a "
                "plan: make it with sparse=False, or use update='synchronous'."
            )


def needs_plain_forwards(options: Options, model: nn.Module) -> str:
    """Name a setting under which a wave's part of a batch must have one ordinary forward and backward, if any."""
    settings = {
        "a budget or a plan": options.memory_limit is not None,
        "a sharded model": is_sharded(model),
        "DDP": any(isinstance(module, nn.parallel.DistributedDataParallel) for module in model.modules()),
        "a compiled model": options.compile or is_compiled(model),
    }
    return next((setting for setting, is_used in settings.items() if is_used), "")


def check_torch_allows_waves(rule: str) -> None:
    """Raise a ValueError if a wave's recomputation could swap the random state under the caller's forward."""
    if reason := self_tests.obstacle(self_tests.ASYNCHRONOUS_WAVES):
        raise ValueError(f"update={rule!r} cannot run several waves, because {reason}: use update='synchronous'.")


def check_sharded_replicas(model: nn.Module, waves: object) -> None:
    """Raise a ValueError if the waves cannot train replicas of this model, which ``fully_shard`` has sharded."""
    if any(local(parameter) is parameter for parameter in model.parameters()):
        raise ValueError(
            "a part of the model is sharded and another is not: call fully_shard on the whole model too, without "
            "ignored_params."
        )
    dtensor: Any = next(model.parameters())
    if dtensor.device_mesh.ndim > 1:
        raise ValueError("the model is sharded over a mesh of several dimensions: waves take fully_shard over one.")
    if dtensor.device.type != "cpu" and waves != 1:
        raise ValueError(
            "two waves of a sharded model would start collectives in an order that differs between GPUs, which may "
            "deadlock: use waves=1."
        )


def check_draws(before: RandomState) -> None:
    """Refuse a backward or an update that drew random numbers since ``before`` was taken.

    Raises:
        ValueError: The random state has changed.
    """
    if not before.is_current():
        raise ValueError(
            "the backward or the update draws random numbers, which a wave's thread would do at an unpredictable "
            "moment: draw them in the forward, or use waves=1."
        )


class Leaves:
    """Searches the autograd graph of a loss for leaves outside the model whose ``.grad`` the backward would write.

    A search takes up to a millisecond. A graph with as many nodes as an earlier one is therefore assumed to be the
    same, and searched again only when the number of forwards has doubled. A term that joins the loss later adds nodes.

    Args:
        num_waves: The number of waves. With one, the backward runs in the caller's thread and may train any tensor.
    """

    def __init__(self, num_waves: int) -> None:
        self._num_waves = num_waves
        self._num_forwards = self._began = 0
        self._known: set[int] = set()  # the node counts of graphs that have passed the search
        self._open: set[int] = set()  # the node counts of graphs with leaves that may be the user's
        self._met: WeakValueDictionary[int, Tensor] = WeakValueDictionary()

    def begin(self) -> None:
        """Note that a forward begins."""
        self._began = next_node_number()

    def check(self, loss: Tensor, own: Iterable[Tensor], batch: Any) -> bool:
        """Return whether the backward of ``loss`` must run alone, because it has leaves of unknown origin.

        A leaf that is not a parameter may have been created by the loss itself, as for a gradient penalty. It counts as
        the user's only if it appears in a second forward.

        Args:
            loss: The loss of the forward since `begin`.
            own: The parameters of the replica that computed the loss.
            batch: The batch, both as it was given and on the device. Its tensors may require gradients.

        Raises:
            ValueError: The loss trains a tensor outside the model.
        """
        if self._num_waves == 1:
            return False
        num_nodes = next_node_number() - self._began
        self._num_forwards += 1
        if num_nodes in self._known and self._num_forwards & (self._num_forwards - 1):
            return False
        given = tensors_in(batch)
        allowed = {id(tensor) for tensor in (*own, *given, *(base_of(part) for part in given))}
        others = {id(leaf): leaf for leaf in Graph(loss).leaves.values() if id(leaf) not in allowed}
        for number, leaf in others.items():
            is_parameter = isinstance(leaf, nn.Parameter)
            if is_parameter or number in self._met:
                raise ValueError(
                    f"the loss depends on a {'parameter' if is_parameter else 'tensor'} of shape {tuple(leaf.shape)} "
                    "that requires a gradient and is not in the model, so a wave's thread would write its gradient at "
                    "an unpredictable moment: make it a part of the model, detach it, or use waves=1."
                )
        if others and num_nodes not in self._open:
            self._met.update(others)
            self._open.add(num_nodes)
            self._known.discard(num_nodes)
            return True
        self._open.discard(num_nodes)
        self._known.add(num_nodes)
        return False
