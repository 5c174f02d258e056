"""Detects tensor-parallel models, whose ranks hold different parts of one model and must not be averaged."""

import torch.distributed as dist
from torch import nn

from wavelet.exchange.transport.fsdp import is_sharded

_ADD_DATA_PARALLELISM = (
    "For data parallelism, call fully_shard over the other dimension of the mesh. If you synchronize the ranks "
    "yourself, pass exchange=wavelet.exchange.Alone()."
)


def is_tensor_parallel(model: nn.Module) -> bool:
    """Whether parameters are spread over a device mesh, in a model that ``fully_shard`` does not manage."""
    return bool(_mesh_sizes(model)) and not is_sharded(model)


def check_spans_all_ranks(model: nn.Module) -> None:
    """Raise a ValueError if there are ranks outside the model's mesh, since they may or may not hold replicas of it."""
    smallest, num_ranks = min(_mesh_sizes(model)), dist.get_world_size()
    if smallest < num_ranks:
        raise ValueError(
            f"the model is tensor-parallel over {smallest} of {num_ranks} ranks, so it is unknown which ranks should "
            f"average their gradients. {_ADD_DATA_PARALLELISM}"
        )


def check_not_exchanged(model: nn.Module, exchange: object) -> None:
    """Raise a ValueError if a tensor-parallel model is given an exchange, which would mix up its shards."""
    if is_tensor_parallel(model):
        raise ValueError(
            f"exchange={exchange} needs the whole model on each rank, but the model is tensor-parallel: leave "
            f"exchange out. {_ADD_DATA_PARALLELISM}"
        )


def _mesh_sizes(model: nn.Module) -> set[int]:
    """Return the sizes of the meshes that the parameters are spread over, or an empty set if there is no mesh."""
    meshes = (getattr(parameter, "device_mesh", None) for parameter in model.parameters())
    sizes = {mesh.size() for mesh in meshes if mesh is not None}
    # Transformers records the size on the model, which also reveals shards that it keeps in plain tensors.
    noted = (vars(module).get("_tp_size") for module in model.modules() if vars(module).get("_device_mesh") is not None)
    return sizes or {size for size in noted if isinstance(size, int) and size > 1}
