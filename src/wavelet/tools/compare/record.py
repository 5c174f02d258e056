"""What the probe has seen of one run."""

from dataclasses import dataclass, field


@dataclass
class Record:
    """What one run has shown.

    Attributes:
        seconds: The time before each step of the optimizer, since the previous one or the first call of a module.
        peak_bytes: The GPU's reserved memory, or else the process's resident memory.
        weights, inputs: Checksums of the first weights, and of the first training forward's tensors.
        rounding: The coarsest arithmetic of the first update, as a key of `verdict.TOLERANCES`.
        has_launcher: Whether the process that steps has the launcher.
    """

    device: str = "cpu"
    seconds: list[float] = field(default_factory=list)
    peak_bytes: int = 0
    weights: int = 0
    inputs: int = 0
    rounding: str = "float32"
    has_launcher: bool = False
