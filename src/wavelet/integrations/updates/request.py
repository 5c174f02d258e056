"""Turns the all-reduce of a script's DDP off, and gives each of its optimizers the rule and the exchange instead."""

import atexit
import gc
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch import ddp_reducer
from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils._torch.distributed import before_destruction
from wavelet._utils._torch.modules import before_saving_or_loading
from wavelet._utils._torch.optimizers import after_unscaling, unscale_for_step
from wavelet._utils._torch.patches import Patch
from wavelet._utils.text.warnings import ExchangeWarning, warn
from wavelet.exchange import Choice, ExchangeError
from wavelet.exchange.parsing import complete_choice_of
from wavelet.integrations.summary import SUMMARY
from wavelet.integrations.updates.counts import UpdateCounts
from wavelet.integrations.updates.exchanging import ExchangedSteps
from wavelet.integrations.updates.hooks import StepHooks
from wavelet.integrations.updates.starting import refusal, require_replaceable, start, weights_of
from wavelet.integrations.updates.unseen import UnseenUpdates
from wavelet.tape.entry.scopes import leave_alone
from wavelet.tape.forward import here

_requests: list[UpdateRequest] = []


class _Wrapped(NamedTuple):
    """What is known of a DDP wrapper whose all-reduce is off."""

    own_flags: dict[str, bool]
    unseen_updates: UnseenUpdates


class UpdateRequest:
    """A request for an update rule or a strategy. All ranks must make it.

    Args:
        update: The name of the rule.
        exchange: As `wavelet.Wavelet` takes it.

    Raises:
        ValueError: The text of ``exchange`` makes no sense.
    """

    def __init__(self, update: str, exchange: Choice | str | None) -> None:
        if isinstance(exchange, str):
            complete_choice_of(exchange)
        self._update, self._exchange = update, exchange
        rule = [] if update == "synchronous" else [f"the {update} rule"]
        self.counts = UpdateCounts(" with ".join(rule if exchange is None else [*rule, str(exchange)]))
        self._wrappers = WeakIdKeyDictionary()
        self._hooks = WeakIdKeyDictionary()
        self._steps: list[ExchangedSteps] = []
        self._replaced: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._has_ddp = False
        self._scaler: torch.amp.GradScaler | None = None

    @contextmanager
    def granted(self) -> Iterator[None]:
        """Surround the life of the launcher's patch."""
        SUMMARY.watch_waves(self.counts)
        with ExitStack() as stack:
            _requests.append(self)
            stack.callback(_requests.remove, self)
            stack.enter_context(_PATCH.applied())
            stack.callback(self._give_back)
            stack.callback(atexit.unregister, self._end_at_exit)
            yield

    def begin_forward(self) -> None:
        """Prepare for a forward of any model in training."""
        for steps in list(self._steps):
            with self._telling_of_failure(steps):
                steps.begin_batch()

    def begin_forward_of(self, wrapper: DistributedDataParallel) -> None:
        """Keep a wrapper from communicating in the forward that it begins."""
        require_replaceable(wrapper)
        if wrapper not in self._wrappers:
            self._wrappers[wrapper] = _Wrapped(ddp_reducer.sync_flags(wrapper), UnseenUpdates())
        ddp_reducer.set_sync_flags(wrapper, ddp_reducer.WITHOUT_SYNC)
        if torch.is_grad_enabled():
            self.begin_forward()  # a compiled model has passed no scope
            if self._wrappers[wrapper].unseen_updates.are_found_in(wrapper):
                raise refusal("the script updates a trained weight by hand, or in a compiled step")

    def begin_use_of(self, module: nn.Module) -> None:
        """Give a module that is about to be saved or loaded the newest weights, also in the middle of a batch."""
        for steps in self._steps:
            if steps.has_older_weights and _have_any_in_common(module.parameters(), steps.training.weights):
                steps.interrupt_batch()

    def note_step(self, optimizer: Optimizer) -> None:
        """Hook an optimizer that begins a step, before its own hooks run."""
        if here.scope is leave_alone:
            return
        if optimizer not in self._hooks:
            self._hooks[optimizer] = StepHooks(optimizer, self._before_step)
        self._hooks[optimizer].keep_innermost(optimizer)

    def agree_on_overflow(self, scaler: torch.amp.GradScaler, optimizer: Optimizer, flags: list[Tensor]) -> None:
        """Let all ranks skip a step if any has an infinite gradient, as they do under DDP."""
        self._scaler = scaler
        if flags and has_other_ranks() and self._wrappers_of(optimizer):
            has_overflow = torch.stack([flag.to(flags[0].device) for flag in flags]).max()
            dist.all_reduce(has_overflow, dist.ReduceOp.MAX)
            for flag in flags:
                flag.copy_(has_overflow)

    def end_before_groups(self) -> None:
        """End all exchanges, since their process groups are about to be destroyed."""
        self._end_all(sys.exception(), keeps_groups=True)

    def _end_at_exit(self) -> None:
        self._end_all(SUMMARY.failure or getattr(sys, "last_exc", None), keeps_groups=True)

    def _before_step(self, optimizer: Optimizer) -> Callable[[], None] | None:
        wrappers = self._wrappers_of(optimizer)
        if has_other_ranks() and not wrappers:
            self._has_ddp = self._has_ddp or bool(self._wrappers) or _is_any_wrapper_alive()
            if not self._has_ddp:
                raise refusal("the script's model has no DistributedDataParallel wrapper")
            return None  # its weights are this rank's alone
        if not unscale_for_step(optimizer):
            return None
        steps = self._steps_of(optimizer, wrappers)
        for wrapper in wrappers:
            self._wrappers[wrapper].unseen_updates.note_step(steps.training.weights)
        with self._telling_of_failure(steps):
            steps.before_step()

        def after_step() -> None:
            with self._telling_of_failure(steps):
                steps.after_step()

        return after_step

    def _wrappers_of(self, optimizer: Optimizer) -> list[DistributedDataParallel]:
        own = [weight for group in optimizer.param_groups for weight in group["params"]]
        return [wrapper for wrapper in self._wrappers if _have_any_in_common(wrapper.parameters(), own)]

    def _steps_of(self, optimizer: Optimizer, wrappers: list[DistributedDataParallel]) -> ExchangedSteps:
        """Return an optimizer's steps. They begin anew if it has other weights."""
        model = nn.ModuleList([wrapper.module for wrapper in wrappers])
        weights = weights_of(optimizer, model)
        steps = next((steps for steps in self._steps if steps.training.owner() is optimizer), None)
        if steps is not None and steps.suits(weights):
            return steps
        if optimizer in self._replaced:
            raise refusal("two optimizers update the same weight")
        self._make_way_for(optimizer, weights)
        settings = self._update, self._exchange, self._scaler, self.counts
        self._steps.append(start(model, optimizer, weights, *settings, is_first=steps is None))
        atexit.unregister(self._end_at_exit)
        atexit.register(self._end_at_exit)  # so that it precedes the handlers that a framework has added by now
        return self._steps[-1]

    def _make_way_for(self, optimizer: Optimizer, weights: list[nn.Parameter]) -> None:
        """End the steps that have any of these weights, and those of optimizers that the script has dropped."""
        if self._steps:
            gc.collect()  # so that all ranks find the same
        for steps in list(self._steps):
            owner = steps.training.owner()
            if owner is None or _have_any_in_common(weights, steps.training.weights):
                self._end(steps, keeps_groups=False)
                if owner not in (None, optimizer):
                    self._replaced.add(owner)

    @contextmanager
    def _telling_of_failure(self, steps: ExchangedSteps) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            steps.training.exchange.fail(error)
            raise

    def _end(self, steps: ExchangedSteps, *, keeps_groups: bool) -> None:
        self._steps.remove(steps)
        with self._telling_of_failure(steps):
            steps.finish()
        if keeps_groups:
            steps.training.exchange.forget()
        else:
            steps.training.exchange.close()

    def _end_all(self, failure: BaseException | None, *, keeps_groups: bool) -> None:
        """A script that is failing tells the other ranks, which would otherwise wait for it."""
        for steps in list(self._steps):
            if failure is None or (isinstance(failure, SystemExit) and not failure.code):
                try:
                    self._end(steps, keeps_groups=keeps_groups)
                except ExchangeError as error:
                    warn(f"the ranks could not end their training together: {error}", ExchangeWarning)
            else:
                self._steps.remove(steps)
                steps.training.exchange.fail(failure)
                steps.release()

    def _give_back(self) -> None:
        self._end_all(sys.exception(), keeps_groups=False)
        for hooks in self._hooks.values():
            hooks.remove()
        for wrapper, wrapped in self._wrappers.items():
            ddp_reducer.set_sync_flags(wrapper, wrapped.own_flags)


def _have_any_in_common(weights: Iterable[Tensor], others: Iterable[Tensor]) -> bool:
    return not set(map(id, others)).isdisjoint(map(id, weights))


def _is_any_wrapper_alive() -> bool:
    """A wrapper is otherwise known only from its first forward on."""
    return any(issubclass(kind, DistributedDataParallel) for kind in set(map(type, gc.get_objects())))


def _to_latest(name: str) -> Callable[..., None]:
    def call(*args: Any) -> None:
        for request in _requests[-1:]:
            getattr(request, name)(*args)

    return call


def _install(stack: ExitStack) -> None:
    after_unscaling(stack, _to_latest("agree_on_overflow"))
    before_saving_or_loading(stack, _to_latest("begin_use_of"))
    if dist.is_available():
        ddp_reducer.before_forwards(stack, _to_latest("begin_forward_of"))
        before_destruction(stack, _to_latest("end_before_groups"))


_PATCH = Patch("script updates", _install)
