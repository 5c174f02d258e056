"""Keeps the import paths of earlier releases working. Nothing is imported until an old name is used."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import sys
import warnings
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from wavelet._utils.lazy import export_lazily

PATHS: dict[str, str] = {
    "_torch": "_utils._torch",
    "bench": "tools.bench",
    "cli": "tools.cli",
    "engine.asynchronous.guarded": "engine.common.guarded",
    "engine.synchronous.accumulated": "engine.synchronous.update.accumulated",
    "engine.synchronous.attempt": "engine.runner.attempts.attempt",
    "engine.synchronous.batch_weight": "engine.synchronous.update.accumulated",
    "engine.synchronous.budget": "engine.runner.budget",
    "engine.synchronous.budget.caches": "engine.runner.caches",
    "engine.synchronous.budget.footprint": "waves.memory.footprint",
    "engine.synchronous.choice": "engine.runner.choosing.choice",
    "engine.synchronous.chooser": "engine.runner.choosing.chooser",
    "engine.synchronous.choosing": "engine.runner.choosing",
    "engine.synchronous.correction": "engine.runner.ranks.correction",
    "engine.synchronous.earlier": "engine.runner.attempts.rollback",
    "engine.synchronous.features": "engine.runner.features",
    "engine.synchronous.fast_paths": "engine.runner.choosing.fast_paths",
    "engine.synchronous.gathering": "engine.synchronous.ranks.gathering",
    "engine.synchronous.gradient": "engine.runner.attempts.gradient",
    "engine.synchronous.peers": "engine.runner.ranks.peers",
    "engine.synchronous.recovery": "engine.runner.attempts.recovery",
    "engine.synchronous.released": "engine.runner.choosing.released",
    "engine.synchronous.rewriter": "engine.synchronous.fast_paths",
    "engine.synchronous.rollback": "engine.runner.attempts.rollback",
    "engine.synchronous.sharded": "engine.synchronous.ranks.sharded",
    "engine.synchronous.shares": "engine.runner.attempts.shares",
    "engine.synchronous.shortcuts": "engine.runner.choosing.choice",
    "engine.synchronous.updater": "engine.synchronous.update.updater",
    "engine.synchronous.verifier": "engine.runner.attempts.attempt_verifier",
    "engine.synchronous.whole_verification": "engine.runner.attempts.attempt_verifier",
    "engine.updates": "engine.optimizers",
    "exchange.sync.apart": "exchange.sync.local_updates",
    "exchange.sync.letters": "exchange.sync.async_messages",
    "exchange.transport.pulse": "exchange.transport.heartbeat",
    "formats": "_utils.formats",
    "in_place": "engine.synchronous",
    "in_place.budget.keeper": "engine.runner.budget.planner",
    "memory": "waves.memory",
    "microbatches": "waves.microbatches",
    "replicas": "engine.asynchronous",
    "replicas.face": "engine.asynchronous.user_state",
    "replicas.life": "engine.asynchronous.lifecycle",
    "replicas.making": "engine.asynchronous.setup",
    "replicas.study": "engine.asynchronous.profiler",
    "replicas.trial": "engine.asynchronous.split_check",
    "report": "tools.report",
    "schedules": "waves.schedules",
    "simulation": "planning.simulation",
    "skipping": "waves.skipping",
    "text": "_utils.text",
    "training": "engine.common",
    "training.loss": "model.loss",
    "updates": "engine.updates",
    "updates.gradients": "devices.gradients",
    "updates.rules": "waves.update_rules",
    "waves.checks": "safety.checks",
    "waves.checks.counts": "batch.operator_counts",
    "waves.checks.module_state": "safety.state.module_changes",
    "waves.checks.outliers": "safety.checks.stand_ins",
    "waves.microbatches": "optimizations.microbatches",
    "waves.microbatches.cost": "batch.cost",
    "waves.microbatches.module_state": "safety.state.module_changes",
    "waves.microbatches.outputs": "optimizations.microbatches.merging",
    "waves.microbatches.outside_ddp": "safety.state.module_changes",
    "waves.microbatches.padding": "batch.padding",
    "waves.microbatches.projection": "safety.checks.projection",
    "waves.microbatches.rows": "batch.rows",
    "waves.microbatches.samples": "batch.samples",
    "waves.microbatches.sandbox": "safety.checks.sandbox",
    "waves.microbatches.sharing": "batch.sharing",
    "waves.microbatches.verification": "engine.runner.attempts.forward_verification",
    "waves.model_state": "model.buffers_and_attributes",
    "waves.observer": "safety.checks.operator_observer",
    "waves.refusal": "decisions.refusal",
    "waves.skipping": "optimizations.skipping",
    "waves.skipping.attention": "optimizations.kernels.attention",
    "waves.skipping.channels": "optimizations.kernels.channels_last",
    "waves.skipping.dropout": "optimizations.kernels.dropout",
    "waves.skipping.kernel": "optimizations.kernels.interface",
    "waves.skipping.kernels": "optimizations.kernels.registry",
    "waves.skipping.layouts": "batch.layouts",
    "waves.skipping.ledger": "optimizations.ledger",
    "waves.skipping.products": "optimizations.kernels.products",
    "waves.stored": "decisions.stored",
    "waves.watcher": "waves.progress_events",
}
"""Packages and modules that have moved whole. The old path imports the same module object, without a warning.

A new path may have moved again, and then has an entry of its own."""

MODULES: dict[str, tuple[str, ...]] = {
    "arguments": ("engine.common.options", "engine.common.validation", "engine.asynchronous.validation"),
    "face": ("engine.asynchronous.user_state",),
    "forward": ("engine.asynchronous.forward", "model.loss"),
    "guarded": ("engine.common.guarded",),
    "leaves": ("engine.asynchronous.validation",),
    "life": ("engine.asynchronous.lifecycle", "engine.common.fork"),
    "making": ("engine.asynchronous.setup", "engine.common.meeting"),
    "measure": ("engine.measure", "engine.autotune"),
    "parts": ("batch.samples", "engine.asynchronous.division"),
    "saving": ("engine.common.state",),
    "step": ("engine.common.step", "engine.asynchronous.step"),
    "tables": ("_utils.text.tables",),
    "trial": ("engine.asynchronous.split_check",),
    "engine.synchronous.budget.as_called": ("safety.state.snapshot",),
    "engine.synchronous.closure": ("engine.optimizers.optimizer_step", "engine.synchronous.update.closure"),
    "exchange.apart": ("exchange.sync.local_updates",),
    "exchange.biased": ("exchange.algorithms.biased",),
    "exchange.bmuf": ("exchange.algorithms.bmuf",),
    "exchange.celgc": ("exchange.algorithms.celgc",),
    "exchange.channel": ("exchange.transport.channel",),
    "exchange.codecs": ("exchange.compression.codecs",),
    "exchange.diloco": ("exchange.algorithms.diloco",),
    "exchange.dream_ddp": ("exchange.algorithms.dream_ddp",),
    "exchange.easgd": ("exchange.algorithms.easgd",),
    "exchange.fsdp": ("exchange.transport.fsdp",),
    "exchange.gossip": ("exchange.algorithms.gossip",),
    "exchange.high_loss": ("exchange.algorithms.high_loss",),
    "exchange.letters": ("exchange.sync.async_messages",),
    "exchange.ordered": ("exchange.sync.ordered",),
    "exchange.parzen": ("exchange.algorithms.parzen",),
    "exchange.power_sgd": ("exchange.compression.power_sgd",),
    "exchange.private": ("exchange.algorithms.private",),
    "exchange.pulse": ("exchange.transport.heartbeat",),
    "exchange.ranks": ("exchange.transport.ranks", "exchange.groups"),
    "exchange.server": ("exchange.algorithms.server",),
    "exchange.ssd_sgd": ("exchange.algorithms.ssd_sgd",),
    "exchange.strategy": ("exchange.algorithms.strategy",),
    "exchange.streaming": ("exchange.sync.streaming", "exchange.algorithms.strategy"),
    "exchange.weights": ("exchange.sync.weights",),
    "jobs.data.guessing": ("jobs.data.offers",),
    "memory.memory": ("engine.asynchronous.memory",),
    "memory.study": ("engine.asynchronous.profiler",),
    "training.arguments": ("engine.common.options", "engine.common.validation", "engine.asynchronous.validation"),
    "updates.delayed": ("engine.asynchronous.rules.delayed",),
    "updates.neighbour": ("engine.asynchronous.rules.neighbour",),
    "updates.optimizer": ("engine.asynchronous.optimizer",),
    "updates.predicted": ("engine.asynchronous.rules.predicted",),
    "updates.rounds": ("engine.asynchronous.rounds",),
    "updates.rule": ("engine.asynchronous.rules.rule", "waves.update_rules"),
    "updates.synchronous": ("engine.asynchronous.rules",),
    "updates.whole_rounds": ("engine.asynchronous.rules.predicted",),
    "waves.checks.assignments": ("safety.state.module_changes",),
    "waves.counts": ("engine.asynchronous.counts",),
    "waves.hidden_state": ("engine.asynchronous.hidden_state",),
    "waves.recompute": ("engine.asynchronous.recompute",),
    "waves.replica": ("engine.asynchronous.replica",),
    "waves.sharded": ("engine.asynchronous.sharded", "exchange.transport.fsdp"),
    "waves.wave": ("engine.asynchronous.wave",),
}
"""Modules that are gone, and the modules that now hold their names."""

NAMES: dict[str, str] = {
    "arguments.check_optimizer": "engine.asynchronous.validation:check_optimizer_copies",
    "parts.joined": "optimizations.microbatches.merging",
    "planning.Chain": "waves.memory.interlock",
    "planning.Interlock": "waves.memory.interlock",
    "planning.OtherWaits": "planning.partial_sync",
    "planning.PartialSyncPlan": "exchange.partial_sync",
    "planning.best_interlock": "waves.memory.search",
    "planning.exposed_seconds": "planning.partial_sync",
    "planning.least_budget": "waves.memory.interlock",
    "planning.other_waits": "planning.partial_sync",
    "planning.seconds_per_batch": "waves.memory.seconds",
    "planning.simulate": "waves.memory.seconds",
    "planning.worst_state": "waves.memory.interlock",
    "updates.check_optimizer": "engine.asynchronous.validation:check_optimizer_copies",
    "engine.synchronous.ranks.ExchangePeers": "engine.synchronous.ranks.rank_sync",
    "engine.synchronous.ranks.RankSync": "engine.synchronous.ranks.rank_sync",
    "engine.synchronous.update.clip": "engine.optimizers.optimizer_step",
    "engine.synchronous.update.step": "engine.optimizers.optimizer_step",
    "exchange.choice.AllReduce": "exchange.algorithms.all_reduce",
    "exchange.choice.check_exchange": "exchange.factory",
    "exchange.choice.choice_of": "exchange.parsing",
    "exchange.choice.connect": "exchange.factory",
    "exchange.compression.Coarse": "exchange.compression.gradients",
    "exchange.compression.Compression": "exchange.compression.gradients",
    "exchange.compression.Lower": "exchange.compression.gradients",
    "jobs.loading.describe": "jobs.catalogue",
    "memory.Memory": "engine.asynchronous.memory",
    "memory.Watch": "engine.asynchronous.profiler",
    "updates.OptimizerCopy": "engine.asynchronous.optimizer",
    "updates.Rounds": "engine.asynchronous.rounds",
    "updates.UpdateRule": "engine.asynchronous.rules.rule",
}
"""The new module of each name that has left its module, written as ``module:new_name`` if it was also renamed."""


def current_path(path: str) -> str:
    """Return a module's current dotted path, given its path in an earlier release. Both omit ``wavelet.``."""
    parts = path.split(".")
    for length in range(len(parts), 0, -1):
        if (start := ".".join(parts[:length])) in PATHS:
            return current_path(".".join([PATHS[start], *parts[length:]]))
    return path


def moved(module: str, name: str, *, stacklevel: int = 2) -> Any:
    """Look up a name that ``module`` used to have; this serves as the module's ``__getattr__``."""
    path = f"{module}.{name}".removeprefix("wavelet.")
    if path in MODULES or path in PATHS:
        return importlib.import_module(f"wavelet.{path}")
    homes = (NAMES[path],) if path in NAMES else MODULES.get(module.removeprefix("wavelet."), ())
    for entry in () if name.startswith("__") else homes:
        home, _, renamed = entry.partition(":")
        found = importlib.import_module(f"wavelet.{home}")
        if (renamed or name) in vars(found):
            where = f"wavelet.{home}{'.' * bool(renamed)}{renamed}"
            warnings.warn(f"{module}.{name} has moved to {where}.", DeprecationWarning, stacklevel=stacklevel)
            return getattr(found, renamed or name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _give_old_names(module: ModuleType) -> None:
    """Give a module a ``__getattr__`` that resolves the names it had in earlier releases, under any of its paths."""

    def look_up(name: str) -> Any:
        old_paths = (f"{owner}.{name}".removeprefix("wavelet.") for owner in _OWNERS[module.__name__])
        path = next((path for path in old_paths if path in _OLD_NAMES), None)
        return moved(module.__name__ if path is None else f"wavelet.{path}".rpartition(".")[0], name, stacklevel=3)

    vars(module)["__getattr__"] = look_up
    if hasattr(module, "__path__"):  # ``import wavelet`` used to import its submodules
        export_lazily(module.__name__)


def _owners() -> dict[str, list[str]]:
    """Map the current path of each module that has lost a name or a submodule to that module's old paths."""
    owners: dict[str, list[str]] = {}
    for old in sorted({path.rpartition(".")[0] for path in _OLD_NAMES} - MODULES.keys()):
        owners.setdefault(f"wavelet.{current_path(old)}".rstrip("."), []).append(f"wavelet.{old}".rstrip("."))
    return owners


_OLD_NAMES = {*PATHS, *MODULES, *NAMES}
_OWNERS = _owners()


class _OwnerLoader(Loader):
    """Wraps the loader of a module in `_OWNERS`, to make the module's old names resolve before its code runs."""

    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        _give_old_names(module)
        self._loader.exec_module(module)


class _Importer(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if fullname in _OWNERS:
            return self._spec_of_owner(fullname, path)
        package, _, rest = fullname.partition(".")
        if package != "wavelet" or (rest not in MODULES and current_path(rest) == rest):
            return None
        is_there = rest in MODULES or importlib.util.find_spec(f"wavelet.{current_path(rest)}")
        return ModuleSpec(fullname, self) if is_there else None

    def exec_module(self, module: ModuleType) -> None:
        path = module.__name__.removeprefix("wavelet.")
        if path in MODULES:
            vars(module)["__getattr__"] = functools.partial(moved, module.__name__)
        else:
            sys.modules[module.__name__] = importlib.import_module(f"wavelet.{current_path(path)}")

    def _spec_of_owner(self, fullname: str, path: Sequence[str] | None) -> ModuleSpec | None:
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(fullname, path) if hasattr(finder, "find_spec") else None
            if spec is not None and spec.loader is not None:
                spec.loader = _OwnerLoader(spec.loader)
                return spec
        return None


def install() -> None:
    """Make the old paths available, both to ``import`` and as attributes of their packages."""
    sys.meta_path.insert(0, _Importer())  # first, or Python would load a moved package's modules a second time
    for name in _OWNERS.keys() & sys.modules.keys():
        _give_old_names(sys.modules[name])
