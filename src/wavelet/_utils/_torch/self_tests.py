"""Tests, once per process, that the private torch interfaces which Wavelet patches work in the installed version.

A patch that torch no longer calls fails in silence, so each is tried on a few numbers before a feature relies on it.
"""

from __future__ import annotations

import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.checkpoint import CheckpointFunction, checkpoint

from wavelet._utils._torch.autograd import has_hooks, is_recomputed
from wavelet._utils._torch.collectives import noticing_collectives
from wavelet._utils._torch.compiler import noticing_compiled_calls
from wavelet._utils._torch.ddp_calls import noticing_ddp_calls
from wavelet._utils._torch.interception import intercepting, is_out_of_reach, saved_tensor_hooks, without_modes
from wavelet._utils._torch.lookups import AwaitsUpdate, updating_on_lookup
from wavelet._utils._torch.modules import watching_modules
from wavelet._utils._torch.recomputation import guarding_recomputation
from wavelet._utils._torch.references import held_by_python
from wavelet._utils._torch.replays import noticing_replays
from wavelet._utils._torch.scripts import noticing_scripts
from wavelet._utils._torch.tensors import noticing_resizes, storage_id, wrapper_of


class Interface(NamedTuple):
    """A private interface of torch.

    Args:
        purpose: What the interface lets Wavelet do, as a verb phrase for messages.
        works: A function that tests the interface. It returns False or raises if the interface does not work.
    """

    purpose: str
    works: Callable[[], bool]


def obstacle(interfaces: tuple[Interface, ...]) -> str:
    """Say which of a feature's interfaces does not work in this version of torch; empty if all do."""
    failed = next(filter(_failure, interfaces), None)
    return "" if failed is None else f"torch {torch.__version__} does not let Wavelet {failed.purpose}"


def failure_of(interfaces: tuple[Interface, ...]) -> str:
    """Describe how the test of the first broken interface failed; empty if all interfaces work."""
    return next(filter(None, map(_failure, interfaces)), "")


@cache
def _failure(interface: Interface) -> str:
    failure = "its test has found another behaviour than Wavelet expects"

    def run() -> None:
        nonlocal failure
        try:
            if interface.works():
                failure = ""
        except Exception as error:
            failure = f"its test raised {type(error).__name__}: {error}"

    # A new thread has none of the caller's modes, hooks, autocast or default device, and shows nothing to them.
    thread = threading.Thread(target=run)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the user's filters may turn them into errors
        thread.start()
        thread.join()
    return failure


class _Listener(TorchFunctionMode):
    """Notes the custom functions that are applied, and the arguments with which a block is recomputed."""

    def __init__(self) -> None:
        super().__init__()
        self.applied: list[type] = []
        self.recomputed: list[tuple[Any, Any]] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return func(*args, **(kwargs or {}))

    def checkpoint(self, start: Callable[..., Any], function: Any, args: Any, kwargs: Any) -> Iterator[None]:
        def recompute(*inputs: Any, **named: Any) -> None:
            self.recomputed.append((inputs, named))
            function(*inputs, **named)

        with start(recompute, *args, **kwargs):
            yield

    def apply(self, call: Callable[..., Any], function: type, args: Any, kwargs: Any) -> Any:
        self.applied.append(function)
        return call(*args, **kwargs)


def _three() -> Tensor:
    return torch.full((), 3.0, requires_grad=True)


def _sees_custom_functions() -> bool:
    """Test with reentrant checkpointing, a custom function that must keep its block as its first argument."""
    listener, three, hidden = _Listener(), _three(), []

    def square(value: Tensor) -> Tensor:
        hidden.append(is_out_of_reach())
        return value * value

    with intercepting(listener):
        nine = checkpoint(square, three, use_reentrant=True)
    return listener.applied == [CheckpointFunction] and hidden == [True] and nine.item() == 9


def _sees_checkpointed_blocks() -> bool:
    listener, three, hooks = _Listener(), _three(), []

    def power(base: Tensor, exponent: int) -> Tensor:
        hooks.append(saved_tensor_hooks())
        return base**exponent

    with intercepting(listener):
        nine = checkpoint(power, three, use_reentrant=False, preserve_rng_state=False, exponent=2)
    (slope,) = torch.autograd.grad(nine, three)
    return listener.recomputed == [((three,), {"exponent": 2})] and hooks[0] is not None and slope.item() == 6


def _sees_compiled_calls() -> bool:
    """Test with ``_dynamo.run``, which is called like a compiled function, but compiles and patches nothing."""
    import torch._dynamo

    calls: list[None] = []
    with torch.compiler.set_stance("default"), noticing_compiled_calls(lambda: calls.append(None)):
        torch._dynamo.disable(_three)()
        if calls:
            return False
        torch._dynamo.run(_three)()
    return bool(calls)


class _WithoutMemory(Tensor):
    @classmethod
    def __torch_dispatch__(cls, *_: Any, **__: Any) -> Any:
        return NotImplemented


def _guards_deferred_memory() -> bool:
    deferred = wrapper_of(_WithoutMemory, (2, 2), torch.float32, torch.device("cpu"), requires_grad=True)
    try:
        with without_modes():
            deferred.data_ptr()
    except RuntimeError:
        return True
    return False


def _sees_the_random_state() -> bool:
    """Test without changing the random state: torch rejects an empty state, and CUDA's functions are not called."""
    calls: list[None] = []
    user = {"__name__": "user", "torch": torch}  # calls from Wavelet's own modules do not count
    with noticing_replays(lambda: calls.append(None)):
        exec("torch.get_rng_state()", user)
        with suppress(RuntimeError):
            exec("torch.set_rng_state(torch.empty(0, dtype=torch.uint8))", user)
    cuda = torch.cuda.random
    uses_patches = all(
        {"_lazy_init", "_lazy_call"} & {*function.__code__.co_names}
        for function in (cuda.get_rng_state, cuda.set_rng_state, cuda.manual_seed)
    )
    return len(calls) == 2 and uses_patches


def _sees_module_calls() -> bool:
    called: list[nn.Module] = []
    module = nn.Identity()
    with watching_modules(called.append):
        module(_three())
    return called == [module]


def _sees_resized_storages() -> bool:
    resized: list[int] = []
    three = _three().detach()
    with noticing_resizes(resized.append):
        three.untyped_storage().resize_(0)
    return resized == [storage_id(three)]


def _sees_collectives() -> bool:
    """The group has no backend and no other rank, so the call raises after it was noticed."""
    if not torch.distributed.is_available():
        return True
    calls: list[None] = []
    group = torch.distributed.ProcessGroup(0, 1)  # type: ignore[call-arg]
    with noticing_collectives(lambda: calls.append(None)), suppress(Exception):
        torch.distributed.all_reduce(_three().detach(), group=group)
    return bool(calls)


def _sees_scripts() -> bool:
    calls: list[Any] = []
    script = torch.jit.CompilationUnit("def same(number: int):\n    return number\n")
    with noticing_scripts(calls.append):
        script.same(3)
    return calls == [(3,)]


def _sees_held_tensors() -> bool:
    """A product saves both factors, of which Python keeps one."""
    factors = [_three().clone(), _three().clone()]
    references = list(map(weakref.ref, factors))
    _product = factors[0] * factors.pop()
    return list(map(id, held_by_python(references))) == [id(factors[0])]


def _sees_saved_tensor_hooks() -> bool:
    three = _three()
    plain = torch.mul(three, three).grad_fn
    hooked = checkpoint(torch.mul, three, three, use_reentrant=False, preserve_rng_state=False).grad_fn
    return not has_hooks(plain) and has_hooks(hooked) and is_recomputed(hooked, "other")


def _sees_recomputation_begin() -> bool:
    """Both kinds of checkpoint must look ``fork_rng`` up when they recompute."""
    calls: list[None] = []

    def count(context: Any, _forks: bool) -> Any:
        calls.append(None)
        return context

    with guarding_recomputation(count):
        for is_reentrant in (False, True):
            checkpoint(torch.sin, _three(), use_reentrant=is_reentrant, preserve_rng_state=False).backward()
    return len(calls) == 2


def _sees_lookups() -> bool:
    calls: list[None] = []

    class Awaiting(AwaitsUpdate, nn.Parameter):
        drain_engine = staticmethod(lambda: calls.append(None))

    module = nn.Module()
    weight = module.weight = Awaiting(_three())
    optimizer = object.__new__(torch.optim.Optimizer)
    vars(optimizer).update(state={weight: {}})
    with updating_on_lookup(lambda: None):
        fetched = module.weight, *module.parameters(), optimizer.state
        _three().data = weight
    return len(calls) == len(fetched) + 1


def _sees_ddp_calls() -> bool:
    """A real DDP module would need a process group. An uninitialized one raises just after the notice."""
    called: list[nn.Module] = []
    wrapper: Any = object.__new__(nn.parallel.DistributedDataParallel)
    with noticing_ddp_calls(called.append), suppress(AttributeError):
        wrapper.forward()
    return bool(called)


MICROBATCHES = (
    Interface("notice uses of the random state", _sees_the_random_state),
    Interface("notice which modules are called", _sees_module_calls),
    Interface("notice that a weight's memory is freed", _sees_resized_storages),
    Interface("notice collectives", _sees_collectives),
)
FAST_PATH = (
    *MICROBATCHES,
    Interface("intercept custom autograd functions", _sees_custom_functions),
    Interface("intercept activation checkpointing", _sees_checkpointed_blocks),
    Interface("notice calls of compiled functions", _sees_compiled_calls),
    Interface("keep extensions from reading a tensor that is not computed yet", _guards_deferred_memory),
)
CHANNELS_LAST = (
    Interface("notice calls of TorchScript", _sees_scripts),
    Interface("see which activations a forward keeps", _sees_held_tensors),
)
SECOND_WAVE = (Interface("see whether a backward recomputes activations", _sees_saved_tensor_hooks),)
SENDING_EARLY = (Interface("notice that the loss calls a DDP module", _sees_ddp_calls),)
EXACT_WAVES = (Interface("notice that a weight is fetched from its module", _sees_lookups),)
ASYNCHRONOUS_WAVES = (Interface("notice when a recomputation begins", _sees_recomputation_begin),)
"""The interfaces that each feature needs."""
