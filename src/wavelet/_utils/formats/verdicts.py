"""Upgrading the verdicts in engine states of versions 5 and 6, which give each refusal only as a text.

The texts below are those that the releases have written, so they stay as they are when a message is reworded. Only
those on which a decision has depended get their code.
"""

from __future__ import annotations

from typing import Any

_CODES = {
    "the model and the batch are too small to gain from skipping": "too small",
    "the loss calls a compiled function": "compiled",
}
_ADDED_IN_VERSION_6: dict[str, Any] = {
    "form": None,
    "has_faint_term": False,
    "reads_padding": False,
    "is_rescaled": False,
    "passed_at": None,
    "retries": 0,
    "rechecks": 0,
    "calm": 0,
    "failures": 0,
    "pause": 0,
    "setback": "",
}
_SPLIT = "microbatches"


def with_coded_refusals(state: dict[str, Any]) -> dict[str, Any]:
    """Return an engine's state with its verdicts in the form of version 7."""
    state = dict(state)
    if "verdicts" in state:  # of an asynchronous rule
        state["verdicts"] = _each(state["verdicts"], _split_verdict)
    if state.get("in_place"):
        state["in_place"] = _decisions(state["in_place"])
    return state


def _decisions(old: dict[str, Any]) -> dict[str, Any]:
    new = {
        **old,
        "verdicts": _each(old["verdicts"], _split_verdict),
        "skipping": _each(old.get("skipping", {}), _skip_verdict),
        "shortcuts": _each(old.get("shortcuts", {}), _shortcut),
    }
    if old.get("gathering"):
        new["gathering"] = {**old["gathering"], "reason": _refusal(old["gathering"]["reason"], _SPLIT)}
    budget = old.get("budget")
    if budget and "inside" in budget:
        inside = {**budget["inside"], "modules": _each(budget["inside"]["modules"], _module_history)}
        new["budget"] = {**budget, "inside": inside}
    return new


def _split_verdict(old: dict[str, Any]) -> dict[str, Any]:
    new = {**_ADDED_IN_VERSION_6, **old}
    features = {"refusal": _SPLIT, "setback": _SPLIT, "untrimmed": "trimming", "obstacle": "a second wave"}
    for key, feature in features.items():
        new[key] = _refusal(new[key], feature) if new[key] else None
    if new["weightings"] and new["form"] is None:  # the check of version 5 did not read the terms, so it is repeated
        new |= {"due": 0, "weightings": [], "passed_at": None}
    return new


def _skip_verdict(old: dict[str, Any]) -> dict[str, Any]:
    return {
        **old,
        "refusal": _refusal(old["refusal"], "tokens") if old["refusal"] else None,
        "refused": [_refusal(text, part, "forever") for part, text in old["refused"].items()],
    }


def _shortcut(old: Any) -> Any:
    batches_left, max_elements, reason = old
    return batches_left, max_elements, _refusal(reason, _SPLIT)


def _module_history(old: dict[str, Any]) -> dict[str, Any]:
    return {
        **old,
        "refused": _each(old["refused"], lambda text: _refusal(text, "microbatches inside modules")),
        "verdicts": _each(old["verdicts"], lambda verdict: {**verdict, "largest": verdict["widths"].get("", 0)}),
    }


def _refusal(text: str, feature: str, scope: str = "until next check") -> dict[str, str]:
    """The scope has already had its effect, on when the next check is due."""
    return {"code": _CODES.get(text, "unrecorded"), "text": text, "feature": feature, "scope": scope}


def _each(entries: dict[str, Any], upgrade: Any) -> dict[str, Any]:
    return {key: upgrade(entry) for key, entry in entries.items()}
