"""Runs one generated call on lazy tensors, or on the ordinary ones that they stand for."""

import random
from contextlib import nullcontext

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import wavelet
from wavelet.tape.forward import here
from wavelet.tape.recording.tape import Tape

from .operands import Draw

_INVALID_SHARE = 0.15


class Caller(nn.Module):
    def forward(self, attention_mask, function):
        return function()


class Side:
    """One run of a case.

    Attributes:
        error: What the call has raised, or None.
        results: All that it has returned.
        answered: The entries of the rulebook that have answered it.
    """

    def __init__(self, subject, seed, *, is_lazy=False, has_other_padding=False):
        seed = f"{subject.name} {seed}"
        switches = {"fast_dropout": random.Random(f"{seed} dropout").random() < 0.7}
        caller, tape = Caller(), None
        if is_lazy:
            tape = wavelet.optimize(caller, **switches)(torch.ones(1), lambda: Tape(here.forward))
        self.draw = draw = Draw(seed, tape, has_other_padding=has_other_padding, forms=subject.forms)
        arguments = subject.generate(draw, subject.call)
        if draw.chance(_INVALID_SHARE) and subject.may_be_spoiled:
            arguments.spoil(draw)
        self.args, self.kwargs = arguments.spelled(draw, is_method=subject.name.startswith("Tensor."))
        self.error, self.results = None, []
        if not is_lazy and (subject.call is F.dropout or self.kwargs.get("dropout_p")):
            wavelet.optimize(caller, skip=False, **switches)  # the masks must be those of an ordinary tensor

        def run():
            with torch.autocast("cpu", enabled=draw.autocasts), draw.grad_mode():
                return subject.call(*self.args, **self.kwargs)

        torch.default_generator.manual_seed(draw.random.getrandbits(32))
        with subject.recording() if is_lazy else nullcontext() as self.answered:
            try:
                result = caller(draw.is_real["T"].clone(), run) if draw.is_in_forward else run()
            except Exception as error:
                self.error = error.with_traceback(None)
                return
        self.next_random_number = torch.rand(()).item()
        self.kind = Tensor if isinstance(result, Tensor) else type(result)
        self.results = list(result) if isinstance(result, (tuple, list)) else [result]

    @property
    def tensors(self):
        """The results that are tensors, and then all operands."""
        return [*(result for result in self.results if isinstance(result, Tensor)), *self.draw.tensors]
