"""Lets the tape optimize an engine's model while that engine is open, and every model that its loss calls."""

from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import nn

from wavelet.engine.common.options import Options
from wavelet.engine.runner.model import Model
from wavelet.tape.entry.adoption import Adopter
from wavelet.tape.entry.scopes import Claim, leave_alone, on_this_thread
from wavelet.tape.forward import ModelState
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches


class FastPath:
    """The scopes of one runner.

    Attributes:
        switches: The options of the tape, or None if torch runs the models alone.
    """

    def __init__(self, model: Model, options: Options) -> None:
        # The ranks of a tensor-parallel model must call the same operators, whatever padding each of them finds.
        self.switches = None if options.compile or model.is_tensor_parallel else options.tuning.switches
        self._model = model
        # No plan counts the pool of the CUDA graphs, and an asynchronous rule's backward could run during a capture.
        self._allows_programs = options.memory_limit is None and options.update == "synchronous"
        self._adopters: dict[Switches, Adopter] = {}
        self._savings = Savings()
        self._of_evaluations = Savings()
        if self.switches is not None:
            self._adopter(self.switches)  # which patches torch, also for the calls before the first batch

    def scope(self, switches: Switches | None, savings: Savings) -> AbstractContextManager[None]:
        """Surround a batch's forwards and backwards. A budget passes fewer ``switches`` than the options have."""
        return on_this_thread(leave_alone if switches is None else partial(self._adopter(switches).claim, savings))

    def take_savings(self) -> Savings:
        """Return the counts of the next batch. They include any forward that a framework has run for it already."""
        savings, self._savings = self._savings, Savings()
        return savings

    def claim_outside(self, module: nn.Module, marked: ModelState | None) -> Claim | None:
        """The `Scope` for calls of the model outside the loss, as in an evaluation or a gradient cache."""
        assert self.switches is not None
        savings = self._savings if torch.is_grad_enabled() else self._of_evaluations
        return self._adopter(self.switches).claim(savings, module, marked)

    def state_dict(self) -> dict[str, Any]:
        """Return the tape's hints, which decide how results round, for each outermost module that has been called."""
        outermost: dict[ModelState | None, str] = {}
        if self.switches in self._adopters:
            for name, module in self._model.module.named_modules():
                outermost.setdefault(self._adopters[self.switches].state_of(module), name)
        weights = self._model.parameters
        return {
            name: [hints.state_dict(weights) for hints in (state.training, state.evaluation)]
            for state, name in outermost.items()
            if state is not None
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        if self.switches is None:
            return
        self._adopters.pop(self.switches, None)
        adopter = self._adopter(self.switches)
        for name, module in self._model.module.named_modules():
            if name in state and (claim := adopter.claim(self._savings, module, None)) is not None:
                for hints, stored in zip((claim.model.training, claim.model.evaluation), state[name], strict=True):
                    hints.load_state_dict(stored, self._model.parameters)

    def close(self) -> None:
        """Restore torch, as soon as no lazy tensor is left."""
        self._adopters.clear()

    def _adopter(self, switches: Switches) -> Adopter:
        if switches not in self._adopters:
            self._adopters[switches] = Adopter(switches, allows_programs=self._allows_programs)
        return self._adopters[switches]
