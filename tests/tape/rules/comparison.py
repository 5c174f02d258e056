"""Compares one generated call on lazy tensors with torch's, before a replay and after it."""

import random
import warnings
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.lazy.parts import Marked, Packed
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor

from .sides import Side

_TOLERANCES = {torch.float64: 1e-9, torch.float32: 2e-4, torch.float16: 0.01, torch.bfloat16: 0.08}
_HUGE = 1e15
"""Only a masked score is larger."""


def compare(subject, seed):
    """Assert that a case behaves as in torch, and return the entries of the rulebook that have answered it."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's own, about deprecated spellings and degenerate sizes
        case = Case(subject, seed)
        try:
            case.check()
        except Exception as error:
            raise AssertionError(f"{subject.name}, seed {seed}: {error!r}\n{case.description}") from error
    return set() if case.ours.error else case.ours.answered


class Case:
    def __init__(self, subject, seed):
        self.plain, self.ours = Side(subject, seed), Side(subject, seed, is_lazy=True)
        self.other = Side(subject, seed, has_other_padding=True)
        self.random = random.Random(f"{subject.name} {seed} checks")
        self.has_values = "empty" not in subject.name
        draw = self.ours.draw
        # With unknown strides, the result is a possible alias of the operand, where torch may return that itself.
        has_unknown_strides = any(_is_unsettled(tensor) and tensor.part.strides is None for tensor in draw.tensors)
        self.may_be_contiguous = subject.key is Tensor.contiguous and has_unknown_strides
        # The strides of dimensions of size 1 are not modelled, and an operand may be the result of a rule.
        operands = zip(draw.tensors, self.plain.draw.tensors, strict=True)
        self.has_same_unit_strides = all(
            type(found) is LazyTensor or 1 not in found.shape or found.stride() == wanted.stride()
            for found, wanted in operands
        )
        # Torch's attention has a second derivative only for operands whose strides rule out its fused kernel.
        has_one_feature = draw.sizes["D"] == 1 or any(0 in tensor.stride() for tensor in self.plain.draw.tensors)
        may_be_fused = subject.key is F.scaled_dot_product_attention and (has_unknown_strides or has_one_feature)
        self.num_derivatives = 1 if may_be_fused else 2
        settings = f"{draw.grad_mode.__name__}, autocast {draw.autocasts}, in forward {draw.is_in_forward}"
        self.description = f"{_described(self.ours.args)} {_described(self.ours.kwargs)}, {settings}"
        self.description += f" -> {_described(self.ours.results)} by {self.ours.answered}"
        dtypes = [tensor.dtype for tensor in self.plain.tensors] + [torch.bfloat16] * draw.autocasts
        self.tolerance = max((_TOLERANCES.get(dtype, 0) for dtype in dtypes), default=0)

    def check(self):
        plain, ours = self.plain, self.ours
        assert type(ours.error) is type(plain.error), f"torch raises {plain.error!r}, and we {ours.error!r}"
        if plain.error is not None:
            return
        assert ours.kind is plain.kind and len(ours.results) == len(plain.results), "the kind of result"
        assert ours.next_random_number == plain.next_random_number, "the random state"
        for found, wanted in zip(ours.results, plain.results, strict=True):
            if not isinstance(wanted, Tensor):
                assert repr(found) == repr(wanted), f"{found!r} for {wanted!r}"
        if not self.may_be_contiguous:
            assert _identities(ours.tensors) == _identities(plain.tensors), "which results are operands"
        self.check_forms()
        if not self.has_values:
            return
        if self.random.random() < 0.75:  # otherwise rows still wait during the write and the replay
            self.check_known_entries()
        moment = self.random.choice(["never", "before", "before", "after"])
        if moment == "before" and not self.write():
            return
        self.replay()
        if moment == "after" and not self.write():
            return
        self.check_forms()
        pairs = [(_true(found), wanted) for found, wanted in zip(ours.tensors, plain.tensors, strict=True)]
        for place, (found, wanted) in enumerate(pairs):
            self.assert_close(found, wanted, f"tensor {place} after the replay, with a write {moment}")
        self.check_gradients(pairs, f"after the replay, with a write {moment}", orders=1)

    def check_forms(self):
        for place, (found, wanted) in enumerate(zip(self.ours.tensors, self.plain.tensors, strict=True)):
            for name in "shape", "dtype", "requires_grad":
                ours, torchs = getattr(found, name), getattr(wanted, name)
                assert ours == torchs, f"tensor {place} has the {name} {ours} for {torchs}"
            strides = found.part.strides if _is_unsettled(found) else _true(found).stride()
            if not self.has_same_unit_strides:
                continue
            if strides == CONTIGUOUS:
                assert wanted.is_contiguous(), f"tensor {place} has contiguous strides for {wanted.stride()}"
            elif strides is not None and wanted.numel():
                steps = zip(wanted.shape, strides, wanted.stride(), strict=True)
                are_equal = all(size == 1 or ours == torchs for size, ours, torchs in steps)
                assert are_equal, f"tensor {place} has the strides {strides} for {wanted.stride()}"

    def check_known_entries(self):
        """What is known is torch's value whatever the padding holds, and has torch's derivatives."""
        pairs = []
        for place, (found, wanted) in enumerate(zip(self.ours.tensors, self.plain.tensors, strict=True)):
            values, select = self.known_entries(found)
            self.assert_close(values, select(wanted), f"the known entries of tensor {place}")
            pairs.append((values, select(wanted)))
            if _is_unsettled(found) and type(found.part) is Marked:
                self.check_claims(found.part, wanted)
            if (
                not self.has_replayed()
                and self.other.error is None
                and len(self.other.tensors) == len(self.ours.tensors)
            ):
                self.assert_close(values, select(self.other.tensors[place]), f"tensor {place} with other padding")
        num_results = len(self.ours.tensors) - len(self.ours.draw.tensors)
        self.check_gradients(pairs[:num_results] or pairs, "of the known entries", orders=self.num_derivatives)

    def has_replayed(self):
        return any(type(tensor) is LazyTensor and not _is_unsettled(tensor) for tensor in self.ours.tensors)

    def known_entries(self, tensor):
        """Return some known entries without a replay, and the function that selects them from torch's tensor."""
        if not _is_unsettled(tensor):
            return _true(tensor), lambda dense: dense
        part = tensor.part
        if type(part) is Packed:
            count, wanted = part.tokens.count, None
            if self.random.random() < 0.3:
                wanted = torch.tensor(self.random.sample(range(count), self.random.randint(1, count)))
            return part.rows.get(wanted), partial(part.gathered, wanted)
        is_known = torch.ones(part.shape, dtype=torch.bool) if part.is_known else ~part.unknown.expand(part.shape)
        return part.values[is_known], lambda dense: dense[is_known]

    def check_claims(self, part, wanted):
        """Stand-ins are finite, hidden entries are too low for a softmax, and final zeros pass no gradient."""
        if not self.plain.draw.has_extremes:
            assert (part.values.isfinite() | ~wanted.isfinite()).all(), "a stand-in is not finite"
        if part.hidden is not None:
            assert not (wanted[part.hidden.expand(part.shape)] > -1e21).any(), "an entry is not hidden"
        if part.zeros is not None and wanted.requires_grad:
            is_zero = part.values == 0 if part.is_known else (part.values == 0) & ~part.unknown
            loss = (wanted * torch.rand(wanted.shape))[is_zero].sum()
            try:
                gradients = _gradients(loss, self.plain.draw.leaves)
            except RuntimeError:  # the call has written to a tensor that torch needs
                return
            for gradient in gradients:
                passes = gradient is not None and (gradient.nan_to_num().abs() > 1e-6).any()
                assert not passes, "a gradient passes through a final zero"

    def write(self):
        """Write to one tensor on both sides, and return whether torch allows that."""
        num_tensors = len(self.plain.tensors)
        place = self.random.choice([0, self.random.randrange(num_tensors)]) if num_tensors else None
        if place is None:
            return True
        hides_from_autograd = self.random.random() < 0.3
        errors = [_error_of_write(side.tensors[place], hides_from_autograd) for side in (self.ours, self.plain)]
        self.description += f", write to {place} with no_grad {hides_from_autograd}"
        assert type(errors[0]) is type(errors[1]), f"a write raises {errors[0]!r} for {errors[1]!r}"
        if errors[1] is not None:
            return False
        for place, (found, wanted) in enumerate(zip(self.ours.tensors, self.plain.tensors, strict=True)):
            values, select = self.known_entries(found)
            self.assert_close(values, select(wanted.detach()), f"the known entries of tensor {place} after a write")
        return True

    def replay(self):
        tensors = self.ours.tensors
        for tensor in self.random.sample(tensors, len(tensors)):
            _true(tensor)

    def check_gradients(self, pairs, what, *, orders):
        for order in range(1, orders + 1):
            try:
                pairs = [pair for pair in pairs if pair[1] is not None and pair[1].requires_grad]
                if not pairs:
                    return
                weights = [_weights(wanted, self.random) for _, wanted in pairs]
                wanted = _gradients(_loss([pair[1] for pair in pairs], weights), self.plain.draw.leaves)
            except RuntimeError:  # torch has no such derivative, or a tensor that it needs was written
                return
            found = _gradients(_loss([pair[0] for pair in pairs], weights), self.ours.draw.leaves)
            if not all(gradient is None or gradient.isfinite().all() for gradient in wanted):
                return
            pairs = list(zip(found, wanted, strict=True))
            for place, (ours, torchs) in enumerate(pairs):
                where = f"derivative {order} {what} for leaf {place}"
                if order == 1:
                    assert (ours is None) == (torchs is None), f"{where} is {ours} for {torchs}"
                if ours is not None or torchs is not None:
                    self.assert_close(_or_zeros(ours, torchs), _or_zeros(torchs, ours), where, slack=4**order)
            if self.tolerance > _TOLERANCES[torch.float32] or self.plain.draw.has_extremes:
                return  # rounding would decide a second derivative

    def assert_close(self, found, wanted, what, slack=1):
        assert (found.shape, found.dtype) == (wanted.shape, wanted.dtype), f"{what}: {found} for {wanted}"
        if wanted.layout is not torch.strided:
            found, wanted = found.to_dense(), wanted.to_dense()
        if torch.equal(found, wanted):
            return
        found, wanted = found.detach(), wanted.detach()
        if self.plain.draw.has_extremes:  # padding that would be infinite or NaN may stay finite
            found = found.where(wanted.isfinite(), wanted)
        assert wanted.is_floating_point() or wanted.is_complex(), f"{what}: {found} for {wanted}"
        sizes = wanted.abs().double().nan_to_num()
        tolerance = min(self.tolerance * slack, 0.15)
        scale = max(1, sizes.where(sizes < _HUGE, 0).max().item())
        is_close = torch.allclose(found, wanted, rtol=tolerance, atol=tolerance * scale, equal_nan=True)
        assert is_close, f"{what}: {found} for {wanted}"


def _is_unsettled(tensor):
    return type(tensor) is LazyTensor and tensor.cell.value is None


def _true(tensor):
    return tensor.plain("the test") if type(tensor) is LazyTensor else tensor


def _identities(tensors):
    """Return which tensors are the same object."""
    ids = list(map(id, tensors))
    return list(map(ids.index, ids))


def _error_of_write(tensor, hides_from_autograd):
    try:
        with torch.set_grad_enabled(not hides_from_autograd):
            tensor.logical_not_() if tensor.dtype == torch.bool else tensor.add_(1)
    except RuntimeError as error:
        return error.with_traceback(None)
    return None


def _or_zeros(gradient, like):
    return torch.zeros_like(like) if gradient is None else gradient


def _weights(wanted, draw):
    generator = torch.Generator().manual_seed(draw.getrandbits(32))
    return torch.randn(wanted.shape, generator=generator, dtype=torch.float64)


def _loss(tensors, weights):
    """The loss is bounded, so that masked scores do not decide it, and it has a second derivative."""
    return sum(
        (tensor.double().atan() * weight).sum()
        for tensor, weight in zip(tensors, weights, strict=True)
        if tensor is not None
    )


def _gradients(loss, leaves):
    if not leaves or not isinstance(loss, Tensor) or not loss.requires_grad:
        return [None] * len(leaves)
    return torch.autograd.grad(loss, leaves, create_graph=True, allow_unused=True)


def _described(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name}={_described(item)}" for name, item in value.items()) + "}"
    if isinstance(value, (tuple, list)):
        return "(" + ", ".join(map(_described, value)) + ")"
    if not isinstance(value, Tensor):
        return repr(value)
    text = f"{list(value.shape)} {str(value.dtype).removeprefix('torch.')}" + " trained" * value.requires_grad
    if type(value) is not LazyTensor:
        return f"<{text}>"
    part = value.part
    if type(part) is Packed:
        text += f" packed {part.dims} {part.tokens.count}/{part.tokens.size}"
    else:
        text += " known" * part.is_known + " hidden" * (part.hidden is not None) + " zeros" * (part.zeros is not None)
    return f"<lazy {text} strides {part.strides}>"
