"""Private parts of `torch.save` and of torch.distributed.checkpoint (DCP), which is slow to import."""

from typing import IO, Any

import torch
from torch.distributed.checkpoint import filesystem, metadata

StorageInfo = filesystem._StorageInfo
MemoryFormat = metadata._MEM_FORMAT_ENCODING

PICKLED_NAMES = {
    (filesystem.__name__, "_StorageInfo"),
    (metadata.__name__, "_MEM_FORMAT_ENCODING"),
    ("torch.serialization", "_get_layout"),
}
"""The private globals that a pickled DCP index refers to, and that its unpickler must therefore allow."""


def new_index(tensors: dict[str, Any], places: dict[Any, Any]) -> metadata.Metadata:
    """Return a DCP index.

    Args:
        tensors: The `TensorStorageMetadata` of each tensor, by name.
        places: The `StorageInfo`, with the file, the offset and the length, for each `MetadataIndex`.
    """
    index = metadata.Metadata(tensors, storage_data=places, storage_meta=metadata.StorageMeta())
    index.version = filesystem.CURRENT_DCP_VERSION
    return index


def needs_zip_format(dtype: torch.dtype) -> bool:
    """Return whether `torch.load` cannot read this dtype from the legacy format."""
    return dtype in torch.storage._new_dtypes()


def save_legacy(tensor: torch.Tensor, stream: IO[bytes]) -> None:
    """Save in the legacy format, in which the elements come last."""
    torch.save(tensor, stream, _use_new_zipfile_serialization=False)
