"""Lightning in waves: ``Trainer(strategy=WaveletStrategy())``, and nothing else changes."""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, cast

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy, Strategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor, nn
from torch.optim import Optimizer
from torchmetrics import Metric, MetricCollection

from wavelet.engine import Wavelet
from wavelet.integrations.tools import NAME, check_options, end, is_trial, travelling_with
from wavelet.replicas.hidden_state import plain_values, refuse_hidden_state
from wavelet.training.arguments import Words
from wavelet.training.step import Step
from wavelet.updates import rule_named

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_TOLD = {
    "compile": "compile parts of the module, as self.net = torch.compile(self.net)",
    "accumulate": "set accumulate_grad_batches in the Trainer",
    "clip_grad_norm": "set gradient_clip_val in the Trainer",
    "autocast": "set precision='bf16-mixed' in the Trainer",
    "scheduler": "give it in configure_optimizers",
    "grad_scaler": "set precision='bf16-mixed' in the Trainer",
}


class _InWaves(Strategy):
    """What both strategies share."""

    last_step: Step
    """Of the last batch, with its ``grad_norm``."""

    engine: Wavelet | None = None
    """While it trains."""

    _options: dict[str, Any]

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Also make the waves."""
        super().setup_optimizers(trainer)
        module = self.lightning_module
        assert module is not None
        _check(module, trainer, self.optimizers)
        options = {
            "accumulate": trainer.accumulate_grad_batches,
            "clip_grad_norm": trainer.gradient_clip_val or math.inf,  # for the norm, which the user may ask for
            **self._options,
        }
        self._seen_as: dict[nn.Module, tuple[LightningModule, list[_Following]]] = {}  # for each wave's copy
        self.engine = Wavelet(module, self.optimizers[0], self._loss, **options)
        self._while_training = travelling_with(self.optimizers[0], self.engine)
        self._while_training.__enter__()
        self._num_open = 0  # batches since the last update
        self._is_stepping = False

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Also that of the waves, with the random numbers."""
        super().load_optimizer_state_dict(checkpoint)
        module = self.lightning_module
        assert module is not None
        if (fetcher := module.trainer.fit_loop._data_fetcher) is not None:
            iter(fetcher)  # estimated_stepping_batches has begun the epoch with the numbers of before

    def training_step(self, batch: Any, *numbers: int) -> Any:
        """Hand a batch to the waves; gives what ``training_step`` gave, without its graph."""
        engine, module = self.engine, self.lightning_module
        assert engine is not None and module is not None
        if module.trainer.accumulate_grad_batches != engine.accumulate:
            raise ValueError(
                "accumulate_grad_batches has changed in training, maybe by a callback, as StochasticWeightAveraging "
                "does for BatchNorm: waves need it to stay as it is."
            )
        if not self._is_stepping and not module.trainer.fit_loop._should_accumulate():
            raise ValueError(
                "optimizer_step() of this module runs a batch without optimizer.step(), and in waves an update follows "
                "all the same: let it call optimizer.step(closure=closure) each time."
            )
        self._numbers = numbers
        self._num_open += 1
        self._num_losses = 0  # of parts that gave one
        self.last_step = step = engine.step(batch)
        self._log_for(batch)
        if not self._num_losses:
            return None
        loss = torch.tensor(step.loss, device=self.root_device)
        return {"loss": loss, **step.outputs} if step.outputs else loss

    def backward(self, closure_loss: Tensor, *_: Any, **__: Any) -> Tensor:
        """The waves do it; callbacks are called as ever."""
        module: Any = self.lightning_module
        closure_loss = self.precision_plugin.pre_backward(closure_loss, module)
        result: Tensor = self.precision_plugin.post_backward(closure_loss, module)
        return result

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """The waves do it; callbacks are called as ever, and the optimizer finds no gradients."""
        self._is_stepping = True
        try:
            result = super().optimizer_step(*args, **kwargs)
        finally:
            self._is_stepping = False
        assert self.engine is not None
        if self._num_open % self.engine.accumulate:
            self.engine.flush()  # the last update of an epoch has fewer batches
        self._num_open = 0
        return result

    def on_exception(self, exception: BaseException) -> None:
        """End the waves."""
        super().on_exception(exception)
        self._end(exception)

    def teardown(self) -> None:
        """End the waves."""
        self._end()
        super().teardown()

    def _end(self, error: BaseException | None = None) -> None:
        engine, self.engine = self.engine, None
        if engine is not None:
            self._while_training.__exit__(None, None, None)
            end(engine, error)

    def _loss(self, replica: nn.Module, batch: Any) -> Any:
        assert self.engine is not None and self.lightning_module is not None
        if is_trial(self.engine, replica):
            return _tried(replica, batch, self._numbers)
        self._log_for(batch)
        first = replica not in self._seen_as
        if first:
            self._seen_as[replica] = _in_place_of(self.lightning_module, replica)
        module, held = self._seen_as[replica]
        for each in held:
            each.follow()
        looks = refuse_hidden_state(self.lightning_module, _metrics(self.lightning_module)) if first else nullcontext()
        with self.precision_plugin.train_step_context(), looks:
            output = module.training_step(batch, *self._numbers)
        if output is None:  # as Lightning has it, there is nothing to learn from these samples
            if not rule_named(self.engine.update).whole_rounds:
                raise ValueError(f"{self.engine.update!r} cannot leave out a batch for which training_step gives None.")
            trained = next(parameter for parameter in replica.parameters() if parameter.requires_grad)
            return {"loss": trained.flatten()[:0].sum(), "weight": 0.0}
        self._num_losses += 1
        return output

    _loss.words = Words(  # type: ignore[attr-defined]
        weight="return {} as 'weight' beside 'loss'",
        whole="accumulate_grad_batches={} and WaveletStrategy(divide=False)",
        model="training_step must reach its layers as attributes of self, not by a function that holds them",
    )

    def _log_for(self, batch: Any) -> None:
        """Values that are logged now count by the samples of this batch, or part."""
        assert self.lightning_module is not None
        results: Any = self.lightning_module.trainer._results
        results.batch, results.batch_size = batch, None


class WaveletStrategy(_InWaves, SingleDeviceStrategy):
    """Trains on one device in waves.

    What the Trainer says of accumulation, clipping and precision holds. ``training_step`` is called for each part of a
    batch, so what it logs at a step is the value of the last part, and of an epoch the mean.

    Args:
        options: arguments of `wavelet.Wavelet`, such as ``waves``.

    Raises:
        ValueError: when training begins, for what waves cannot do.
    """

    parallel_devices: list[torch.device] | None = None  # the Trainer's choice

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self._options = check_options(options, _TOLD)

    @property
    def root_device(self) -> torch.device:
        """The device that the Trainer has chosen."""
        return self.parallel_devices[0] if self.parallel_devices else torch.device("cpu")


class WaveletDDPStrategy(_InWaves, DDPStrategy):
    """The same on several ranks, which agree as ``exchange`` says; by default as DDP does.

    Args:
        options: arguments of `wavelet.Wavelet`.

    Raises:
        ValueError: when training begins, for what waves cannot do.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self._options = check_options(options, _TOLD)

    def configure_ddp(self) -> None:
        """The engine does what DDP would."""

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """With the random numbers of each rank, as rank 0's state is saved for all."""
        state: dict[str, Any] = super().optimizer_state(optimizer)
        if NAME in state:
            of_ranks = [None] * self.world_size
            dist.all_gather_object(of_ranks, state[NAME]["random"])
            state[NAME]["random_of_ranks"] = of_ranks
        return state

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """With this rank's own random numbers."""
        for state in checkpoint["optimizer_states"]:
            of_ranks = state.get(NAME, {}).get("random_of_ranks", ())
            if len(of_ranks) == self.world_size:
                state[NAME]["random"] = of_ranks[self.global_rank]
        super().load_optimizer_state_dict(checkpoint)


class _InPlaceOf:
    """Mixed into a layer's class: this is that layer, with the weights, buffers and mode of a wave's copy.

    All else is the layer's own, also if it changes later, as both have one ``__dict__``: hooks, lists, counters, the
    trainer. So a forward finds and leaves there what it would without waves.
    """

    _copy: ClassVar[Any]
    _theirs: ClassVar[nn.Module]
    """Kept alive, as another layer could have the id of one that the user has replaced."""
    _parameters: ClassVar[Any]
    _modules: ClassVar[Any]
    _buffers = property(lambda self: self._copy._buffers)

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return type(cls._theirs)(*args, **kwargs)  # a slice of layers, say

    @property
    def training(self) -> bool:
        """As the engine, or the loss, has set it for this wave."""
        mode: bool = self._copy.training
        return mode

    @training.setter
    def training(self, mode: bool) -> None:
        self._copy.training = mode

    def __getattr__(self, name: str) -> Any:
        for held in (self._parameters, self._buffers, self._modules):
            if name in held:
                return held[name]
        return super().__getattr__(name)  # type: ignore[misc]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return nn.Module.__call__(self._copy, *args, **kwargs)  # which has the engine's hooks, and comes to `_run`

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)  # type: ignore[misc]

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._theirs

    def __hash__(self) -> int:
        return hash(self._theirs)


class _Following(dict[str, Any]):
    """The weights or layers that a layer has, as they are now, with those of a wave in their place.

    Args:
        theirs: the layer's.
        mine: by the ids of the user's weights and layers, those that stand here for them.
    """

    def __init__(self, theirs: dict[str, Any], mine: dict[int, Any]) -> None:
        super().__init__()
        self._theirs, self._mine, self._seen = theirs, mine, dict[str, int]()

    def follow(self) -> None:
        """Before a forward: take over what the user has changed."""
        seen = {name: id(each) for name, each in self._theirs.items()}
        if seen != self._seen:
            self._seen = seen
            self.clear()
            self.update(_replaced(dict(self._theirs), self._mine))


def _in_place_of(module: LightningModule, copy: nn.Module) -> tuple[LightningModule, list[_Following]]:
    """``module`` with the weights of ``copy``; and what must follow it before each forward."""
    weights, layers = dict(copy.named_parameters()), dict(copy.named_modules())
    mine: dict[int, Any] = {id(theirs): weights.get(name, theirs) for name, theirs in module.named_parameters()}
    left = _metrics(module)  # which see all batches, and are known by their identity
    holding = {name.partition("[")[0] for name, _ in plain_values(module, (nn.Module, nn.Parameter))}
    for name, theirs in module.named_modules():
        if name not in layers or theirs in left:
            continue
        if isinstance(theirs, nn.RNNBase) or hasattr(theirs, "_orig_mod"):  # cuDNN's weights, and what is compiled
            mine[id(theirs)] = layers[name]
        else:
            lists = [held.rpartition(".")[2] for held in holding if held.rpartition(".")[0] == name]
            mine[id(theirs)] = _layer_in_place_of(theirs, layers[name], mine, lists)
    in_place: list[Any] = [each for each in mine.values() if isinstance(each, _InPlaceOf)]
    return mine[id(module)], [held for each in in_place for held in (each._parameters, each._modules)]


def _metrics(module: nn.Module) -> set[nn.Module]:
    """With their parts."""
    found = (each.modules() for each in module.modules() if isinstance(each, (Metric, MetricCollection)))
    return set(itertools.chain(*found))


def _layer_in_place_of(theirs: nn.Module, copy: nn.Module, mine: dict[int, Any], lists: Iterable[str]) -> nn.Module:
    kind, entries = type(theirs), {name: _entry(name, mine) for name in lists}
    weights, layers = (_Following(vars(theirs)[name], mine) for name in ("_parameters", "_modules"))
    held = {"_parameters": property(lambda _: weights), "_modules": property(lambda _: layers)}
    content = {"_copy": copy, "_theirs": theirs, "__module__": kind.__module__, **held, **entries}
    new: Any = object.__new__(type(kind.__name__, (_InPlaceOf, kind), content))
    object.__setattr__(new, "__dict__", vars(theirs))
    for hooks in ("_forward_hooks", "_forward_pre_hooks"):
        for key in vars(theirs)[hooks]:  # the copy has them as well, and they run with ``new``
            getattr(copy, hooks).pop(key, None)
    copy.forward = new._run
    return cast(nn.Module, new)


def _entry(name: str, mine: dict[int, Any]) -> property:
    """An attribute that holds layers or weights."""
    return property(
        lambda self: _replaced(vars(self)[name], mine), lambda self, value: vars(self).update({name: value})
    )


def _replaced(value: Any, mine: dict[int, Any]) -> Any:
    """With what stands in place of the user's weights and layers, also in lists, tuples and dicts."""
    if isinstance(value, dict):
        return {name: _replaced(item, mine) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replaced(item, mine) for item in value)
    return mine.get(id(value), value)


def _tried(copy: Any, batch: Any, numbers: tuple[int, ...]) -> Any:
    """What a copy gives that is there to be looked at: nothing of it is logged."""
    copy.log = copy.log_dict = lambda *_, **__: None
    output = copy.training_step(batch, *numbers)
    return output if isinstance(output, Mapping) else {"loss": output}


def _check(module: LightningModule, trainer: Trainer, optimizers: list[Optimizer]) -> None:
    """Refuse what waves cannot do.

    Raises:
        ValueError: saying what.
    """
    if len(optimizers) != 1 or not module.automatic_optimization:
        raise ValueError("waves need one optimizer and automatic optimization: use another strategy for this module.")
    if trainer.gradient_clip_algorithm not in (None, "norm"):
        raise ValueError("waves clip by norm alone: leave gradient_clip_algorithm out.")
    if is_overridden("backward", module):
        raise ValueError("the waves do the backward: leave backward() out of the module, and change the loss instead.")
    for hook in ("on_after_backward", "on_before_optimizer_step"):
        if is_overridden(hook, module):
            warnings.warn(
                f"{hook} finds no gradients in waves: for their norm use trainer.strategy.last_step.grad_norm.",
                stacklevel=2,
            )
    if is_overridden("configure_gradient_clipping", module):
        raise ValueError("waves clip by norm alone: leave configure_gradient_clipping out, and set gradient_clip_val.")
    if trainer.precision == "16-mixed":
        raise ValueError("waves do not scale losses here, as 16-mixed needs: use precision='bf16-mixed'.")
