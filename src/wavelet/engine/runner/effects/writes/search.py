"""Reads a step from its first line on, into each function that it may call, and finds a write that would remain.

Nothing is run. Variables stand for the live objects that they may hold, so a write is judged by its object, whatever
the way there: a property of a library, a weak reference, a computed name or an item of a large container.

For example, ``self.scores[query].append(score)`` may write to any list in ``self.scores``. With 100 queries `Reach` has
found those lists, and the step may be repeated. With 2,000 it has not, and the step is called once for each batch. The
line ``total += len(self.scores[query])`` costs nothing at any size.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from torch import nn

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.modules import forward_hooks_of, global_forward_hooks
from wavelet.engine.runner.effects.writes.calls import Calls
from wavelet.engine.runner.effects.writes.restored import Restored, outline_of
from wavelet.engine.runner.effects.writes.values import OTHER, CallArguments, Values, existing, union
from wavelet.engine.runner.effects.writes.writer import CannotRestore
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.user_code import UserCode


class WriteSearch:
    """Searches one step, and keeps the finding until the step's code or the limits that its state meets change."""

    def __init__(self) -> None:
        self._harmless: set[Hashable] = set()  # the outlines with which nothing was found
        self._finding = ""
        self._num_findings = 0  # in a row

    def finding(self, code: UserCode, reach: Reach, tree: ModuleTree) -> str:
        """Return a phrase such as "may change 'counts' (train.py:52), which ...", or an empty string."""
        outline = outline_of(reach)
        # A plain call may remove the cause, as by its first import. So a finding is tested at doubling intervals.
        is_due = self._num_findings.bit_count() <= 1
        if outline in self._harmless:
            self._finding = ""
        elif is_due:
            self._finding = unrestored_write(code, reach, tree)
        if self._finding:
            self._num_findings += 1
        else:
            self._num_findings = 0
            self._harmless.add(outline)
        return self._finding


def unrestored_write(code: UserCode, reach: Reach, tree: ModuleTree) -> str:
    """Search the step, and the layers and hooks that torch calls for it. ``reach`` must be the step's own."""
    restored = Restored(reach, tree)
    calls = Calls(code, reach.users, restored)
    modules = {key: existing(_name_of(module, tree), module) for key, module in restored.modules.items()}
    all_modules = union(modules.values())
    takes_model = code.owner is not tree.root  # a module's own step takes only the batch
    try:
        with without_modes():
            calls.call(_step_of(code), CallArguments((modules[id(tree.root)],) if takes_model else (), rest=OTHER))
            calls.call(calls.objects.attribute(all_modules, "forward"), CallArguments(rest=OTHER))
            for key, module in restored.modules.items():
                calls.call(_hooks(forward_hooks_of(module)), CallArguments((modules[key],), rest=OTHER))
            calls.call(_hooks(global_forward_hooks()), CallArguments((all_modules,), rest=OTHER))
    except CannotRestore as finding:
        return str(finding)
    except RecursionError:
        return "calls more code than can be searched, so Wavelet cannot tell what it changes"
    return ""


def _step_of(code: UserCode) -> Values:
    """Name the step so that its object has the name by which the user knows it."""
    return existing(f"{code.owner_name}.step" if code.owner is not code.function else "step", code.function)


def _hooks(hooks: list[Any]) -> Values:
    return union(existing("hook", hook) for hook in hooks)


def _name_of(module: nn.Module, tree: ModuleTree) -> str:
    path = tree.paths.get(id(module))
    return type(module).__name__ if path is None else f"model.{path}".rstrip(".")
