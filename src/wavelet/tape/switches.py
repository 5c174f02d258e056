"""The switches of `wavelet.optimize`. The launcher reads them before the script imports torch, so this does not."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Switches:
    """The options of `wavelet.optimize`, which documents them."""

    skip: bool | None = None
    fast_dropout: bool = True
    chunk_loss: bool = True
    channels_last: bool = True
    fast_attention: bool = True
    fast_products: bool = True
    fast_convolutions: bool = True
    audit: int | None = None

    @classmethod
    def of(cls, **given: Any) -> Switches:
        """Check the user's arguments. ``fast_convolutions`` follows ``channels_last`` unless it is given."""
        if given.get("fast_convolutions") is None:
            given["fast_convolutions"] = given.get("channels_last", True)
        switches = cls(**given)
        if (audit := switches.audit) is not None and (type(audit) is not int or audit < 1):
            raise ValueError(f"audit must be a number of forwards from 1 on, or None, but it is {audit!r}.")
        for name, value in vars(switches).items():
            if name != "audit" and (name != "skip" or value is not None):
                require_boolean(name, value)
        return switches


def require_boolean(name: str, value: Any) -> None:
    """Raise a TypeError for a switch that is neither True nor False."""
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, but it is {value!r}.")


def flag_for(name: str, value: Any) -> str:
    """Return the flag of ``wavelet run`` that sets an argument of `wavelet.patch`."""
    word = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{word}" if value else f"--no-{word}"
    return f"--{word}={value}"
