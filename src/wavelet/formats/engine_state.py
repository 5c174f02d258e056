"""The versions of an engine's state."""

from __future__ import annotations

from typing import Any

VERSION = 4


def upgrade_engine_state(state: dict[str, Any]) -> dict[str, Any]:
    """A state of version 3, which knew no parts, as one of this version; any other as it is."""
    if not isinstance(state, dict) or state.get("version") != 3:
        return state
    state = {**state, "version": VERSION, "num_steps": state["num_batches"], "unit": 1.0}
    if state["update"] == "synchronous":  # ``accumulate`` was that of a wave
        state["accumulate"] *= state["waves"]
        state["kept"] = {**state["kept"], "share": [float(sum(state["kept"]["num_folded"])), 1.0]}
    return state
