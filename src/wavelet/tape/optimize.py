"""The public functions: `optimize`, `unoptimize` and `savings`."""

from __future__ import annotations

import copy
import weakref
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from wavelet._utils._torch.addresses import ADDRESSES
from wavelet._utils._torch.boundaries import Interceptors
from wavelet._utils._torch.copy_on_write import end_sharing, make_resizing_safe
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.patches import Patch
from wavelet.tape.boundaries import checkpointing, interceptors
from wavelet.tape.boundaries.types_in_hooks import TYPES_IN_HOOKS
from wavelet.tape.entry import modules
from wavelet.tape.entry.mapped_weights import move_out_of_mapped_files
from wavelet.tape.entry.scopes import MARK
from wavelet.tape.forward import ModelState
from wavelet.tape.kernels.repeated_masks import watch_on_trial
from wavelet.tape.operators import edges
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches, require_boolean

if TYPE_CHECKING:
    from wavelet.exact_waves.ddp import DdpWaves

_INTERCEPTORS = Interceptors(
    module=modules.intercepting,
    function=interceptors.apply_function,
    script=interceptors.call_script,
    checkpoint=checkpointing.checkpoint,
    ordinary=interceptors.ordinary,
    higher_order=interceptors.call_higher_order,
    ddp_output=interceptors.pass_through_ddp,
)


def _install(stack: ExitStack) -> None:
    _INTERCEPTORS.install(stack)
    make_resizing_safe(stack)
    edges.install(stack)
    stack.enter_context(ADDRESSES.applied())
    stack.enter_context(TYPES_IN_HOOKS.applied())


_PATCH = Patch("tape", _install)


def optimize[Model: nn.Module](
    model: Model,
    *,
    skip: bool | None = None,
    fast_dropout: bool = True,
    chunk_loss: bool = True,
    fast_attention: bool = True,
    fast_products: bool = True,
    channels_last: bool = True,
    fast_convolutions: bool | None = None,
    audit: int | None = None,
    waves: bool = False,
) -> Model:
    """Make a model's forward and backward cheaper, in place, and return the model.

    The loop, the loss, the backward and the evaluation stay as they are, and their code runs once for each batch. The
    results are the plain loop's, up to rounding and dropout masks. Padding is computed only if something reads it, and
    on a CPU some operators get faster kernels.

    ```python
    model = wavelet.optimize(model)
    for batch in loader:
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    print(wavelet.savings(model))
    ```

    The model keeps its class and its ``state_dict``. It can be wrapped in DDP, and a copy or a pickle of it is
    optimized too. Whatever ``torch.compile`` compiles is left to it. Another call replaces the options.

    Args:
        model: Any module.
        skip: Whether layers compute only the tokens that are needed. By default they do on a CPU. With True, a GPU's
            repeated blocks do too, and run from CUDA graphs.
        fast_dropout: Whether dropout on a CPU draws its masks from a faster generator, which is seeded from torch's.
            Without it, the masks are torch's own.
        chunk_loss: Whether a large output layer is fused with its cross-entropy, which saves most of their memory.
        fast_attention: Whether attention on a CPU leaves out the keys that a mask hides, and saves no scores.
        fast_products: Whether large linear layers use a faster matrix product: in float32 on AMD processors with
            AVX-512 and on Intel's with AMX, and in 16 bits on processors without 16-bit units.
        channels_last: Whether convolutions on a CPU get channels-last activations.
        fast_convolutions: Whether channels-last convolutions, normalizations and max pooling on a CPU run in faster
            kernels, which keep fewer activations. The default is ``channels_last``.
        audit: Every so many forwards, compare each of Wavelet's results with torch's on the same operands, and raise
            `AuditError` if they differ. This calls none of your code, and about doubles that forward's time and memory.
        waves: Whether the model's DDP wrapper gets exact waves, so that each forward hides half of the all-reduce
            before it. All ranks must ask for them. ``model`` may be that wrapper, or be wrapped later.

    Raises:
        TypeError: ``model`` is no module, or a switch is not a boolean.
        ValueError: ``audit`` is not a positive whole number.
    """
    _require_module(model)
    switches = Switches.of(
        skip=skip,
        fast_dropout=fast_dropout,
        chunk_loss=chunk_loss,
        fast_attention=fast_attention,
        fast_products=fast_products,
        channels_last=channels_last,
        fast_convolutions=fast_convolutions,
        audit=audit,
    )
    require_boolean("waves", waves)
    _end_waves(model)
    mark = _Mark(new_state(model, switches))
    if waves:
        from wavelet.exact_waves.ddp import DdpWaves  # a single rank needs none of it

        mark.waves = DdpWaves(partial(_has_mark, weakref.ref(mark)))
    for module in model.modules():
        vars(module)[MARK] = mark
    return model


def unoptimize[Model: nn.Module](model: Model) -> Model:
    """Undo `optimize`, and return the model. Lazy tensors that it has returned stay valid."""
    _require_module(model)
    _end_waves(model)
    for module in model.modules():
        vars(module).pop(MARK, None)
    for weight in model.parameters():
        if type(weight) is nn.Parameter and weight.layout is torch.strided:
            end_sharing(weight)
    return model


def savings(model: nn.Module) -> Savings:
    """Return what `optimize` has saved so far, and which operator and line caused each replay.

    ``model`` may also be a wrapper around the optimized model, such as DDP.

    Raises:
        ValueError: The model is not optimized.
    """
    _require_module(model)
    for module in model.modules():
        if (mark := vars(module).get(MARK)) is not None:
            counts: Savings = copy.deepcopy(mark.state.savings)
            counts.waves = None if mark.waves is None else copy.deepcopy(mark.waves.counts)
            return counts
    raise ValueError("The model is not optimized: call wavelet.optimize(model) first.")


def new_state(model: nn.Module, switches: Switches) -> ModelState:
    """Prepare a model for its first optimized forward, and return its state."""
    if switches.skip is not False:
        move_out_of_mapped_files(model)
    embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    padding_ids = frozenset(table.padding_idx for table in embeddings if table.padding_idx is not None)
    return _patched_state(switches, _mean_weight_size(model), padding_ids)


def keep_patched(owner: object) -> None:
    """Intercept torch's calls for as long as an object lives."""
    _PATCH.apply_during_life_of(owner)
    watch_on_trial(owner)


def _patched_state(switches: Switches, mean_weight_size: float, padding_ids: frozenset[int]) -> ModelState:
    state = ModelState(switches, mean_weight_size, padding_ids)
    keep_patched(state)  # which the model and all its lazy tensors hold
    return state


class _Mark:
    """Marks the modules of an optimized model. A copy has the same options, and counts and learns by itself.

    A copy has no waves, since it may train on other ranks or on none.
    """

    def __init__(self, state: ModelState) -> None:
        self.state = state
        self.waves: DdpWaves | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _copied_mark, (self.state.switches, self.state.mean_weight_size, self.state.padding_ids)


def _copied_mark(switches: Switches, mean_weight_size: float, padding_ids: frozenset[int]) -> _Mark:
    return _Mark(_patched_state(switches, mean_weight_size, padding_ids))


def _has_mark(mark: weakref.ref[_Mark], wrapper: nn.Module) -> bool:
    wanted = mark()
    return wanted is not None and any(vars(module).get(MARK) is wanted for module in wrapper.modules())


def _end_waves(model: nn.Module) -> None:
    for mark in {vars(module).get(MARK) for module in model.modules()}:
        if mark is not None and mark.waves is not None:
            mark.waves.close()


def _require_module(model: Any) -> None:
    if not isinstance(model, nn.Module):
        raise TypeError(f"The model must be a torch.nn.Module, but it is a {type(model).__name__}.")


def _mean_weight_size(model: nn.Module) -> float:
    layers = [module for module in model.modules() if not isinstance(module, (nn.Embedding, nn.EmbeddingBag))]
    weights = [weight for layer in layers for weight in layer.parameters(recurse=False)]
    with without_modes():  # a subclass, such as the expanded weights of per-sample gradients, may refuse any question
        are_sized = [weight for weight in weights if not isinstance(weight, nn.UninitializedParameter)]
        sizes = [weight.numel() for weight in are_sized if weight.dim() > 1]
    return sum(sizes) / len(sizes) if sizes else 0.0
