"""Plans how to shard a model over several ranks, and simulates training on a cluster in `simulation`.

Nothing here trains: it computes what a configuration would cost. Read `sharding.py` first.
"""

from wavelet.planning.sharding import (
    COPIES,
    MOST_CHOICES,
    SLICES,
    Shard,
    ShardingPlan,
    SlicedLinear,
    gathered_as_one,
    plan_sharding,
    shard,
)

__all__ = [
    "COPIES",
    "MOST_CHOICES",
    "SLICES",
    "Shard",
    "ShardingPlan",
    "SlicedLinear",
    "gathered_as_one",
    "plan_sharding",
    "shard",
]
