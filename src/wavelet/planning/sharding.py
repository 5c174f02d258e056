"""Plans FSDP2 sharding: which blocks stay gathered from the forward to the backward, within a memory budget.

OSDP (Jiang et al., "OSDP: Optimal Sharded Data Parallel", IJCAI 2023) chooses for each operator between data
parallelism, which sends 2(N−1)(α + S/(N·B)) a step, and shards, which send 3(N−1)(α + S/(N·B)) and hold less. FSDP2 has
the first without a whole optimizer on each rank: it gathers a block's weights once, and keeps them for the backward.
Here N is the number of ranks, S the bytes of the weights, α the link's latency and B its bandwidth.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import accumulate
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils._torch.modules import has_forward_hooks
from wavelet._utils.formats.versions import versioned
from wavelet._utils.text.tables import Table, as_text, in_mebibytes, significant
from wavelet.budget.budget import Budget
from wavelet.budget.plan import BudgetError
from wavelet.budget.profile import Profile, reading
from wavelet.exchange.transport.fsdp import send_both_ways
from wavelet.planning.simulation.cluster import Link

SLICES = (1, 2, 4, 8)
"""The numbers of slices into which a linear layer may be cut, so that only one slice is gathered at a time."""

COPIES = 4
"""A rank needs this many buffers of the size of the largest block or slice.

They hold the gathered weights, the prefetched next weights, the gradients, and the gradients that are being reduced.
"""

MOST_CHOICES = 1000
"""The most partial solutions that the knapsack search keeps. Beyond that number, its result is approximate."""

_LISTS = (nn.Sequential, nn.ModuleList)


class Shard(NamedTuple):
    """A module whose weights FSDP2 all-gathers together.

    Args:
        name: The module's name in ``named_modules``.
        size: The bytes of the module's weights.
        slices: The number of slices of a linear layer, which are gathered one after the other.
        stays: Whether the weights stay gathered from the forward to the backward. Otherwise they are gathered twice.
    """

    name: str
    size: int
    slices: int = 1
    stays: bool = False

    def seconds(self, ranks: int, link: Link) -> float:
        """Return the block's communication time per step: one or two all-gathers, and one reduce-scatter."""
        messages = (2 if self.stays else 3) * (ranks - 1) * self.slices if self.size else 0
        return messages * link.seconds(self.size / self.slices / ranks)


@dataclass(frozen=True)
class ShardingPlan:
    """An FSDP2 configuration that says which weights each rank gathers, and for how long.

    Args:
        ranks: The world size.
        shards: The sharded blocks. All other weights are gathered before the forward and stay gathered.
        peak_bytes: The estimated peak memory per rank.
        seconds: The predicted communication time per step.
        most_seconds: The communication time per step if no block stayed gathered between forward and backward.
    """

    ranks: int
    shards: tuple[Shard, ...]
    peak_bytes: int
    seconds: float
    most_seconds: float

    def to_json(self) -> dict[str, Any]:
        """Return JSON-serializable values for `from_json`."""
        return versioned(asdict(self)) | {"shards": [shard._asdict() for shard in self.shards]}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> ShardingPlan:
        """Restore a plan from the result of `to_json`.

        Raises:
            ValueError: Fields are missing, unknown or invalid.
        """
        with reading(fields, "ShardingPlan") as values:
            return cls(**{**values, "shards": tuple(Shard(**shard) for shard in values["shards"])})

    def __str__(self) -> str:
        table = Table(f"Shards on {self.ranks} ranks", ("block", "MiB", "its weights"), numbers=("MiB",))
        for shard in self.shards:
            how = "stay for the backward" if shard.stays else "are gathered twice"
            slices = f", in {shard.slices} slices" if shard.slices > 1 else ""
            table.row(shard.name, f"{shard.size / 2**20:.2f}", how + slices)
        now, most = (f"{significant(1e3 * seconds, 3)} ms" for seconds in (self.seconds, self.most_seconds))
        return as_text(table) + (
            "Any other weights are gathered once for the whole step.\n"
            f"A rank holds about {in_mebibytes(self.peak_bytes, 0)} at most. The exchanges of a step take {now}, and "
            f"{most} if all weights were gathered twice.\n"
        )


def plan_sharding(
    model: nn.Module, profile: Profile, *, ranks: int, budget: str | int | Budget, link: Link
) -> ShardingPlan:
    """Choose which weights stay gathered and which layers are sliced, to minimize communication within a budget.

    The plan assumes one wave, and ignores overlap between communication and computation.

    Args:
        model: The model before sharding.
        profile: The result of `wavelet.profile` for one rank's batch. It gives the memory of the weights, the optimizer
            and the activations, and says which modules the forward calls.
        ranks: The world size, at least 2.
        budget: The memory per rank, such as ``"2GiB"``.
        link: The network link between ranks.

    Raises:
        BudgetError: The budget is too small. The message states how much is needed.
        ValueError: An argument is invalid.
    """
    allowed = Budget.of(budget).bytes
    if allowed is None:
        raise ValueError("the budget is a ratio or 'auto': give the bytes that a rank may hold, such as '2GiB'.")
    if ranks < 2:
        raise ValueError(f"ranks={ranks}: a model is sharded over 2 or more.")
    used = [(name, module) for name, module in gathered_as_one(model) if any(path.get(name) for path in profile.paths)]
    blocks = [(Shard(name, _size(module)), _is_plain_linear(module)) for name, module in used]
    others = Shard("", _size(model) - sum(shard.size for shard, _ in blocks), stays=True)
    held = profile.buffer_bytes + (profile.parameter_bytes + profile.optimizer_bytes) // ranks
    held += _peak_activation_bytes(profile) + (COPIES - 1) * others.size
    plans, least = [], math.inf
    for largest in {-(-shard.size // n) for shard, is_linear in blocks for n in (SLICES if is_linear else (1,))} or {0}:
        cut = [_sliced(shard, largest) if is_linear else shard for shard, is_linear in blocks]
        if any(shard.size > shard.slices * largest for shard in cut):
            continue
        before = held + COPIES * largest
        least = min(least, before)
        if before <= allowed:
            shards = _choose_staying(cut, allowed - before, ranks, link)
            stay = sum(shard.size for shard in shards if shard.stays)
            seconds = sum(shard.seconds(ranks, link) for shard in (*shards, others))
            plans.append(ShardingPlan(ranks, tuple(shards), before + stay, seconds, 0.0))
    if not plans:
        raise BudgetError(f"on {ranks} ranks each needs about {math.ceil(least / 2**20):,} MiB: allow as much.")
    most = sum(shard.seconds(ranks, link) for shard in (*(shard for shard, _ in blocks), others))
    return replace(min(plans, key=lambda plan: (plan.seconds, plan.peak_bytes)), most_seconds=most)


def _sliced(shard: Shard, largest: int) -> Shard:
    """Cut a linear layer into the fewest slices of at most ``largest`` bytes, or else into the most allowed."""
    return shard._replace(slices=next((n for n in SLICES if shard.size <= n * largest), SLICES[-1]))


def _choose_staying(shards: Sequence[Shard], room: int, ranks: int, link: Link) -> list[Shard]:
    """Mark the blocks that stay gathered, so that they save the most time within ``room`` bytes.

    This is a knapsack problem. Each choice holds its bytes, the seconds that it saves, and the indexes of its blocks.
    """
    choices: list[tuple[int, float, tuple[int, ...]]] = [(0, 0.0, ())]  # sorted by bytes and by saved seconds
    for number, shard in enumerate(shards):
        saved = shard.seconds(ranks, link) - shard._replace(stays=True).seconds(ranks, link)
        more = [(size + shard.size, seconds + saved, (*kept, number)) for size, seconds, kept in choices]
        both = sorted(
            [*choices, *(choice for choice in more if choice[0] <= room)], key=lambda choice: (choice[0], -choice[1])
        )
        highest = accumulate((seconds for _, seconds, _ in both), max, initial=-1.0)
        choices = [choice for choice, before in zip(both, highest, strict=False) if choice[1] > before]
        if len(choices) > MOST_CHOICES:
            choices = [*choices[: -1 : len(choices) // MOST_CHOICES + 1], choices[-1]]
    return [shard._replace(stays=number in choices[-1][2]) for number, shard in enumerate(shards)]


def _peak_activation_bytes(profile: Profile) -> int:
    """Return the peak bytes of a batch, without the finished gradients, which FSDP2 has already reduced and freed."""
    finished = accumulate(reversed(profile.bytes.gradients), initial=0)
    return max(
        *profile.bytes.rising, *(held - done for held, done in zip(profile.bytes.falling, finished, strict=False))
    )


def gathered_as_one(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the modules that can be sharded as blocks: the items of module lists, and linear layers outside those.

    A module with tied weights is gathered with the rest of the model. So is a module in a ``ModuleDict``, since each
    rank may call different entries.
    """
    places = [id(weight) for _, weight in model.named_parameters(remove_duplicate=False)]
    for name, module in _blocks_in(model, ""):
        own = [id(weight) for _, weight in module.named_parameters(remove_duplicate=False)]
        if own and all(own.count(weight_id) == places.count(weight_id) for weight_id in own):
            yield name, module


def _blocks_in(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    for name, child in module.named_children():
        is_item = isinstance(module, _LISTS) and not isinstance(child, (nn.ModuleList, nn.ModuleDict))
        if is_item or _is_plain_linear(child):
            yield prefix + name, child
        elif not isinstance(child, nn.ModuleDict):
            yield from _blocks_in(child, f"{prefix}{name}.")


def _is_plain_linear(module: nn.Module) -> bool:
    """Return whether the module is an ``nn.Linear`` without a subclass or forward hooks."""
    return type(module) is nn.Linear and not has_forward_hooks(module)


def _size(module: nn.Module) -> int:
    return sum(weight.numel() * weight.element_size() for weight in module.parameters())


class SlicedLinear(nn.ModuleList):
    """A linear layer as the sum of several, each with some of its in-features, so that they are gathered in turn.

    Args:
        whole: The linear layer to replace.
        slices: The number of slices.
    """

    def __init__(self, whole: nn.Linear, slices: int) -> None:
        super().__init__()
        for weight in whole.weight.detach().chunk(slices, 1):
            part = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
            part.weight = nn.Parameter(weight.clone(), requires_grad=whole.weight.requires_grad)
            self.append(part)
        self[0].bias = whole.bias

    def forward(self, x: Tensor) -> Tensor:
        first, *others = zip(self, x.split([part.in_features for part in self], -1), strict=True)
        total: Tensor = first[0](first[1])
        for part, piece in others:
            total = total + part(piece)
        return total


def shard(model: nn.Module, plan: ShardingPlan, **options: Any) -> nn.Module:
    """Shard a model in place with ``fully_shard`` and return it. Create its optimizer afterwards.

    On CPUs the model then uses collectives that send and receive at the same time, which gloo's own do not.

    A sliced layer becomes a list of slices, named ``head.0``, ``head.1`` and so on. All ranks must run the same blocks
    for each batch.

    Args:
        model: The model that the plan was made for.
        plan: The result of `plan_sharding`.
        options: Arguments for ``fully_shard``, such as ``mesh`` and ``mp_policy``.

    Raises:
        ValueError: The plan was made for another model.
    """
    from torch.distributed.fsdp import fully_shard

    modules = dict(model.named_modules())
    if any(block.name not in modules or _size(modules[block.name]) != block.size for block in plan.shards):
        raise ValueError("the plan was made for another model: make one from a profile of this model.")
    for block in plan.shards:
        parts: Any = [model.get_submodule(block.name)]
        if block.slices > 1:
            parts = SlicedLinear(parts[0], block.slices)
            model.set_submodule(block.name, parts)
        for part in parts:
            fully_shard(part, reshard_after_forward=not block.stays, **options)
    fully_shard(model, **options)
    send_both_ways(model)
    return model
