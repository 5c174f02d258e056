"""Upgrades the ``state_dict`` of an engine that an earlier release has saved.

Version 3 gave whole batches to the waves, and version 4 divides them. Versions 5 to 9 differ only in their *verdicts*,
the stored results of checks and audits, which version 10 drops. Its "in_place" has the findings of the check of
independence, a budget's measurements and the tape's hints. The key "kept" holds the update rule's state, such as
accumulated gradients.
"""

import re
from typing import Any

from wavelet._utils.formats.versions import refuse_newer

VERSION = 10


def upgrade_engine_state(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade a state that an earlier release saved, without changing the argument. Return any other value as it is.

    Raises:
        NewerFormatError: A newer Wavelet saved the state.
    """
    version = state.get("version") if isinstance(state, dict) else None
    refuse_newer("the engine's state", version, VERSION)
    if version == 3:
        state = _from_version_3(state)
    return _without_verdicts(state) if version in range(3, VERSION) else state


def _from_version_3(old: dict[str, Any]) -> dict[str, Any]:
    state = {**old, "num_steps": old["num_batches"], "unit": 1.0}
    if old["update"] == "synchronous":  # the argument counted batches per wave
        state["accumulate_argument"] = old["accumulate"]
        state["accumulate"] = old["accumulate"] * old["waves"]
        # The sum was still multiplied by the loss scale. The weight of its batches was not stored: with a unit of 0,
        # each counts as much as the next batch.
        kept, scale = old["kept"], old["loss_scale"]["waves"][0] if old["loss_scale"] else 1.0
        total = [None if gradient is None else gradient / scale for gradient in kept["total"]]
        state["kept"] = {**kept, "total": total, "share": [float(sum(kept["num_folded"])), 1.0]}
        state["unit"] = 0.0
    if old["exchange"] and "phase" in old["exchange"]:
        state["exchange"] = _strategy_state(old)
    return state


def _strategy_state(old: dict[str, Any]) -> dict[str, Any]:
    """Turn one list per counter into one record per trajectory."""
    exchange = dict(old["exchange"])
    counters = {name: exchange.pop(name) for name in ("period", "samples", "warmed", "fresh")}
    counters["updates"] = exchange.pop("phase")
    outer, clock = exchange.pop("outer", {}), exchange.pop("clock", {})
    exchange["notes"] = {name: value for name, value in clock.items() if value is not None}
    exchange["trajectories"] = [
        {**dict(zip(counters, values, strict=True)), "kept": _bmuf_tensors(outer, str(index), old)}
        for index, values in enumerate(zip(*counters.values(), strict=True))
    ]
    return exchange


def _bmuf_tensors(outer: dict[str, Any], trajectory: str, old: dict[str, Any]) -> dict[str, Any]:
    """Return what BMUF keeps. Version 3 recomputed Nesterov's starting point, which is now stored."""
    if trajectory not in outer.get("model", {}):
        return {}
    kept = {name: outer[name][trajectory] for name in ("model", "change")}
    arguments = dict(re.findall(r"(\w+)=(?:np\.float64\()?([^,)]+)", old["strategy"]))
    if "nesterov" in arguments:  # defaults are left out of the text
        momentum = float(arguments.get("block_momentum", 1 - 1 / old["ranks"])) if trajectory in outer["ahead"] else 0
        kept["start"] = [
            None if weight is None else weight.add(change, alpha=momentum)
            for weight, change in zip(kept["model"], kept["change"], strict=True)
        ]
    return kept


def _without_verdicts(old: dict[str, Any]) -> dict[str, Any]:
    """Drop what the checks and the audits of versions up to 9 have found. A budget keeps its number of bytes."""
    budget = (old.get("in_place") or {}).get("budget")
    budget = budget and {"bytes": budget["bytes"], "used": budget["used"], "measurements": None}
    state = {key: value for key, value in old.items() if key != "verdicts"}
    # Version 4 dealt the last batch of an update to the waves that had had none, which decides the dropout masks.
    dealt = 1 + -old["accumulate"] % old["waves"] if (old["version"], old["update"]) == (4, "synchronous") else 1
    return state | {"version": VERSION, "in_place": {"findings": {}, "budget": budget, "hints": [], "dealt": dealt}}
