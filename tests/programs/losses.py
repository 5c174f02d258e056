"""Objectives, and the events by which a program departs from its objective from some step on."""

import copy
import random

import torch
from torch.nn import functional as F

from tests.support.logs import Log

from .models import CLASSES, POOLINGS, WORDS


def classification(model, batch, encode):
    logits = model.head(encode(model.first, batch["first"]))
    return {"loss": F.cross_entropy(logits, batch["classes"]), "logits": logits}


def summed(model, batch, encode):
    return F.cross_entropy(model.head(encode(model.first, batch["first"])), batch["classes"], reduction="sum") / 8


def language(model, batch, encode):
    logits = model.vocabulary(model.first.tokens(batch["first"]))
    return F.cross_entropy(logits.view(-1, WORDS), batch["first"]["labels"].flatten())


def contrastive(model, batch, encode):
    first, second = encode(model.first, batch["first"]), model.second(batch["second"])
    scores = 4 * F.normalize(first, dim=1) @ F.normalize(second, dim=1).T
    return F.cross_entropy(scores, torch.arange(len(scores))) + 0.1 * model.head(first).square().mean()


def preference(model, batch, encode):
    chosen, rejected = encode(model.first, batch["first"]), model.second(batch["second"])
    return -F.logsigmoid(model.head(chosen - rejected)[:, 0]).mean()


def reading(model, batch, encode):
    """The tokens of one text attend to those of another."""
    question, context = batch["first"], batch["second"]
    tokens = model.cross(model.first.tokens(question), model.second.tokens(context), context["attention_mask"])
    return F.cross_entropy(model.head(POOLINGS["mean"](tokens, question["attention_mask"])), batch["classes"])


OBJECTIVES = {  # with the kinds of their inputs
    classification: [("text",), ("text",), ("image",)],
    summed: [("text",), ("image",)],
    language: [("text",)],
    contrastive: [("text", "text"), ("text", "text"), ("image", "text"), ("image", "image")],
    preference: [("text", "text")],
    reading: [("text", "text")],
}

OF_FEATURES = {
    "mixup by flipping": lambda features: 0.7 * features + 0.3 * features.flip(0),
    "mixup by indexing": lambda features: 0.7 * features + 0.3 * features[torch.arange(len(features)) - 1],
    "centering": lambda features: features - 0.5 * features.mean(0),
    "detached centering": lambda features: features - 0.5 * features.detach().mean(0),
    "scaling by the largest": lambda features: features / features.detach().abs().max(),
    "ranking": lambda features: features * (1 + features[:, :1].argsort(0).argsort(0) / 10),
    "clipping": lambda features: features.tanh(),
}
"""Events that change the features of the first tower."""
OF_LOSS = (
    *("penalty", "teacher", "momentum", "running center", "adversary", "logging", "new factor", "padding", "root"),
    "memory bank",
)
"""Events that add to the loss function."""
UNSTABLE = ("ranking", "adversary", "centering", "gradient hook")
"""Events under which the rounding of 16 bits changes even the plain loop's gradient beyond any tolerance."""
SIDE_EFFECTS = (
    *("counter", "history", "own generator", "free center", "cached target"),
    *("subclass of dict", "undetached total", "counting layer"),
)
"""Changes to the loss's own state. They are there from the first step on."""
EDITS = ("assigning to the batch", "popping from the batch")
SWAP = "swapped weights"
"""The heads swap other weights in and out from the first step on. Until this event those equal their own."""
OF_MODEL = ("forward hook", "gradient hook", "unfreezing", "freezing", "evaluation mode", SWAP)
"""Events between two steps."""
SILENT = "mixup from a weight of zero"
"""It runs the same lines before and after."""
IN_CONTRACT = (
    *("clipping", "penalty", "teacher", "logging", "new factor"),
    *("forward hook", "gradient hook", "unfreezing", "freezing", "evaluation mode"),
)
"""The events that microbatches allow: they neither couple samples, nor read the padding, nor change any state."""


class Totals(dict):
    num_added = 0

    def add(self, name, value):
        self[name] = self.get(name, 0) + value
        self.num_added += 1


class Loss:
    """An objective under the events that have begun."""

    def __init__(self, model, objective, has_silent_event, habits, has_16_bits):
        self.has_16_bits = has_16_bits
        self.totals, self.undetached = Totals(), 0
        (usage,) = model.after_head
        usage.is_counting = "counting layer" in habits
        self.read_counts = lambda: sorted(usage.counts.values())
        self.objective = objective
        self.has_silent_event = has_silent_event
        self.teacher = copy.deepcopy(model.first).requires_grad_(False).eval()
        self.events = set()
        self.logged = None
        self.habits = habits
        self.num_calls = 0
        self.calls = Log()
        self.history = []
        self.generator = random.Random(0)
        self.center = torch.zeros((), dtype=torch.float64)
        self.target = torch.zeros((), dtype=torch.float64)
        self.cached = set()
        self.countdowns = {}  # for each event that begins by itself, the calls before that

    def state(self):
        """All that its `SIDE_EFFECTS` change, as one vector."""
        numbers = self.num_calls, *self.history, self.generator.getstate()[1][-1], self.center, self.target
        numbers += (*self.totals.values(), self.totals.num_added, self.undetached, *self.read_counts())
        return torch.tensor([torch.as_tensor(number).item() for number in numbers], dtype=torch.float64)

    def begin(self, event, model):
        self.events.add(event)
        if event == "forward hook":
            next(model.first.children()).register_forward_hook(lambda module, inputs, output: 0.5 * output)
        elif event == "gradient hook":
            trained = [parameter for parameter in model.first.parameters() if parameter.requires_grad]
            for parameter in trained[-1:]:
                parameter.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
        elif event == "unfreezing":
            model.requires_grad_(True)
        elif event == "freezing":
            next(model.first.children()).requires_grad_(False)
        elif event == "evaluation mode":
            model.eval()
        elif event == SWAP:
            model.head.factor = model.vocabulary.factor = -0.5

    def __call__(self, model, batch):
        self.calls.append(None)
        for event, num_calls in list(self.countdowns.items()):
            self.countdowns[event] -= 1
            if num_calls == 0:
                self.events.add(event)
        if "assigning to the batch" in self.habits:
            batch["classes"] = (batch["classes"] + 1) % CLASSES
        if "popping from the batch" in self.habits:
            batch = {"classes": batch.pop("classes"), **batch}
        with torch.autocast("cpu", torch.bfloat16, enabled=self.has_16_bits):
            result = self._under_events(model, batch)
        model.after_head(batch["classes"])
        if not self.habits.intersection(SIDE_EFFECTS):
            return result
        result = result if isinstance(result, dict) else {"loss": result}
        return {**result, "loss": self._with_side_effects(result["loss"])}

    def _with_side_effects(self, loss):
        if "counter" in self.habits:
            self.num_calls += 1
            loss = loss * (1 + 1 / self.num_calls)
        if "subclass of dict" in self.habits:
            self.totals.add("loss", loss.item())
        if "undetached total" in self.habits:
            self.undetached += loss.double()
        if "history" in self.habits:
            self.history.append(loss.item())
        if "own generator" in self.habits:
            loss = loss * self.generator.uniform(0.5, 1.5)
        if "free center" in self.habits:
            self.center.lerp_(loss.detach().double(), 0.5)
            loss = loss / (1 + self.center.item())
        if "cached target" in self.habits:
            if "target" not in self.cached:
                self.target.fill_(0.7)
                self.cached.add("target")
            loss = loss * self.target.item()
        return loss

    def _under_events(self, model, batch):
        events = self.events
        if "momentum" in events:
            for ours, theirs in zip(self.teacher.parameters(), model.first.parameters(), strict=True):
                ours.data.mul_(0.9).add_(theirs.data, alpha=0.1)
        if "adversary" in events:
            return self._under_attack(model, batch)

        result = self.objective(model, batch, lambda tower, inputs: self._encode(model, tower, inputs))
        result = result if isinstance(result, dict) else {"loss": result}
        loss = result["loss"]
        if "penalty" in events:
            loss = loss + 0.1 * model.head.weight.square().sum()
        if events & {"teacher", "momentum"}:
            with torch.no_grad():
                target = self.teacher(batch["first"])
            loss = loss + F.mse_loss(model.first(batch["first"]), 0.9 * target)
        if "padding" in events and isinstance(batch["first"], dict):
            loss = loss + 0.1 * model.first.tokens(batch["first"]).square().mean()
        if "logging" in events:
            self.logged = loss.exp().item()
        if "new factor" in events:
            loss = 0.5 * loss
        if "root" in events:
            loss = (loss + 1).sqrt()
        return {**result, "loss": loss}

    def _encode(self, model, tower, inputs):
        features = tower(inputs)
        if self.has_silent_event:
            features = features + 0.3 * (SILENT in self.events) * features[torch.arange(len(features)) - 1]
        for event in sorted(self.events & OF_FEATURES.keys()):
            features = OF_FEATURES[event](features)
        if "running center" in self.events:
            model.center.lerp_(features.detach().mean(0).to(model.center.dtype), 0.1)
            features = features - model.center.clone()
        if "memory bank" in self.events:
            features = features + F.linear(features, model.bank).tanh().mean(1, keepdim=True)
            model.bank.data.mul_(-0.9)
        return features

    def _under_attack(self, model, batch):
        """Take a backward, move a weight along its gradient, and return the loss there."""

        def loss():
            result = self.objective(model, batch, lambda tower, inputs: tower(inputs))
            return result["loss"] if isinstance(result, dict) else result

        weight = (model.vocabulary if self.objective is language else model.head).weight
        earlier = 0 if weight.grad is None else weight.grad.clone()
        loss().backward()
        kept = weight.data.clone()
        weight.data.add_(0.1 * (weight.grad - earlier).tanh())
        attacked = loss()
        weight.data.copy_(kept)
        return attacked
