"""Optimizes the models that a front end meets, each from its first call on."""

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.modules import parameter_table
from wavelet.devices.allocator import MemoryReuse, install_from_environment
from wavelet.model.compiling import has_compiled_parts
from wavelet.tape import causes
from wavelet.tape.entry.scopes import Claim
from wavelet.tape.forward import ModelState
from wavelet.tape.hints.learning import layer_of
from wavelet.tape.optimize import keep_patched, new_state
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches


class Adopter:
    """Keeps the states of models that are not marked, so that their copies and pickles have nothing of Wavelet's.

    Torch stays patched while it lives. The pool allocator is used from its first model with weights on the CPU on.

    Args:
        tries_evaluations: Whether an evaluation on a CPU first skips only in its last layer, which costs the gain
            of one or two batches, and spares one that exports every position its replays.
    """

    def __init__(self, switches: Switches, *, allows_programs: bool = True, tries_evaluations: bool = False) -> None:
        self._tries_evaluations = tries_evaluations
        self._switches, self._allows_programs = switches, allows_programs
        self._adopted = WeakIdKeyDictionary()  # each module's state and obstacle, or None if it has no weights
        self._reuse = MemoryReuse()
        keep_patched(self)

    def claim(self, savings: Savings, module: nn.Module, marked: ModelState | None) -> Claim | None:
        """With ``savings`` bound, this is a `Scope`. A marked model keeps the options that the user has given it."""
        if marked is not None:
            return Claim(marked, savings)
        adopted = self.adopt(module)
        return None if adopted is None else Claim(adopted[0], savings, adopted[1])

    def adopt(self, module: nn.Module) -> tuple[ModelState, str] | None:
        """Return the state of a module's model and why torch must run it alone, or None if it is no model."""
        # A trace would record each look at a weight.
        if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return None
        if module not in self._adopted:
            self._adopt(module)
        adopted: tuple[ModelState, str] | None = self._adopted[module]
        return adopted

    def state_of(self, module: nn.Module) -> ModelState | None:
        """Return the state of a module that has been adopted."""
        adopted: tuple[ModelState, str] | None = self._adopted.get(module)
        return None if adopted is None else adopted[0]

    def _adopt(self, model: nn.Module) -> None:
        weights = list(model.parameters())
        if not weights:  # such as a loss, a metric or a transform
            self._adopted[model] = None
            return
        state = new_state(model, self._switches)
        state.allows_programs = self._allows_programs
        adopted = state, causes.COMPILED if has_compiled_parts(model) else ""
        for module in model.modules():
            self._adopted[module] = None if next(module.parameters(), None) is None else adopted
        with without_modes():  # a subclass may refuse the question
            is_on_cpu = weights[0].is_cpu
        if is_on_cpu:
            install_from_environment()
            self._reuse.start()
            layers = [module for module in model.modules() if isinstance(module, nn.Linear)]
            if self._tries_evaluations and layers and (weight := parameter_table(layers[-1]).get("weight")) is not None:
                state.evaluation.last_layer = layer_of(weight)
