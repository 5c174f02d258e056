"""Registers the exchange that runs each built-in `Choice`."""

from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.algorithms.diloco import DiLoCo
from wavelet.exchange.algorithms.dream_ddp import DreamDDP
from wavelet.exchange.algorithms.gossip import Gossip
from wavelet.exchange.algorithms.strategy import Strategy
from wavelet.exchange.choice import Choice, implementation
from wavelet.exchange.exchange import Exchange
from wavelet.exchange.sync.async_messages import AsyncMessages
from wavelet.exchange.sync.halves import AllReduceInHalves
from wavelet.exchange.sync.local_updates import LocalUpdates
from wavelet.exchange.sync.ordered import OrderedAllReduce
from wavelet.exchange.sync.streaming import Streaming
from wavelet.exchange.transport.channel import Channel
from wavelet.exchange.transport.ranks import Ranks


@implementation.register(AllReduce)
def _run_all_reduce(choice: AllReduce, channel: Channel) -> Exchange:
    return (AllReduceInHalves if choice.overlap_forward else OrderedAllReduce)(choice, channel)


@implementation.register(Strategy)
def _run_strategy(strategy: Strategy, channel: Channel) -> Exchange:
    return (AsyncMessages if strategy.asynchronous else LocalUpdates)(channel, strategy)


@implementation.register(DreamDDP)
def _run_dream_ddp(strategy: DreamDDP, channel: Channel) -> Exchange:
    return Streaming(channel, strategy, measures=strategy.measure, fills=strategy.fill)


@implementation.register(DiLoCo)
@implementation.register(Gossip)
def _run_streamable(strategy: DiLoCo | Gossip, channel: Channel) -> Exchange:
    if strategy.stream:
        return Streaming(channel, strategy, measures=False, fills=False)
    return _run_strategy(strategy, channel)


def make_exchange(choice: Choice, ranks: Ranks) -> Exchange:
    """Build the exchange of ``choice`` among connected ranks."""
    return choice.make(Channel(ranks))
