"""The systems that a benchmark compares, on one device or over ranks, and those that measure their speed limits."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from typing import Literal

Precision = Literal["fp32", "bf16"]
PRECISIONS: tuple[Precision, ...] = ("fp32", "bf16")
"""The precisions in which gradients are sent. A system is compared only with systems of the same precision."""

BUCKETS: tuple[int, ...] = (1, 5, 25, 100)
"""The bucket sizes in MB that are tried for DDP."""


@dataclass(frozen=True)
class System:
    """A training method to benchmark, or a run that measures a speed limit.

    Args:
        kind: What runs. `plain` is the plain loop, `ddp` is DistributedDataParallel over gloo, and `waves` is Wavelet.
            `post-local` and `accelerate` are the local SGD of PyTorch and of Accelerate. The limits are `ceiling`,
            plain loops side by side that exchange nothing, and `all-reduce`, the exchange alone.
        threads: The intra-op threads of each process, which an engine divides among its waves.
        processes: The number of ranks.
        compile: Whether the model is compiled, in the plain loop or in every wave.
        accumulate: The number of batches per update. DDP accumulates with `no_sync`.
        precision: The precision in which gradients are sent.
        bucket_mb: DDP's bucket size; None for its default.
        strategy: Wavelet's strategy with local steps, written as in Python, such as ``"LocalSGD(period=8)"``; or None.
        period: The number of local updates after which the ranks mix their weights; 0 if they take no local steps.
        autocast: Whether the job runs under bf16 autocast, which it does not ask for itself.
    """

    kind: Literal["plain", "ddp", "waves", "post-local", "accelerate", "ceiling", "all-reduce"]
    threads: int = 1
    processes: int = 1
    waves: int = 1
    update: str | None = None
    compile: bool = False
    accumulate: int = 1
    precision: Precision = "fp32"
    bucket_mb: int | None = None
    strategy: str | None = None
    period: int = 0
    autocast: bool = False

    @property
    def name(self) -> str:
        """The system's name in tables."""
        parts = [
            self._kind,
            "" if self.precision == "fp32" else self.precision,
            "bf16" if self.autocast else "",
            f"{self.bucket_mb} MB" if self.bucket_mb else "",
            f"no_sync {self.accumulate}" if self.kind == "ddp" and self.accumulate > 1 else "",
        ]
        return ", ".join(part for part in parts if part)

    @property
    def _kind(self) -> str:
        if self.kind == "plain":
            return f"{'compiled' if self.compile else 'plain'}, {self.threads} thread" + "s" * (self.threads > 1)
        if self.strategy is not None:
            return self.strategy
        if self.kind == "waves":
            if self.autocast:
                return "Wavelet"
            if self.processes > 1 and self.update == "synchronous":
                return "Wavelet" if self.accumulate == 1 else "Wavelet synchronous"
            one = "Wavelet, one wave"
            return one if self.waves == 1 else "Wavelet, compiled" if self.compile else f"Wavelet {self.update}"
        others = {"ddp": "DDP", "post-local": "torch's post-local SGD", "accelerate": "Accelerate's LocalSGD"}
        limits = {"all-reduce": "all-reduce alone", "ceiling": f"ceiling: {self.processes} × plain"}
        return {**others, **limits}[self.kind]

    @property
    def trains(self) -> bool:
        """Whether the system trains one model, and does not only measure a limit."""
        return self.kind not in ("ceiling", "all-reduce")

    @property
    def like_for_like(self) -> bool:
        """Whether the system trains one model, and updates it after every batch with the gradients of all ranks."""
        return self.trains and self.accumulate == 1 and not self.period

    @property
    def exchanges(self) -> float:
        """How much a rank exchanges per batch, in multiples of a full gradient."""
        if self.processes == 1 or self.kind == "ceiling":
            return 0.0
        if self.period:
            return 1 / self.period
        # The predicted rule also exchanges a prediction, with one byte per element.
        prediction = 0.25 if self.precision == "fp32" else 0.5
        return (1 + (prediction * (self.waves - 1) if self.update == "predicted" else 0)) / self.accumulate


def choose_systems(
    *,
    against: Collection[str],
    waves: int,
    updates: Sequence[str],
    threads: Sequence[int],
    compile: bool = True,
    extras: bool = True,
) -> list[System]:
    """The systems of a table for one device, in the order in which they take turns.

    Args:
        against: The baselines. The plain loop always runs, and `ddp` adds DDP.
        waves: Wavelet's number of waves, at least 2. DDP and the ceiling get as many processes.
        updates: The update rules to run. The first rule also runs compiled.
        threads: The intra-op thread counts of the plain loop, ascending. The last is the number of all cores.
        compile: Whether to add the compiled loop and compiled waves.
        extras: Whether to add Wavelet with one wave, and the ceiling.
    """
    cores = threads[-1]
    share = max(1, cores // waves)
    systems = [System("plain", count) for count in threads]
    systems += [System("waves", cores, waves=waves, update=rule) for rule in updates]
    if "ddp" in against:
        systems.append(System("ddp", share, processes=waves))
    if extras:
        systems.append(System("waves", cores, update=updates[0]))
        systems.append(System("ceiling", share, processes=waves))
    if compile:
        systems += [System("plain", count, compile=True) for count in threads]
        systems.append(System("waves", cores, waves=waves, update=updates[0], compile=True))
    return systems


def with_autocast(systems: Sequence[System]) -> list[System]:
    """Return the systems of one device, and then its eager plain loops and its first rule again under bf16 autocast."""
    plain = [system for system in systems if system.kind == "plain" and not system.compile]
    first_rule = next(system for system in systems if system.kind == "waves")
    return [*systems, *(replace(system, autocast=True) for system in (*plain, first_rule))]


def choose_systems_over_ranks(ranks: int, threads: int, tuned: dict[Precision, int | None]) -> list[System]:
    """The systems of a table over ranks, in the order in which they take turns.

    Args:
        ranks: The number of processes of each system.
        threads: The intra-op threads of each process.
        tuned: DDP's best bucket size for each precision, from a calibration; None where there is none.
    """
    systems = [System("ceiling", threads, ranks)]
    for precision in PRECISIONS:
        ddp = System("ddp", threads, ranks, precision=precision)
        waves = System("waves", threads, ranks, waves=2, precision=precision)
        systems += [replace(ddp, kind="all-reduce"), ddp]
        if tuned[precision] is not None:
            systems.append(replace(ddp, bucket_mb=tuned[precision]))
        systems += [replace(waves, update=rule) for rule in ("synchronous", "predicted", "neighbour")]
    half_as_often = System("ddp", threads, ranks, accumulate=2)
    return [*systems, half_as_often, replace(half_as_often, kind="waves", waves=2, update="synchronous")]


def choose_strategies(ranks: int, threads: int, strategies: Sequence[str], period: int) -> list[System]:
    """The systems of a table of strategies with local steps, in the order in which they take turns.

    Args:
        ranks: The number of processes of each system.
        threads: The intra-op threads of each process. One thread has nothing to overlap, so it gets one wave.
        strategies: Wavelet's strategies, each written as for `System.strategy`.
        period: The period of PyTorch's and Accelerate's local SGD.
    """
    ddp = System("ddp", threads, ranks)
    others: tuple[Literal["post-local", "accelerate"], ...] = ("post-local", "accelerate")
    systems = [System("ceiling", threads, ranks), ddp, replace(ddp, precision="bf16")]
    systems += [replace(ddp, kind=kind, period=period) for kind in others if is_there(kind)]
    waves = System("waves", threads, ranks, waves=min(2, threads), update="synchronous")
    return systems + [replace(waves, strategy=text, period=period_of(text)) for text in strategies]


def is_there(kind: str) -> bool:
    """Whether a system of this kind can be measured here."""
    return kind != "accelerate" or find_spec("accelerate") is not None


def period_of(strategy: str) -> int:
    """Return the number of local updates between two synchronizations of a strategy.

    Raises:
        ValueError: There is no such strategy, or its period is not a positive integer.
    """
    from wavelet.exchange import choice_of

    made = choice_of(strategy)
    period = made.keywords.get("period", *made.args[:1])
    if not isinstance(period, int) or period < 1:
        raise ValueError(f"{strategy} has no period: give one of updates, as 'LocalSGD(period=8)'")
    return period


def round_up(batches: int, multiple: int) -> int:
    """Round `batches` up to a multiple of `multiple`, so that each process or wave gets equally many."""
    return math.ceil(batches / multiple) * multiple
