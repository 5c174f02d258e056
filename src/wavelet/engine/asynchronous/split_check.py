"""Checks on a few samples whether dividing a batch among the waves preserves the gradient of the loss."""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import batch_norm, cross_entropy, nll_loss
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.collectives import LocalCollectives, has_other_ranks
from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.modules import BatchNorm
from wavelet._utils._torch.tensors import TorchDispatchMode, schema_of
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.samples import Part, Samples
from wavelet.decisions.refusal import Mismatch
from wavelet.devices import Device, move, tensors_in
from wavelet.devices.device import RandomState, autocasting
from wavelet.engine.asynchronous.counts import Counts, find_counts
from wavelet.engine.asynchronous.division import SplitFindings
from wavelet.engine.asynchronous.replica import Replica, make_replicas
from wavelet.engine.common.options import Options
from wavelet.engine.common.tool import Words
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.model.compiling import is_compiled
from wavelet.model.loss import num_targets, split_result
from wavelet.optimizations.microbatches.merging import joined
from wavelet.safety.checks.probe import GRADIENT
from wavelet.safety.checks.rounding import MeasuredRounding, OtherRounding, within

SAMPLES_TO_TRY = 32
LEAST_WITH_NOISE = 10
"""The fewest samples for a noisy loss; with fewer, noise alone may make a mean look like a sum."""
LEAST_TO_NORMALIZE = 24
"""The fewest samples for BatchNorm over halves; with 16, a small network's final loss was a tenth higher."""
MOST_ELEMENTS = 2**20
"""The largest number of gradient elements that are compared."""
TOLERATED, ROUGHLY = 0.001, 0.05
"""The tolerances relative to the gradient's norm, for fp32 on a CPU and for all other cases.

A larger difference is compared with the measured rounding error.
"""


def check_parts(
    model: nn.Module, options: Options, part: Part, samples: Samples, device: Device, known: SplitFindings | None
) -> SplitFindings:
    """Check that a few samples' gradient is the mean of their halves', and find the outputs that are not per sample.

    The check runs on a copy of the model in eval mode, where samples interact only in the loss. If the model gives no
    loss in eval mode, only its leaf modules are put into that mode. If both attempts fail, nothing is found.

    Args:
        model: The replica of an idle wave.
        part: The whole batch that is being divided, with at least two samples.
        samples: The helper that locates and selects the batch's samples.
        known: The findings from an earlier batch, if any. With them, no error is raised, since it would end a run
            midway, and no warning is repeated.

    Raises:
        ValueError: The loss is a sum over the samples.
    """
    if is_sharded(model):  # no rank has the whole gradient
        return SplitFindings()
    assert part.samples is not None
    for uncommon, keep_apart in itertools.product((True, False), (_keep_samples_apart, _keep_layers_apart)):
        with suppress(Exception):  # a pairwise loss, for example, may need an even number of samples
            few = samples.some(part.batch, SAMPLES_TO_TRY, uncommon=uncommon)
            found = _compare(model, options, few, samples.divide(few.batch, 2), device, keep_apart)
            break
    else:
        found = _Found()
    if found.is_sum and known is None:
        raise ValueError(
            "the loss is a sum over the samples, but this rule averages the gradients of microbatches. Use "
            "update='synchronous', or use reduction='mean' and retune the learning rate."
        )
    unlike = found.unlike
    if found.normalizes and part.samples < LEAST_TO_NORMALIZE:
        unlike = unlike or (
            f"BatchNorm takes its statistics from parts of a batch of {part.samples} samples, and learns worse "
            f"from so few; keep batches whole with {options.words.whole.format('K')}"
        )
    told = known is not None and known.told
    if unlike and not told:
        warn(
            f"the batch is split, but its loss is not the mean of the losses of its microbatches: {unlike}.",
            ScheduleWarning,
        )
    return SplitFindings(found.single, told or bool(unlike))


def check_counters(
    model: nn.Module, options: Options, part: Part, samples: Samples, device: Device, begun: dict[Any, Any]
) -> Counts | None:
    """Check on a few samples what the counters count, in a model whose forward changes more than running means.

    The arguments are those of `check_parts` and `find_counts`. The result is None if the forward fails with so few
    samples.
    """
    if is_sharded(model):  # a sharded model cannot be copied
        return None
    few = samples.some(part.batch, SAMPLES_TO_TRY)

    def run(part: Part) -> None:
        with autocasting(device.device, options.autocast):
            loss, *_ = split_result(options.loss(replica.model, move(part.batch, device.device, copy=True)))
        loss.backward()  # frees the tensors that the forward has saved

    counts, shaped = None, list[str]()
    with suppress(Exception), _copied(model, options, device) as (replica, _):
        runs = [partial(run, subset) for subset in (few, *samples.divide(few.batch, 2))]
        counts, shaped = find_counts(replica, begun, runs)
    if shaped:
        warn(
            f"the batch is split, but the forward keeps {shaped[0]!r}, a buffer with an entry for each sample, which "
            "the next microbatch would use for other samples. If it carries state, keep batches whole with "
            f"{options.words.whole.format('K')}, or use waves=1.",
            ScheduleWarning,
        )
    return counts


class _Found(NamedTuple):
    is_sum: bool = False
    unlike: str = ""  # why the loss is not the mean over parts; empty where it seems to be
    single: frozenset[str] = frozenset()
    normalizes: bool = False  # whether BatchNorm averages over samples only, without spatial positions


def _compare(
    model: nn.Module,
    options: Options,
    few: Part,
    halves: Sequence[Part],
    device: Device,
    keep_apart: Callable[[nn.Module], None],
) -> _Found:
    with _copied(model, options, device) as (replica, random_state):
        normalizes = any(isinstance(module, BatchNorm) and module.training for module in replica.model.modules())
        keep_apart(replica.model)
        few_weights = _smallest(replica.parameters)
        for parameter in replica.parameters:
            parameter.requires_grad_(any(parameter is weight for weight in few_weights))
        compiled = options.compile or is_compiled(model)
        attempt = partial(_try, options, replica.model, few_weights, device, compiled=compiled)
        whole, after = attempt(few), RandomState(device)
        parts, draws_alike = [], True
        for half in halves:
            random_state.restore()
            parts.append(attempt(half))
            draws_alike &= after.is_current()
        random_state.restore()
        again = attempt(few)  # runs unconditionally on every rank, since a loss may contain collectives
        tolerated = ROUGHLY if whole.clues.is_rough else TOLERATED
        # Use the largest norm, since near a minimum the halves' gradients cancel and leave only rounding error.
        size = max(float(trial.gradient.norm()) for trial in (whole, *parts))
        is_steady = draws_alike and _distance(again.gradient, whole.gradient, size) < tolerated
        mean = sum(trial.gradient * trial.weight for trial in parts) / sum(trial.weight for trial in parts)
        difference = _distance(mean, whole.gradient, size)

        def repeat(rounding: OtherRounding | None) -> dict[str, float]:
            random_state.restore()
            # The other ranks may have no difference to explain, and so would not answer a collective.
            with LocalCollectives() if has_other_ranks() else nullcontext(), rounding or nullcontext():
                return {GRADIENT: _distance(attempt(few).gradient, whole.gradient, size)}

        if is_steady:
            with suppress(Mismatch):  # a difference that could hide a fault gets its warning
                tolerated = MeasuredRounding(repeat).tolerance_in_check(GRADIENT, tolerated, within(difference))
    words = options.words
    unlike = _cuts_time(whole, parts, words) or _weights_unequally([whole, *parts], words)
    if is_steady:
        unlike = unlike or (_differs(few, difference, words) if difference > tolerated else "")
    numbers = [half.numbers or () for half in halves]
    together = {name: joined([trial.outputs.get(name) for trial in parts], numbers) for name in whole.outputs}
    single = (name for name, output in whole.outputs.items() if _outline(together[name]) != _outline(output))
    is_sum = difference > ROUGHLY and _is_sum(whole, parts, is_steady=is_steady, samples=few.samples or 0)
    return _Found(is_sum, unlike, frozenset(single), normalizes and whole.clues.normalizes_samples)


def _is_sum(whole: _Trial, parts: Sequence[_Trial], *, is_steady: bool, samples: int) -> bool:
    """Return whether the whole loss is the sum of its halves' losses. A noisy loss need only match roughly."""
    gradient = sum((part.gradient for part in parts), torch.zeros(()))
    is_exact = _distance(gradient, whole.gradient, float(whole.gradient.norm())) < ROUGHLY
    if is_exact or is_steady or samples < LEAST_WITH_NOISE:
        return is_exact
    # Both ratios are about 1 for a summed loss, and about 0.5 for a mean.
    share = float(whole.loss / sum(part.loss for part in parts))
    return 0.8 < share < 1.25 and float(whole.gradient @ gradient / gradient.square().sum()) > 0.6


@contextmanager
def _copied(model: nn.Module, options: Options, device: Device) -> Iterator[tuple[Replica, RandomState]]:
    """Yield a copy of the model for a check, with the random states, which are restored afterwards."""
    random_state = RandomState(device)
    try:
        with eager():  # compiling would take longer than the whole check
            replica = make_replicas(model, 1, options.replicate)[0]
            if options.compile:
                vars(replica.model).pop("forward", None)  # the copied forward would still train the wave's weights
            yield replica, random_state
    finally:
        random_state.restore()


class _Trial(NamedTuple):
    loss: Tensor
    gradient: Tensor
    weight: float
    outputs: Mapping[str, Any]
    clues: _Clues


def _try(
    options: Options, model: nn.Module, parameters: list[nn.Parameter], device: Device, part: Part, *, compiled: bool
) -> _Trial:
    assert part.samples is not None
    with _SameNoise(part.samples), _Clues(model) as clues, autocasting(device.device, options.autocast):
        loss, weight, outputs = split_result(options.loss(model, move(part.batch, device.device, copy=True)))
    if weight is None and not compiled:
        weight = num_targets(loss)
    try:
        gradients = torch.autograd.grad(loss, parameters, allow_unused=True, materialize_grads=True, retain_graph=True)
    except RuntimeError:  # reentrant checkpointing does not support autograd.grad
        loss.backward()
        gradients = tuple(torch.zeros_like(leaf) if leaf.grad is None else leaf.grad for leaf in parameters)
        model.zero_grad()
    clues.is_weighted = weight is not None
    gradient = torch.cat([gradient.to_dense().flatten().float() for gradient in gradients])
    return _Trial(loss.detach(), gradient, part.samples if weight is None else weight, outputs, clues)


class _SameNoise(TorchDispatchMode):
    """Gives every sample the same random numbers, whatever else is in the batch, and preserves the random state.

    Draws for the batch as a whole, such as a permutation of its samples, are left unchanged.
    """

    def __init__(self, samples: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._samples, self._num_draws = samples, 0
        self._generators = [torch.default_generator, *torch.cuda.default_generators]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named = kwargs or {}
        draws = torch.Tag.nondeterministic_seeded in func.tags and "attention" not in func.__name__
        if not draws or not any(map(self._has_samples, (*args, *named.values()))):
            return func(*args, **named)
        self._num_draws += 1
        drawn, states = [], [generator.get_state() for generator in self._generators]
        for sample in range(self._samples):
            for generator in self._generators:
                generator.manual_seed(self._num_draws)
            own = partial(self._select_sample, sample)
            drawn.append(func(*map(own, args), **{name: own(value) for name, value in named.items()}))
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)
        if schema_of(func).is_mutable:
            return args[0]
        return torch.cat(drawn) if isinstance(drawn[0], Tensor) else tuple(map(torch.cat, zip(*drawn, strict=True)))

    def _has_samples(self, value: Any) -> bool:
        """Whether ``value`` is a tensor with one entry per sample, or the shape of one."""
        return isinstance(value, (Tensor, list)) and list(getattr(value, "shape", value))[:1] == [self._samples]

    def _select_sample(self, sample: int, value: Any) -> Any:
        if isinstance(value, torch.Generator):
            return None
        if not self._has_samples(value):
            return value
        return value[sample : sample + 1] if isinstance(value, Tensor) else [1, *value[1:]]


class _Clues(TorchFunctionMode):
    """Collects signs in a forward that the loss weights samples unequally, which the first samples may not show.

    Args:
        model: The copy of the model that runs. Its RNN and attention modules are hooked to record sequence lengths.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.is_weighted = self.has_unequal_targets = False
        self.normalizes_samples = False
        self.is_rough = not next(model.parameters()).is_cpu  # a GPU may use less precision than the dtype says
        self.counted: list[float] = []  # the class-weighted number of targets of each mean cross-entropy
        self.lengths: list[int] = []
        for module in model.modules():
            if isinstance(module, (nn.RNNBase, nn.MultiheadAttention)):
                module.register_forward_pre_hook(self._take_length)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named = kwargs or {}
        if func in (cross_entropy, nll_loss) and named.get("reduction") == "mean":
            weights, targets = named.get("weight"), args[1]
            self.has_unequal_targets |= weights is not None and len(weights.unique()) > 1
            if not targets.is_floating_point():
                left = targets[targets != named.get("ignore_index")]
                self.has_unequal_targets |= len(left) < targets.numel()
                self.counted.append(float(len(left) if weights is None else weights[left].sum()))
        self.normalizes_samples |= func is batch_norm and args[0].dim() == 2
        result = func(*args, **named)
        self.is_rough |= getattr(result, "dtype", None) in (torch.bfloat16, torch.float16)
        return result

    def _take_length(self, module: Any, given: tuple[Any, ...]) -> None:
        if given and isinstance(given[0], Tensor) and given[0].dim() == 3:
            self.lengths.append(given[0].size(1 if module.batch_first else 0))


def _cuts_time(whole: _Trial, parts: Sequence[_Trial], words: Words) -> str:
    longest = map(max, zip(*(part.clues.lengths for part in parts), strict=False))
    if all(map(operator.le, whole.clues.lengths, longest)):
        return ""
    return (
        "an RNN or attention input is time-major, so splitting dimension 0 would split the sequences. Use "
        f"batch_first=True with batch-major inputs, or keep batches whole with {words.whole.format('K')}"
    )


def _weights_unequally(tried: Sequence[_Trial], words: Words) -> str:
    if not tried[0].clues.has_unequal_targets:
        return ""
    if tried[0].clues.is_weighted:  # see if the weight matches any cross-entropy; the model may compute unused ones
        weights = [trial.weight for trial in tried]
        for counted in zip(*(trial.clues.counted for trial in tried), strict=False):
            shares = [weight / count for weight, count in zip(weights, counted, strict=True) if count]
            if max(shares, default=1.0) < 1.01 * min(shares, default=1.0):
                return ""
    return "it has class weights, or leaves targets out; " + words.weight.format(
        "the number of targets (with class weights, their sum)"
    )


def _differs(few: Part, difference: float, words: Words) -> str:
    return (
        f"with {few.samples} samples the gradient differs by {difference:.1%}. If a term is a sum over samples, take "
        f"their mean; if it is a mean over tokens, {words.weight.format('their number')}; if samples interact, or "
        f"time is the first dimension, keep batches whole with {words.whole.format('K')}"
    )


def _smallest(parameters: Sequence[nn.Parameter]) -> list[nn.Parameter]:
    """Choose the smallest parameters, such as biases, whose gradients reveal as much and take less memory."""
    trained = sorted((weight for weight in parameters if weight.requires_grad), key=Tensor.numel)
    sizes = itertools.accumulate(map(Tensor.numel, trained))
    return [
        weight for weight, size in zip(trained, sizes, strict=True) if size <= MOST_ELEMENTS or weight is trained[0]
    ]


def _distance(found: Tensor | float, wanted: Tensor, size: float) -> float:
    return float((found - wanted).norm()) / size if size else math.nan


def _keep_samples_apart(model: nn.Module) -> None:
    model.eval()
    for module in model.modules():
        if isinstance(module, nn.RNNBase):  # cuDNN has no RNN backward in eval mode
            module.training, module.dropout = True, 0.0


def _keep_layers_apart(model: nn.Module) -> None:
    for module in model.modules():
        if not any(module.children()) and not isinstance(module, nn.RNNBase):
            module.training = False


def _outline(value: Any) -> Any:
    return len(value) if isinstance(value, (list, tuple)) else [tensor.shape for tensor in tensors_in(value)]
