"""Derives from an attempt's features what can go wrong in it, and what it must do so that it can be undone.

Each `Risk` needs the precautions of those above it too:

=============  ===================================  ================================================================
Risk           Attempts                             Precaution
=============  ===================================  ================================================================
``NONE``       The plain loop, or a second wave     None. An error in the backward spoils the earlier gradients.
``ERROR``      Kernels alone, or a run of an audit  The loss gets a copy of the batch, which it may change.
``MEMORY``     Any attempt under a budget           The earlier gradients are set aside, and added at the commit.
``REFUSAL``    Microbatches, or a verified feature  Each forward's graph is read, for other tensors that it trains.
=============  ===================================  ================================================================
"""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from wavelet.engine.common.options import Options
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers


class Risk(IntEnum):
    """The most demanding cause for which an attempt may have to be repeated."""

    NONE = auto()
    ERROR = auto()
    MEMORY = auto()
    REFUSAL = auto()


class DdpCall(Enum):
    """When the model's DDP wrappers, if it has any, learn of a forward."""

    IN_FORWARD = auto()  # as in the plain loop
    BEFORE_BACKWARD = auto()  # once, for the loss of all forwards, which one rank can therefore repeat alone
    NEVER = auto()  # the run is an audit's or a correction's, which no other rank makes


class Precautions(NamedTuple):
    """How one attempt is protected.

    Args:
        verifies: Whether the forwards are watched, and the state that they can change is saved.
        keeps_apart: Whether the attempt sets the earlier gradients aside. Overlapping batches do that together.
        reduces_each_backward: Whether a wrapper averages the gradient over the ranks during every backward.
        direct: Whether the gradients of large weights are computed apart from autograd, directly into ``.grad``.
    """

    risk: Risk
    ddp_call: DdpCall
    verifies: bool
    keeps_apart: bool
    reduces_each_backward: bool
    direct: bool

    @classmethod
    def of(cls, model: Model, options: Options, choice: BatchChoice, peers: Peers, *, is_repeated: bool) -> Precautions:
        """Return those of an attempt. ``is_repeated`` says that an earlier attempt at its batch has failed."""
        is_verified, communicates = choice.is_verified, model.communicates
        bypasses_ddp = any(feature.bypasses_ddp for feature in choice.features)
        if peers.is_local:
            ddp_call = DdpCall.NEVER
        elif bypasses_ddp:
            ddp_call = DdpCall.BEFORE_BACKWARD
        else:
            ddp_call = DdpCall.IN_FORWARD

        if is_verified or not choice.split.is_whole:
            risk = Risk.REFUSAL
        elif options.memory_limit is not None:
            risk = Risk.MEMORY
        else:
            risk = Risk.NONE if ddp_call is DdpCall.IN_FORWARD else Risk.ERROR

        changes_bits = choice.schedule.waves > 1 or is_verified or choice.ledger is not None
        direct = changes_bits and not communicates
        may_fail = risk >= Risk.MEMORY
        return cls(
            risk,
            ddp_call,
            verifies=may_fail or bypasses_ddp or direct,
            keeps_apart=(may_fail and not choice.is_overlapped) or (is_repeated and not communicates),
            reduces_each_backward=communicates if ddp_call is DdpCall.IN_FORWARD else bool(model.sharded_modules()),
            direct=direct,
        )
