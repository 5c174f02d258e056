"""The errors of an optimized model."""

from wavelet.tape.switches import flag_for


class LazyTensorError(RuntimeError):
    """Neither skipping the padding nor computing it afterwards can give torch's result.

    Args:
        cause: What the program has done, as a clause.
        switch: The argument of `wavelet.optimize` with which the program runs.
    """

    def __init__(self, cause: str, switch: str = "skip=False") -> None:
        super().__init__(cause, switch)

    def __str__(self) -> str:
        cause, switch = self.args
        flags = " ".join(flag_for(setting.removesuffix("=False"), False) for setting in switch.split(", "))
        return (
            f"Wavelet cannot give torch's result, because {cause}. Call wavelet.optimize(model, {switch}), "
            f"or use wavelet run {flags}."
        )


class AuditError(RuntimeError):
    """An audit has found that one of Wavelet's results differs from torch's."""
