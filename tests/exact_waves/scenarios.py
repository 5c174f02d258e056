"""Training programs that run unchanged under the engine with exact waves, and under DDP with the plain loop."""

import copy
import io
import math
import os
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel

import wavelet
from tests.support.texts import Text, classify, logits, schedule_as_large, texts
from tests.support.torch_versions import HAS_TORCHSCRIPT
from wavelet.exchange import AllReduce
from wavelet.exchange.sync import rows
from wavelet.exchange.transport import halves
from wavelet.exchange.transport.transfer import Transfer
from wavelet.model.module_contents import Withheld

NUM_UPDATES = 6
ODD_STEP = 3
SCENARIOS = {}


def overlapping(**settings):
    """Nearly every weight gets a bucket of its own."""
    return AllReduce(overlap_forward=True, bucket_mb=1e-4, **settings)


def is_withheld(tensor):
    return isinstance(tensor, Withheld)


class Usual:
    """A text model with tied weights and an unused layer, with clipping and a scheduler. It skips its padding."""

    accumulate = 1
    max_norm = 0.2
    cause = None
    """Why the last update is finished within its call on rank 0, if it is."""

    def __init_subclass__(cls, *, is_compared=True):
        if is_compared:
            SCENARIOS[cls.__name__] = cls

    def __init__(self, rank):
        self.rank = rank
        self.model = self.make_model()
        self.weights = list(self.model.parameters())
        self.optimizer = self.make_optimizer()
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.7)

    def make_model(self):
        return Text()

    def make_optimizer(self):
        return torch.optim.AdamW(self.weights, 0.02, eps=1e-3)  # a smaller epsilon would amplify rounding

    def options(self):
        return {}

    def batch(self, step):
        return texts(10 * step + self.rank)

    def loss(self, model, batch):
        return classify(model, batch)

    def between(self, step):
        """Runs after each batch. What it returns is compared too."""

    def verify(self, schedules):
        """Asserts that the engine has taken the path that the scenario is about."""

    def engine(self, **options):
        schedule_as_large()
        usual = {"clip_grad_norm": self.max_norm, "scheduler": self.scheduler, "accumulate": self.accumulate}
        options = {"exchange": overlapping(), **usual, **self.options(), **options}
        return wavelet.Wavelet(self.model, self.optimizer, self.loss, **options)


class Skipping(Usual):
    def verify(self, schedules):
        assert all(schedule.computed < 1 for schedule in schedules)


class WithoutOptimizations(Usual):
    """The base of what happens between steps, for which the checks of the fast path would only cost time."""

    def options(self):
        return {"waves": 1}


class Unclipped(WithoutOptimizations):
    max_norm = None


class Accumulating(Skipping):
    accumulate = 2


class Microbatches(Usual):
    def options(self):
        return {"microbatches": 2 + self.rank}

    def verify(self, schedules):
        assert schedules[-1].microbatches > 1


class Audited(Skipping):
    def options(self):
        return {"audit": 1 + self.rank}


class ComparedWeights(WithoutOptimizations):
    def options(self):
        return {**super().options(), "exchange": overlapping(check_every=2)}


class Checkpointed(Skipping):
    def make_model(self):
        return Text(reentrant=False)


class Reentrant(Usual):
    def make_model(self):
        return Text(reentrant=True)


class TensorLearningRate(WithoutOptimizations):
    def make_optimizer(self):
        groups = [{"params": self.weights[::2]}, {"params": self.weights[1::2], "lr": torch.tensor(0.01)}]
        return torch.optim.AdamW(groups, 0.02, eps=1e-3)


class UsedRows(Usual):
    def engine(self):
        with mock.patch.object(rows, "MIN_BYTES", 0):
            return super().engine()


class OnlyRows(UsedRows):
    cause = "only embeddings are trained"

    def make_model(self):
        model = Text().requires_grad_(False)
        model.words.requires_grad_()
        return model


class Images(Usual):
    def make_model(self):
        torch.manual_seed(0)
        layers = nn.Conv2d(3, 32, 3, bias=False), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 32, 3)
        return nn.Sequential(*layers)

    def make_optimizer(self):
        return torch.optim.SGD(self.weights, 0.1, momentum=0.9)

    def batch(self, step):
        return torch.randn(8, 3, 12, 12, generator=torch.Generator().manual_seed(10 * step + self.rank))

    def loss(self, model, batch):
        return model(batch).square().mean()

    def verify(self, schedules):
        assert "fast convolutions" in schedules[-1].rewritten


class ChangingOrder(Usual):
    """Each batch calls other layers in another order, and reads their weights without calling their modules."""

    def make_model(self):
        torch.manual_seed(0)
        return nn.ModuleList(nn.Linear(7, 7) for _ in range(5))

    def batch(self, step):
        generator = torch.Generator().manual_seed(10 * step + self.rank)
        order = torch.randperm(5, generator=generator).tolist()
        return {"order": "".join(map(str, order[:2] if step else order)), "x": torch.randn(8, 7, generator=generator)}

    def loss(self, model, batch):
        hidden = batch["x"]
        for index in map(int, batch["order"]):
            hidden = F.linear(hidden, self.weights[2 * index], model[index].bias).tanh()
        return hidden.square().mean()


class HeadInVariable(Usual):
    """The fast path gets a weight that no lookup has updated, and must recompute the block as it ran."""

    def make_model(self):
        model = Text(reentrant=False)
        layer = model.layers[1].out
        layer.forward = lambda inputs, weight=layer.weight, bias=layer.bias: F.linear(inputs, weight, bias)
        return model

    verify = Skipping.verify


class ReadsWithoutAskingTheClass(WithoutOptimizations):
    def loss(self, model, batch):
        first = torch.vmap(torch.sum)(model.layers[0].out.weight)
        second = torch.vmap(torch.sum)(next(model.layers[1].out.parameters()))
        return (first * second).mean() + classify(model, batch)


class ReadsWithoutAskingTheClassWhileSkipping(ReadsWithoutAskingTheClass):
    options = Usual.options


class Corrected(Usual):
    """One rank finds after it has sent its gradient that the batch has read its padding."""

    def batch(self, step):
        return {**super().batch(step), "weights": torch.full((12,), 0.01 * ((self.rank, step) == (1, ODD_STEP)))}

    def loss(self, model, batch):
        return classify(model, batch) + (batch["weights"] * logits(model, batch).square().sum((1, 2))).mean()

    def verify(self, schedules):
        assert schedules[ODD_STEP - 1].computed < 1
        assert (schedules[ODD_STEP].computed >= 1) == (self.rank == 1)


class WritesInOneBatch(Usual):
    """The update must come before the loss's write."""

    def batch(self, step):
        return {**super().batch(step), "shrinks": torch.full((12,), step == ODD_STEP)}

    def loss(self, model, batch):
        if batch["shrinks"].any():
            self.weights[-4].data.mul_(0.5)
        return classify(model, batch)

    verify = Skipping.verify


class Overflows(Usual):
    def options(self):
        return {"grad_scaler": torch.amp.GradScaler("cpu")}

    def batch(self, step):
        return {**super().batch(step), "factor": torch.full((12,), 1e38 * ((self.rank, step) == (1, ODD_STEP)))}

    def loss(self, model, batch):
        """Only one element of the gradient overflows, so only one rank's shard shows it."""
        return classify(model, batch) + batch["factor"][0] * model.layers[0].out.bias[0]


class Averaged(WithoutOptimizations):
    cause = "code between two steps"

    def between(self, step):
        if step == 0:
            self.average = AveragedModel(self.model)
        self.average.update_parameters(self.model)
        return copy.deepcopy(self.average.state_dict())


class FirstRankReads(WithoutOptimizations):
    """The other ranks wait in a barrier meanwhile, and do nothing for the update."""

    def between(self, step):
        result = self.read() if (self.rank, step) == (0, ODD_STEP) else None
        torch.distributed.barrier()
        return result

    @torch.inference_mode()
    def read(self):
        return classify(self.model, texts())


class FirstRankEvaluates(FirstRankReads):
    def read(self):
        evaluator = wavelet.Evaluator(self.model, classify)
        return [evaluator(texts(seed)) for seed in range(3)]


class FirstRankSaves(FirstRankReads):
    def read(self):
        torch.save([self.optimizer.state_dict()["state"], self.model.state_dict()], file := io.BytesIO())
        return torch.load(io.BytesIO(file.getvalue()))


class FirstRankCopies(FirstRankReads):
    def read(self):
        return copy.deepcopy(self.model).state_dict()


class FirstRankMaps(FirstRankReads):
    def read(self):
        return torch.vmap(torch.sum)(self.model.layers[1].out.weight).detach()


class FirstRankConvertsState(FirstRankReads):
    def read(self):
        return torch.as_tensor(self.optimizer.state_dict()["state"][8]["exp_avg_sq"], dtype=torch.float64).sqrt()


class FirstRankAssignsData(FirstRankReads):
    def read(self):
        other = nn.Parameter(torch.ones(1))
        other.data = self.optimizer.param_groups[0]["params"][8]
        return other.detach().clone()


class FirstRankCompiles(FirstRankReads):
    @torch.no_grad()
    def read(self):
        return torch.compile(self.model.layers[1].out, backend="eager")(torch.ones(16))


class FirstRankCompilesAFunction(FirstRankReads):
    @torch.no_grad()
    def read(self):
        return torch.compile(lambda weight: weight.square().sum(), backend="eager")(self.weights[8])


class FirstRankCompilesOnce(WithoutOptimizations):
    """The graph is made while no update is pending, and is called while one is."""

    def between(self, step):
        if step == 0:
            self.compiled = torch.compile(self.model.layers[0].out, backend="eager")
        return self.compiled(torch.ones(16)).detach() if self.rank == 0 and step <= ODD_STEP else None


class ThreadsRead(FirstRankReads):
    def read(self):
        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(lambda weight: weight.detach().clone(), self.weights))


class ForkReads(FirstRankReads):
    def read(self):
        reader, writer = os.pipe()
        if not os.fork():
            os.write(writer, b"nan" if is_withheld(self.weights[-3]) else str(self.weights[-3][0].item()).encode())
            os._exit(0)
        os.wait()
        return float(os.read(reader, 100))


class EditsBetweenSteps(Usual):
    def between(self, step):
        if step == 1:
            self.optimizer.state = defaultdict(dict)
        elif step == 3:
            self.optimizer.state[self.weights[4]]["exp_avg"].zero_()
            self.optimizer.state[self.weights[6]]["exp_avg"] = torch.zeros(self.weights[6].shape)
            self.weights[8].data.clamp_(max=0.5)
            self.weights[10].requires_grad_(False)
        self.optimizer.zero_grad()


class KeepsView(WithoutOptimizations):
    """Only rank 0 must finish that weight's updates within the call."""

    def between(self, step):
        if (self.rank, step) == (0, 1):
            self.row = self.model.layers[1].out.weight.detach()[0].numpy()
        return self.row.tolist() if hasattr(self, "row") else None


class KeepsViewOfState(WithoutOptimizations):
    def between(self, step):
        if step == 0:
            self.row = self.optimizer.state[self.weights[0]]["exp_avg"][1]
        return self.row.clone()


class SharedMemory(WithoutOptimizations):
    cause = "another process shares the memory"

    def make_model(self):
        return Text().share_memory()


class Marked(nn.Parameter):
    pass


class WeightOfSubclass(WithoutOptimizations):
    def make_model(self):
        model = Text()
        model.layers[1].out.weight = Marked(model.layers[1].out.weight.detach().clone())
        return model


class ListedTwice(WithoutOptimizations):
    max_norm = None

    def make_optimizer(self):
        return torch.optim.SGD([*self.weights, self.weights[4]], 0.1, foreach=False)


class Normalized(torch.optim.SGD):
    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.1)
        super().step()


class UnknownOptimizer(WithoutOptimizations):
    cause = "Normalized is not known"

    def make_optimizer(self):
        return Normalized(self.weights, 0.3)


class StepHook(WithoutOptimizations):
    cause = "a hook or a wrapper"

    def between(self, step):
        if step == ODD_STEP:
            self.optimizer.register_step_post_hook(lambda *_: self.weights[0].data.mul_(0.9))


class AfterUpdate(WithoutOptimizations):
    def options(self):
        return {**super().options(), "after_update": lambda model: model.words.weight.data.mul_(0.9)}


class Scripted(Images, is_compared=HAS_TORCHSCRIPT):
    verify = Usual.verify

    def make_model(self):
        return nn.Sequential(torch.jit.script(super().make_model()))


class Budget(Usual):
    cause = "budget"

    def options(self):
        return {"budget": "1GiB"}


class LateTransfer(Transfer):
    """Starts late on one rank, and shows what it has received only to code that has waited for it."""

    def __init__(self, peering, tag, sent, received):
        time.sleep(0.001 * (tag % peering.group.size() == peering.group.rank()))
        hidden = {peer: torch.empty_like(tensor) for peer, tensor in received.items()}
        self._undelivered = [(received[peer].fill_(math.nan), hidden[peer]) for peer in received]
        super().__init__(peering, tag, sent, hidden)

    def wait(self):
        super().wait()
        while self._undelivered:
            torch.Tensor.copy_(*self._undelivered.pop())


def with_engine(scenario, *, is_delayed):
    """Return the weights, and the norms and whatever else the program has seen."""
    seen, schedules = [], []
    with mock.patch.object(halves, "Transfer", LateTransfer if is_delayed else Transfer), scenario.engine() as engine:
        for number in range(NUM_UPDATES * scenario.accumulate):
            step = engine.step(scenario.batch(number))
            schedules.append(engine.schedule)
            is_pending = any(map(is_withheld, scenario.weights))
            seen.append((step.grad_norm, scenario.between(number)))
    scenario.verify(schedules)
    line = engine.schedule.explain().splitlines()[-1]
    if scenario.cause is None:
        assert (line, is_pending) == ("overlap with the next forward: on", True), (type(scenario), line)
    elif scenario.rank == 0:
        assert scenario.cause in line, (type(scenario), line)
    assert not any(map(is_withheld, scenario.weights))
    return [weight.detach() for weight in scenario.weights], seen


class WithLoss(nn.Module):
    def __init__(self, scenario):
        super().__init__()
        self.model, self.loss = scenario.model, scenario.loss

    def forward(self, batch):
        return self.loss(self.model, batch)


def with_ddp(scenario):
    seen, options = [], scenario.options()
    scaler = options.get("grad_scaler") or torch.amp.GradScaler("cpu", enabled=False)
    if isinstance(scenario, Reentrant):  # DDP cannot find the unused parameters behind such a checkpoint
        scenario.model.reentrant = None
    wrapped = nn.parallel.DistributedDataParallel(WithLoss(scenario), find_unused_parameters=True)
    for number in range(NUM_UPDATES * scenario.accumulate):
        scaler.scale(wrapped(scenario.batch(number)) / scenario.accumulate).backward()
        norm = None
        if (number + 1) % scenario.accumulate == 0:
            scaler.unscale_(scenario.optimizer)
            if scenario.max_norm:
                norm = nn.utils.clip_grad_norm_(scenario.weights, scenario.max_norm).item()
                norm = norm if math.isfinite(norm) else None
            scaler.step(scenario.optimizer)
            scaler.update()
            options.get("after_update", id)(scenario.model)
            scenario.optimizer.zero_grad()
            scenario.scheduler.step()
        seen.append((norm, scenario.between(number)))
    return [weight.detach() for weight in scenario.weights], seen
