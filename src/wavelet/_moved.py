"""Keeps the import paths of earlier releases working. Nothing is imported until an old name is used."""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MODULES: dict[str, tuple[str, ...]] = {
    "arguments": ("training.arguments",),
    "face": ("replicas.face",),
    "forward": ("replicas.forward", "training.loss"),
    "guarded": ("replicas.guarded",),
    "leaves": ("replicas.leaves",),
    "life": ("replicas.life", "training.fork"),
    "making": ("replicas.making", "training.meeting"),
    "measure": ("engine.measure", "engine.autotune"),
    "parts": ("microbatches.samples", "replicas.division"),
    "saving": ("training.state",),
    "step": ("training.step", "replicas.step"),
    "tables": ("text.tables",),
    "trial": ("replicas.trial",),
    "exchange.apart": ("exchange.sync.apart",),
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
    "exchange.letters": ("exchange.sync.letters",),
    "exchange.ordered": ("exchange.sync.ordered",),
    "exchange.parzen": ("exchange.algorithms.parzen",),
    "exchange.power_sgd": ("exchange.compression.power_sgd",),
    "exchange.private": ("exchange.algorithms.private",),
    "exchange.pulse": ("exchange.transport.pulse",),
    "exchange.ranks": ("exchange.transport.ranks", "exchange.groups"),
    "exchange.server": ("exchange.algorithms.server",),
    "exchange.ssd_sgd": ("exchange.algorithms.ssd_sgd",),
    "exchange.strategy": ("exchange.algorithms.strategy",),
    "exchange.streaming": ("exchange.sync.streaming", "exchange.algorithms.strategy"),
    "exchange.weights": ("exchange.sync.weights",),
    "memory.memory": ("replicas.memory",),
    "memory.study": ("replicas.study",),
    "updates.delayed": ("replicas.rules.delayed",),
    "updates.neighbour": ("replicas.rules.neighbour",),
    "updates.optimizer": ("replicas.optimizer",),
    "updates.predicted": ("replicas.rules.predicted",),
    "updates.rounds": ("replicas.rounds",),
    "updates.rule": ("replicas.rules.rule", "updates.rules"),
    "updates.synchronous": ("replicas.rules",),
    "updates.whole_rounds": ("replicas.rules.whole_rounds",),
    "waves.counts": ("replicas.counts",),
    "waves.hidden_state": ("replicas.hidden_state",),
    "waves.recompute": ("replicas.recompute",),
    "waves.replica": ("replicas.replica",),
    "waves.sharded": ("replicas.sharded", "exchange.transport.fsdp"),
    "waves.wave": ("replicas.wave",),
}
"""Modules that are gone, and the modules that now hold their names."""

NAMES: dict[str, str] = {
    "exchange.choice.AllReduce": "exchange.algorithms.all_reduce",
    "exchange.choice.check_exchange": "exchange.factory",
    "exchange.choice.choice_of": "exchange.parsing",
    "exchange.choice.connect": "exchange.factory",
    "exchange.compression.Coarse": "exchange.compression.gradients",
    "exchange.compression.Compression": "exchange.compression.gradients",
    "exchange.compression.Lower": "exchange.compression.gradients",
    "memory.Memory": "replicas.memory",
    "memory.Watch": "replicas.study",
    "updates.OptimizerCopy": "replicas.optimizer",
    "updates.Rounds": "replicas.rounds",
    "updates.UpdateRule": "replicas.rules.rule",
}
"""Names that have left a module which still exists, and the module that now holds each."""


def moved(module: str, name: str) -> Any:
    """Look up a name that ``module`` used to have; this serves as the module's ``__getattr__``."""
    path = f"{module}.{name}".removeprefix("wavelet.")
    if path in MODULES:
        return importlib.import_module(f"wavelet.{path}")
    homes = (NAMES[path],) if path in NAMES else MODULES.get(module.removeprefix("wavelet."), ())
    for home in () if name.startswith("__") else homes:
        found = vars(importlib.import_module(f"wavelet.{home}"))
        if name in found:
            warnings.warn(f"{module}.{name} has moved to wavelet.{home}.", DeprecationWarning, stacklevel=2)
            return found[name]
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class _Importer(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, rest = fullname.partition(".")
        return ModuleSpec(fullname, self) if package == "wavelet" and rest in MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(moved, module.__name__)


def install() -> None:
    """Make the old paths available, both to ``import`` and as attributes of their packages."""
    importer = _Importer()
    sys.meta_path.append(importer)
    for owner in {f"wavelet.{path}".rpartition(".")[0] for path in (*MODULES, *NAMES)}:
        importer.exec_module(importlib.import_module(owner))
