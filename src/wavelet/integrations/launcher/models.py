"""Optimizes each model of a script from its first call on, and gives the script the faster update."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.modules import parameter_table
from wavelet._utils._torch.optimizers import add_step_listener, remove_step_listener
from wavelet._utils.text.warnings import users_line
from wavelet.integrations.launcher.update import FUSED_ADAM, FUSED_ADAM_ON_GPU
from wavelet.integrations.summary import SUMMARY
from wavelet.tape.entry.adoption import Adopter
from wavelet.tape.entry.scopes import Claim, in_this_process, leave_alone
from wavelet.tape.forward import ModelState
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches
from wavelet.waves.schedules import Schedule
from wavelet.waves.schedules.whole import whole_batch

_NOT_WANTED = "fast evaluation is turned off"


class ScriptModels:
    """The launcher's scope. A call is an evaluation if it has no gradient and its layers are in evaluation mode.

    Args:
        switches: Those of all models. With ``skip=True``, optimizers on a GPU are optimized too.
        before_training: Called before each outermost forward that is no evaluation.
        fast_evaluation: Whether evaluations are optimized too.
        on_training: Called for each forward with a gradient, and for each step of an optimizer.
    """

    def __init__(
        self,
        switches: Switches,
        before_training: Callable[[], None] | None,
        *,
        fast_evaluation: bool,
        on_training: Callable[[], None],
    ) -> None:
        self._before_training = before_training
        self._has_fast_evaluation, self._on_training = fast_evaluation, on_training
        self._switches = switches
        self._training: defaultdict[str, Savings] = defaultdict(Savings)  # by the model's name
        self._evaluation: defaultdict[str, Savings] = defaultdict(Savings)
        self._names = WeakIdKeyDictionary()  # of each module with weights, the name of its model
        self._before_last_step = Savings()
        self._has_stepped = False
        self._adopter: Adopter | None = None

    @property
    def last_schedule(self) -> Schedule | None:
        """How the forwards for the last update ran, or None before the first."""
        last = sum(self._training.values(), Savings()) - self._before_last_step
        return whole_batch(last) if last.forwards or last.unoptimized else None

    @contextmanager
    def optimized(self) -> Iterator[None]:
        """Surround the life of the launcher's patch."""
        SUMMARY.watch(training=self._training, evaluation=self._evaluation)
        self._adopter = Adopter(self._switches, tries_evaluations=True)
        add_step_listener(self._note_step)
        try:
            on_gpu = FUSED_ADAM_ON_GPU.applied() if self._switches.skip else nullcontext()
            with in_this_process(self._claim), FUSED_ADAM.applied(), on_gpu:
                yield
        finally:
            remove_step_listener(self._note_step)
            self._adopter = None

    def _claim(self, module: nn.Module, marked: ModelState | None) -> Claim | None:
        is_training = torch.is_grad_enabled() or _is_in_training_mode(module)
        if is_training and self._before_training is not None and next(module.parameters(), None) is not None:
            self._before_training()
        if marked is not None or self._adopter is None:
            return leave_alone(module, marked)
        if (adopted := self._adopter.adopt(module)) is None:
            return None
        state, obstacle = adopted
        counts = self._training if is_training else self._evaluation
        claim = Claim(state, counts[self._name_of(module)], obstacle)
        if not is_training:
            return claim if self._has_fast_evaluation else claim._replace(obstacle=_NOT_WANTED)
        if torch.is_grad_enabled():
            self._on_training()
        if self._has_stepped:
            self._before_last_step, self._has_stepped = sum(list(self._training.values()), Savings()), False
        return claim

    def _name_of(self, module: nn.Module) -> str:
        """Name a model by its class and its first caller, so that those which a loop makes share a part of the summary.

        A wrapper around a model that was called before keeps that model's name.
        """
        if module not in self._names:
            parts = [part for part in module.modules() if next(part.parameters(), None) is not None]
            model = module.module if isinstance(module, nn.parallel.DistributedDataParallel) else module
            new_name = type(model).__name__ + (f", first called at {line}" if (line := users_line()) else "")
            name = next((self._names[part] for part in parts if part in self._names), new_name)
            for part in module, *parts:
                self._names.setdefault(part, name)
        known: str = self._names[module]
        return known

    def _note_step(self, _optimizer: Optimizer, _has_closure: bool) -> None:
        self._has_stepped = True
        self._on_training()


def _is_in_training_mode(module: nn.Module) -> bool:
    """The layers decide, since a loss that wraps a model may stay in training mode while that is evaluated."""
    return module.training and any(layer.training for layer in module.modules() if parameter_table(layer))
