"""Memory profiling and planning under a budget."""

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily

if TYPE_CHECKING:
    from wavelet.waves.memory.gates import NewPath
    from wavelet.waves.memory.request import Request

__all__ = ["NewPath", "Request"]
export_lazily(__name__, NewPath="gates:NewPath", Request="request:Request")
