"""``wavelet.patch()`` and ``%load_ext wavelet``, and the patch of ``wavelet run``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cached_property
from types import ModuleType
from typing import TYPE_CHECKING, Any

from wavelet._utils.text.quantities import quantity
from wavelet.integrations.launcher.children import wrappers_for_children
from wavelet.integrations.launcher.first_call import before_first_module_call
from wavelet.integrations.launcher.imports import watching_imports
from wavelet.integrations.launcher.strategies import strategy_wrappers
from wavelet.integrations.launcher.trainers import training_wrapper
from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper, warn_of_budget
from wavelet.integrations.summary import SUMMARY
from wavelet.tape.switches import Switches, flag_for

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from wavelet.exchange import Choice
    from wavelet.integrations.launcher.models import ScriptModels
    from wavelet.integrations.updates.request import UpdateRequest
    from wavelet.waves.schedules import Schedule

METHODS = "budget", "waves", "update", "exchange"
"""The options that decide how a script's batches and updates run."""
RULES = "synchronous", "neighbour", "delayed"
"""The update rules that need no split of a batch."""
_UNIT_OF_BYTES = re.compile("([KMGT]I?)?B")


class ScriptPatch(FrameworkPatch):
    """What `patch` returns. It has ``last_schedule`` and ``undo()``, which the end of a ``with`` block calls."""

    def __init__(self, options: dict[str, Any], further_wrappers: Iterable[Wrapper] = ()) -> None:
        """Optimize all models, and wrap the functions that ``further_wrappers`` name. A budget also needs an engine."""
        self._owes_budget_warning = "budget" in options
        self._changes_update = "update" in options or "exchange" in options
        for_budget = [training_wrapper(), *strategy_wrappers()] if "budget" in options else []
        super().__init__([*for_budget, *further_wrappers], options, is_unedited=True)
        self._models: ScriptModels | None = None
        self._changes.enter_context(SUMMARY.counting())
        self._changes.enter_context(watching_imports({"torch": self._patch_early}))
        self._changes.enter_context(before_first_module_call(self._optimize_models))

    @property
    def last_schedule(self) -> Schedule | None:
        """How the forwards for the last update ran. It is None before the first."""
        return super().last_schedule or (None if self._models is None else self._models.last_schedule)

    def _patch_early(self, _torch: ModuleType) -> None:
        """Before a model's first call, a script may store a function's ``apply`` or an address, or draw a mask."""
        from wavelet._utils._torch.addresses import ADDRESSES
        from wavelet._utils._torch.functions import APPLY
        from wavelet._utils._torch.optimizers import add_step_listener, remove_step_listener
        from wavelet.tape.entry.scopes import in_this_process, not_yet
        from wavelet.tape.kernels.repeated_masks import watch_on_trial

        self._changes.enter_context(in_this_process(not_yet))
        self._changes.callback(watch_on_trial(self))
        self._changes.enter_context(APPLY.applied())
        self._changes.enter_context(ADDRESSES.applied())
        if self._changes_update:  # the first step may begin earlier too, and call the model in its closure
            add_step_listener(self._note_step)
            self._changes.callback(remove_step_listener, self._note_step)

    def _optimize_models(self) -> None:
        from wavelet.integrations.launcher.models import ScriptModels  # these import torch
        from wavelet.integrations.launcher.ranks import following_ranks

        before_training = self._update_request.begin_forward if self._changes_update else None
        fast_evaluation = self.options.get("fast_evaluation", True)
        switches = Switches.of(**{name: self.options[name] for name in vars(Switches()) if name in self.options})
        self._models = ScriptModels(
            switches, before_training, fast_evaluation=fast_evaluation, on_training=self._warn_of_own_loop
        )
        self._changes.enter_context(self._models.optimized())
        if not self._changes_update:
            self._changes.enter_context(following_ranks(with_waves=self.options.get("waves", False)))

    @cached_property
    def _update_request(self) -> UpdateRequest:
        from wavelet.integrations.updates.request import UpdateRequest

        request = UpdateRequest(self.options.get("update", "synchronous"), self.options.get("exchange"))
        self._changes.enter_context(request.granted())
        return request

    def _note_step(self, optimizer: Optimizer, _has_closure: bool) -> None:
        self._update_request.note_step(optimizer)

    def _warn_of_own_loop(self) -> None:
        if self._owes_budget_warning and self.schedule_log is None and ScriptPatch.active() in (None, self):
            self._owes_budget_warning = False
            warn_of_budget("a training loop or an engine of the script's own")


class CommandPatch(ScriptPatch):
    """The patch of ``wavelet run``. The processes that torchrun or a framework starts get the same options."""

    def __init__(self, options: dict[str, Any]) -> None:
        flags = [flag_for(name, value) for name, value in options.items()]
        super().__init__(options, wrappers_for_children(flags))


def patch(
    *,
    budget: str | int | None = None,
    fast_evaluation: bool = True,
    waves: bool = False,
    update: str | None = None,
    exchange: Choice | str | None = None,
    **switches: Any,
) -> ScriptPatch:
    """Optimize every model that the program calls from now on, as ``wavelet run`` does.

    It imports neither torch nor a framework, and may come before or after their imports. A further call replaces this
    one. With several ranks, each must call it.

    Args:
        budget: A limit for the memory of training, such as ``"2GiB"``, as `wavelet.Wavelet` takes it. It needs
            the Trainer of transformers or of Lightning.
        fast_evaluation: Whether evaluation and prediction get skipping and the fast kernels too.
        waves: Whether DDP gets exact waves, so that each forward hides half of the all-reduce before it.
        update: ``"neighbour"`` or ``"delayed"`` applies each gradient one batch late, which hides its whole exchange.
        exchange: A strategy in the place of DDP's all-reduce, such as ``"DiLoCo(period=30)"``.
        **switches: Those of `wavelet.optimize`, for all models. With ``skip=True``, models on a GPU are optimized too.

    Raises:
        ValueError: The budget or the rule makes no sense, or cannot be combined with the other arguments.
        TypeError: A switch is unknown, or is not a boolean.
    """
    command = CommandPatch.active()
    given = command.options if command else {}
    own = {"budget": budget, "waves": waves or None, "update": update, "exchange": exchange}
    methods: dict[str, Any] = {name: given.get(name) if value is None else value for name, value in own.items()}
    others = {name: value for name, value in given.items() if name not in METHODS}
    return ScriptPatch(others | options_for(**methods, fast_evaluation=fast_evaluation, **switches))


def load_ipython_extension(_shell: object) -> None:
    """Call `patch` for ``%load_ext wavelet``, unless the notebook has already done so."""
    if ScriptPatch.active() is None:
        patch()


def unload_ipython_extension(_shell: object) -> None:
    """Undo the patch for ``%unload_ext wavelet``. Print the summary now, since nobody sees a kernel's exit."""
    if active := ScriptPatch.active():
        active.undo()
        SUMMARY.report()


def options_for(
    *,
    budget: str | int | None,
    waves: bool | None,
    update: str | None,
    exchange: object,
    fast_evaluation: bool,
    **switches: Any,
) -> dict[str, Any]:
    """Return a patch's options. A mistyped one raises now, and not after the script has loaded."""
    Switches.of(**switches)
    options = {name: value for name, value in switches.items() if value is not None}
    if not fast_evaluation:
        options["fast_evaluation"] = False
    if update not in (None, *RULES):
        raise ValueError(f"a script's update can be {', '.join(RULES)}, but not {update!r}")
    changes = {"update": None if update == "synchronous" else update, "exchange": exchange}
    if changes := {name: value for name, value in changes.items() if value is not None}:
        if waves or budget is not None:
            raise ValueError("the waves and a budget keep DDP's update, which a rule or a strategy changes: choose one")
        return options | changes
    if budget is None:
        return {**options, "waves": True} if waves else options
    if waves:
        raise ValueError("a budget has no room for the gradient that the waves keep during a forward: choose one")
    if not _is_budget(budget):
        from wavelet.budget.budget import Budget

        Budget.of(budget)
    return {**options, "budget": budget}


def _is_budget(budget: str | int) -> bool:
    """Recognize the usual forms without the engine's parser, which would import torch before the script does."""
    if not isinstance(budget, str):
        return type(budget) is int and budget > 0
    number, unit = quantity(budget) or (0, "")
    is_ratio = unit == "x" and number >= 1
    is_size = _UNIT_OF_BYTES.fullmatch(unit.upper()) is not None and number > 0
    return budget == "auto" or is_ratio or is_size
