"""Synchronizes ranks by averaging gradients, by averaging weights periodically, or by sending asynchronous messages.

A new synchronization method belongs in `algorithms`, and a new encoding in `compression`. Read `exchange.py` first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from wavelet._utils.lazy import export_lazily
from wavelet.devices.gradients import Gradients
from wavelet.exchange.choice import Choice
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.exchange import Alone, Count, Exchange
from wavelet.exchange.factory import check_exchange, connect
from wavelet.exchange.runtime import ExchangeRuntime, Share

if TYPE_CHECKING:
    from wavelet.exchange.algorithms.all_reduce import AllReduce
    from wavelet.exchange.algorithms.biased import BiasedLocalSGD
    from wavelet.exchange.algorithms.bmuf import BMUF
    from wavelet.exchange.algorithms.celgc import CELGC
    from wavelet.exchange.algorithms.diloco import DiLoCo
    from wavelet.exchange.algorithms.dream_ddp import DreamDDP
    from wavelet.exchange.algorithms.easgd import EASGD
    from wavelet.exchange.algorithms.gossip import Gossip
    from wavelet.exchange.algorithms.high_loss import HighLossSampler
    from wavelet.exchange.algorithms.parzen import ParzenSGD
    from wavelet.exchange.algorithms.private import PrivateGossip
    from wavelet.exchange.algorithms.server import ParameterServer
    from wavelet.exchange.algorithms.ssd_sgd import SSDSGD
    from wavelet.exchange.algorithms.strategy import LocalSGD, Strategy, Trajectory, pr_sgd_period
    from wavelet.exchange.parsing import choice_of

__all__ = [
    "BMUF",
    "CELGC",
    "EASGD",
    "SSDSGD",
    "AllReduce",
    "Alone",
    "BiasedLocalSGD",
    "Choice",
    "Count",
    "DiLoCo",
    "DreamDDP",
    "Exchange",
    "ExchangeError",
    "ExchangeRuntime",
    "Gossip",
    "Gradients",
    "HighLossSampler",
    "LocalSGD",
    "ParameterServer",
    "ParzenSGD",
    "PrivateGossip",
    "Share",
    "Strategy",
    "Trajectory",
    "check_exchange",
    "choice_of",
    "connect",
    "pr_sgd_period",
]

export_lazily(
    __name__,
    AllReduce="algorithms.all_reduce:AllReduce",
    BMUF="algorithms.bmuf:BMUF",
    BiasedLocalSGD="algorithms.biased:BiasedLocalSGD",
    CELGC="algorithms.celgc:CELGC",
    DiLoCo="algorithms.diloco:DiLoCo",
    DreamDDP="algorithms.dream_ddp:DreamDDP",
    EASGD="algorithms.easgd:EASGD",
    Gossip="algorithms.gossip:Gossip",
    HighLossSampler="algorithms.high_loss:HighLossSampler",
    LocalSGD="algorithms.strategy:LocalSGD",
    ParameterServer="algorithms.server:ParameterServer",
    ParzenSGD="algorithms.parzen:ParzenSGD",
    PrivateGossip="algorithms.private:PrivateGossip",
    SSDSGD="algorithms.ssd_sgd:SSDSGD",
    Strategy="algorithms.strategy:Strategy",
    Trajectory="algorithms.strategy:Trajectory",
    choice_of="parsing:choice_of",
    pr_sgd_period="algorithms.strategy:pr_sgd_period",
)
