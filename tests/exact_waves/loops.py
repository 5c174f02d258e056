"""The steps of scripts that know nothing of Wavelet. Each runs under plain DDP and with the waves."""

import copy
import ctypes
import io
import warnings
from unittest import mock

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import wavelet
from wavelet._utils._torch import ddp_reducer
from wavelet.exact_waves import ddp_hook
from wavelet.exchange.sync import rows
from wavelet.exchange.transport import halves

from .scenarios import LateTransfer, Normalized, is_withheld

NUM_STEPS = 13
"""Enough for the warning about waves that have stopped."""
LOOPS = {}


class Usual:
    """An embedding, a convolution in channels-last, BatchNorm and a head, with clipping and a scheduler."""

    ddp_switch = None
    further_switches = ()
    bucket_mb = 0.002
    cause = None
    """What the one warning names, if the waves cannot run."""
    num_missed = 1
    """The steps that do not overlap otherwise. The first never does."""

    def __init_subclass__(cls):
        LOOPS[cls.__name__] = cls

    def __init__(self, rank):
        self.rank, self.seen = rank, []
        torch.manual_seed(0)
        options = dict.fromkeys(filter(None, (self.ddp_switch, *self.further_switches)), True)
        self.model = DistributedDataParallel(self.make_model(), bucket_cap_mb=self.bucket_mb, **options)
        self.weights = list(self.model.parameters())
        self.optimizer = self.make_optimizer()
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)

    def make_model(self, **embedding):
        layers = nn.Embedding(50, 5, **embedding), nn.Conv2d(3, 8, 3, bias=False), nn.BatchNorm2d(8), nn.Tanh()
        head = nn.Flatten(), nn.Linear(72, 9), nn.Tanh(), nn.Linear(9, 1)
        return nn.Sequential(*layers, *head).to(memory_format=torch.channels_last)

    def make_optimizer(self):
        return torch.optim.AdamW(self.weights, 0.02, eps=1e-3)

    def loss(self, step):
        generator = torch.Generator().manual_seed(10 * step + self.rank)
        ids = torch.randint(step, 20 + step, (4 + self.rank, 3, 5), generator=generator)
        return (self.model(ids) - 1).square().mean()

    def gradients(self):
        return [weight.grad for weight in self.weights]

    def backward(self, step):
        self.loss(step).backward()

    def clip(self, step):
        self.seen.append(nn.utils.clip_grad_norm_(self.model.parameters(), 0.5))

    def update(self, step):
        self.optimizer.step()
        self.scheduler.step()

    def clear(self, step):
        self.optimizer.zero_grad()

    def step(self, step):
        for part in (self.backward, self.clip, self.update, self.clear):
            part(step)

    def train(self):
        for step in range(NUM_STEPS):
            self.step(step)


class Plain(Usual):
    pass


class BucketViews(Usual):
    ddp_switch = "gradient_as_bucket_view"


class StaticGraph(Usual):
    ddp_switch = "static_graph"


class UnusedParameters(Usual):
    """Only rank 0 uses the last layer, and only in some steps. No rank ever uses the spare one."""

    ddp_switch = "find_unused_parameters"

    def make_model(self):
        model = super().make_model()
        model[0].spare = nn.Parameter(torch.ones(3))
        last = model[-1]
        last.forward = lambda hidden: nn.Linear.forward(last, hidden) if self.uses_last else hidden
        return model

    def backward(self, step):
        self.uses_last = self.rank == 0 and step % 3 == 0
        super().backward(step)


class ReplacesAWeight(Usual):
    ddp_switch = UnusedParameters.ddp_switch

    def make_optimizer(self):
        self.model.module[-1].bias = nn.Parameter(torch.zeros(1), requires_grad=False)
        return super().make_optimizer()


class SparseEmbedding(Usual):
    def make_model(self):
        return super().make_model(sparse=True)

    def make_optimizer(self):
        return torch.optim.SGD(self.weights, 0.05)

    def clip(self, step):
        pass


class Accumulates(Usual):
    def backward(self, step):
        for part in range(2):
            with self.model.no_sync():
                self.loss(step + part + 1).backward()
        super().backward(step)


class AccumulatesInBucketViews(Accumulates):
    ddp_switch = BucketViews.ddp_switch


class ExchangesEachMicrobatch(Usual):
    num_missed = 2

    def backward(self, step):
        super().backward(step + 1)
        super().backward(step)


class ClearsTheModel(Usual):
    def clear(self, step):
        self.model.zero_grad()


class ClearsByHand(Usual):
    def clear(self, step):
        for weight in self.model.parameters():
            weight.grad = None


class ClearsAfterTheForward(Usual):
    def backward(self, step):
        loss = self.loss(step)
        if step:
            self.seen.append(self.weights[1].grad.clone())
        self.optimizer.zero_grad()
        loss.backward()

    def clear(self, step):
        pass


class ZeroesInPlace(Usual):
    """The script keeps its gradients from the first step on."""

    def clear(self, step):
        self.kept = self.kept if step else self.gradients()
        assert all(kept is gradient for kept, gradient in zip(self.kept, self.gradients(), strict=True))
        self.seen.append(self.kept[1].norm())
        (self.model if step % 2 else self.optimizer).zero_grad(set_to_none=False)


class ZeroesBucketViewsInPlace(Usual):
    ddp_switch = BucketViews.ddp_switch

    def make_optimizer(self):
        return torch.optim.AdamW(self.weights, 0.02, eps=1e-3, fused=True)

    def clear(self, step):
        self.optimizer.zero_grad(set_to_none=False)


class KeepsOldGradients(Usual):
    def clear(self, step):
        self.seen += self.weights[1].grad, self.weights[4].grad.data
        super().clear(step)


class LogsNorms(Usual):
    def log(self):
        self.seen += [weight.grad.data.norm(2).item() for _, weight in self.model.named_parameters()]
        self.seen.append(torch.norm(torch.stack([torch.norm(gradient.detach()) for gradient in self.gradients()])))
        self.seen += torch.linalg.norm(self.weights[1].grad), torch._foreach_norm(self.gradients())
        self.seen.append(nn.utils.get_total_norm(self.gradients(), foreach=True))

    def update(self, step):
        self.log()
        super().update(step)
        self.log()


class ScalesByHand(Usual):
    def clip(self, step):
        factor = torch.tensor(-0.7)
        for weight in self.weights:
            weight.grad /= 3
            weight.grad.data.mul_(factor)
        factor.zero_()
        torch._foreach_mul_(self.gradients(), -1)
        super().clip(step)


class Scaler(Usual):
    """One element overflows on one rank in one step, which is skipped."""

    num_missed = 2

    def backward(self, step):
        self.scaler = self.scaler if step else torch.amp.GradScaler("cpu", growth_interval=2)
        loss = self.loss(step) + 1e38 * ((self.rank, step) == (1, 4)) * self.weights[4][0, 0]
        self.scaler.scale(loss).backward()

    def clip(self, step):
        self.scaler.unscale_(self.optimizer)
        self.seen.append(nn.utils.clip_grad_norm_(self.weights, 0.5).nan_to_num(0, 0))

    def update(self, step):
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.seen.append(self.scaler.get_scale())


class ScalerInsideFusedOptimizer(Scaler):
    make_optimizer = ZeroesBucketViewsInPlace.make_optimizer

    def clip(self, step):
        pass


class Closure(Usual):
    def step(self, step):
        def closure():
            loss = self.loss(step)
            self.optimizer.zero_grad()
            loss.backward()
            self.clip(step)
            return loss.detach()

        self.seen.append(self.optimizer.step(closure=closure))


class TwoOptimizers(Usual):
    def make_optimizer(self):
        self.other = torch.optim.SGD(self.weights[::2], 0.05, momentum=0.9, nesterov=True, foreach=True)
        return torch.optim.AdamW(self.weights[1::2], 0.02, eps=1e-3)

    def update(self, step):
        self.other.step()
        super().update(step)
        self.seen.append(self.weights[2].grad.norm())  # which that SGD has written to

    def clear(self, step):
        self.model.zero_grad()


class MakesTargetsFirst(Usual):
    def backward(self, step):
        with torch.no_grad():
            target = self.loss(step + 1)
        (self.loss(step) * target).backward()


class KeepsStateDicts(Usual):
    """The kept tensors show each later update. Saving, and reading them, each cost one step."""

    num_missed = 3

    def clear(self, step):
        super().clear(step)
        if step == 2:
            self.saved = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()["state"]}
            torch.save(self.saved, io.BytesIO())
        if step == 7:
            self.seen.append(copy.deepcopy(self.saved))


class StatesInOneStorage(Usual):
    """Two layers' moments share a storage, as after loading a state that was saved from a flat buffer."""

    cause = "shares the memory of a weight or of its optimizer state"

    def clear(self, step):
        super().clear(step)
        states = [self.optimizer.state[self.weights[index]] for index in (1, 4)]
        if step == 0:
            flat = torch.cat([state["exp_avg"].flatten() for state in states])
            for state, part in zip(states, flat.split([state["exp_avg"].numel() for state in states]), strict=True):
                state["exp_avg"] = part.view_as(state["exp_avg"]).data
        self.weights[1].sum()
        self.seen.append(states[1]["exp_avg"].clone())


class FirstRankReadsGradients(Usual):
    """It then clips gradients that have arrived, while the other ranks clip those that have not."""

    num_missed = None

    def clip(self, step):
        if self.rank == 0 and step % 2:
            self.seen.append([gradient.numpy().copy() for gradient in self.gradients()])
        super().clip(step)


class OtherUses(Usual):
    """Each step has another use of the gradients and of the weights."""

    cause = "code between two steps has used the gradients or the weights"
    USES = (
        lambda tensor: torch.as_tensor(tensor, dtype=torch.float64).detach(),
        lambda tensor: torch.vmap(torch.sum)(tensor).detach(),
        lambda tensor: torch.func.grad(torch.norm)(tensor).detach(),
        lambda tensor: numpy.asarray(tensor.detach()).copy(),
        lambda tensor: tensor.tolist(),
        lambda tensor: tensor.data.norm(1),
        lambda tensor: tensor.data.norm(dim=0),
        lambda tensor: torch.linalg.norm(tensor.data, 2),
        lambda tensor: copy.deepcopy(tensor).detach(),
        lambda tensor: dist.group.WORLD.broadcast([tensor]).wait(),
        lambda tensor: tensor.data.clamp_(-0.05, 0.05).clone(),
        lambda tensor: tensor.data.mul_(torch.arange(72) / 72).clone(),
    )

    def update(self, step):
        use = self.USES[step - 1]
        self.seen.append(use(self.weights[4].grad))
        self.optimizer.step()
        self.seen.append(use(self.weights[6]) if step not in (12, 0) else None)


class CopiesTheWrapper(Usual):
    num_missed = 2

    def clear(self, step):
        super().clear(step)
        if step == 5:
            copied = copy.deepcopy(self.model)
            assert not copied._comm_hooks
            self.seen.append(copied.state_dict())


class GradientsInOneBuffer(Usual):
    cause = "the script shares the memory of a gradient"

    def backward(self, step):
        if not step:
            self.flat = torch.zeros(sum(map(torch.numel, self.weights)))
            for weight, part in zip(self.weights, self.flat.split(list(map(torch.numel, self.weights))), strict=True):
                weight.grad = part.as_strided(weight.shape, weight.stride())
        super().backward(step)
        self.seen.append(self.flat.clone())

    def clear(self, step):
        self.flat.zero_()


class UpdatesByHand(Usual):
    cause = "code between two steps has used the gradients or the weights, at " + __file__

    @torch.no_grad()
    def update(self, step):
        for weight in self.weights:
            weight.sub_(0.1 * weight.grad)


class UnknownOptimizer(Usual):
    cause = "Normalized is not known"

    def make_optimizer(self):
        return Normalized(self.weights, 0.3)


class UnknownOptimizerWithClosure(Closure):
    cause = "LBFGS is not known"

    def make_model(self):
        return super().make_model().to(memory_format=torch.contiguous_format)

    def make_optimizer(self):
        return torch.optim.LBFGS(self.weights, 0.1, max_iter=1)

    def loss(self, step):
        return super().loss(0)

    def clip(self, step):
        assert not any(map(is_withheld, self.gradients()))


class StepHook(Usual):
    cause = "a hook or a wrapper"

    def make_optimizer(self):
        optimizer = super().make_optimizer()
        optimizer.register_step_pre_hook(lambda *_: self.seen.append(self.weights[1].grad.clone()))
        return optimizer


class CommunicationHook(Usual):
    cause = "a communication hook of its own"
    first_step = 0

    def step(self, step):
        if step == self.first_step:
            self.model.register_comm_hook(None, self.halve)
        super().step(step)

    @staticmethod
    def halve(_, bucket):
        bucket.buffer().div_(2 * dist.get_world_size())
        return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])


class LateCommunicationHook(CommunicationHook):
    first_step = 3


class Joins(Usual):
    cause = "Join"
    first_step = 0

    def train(self):
        for step in range(self.first_step):
            self.step(step)
        with self.model.join(divide_by_initial_world_size=False):
            for step in range(self.first_step, 5 + self.rank):
                self.step(step)


class JoinsLater(Joins):
    first_step = 3


class KeepsBucketViews(Usual):
    """From the time when DDP has its final buckets, the script clips through views that it has kept."""

    ddp_switch = BucketViews.ddp_switch
    cause = "the script shares the memory of a gradient"

    def keep(self, gradient):
        return gradient.data

    def clip(self, step):
        if step == 1:
            self.kept = list(map(self.keep, self.gradients()))
        for view in self.kept if step else ():
            self.seen.append(torch.as_tensor(view).clamp_(-0.02, 0.02).clone())

    clear = ZeroesBucketViewsInPlace.clear


class KeepsArraysOfBuckets(KeepsBucketViews):
    def keep(self, gradient):
        return gradient.numpy()

    clear = Usual.clear


class KeepsCapsulesOfBuckets(KeepsBucketViews):
    def keep(self, gradient):
        return numpy.from_dlpack(gradient)


class KeepsCapsulesOfGradients(KeepsCapsulesOfBuckets):
    ddp_switch = None


class KeepsMemoryOutsideTorch(Usual):
    """Each step is read through arrays that own a weight and a state, through DLPack and at an address."""

    cause = "an array, a graph or a parameter shares the memory"

    def update(self, step):
        super().update(step)
        if step == 1:
            states = [self.optimizer.state[weight] for weight in self.weights]
            self.arrays = [tensor.detach().numpy().copy() for tensor in (self.weights[4], states[5]["exp_avg"])]
            self.weights[4].data, states[5]["exp_avg"] = map(torch.from_numpy, self.arrays)
            self.arrays.append(numpy.from_dlpack(states[6]["exp_avg"]))
            self.arrays.append(numpy.ctypeslib.as_array((ctypes.c_float * 1).from_address(self.weights[7].data_ptr())))
        elif step > 1:
            self.seen.append([array.copy() for array in self.arrays])


class MakesAGradientFromAnArray(Usual):
    cause = "the script shares the memory of a gradient"

    def backward(self, step):
        if step == 0:
            self.array = numpy.zeros(self.weights[4].shape, numpy.float32)
            self.weights[4].grad = torch.from_numpy(self.array)
        super().backward(step)
        self.seen.append(self.array.copy())

    clear = ZeroesBucketViewsInPlace.clear


class FirstRankKeepsAGradient(Usual):
    """The ranks clip with the same bits, although only one has gradients outside of the buckets."""

    num_missed = None

    def clip(self, step):
        if self.rank == 0 and step in (3, 9):
            self.kept = self.weights[4].grad.view(-1) if step == 3 else None
        super().clip(step)

    clear = ZeroesBucketViewsInPlace.clear


class StridesOfSizeOne(Usual):
    """These weights count as contiguous, but have other strides."""

    def make_model(self):
        model = super().make_model()
        model.insert(4, nn.Sequential(nn.Conv2d(8, 8, 1), nn.Conv2d(8, 8, 3, padding=1, groups=8)))
        model[-1].weight = nn.Parameter(torch.randn(9, 1).t())
        return model.to(memory_format=torch.channels_last)


class GradientWithOtherStrides(Usual):
    num_missed = None

    def backward(self, step):
        self.weights[1].grad = torch.zeros(self.weights[1].shape)
        super().backward(step)
        self.seen.append(self.weights[1].grad.view(-1).clone())


class SetsUnusedGradients(UnusedParameters):
    """DDP leaves these gradients alone. The script gives them to no optimizer, so that the ranks' weights agree."""

    def make_model(self):
        model = super().make_model()
        model[0].table = nn.Embedding(4, 2)
        return model

    def make_optimizer(self):
        self.unused = self.model.module[0].spare, self.model.module[0].table.weight
        self.weights = [weight for weight in self.weights if all(weight is not other for other in self.unused)]
        return super().make_optimizer()

    def backward(self, step):
        for weight in self.unused:
            weight.grad = torch.full_like(weight, self.rank + 1.0) if step % 2 or self.rank else None
        super().backward(step)
        self.seen.append([copy.deepcopy(weight.grad) for weight in self.unused])

    def clip(self, step):
        pass


class SetsUnusedGradientsInAStaticGraph(SetsUnusedGradients):
    ddp_switch = StaticGraph.ddp_switch

    def make_model(self):
        model = super().make_model()
        del model[-1].forward
        return model


class TurnsMomentumOn(Usual):
    """The script keeps entries of its own in the state, before the optimizer has any."""

    num_missed = 2

    def make_optimizer(self):
        optimizer = torch.optim.SGD(self.weights, 0.05)
        for weight in self.weights:
            optimizer.state[weight].update(initial=weight.detach().clone(), name="any")
        return optimizer

    def update(self, step):
        self.optimizer.param_groups[0]["momentum"] = 0.9 * (step >= 3)
        super().update(step)


class SharesOneCounter(Usual):
    cause = "several weights share a tensor of the optimizer's state"

    def clear(self, step):
        super().clear(step)
        for weight in () if step else self.weights:
            self.optimizer.state[weight]["step"] = self.optimizer.state[self.weights[0]]["step"]


class WrapsItsWeights(Usual):
    num_missed = 5
    WRAPPERS = (
        nn.Parameter,
        lambda weight: nn.Parameter(data=weight, requires_grad=False),
        lambda weight: type(weight)(weight.data),
        nn.Buffer,
    )

    def clear(self, step):
        super().clear(step)
        if step - 1 in range(len(self.WRAPPERS)):
            wrapped = self.WRAPPERS[step - 1](self.weights[4])
            assert type(wrapped) in (nn.Parameter, torch.Tensor)
            self.seen += wrapped.detach().clone(), type(wrapped) is nn.Parameter


class Profiles(Usual):
    """Each profiler ends while transfers that have started under it are pending."""

    def step(self, step):
        if step not in (2, 3):
            super().step(step)
            return
        with torch.profiler.profile() as profiler:
            super().step(step)
        names = {event.name for event in profiler.events()}
        assert "aten::mm" in names
        assert not names & {"gloo:send", "gloo:recv"}


class BatchedCopies(SetsUnusedGradients):
    further_switches = ("batched_grad_copy",)


class UnknownOption(Usual):
    """As if the installed torch had brought this option."""

    ddp_switch = "batched_grad_copy"
    cause = "DDP has batched_grad_copy"

    def train(self):
        options = {**ddp_reducer._other_options(), self.ddp_switch: False}
        with mock.patch.object(ddp_reducer, "_other_options", lambda: options):
            super().train()


if hasattr(DistributedDataParallel, "finalize_backward"):

    class FinalizesByHand(Usual):
        cause = "require_manual_backward_finalization"
        first_step = 0

        def backward(self, step):
            self.model.require_manual_backward_finalization = step >= self.first_step
            super().backward(step)
            if step >= self.first_step:
                self.model.finalize_backward()

    class FinalizesByHandLater(FinalizesByHand):
        first_step = 3

    class LazyBucketViews(ZeroesBucketViewsInPlace):
        further_switches = ("lazy_bucket_allocation",)


class GetsAnotherGroup(Usual):
    cause = "another process group"

    def step(self, step):
        if step == 3:
            self.model._update_process_group(dist.new_group())
        super().step(step)


def train(name, rank, *, with_waves):
    """Return the weights and buffers, what the script has seen, the counts and Wavelet's warnings."""
    loop = LOOPS[name](rank)
    with (
        mock.patch.object(halves, "Transfer", LateTransfer),
        mock.patch.object(ddp_hook, "LEAST_BYTES", 0),
        mock.patch.object(rows, "MIN_BYTES", 0),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        wavelet.optimize(loop.model, waves=with_waves)
        loop.train()
        counts = wavelet.savings(loop.model).waves
        wavelet.unoptimize(loop.model)
    assert not any(map(is_withheld, loop.weights))
    warned = [str(warning.message) for warning in caught if issubclass(warning.category, wavelet.WaveletWarning)]
    return dict(loop.model.named_parameters()), [dict(loop.model.named_buffers()), loop.seen], counts, warned
