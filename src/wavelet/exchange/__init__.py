"""How ranks synchronize: by averaging gradients, by averaging weights periodically, or not at all."""

from __future__ import annotations

from wavelet.exchange.biased import BiasedLocalSGD
from wavelet.exchange.bmuf import BMUF
from wavelet.exchange.celgc import CELGC
from wavelet.exchange.choice import AllReduce, Choice
from wavelet.exchange.diloco import DiLoCo
from wavelet.exchange.dream_ddp import DreamDDP
from wavelet.exchange.easgd import EASGD
from wavelet.exchange.exchange import Alone, Count, Exchange, Gradients, Setting, Share
from wavelet.exchange.factory import check_exchange, connect
from wavelet.exchange.gossip import Gossip
from wavelet.exchange.high_loss import HighLossSampler
from wavelet.exchange.parsing import choice_of
from wavelet.exchange.parzen import ParzenSGD
from wavelet.exchange.private import PrivateGossip
from wavelet.exchange.pulse import ExchangeError
from wavelet.exchange.server import ParameterServer
from wavelet.exchange.ssd_sgd import SSDSGD
from wavelet.exchange.strategy import LocalSGD, Strategy, Trajectory, pr_sgd_period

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
    "Gossip",
    "Gradients",
    "HighLossSampler",
    "LocalSGD",
    "ParameterServer",
    "ParzenSGD",
    "PrivateGossip",
    "Setting",
    "Share",
    "Strategy",
    "Trajectory",
    "check_exchange",
    "choice_of",
    "connect",
    "pr_sgd_period",
]
