"""Shares the gradients that some ranks had accumulated for an update among another number of ranks.

Each rank has a weighted sum of gradients and the total of their weights. The update divides the sum over all ranks by
the total over all ranks, so it stays the same if each new rank gets an equal share of both.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

from wavelet.devices.gradients import Gradients, add_


def shared_among(states: Iterable[dict[str, Any]], num_ranks: int) -> dict[str, Any]:
    """Return the entries that describe the open update in the state of each of ``num_ranks`` ranks.

    ``states`` has the synchronous engine's state of each rank that has saved. Only one of them is needed at a time.
    """
    total: Gradients = []
    found: Gradients = []
    num_batches, unit, size = 0, 0.0, 0.0
    for state in states:
        if not state["position"]:
            continue
        kept = state["kept"]
        num_batches = max(num_batches, state["position"])
        # A rank counts in multiples of its first batch's weight. That unit is zero while no batch has had a weight.
        unit = unit or state["unit"]
        factor = (state["unit"] / unit if state["unit"] else 1.0) / num_ranks
        own_size = factor * kept["share"][0]
        size += own_size
        _add_scaled(total, kept["total"], factor)
        # What the user's loop has left in ``.grad`` is no part of the sum. It is averaged over the ranks.
        _add_scaled(found, kept.get("found", ()), own_size)
    found = _scaled(found, 1 / size if size else 1.0)
    kept = {"gradients": [], "num_folded": [num_batches], "total": total, "found": found, "share": [size, unit or 1.0]}
    return {"position": num_batches, "unit": unit, "kept": kept}


def _add_scaled(total: Gradients, gradients: Sequence[Tensor | None], factor: float) -> None:
    if not total:
        total += _scaled(gradients, factor)
    elif gradients:
        add_(total, _scaled(gradients, factor))


def _scaled(gradients: Sequence[Tensor | None], factor: float) -> Gradients:
    return [None if gradient is None else gradient * factor for gradient in gradients]
