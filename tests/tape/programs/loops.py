"""Random training loops whose results with programs must be the plain loop's.

python -m tests.tape.programs.loops FIRST COUNT [cpu]

A loop has a random block and kind of mask. Between its steps it adds hooks, freezes layers, changes flags or replaces
weights, and each step differentiates in a random way. It runs on the emulated GPU, or else on the CPU. There a loop
with dropout or bf16 is compared with the tape without programs: the masks are not torch's, and in bf16 the gradient of
torch's LayerNorm changes by several percent with the number of rows.
"""

import random
import sys
import traceback
from collections import Counter
from functools import partial

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from .pairs import CPU, CUDA, WORDS, Pair, batch_of, before_programs

WIDTH, HEADS = 16, 2
EXTRAS = {
    "nothing": lambda hidden: hidden,
    "gate": lambda hidden: torch.cat(hidden.chunk(2, -1)[::-1], -1).sigmoid() * hidden,
    "norm": lambda hidden: hidden / hidden.norm(dim=-1, keepdim=True),
    "flat": lambda hidden: hidden.reshape(-1, WIDTH).tanh().view(hidden.shape),
    "in place": lambda hidden: (hidden * 2).relu_(),
    "running sum": lambda hidden: hidden + hidden.cumsum(1) / 20,
}


class Layer(nn.Module):
    def __init__(self, groups, rate, extra):
        super().__init__()
        self.groups, self.extra, self.gain, self.attends = groups, extra, 1.0, True
        self.norm, self.dropout = nn.LayerNorm(WIDTH), nn.Dropout(rate)
        self.query, self.pair = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 2 * groups * WIDTH // HEADS)
        self.output = nn.Linear(WIDTH, WIDTH)

    def forward(self, hidden, mask, waves):
        normed = self.norm(hidden) + waves
        mask = mask if mask.dim() == 4 else mask[:, None]
        if self.attends:
            query = self.query(normed).unflatten(2, (HEADS, -1)).transpose(1, 2)
            key, value = self.pair(normed).unflatten(2, (2, self.groups, -1)).permute(2, 0, 3, 1, 4).unbind(0)
            normed = F.scaled_dot_product_attention(query, key, value, mask, enable_gqa=True).transpose(1, 2).flatten(2)
        return hidden + self.gain * self.dropout(self.output(EXTRAS[self.extra](normed + 0.1)))


class Encoder(nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.before, self.after = draw.choice([(99, 99), (99, 0), (3, 0), (2, 2)])
        self.checkpoints, self.skipped = False, None
        options = draw.choice([1, 2]), draw.choice([0.0, 0.2]), draw.choice(list(EXTRAS))
        self.is_handwritten = draw.random() < 0.5
        self.table, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.layers = nn.ModuleList([Layer(*options) for _ in range(3)])

    def forward(self, input_ids, attention_mask, labels):
        positions = torch.arange(input_ids.size(1), device=input_ids.device)
        distance = positions - positions[:, None]
        mask = attention_mask.bool()[:, None, None] & (distance >= -self.before) & (distance <= self.after)
        waves = (positions[None, :, None] / torch.arange(1, WIDTH + 1, device=input_ids.device)).sin()
        if self.is_handwritten:  # the blocks add the missing dimensions
            mask, waves = mask[:, 0], waves[0]
        hidden = self.table(input_ids)
        for number, layer in enumerate(self.layers):
            if number != self.skipped:
                call = partial(checkpoint, layer, use_reentrant=False) if self.checkpoints else layer
                hidden = call(hidden, mask, waves)
        return self.head(hidden)


def _hook_and_remove(model, number):
    model.layers[number].output.register_forward_hook(lambda _, __, output: -output).remove()


CHANGES = {
    "flag": lambda model, number: setattr(model.layers[number], "gain", 0.5),
    "branch": lambda model, number: setattr(model.layers[number], "attends", False),
    "freeze": lambda model, number: model.layers[number].requires_grad_(False),
    "freeze the table": lambda model, _: model.table.requires_grad_(False),
    "thaw": lambda model, _: model.requires_grad_(True),
    "mode": lambda model, number: model.layers[number].train(not model.layers[number].training),
    "inner hook": lambda model, number: model.layers[number].output.register_forward_hook(lambda _, __, out: out / 2),
    "removed hook": _hook_and_remove,
    "own hook": lambda model, number: model.layers[number].register_forward_hook(lambda _, __, out: out * 0.9),
    "gradient hook": lambda model, number: model.layers[number].norm.register_full_backward_hook(
        lambda _, gradients, __: (None if gradients[0] is None else gradients[0] * 2,)
    ),
    "new memory": lambda model, number: setattr(
        model.layers[number].output.weight, "data", model.layers[number].output.weight.data * 0.9
    ),
    "tie": lambda model, number: setattr(model.layers[number].output, "weight", model.layers[number].query.weight),
    "skip": lambda model, number: setattr(model, "skipped", None if model.skipped is not None else number),
    "checkpoint": lambda model, _: setattr(model, "checkpoints", not model.checkpoints),
}
WAYS = "plain", "plain", "accumulate", "two forwards", "twice", "kept output", "read the padding", "evaluate"


def _step(pair, way, batches, model):
    def loss_of(batch):
        with pair.autocast():
            logits = model(**batch)
            return F.cross_entropy(logits.flatten(0, 1), batch["labels"].flatten()), logits

    if way == "evaluate":
        with torch.no_grad():
            return loss_of(batches[0])[0]
    loss, logits = loss_of(batches[0])
    if way == "two forwards":
        loss = loss * loss_of(batches[1])[0]
    if way == "read the padding":
        loss = loss + logits.float().square().mean()
    loss.backward(retain_graph=way == "twice")
    if way in ("twice", "accumulate"):
        (loss if way == "twice" else loss_of(batches[1])[0]).backward()
    if way == "kept output":
        torch.optim.SGD(model.parameters(), 0.01).step()
        return [loss, logits.float()]
    return loss


def run(seed, device=CUDA):
    """Raise if the loop of this seed differs, and return the ways in which its blocks have run."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    pair = Pair(Encoder(draw).to(device), draw.choice(["float32", "float32", "bf16"]))
    if device == CPU and (pair.plain.layers[0].dropout.p or pair.dtype):
        before_programs(pair.plain)
    side = draw.choice(["right", "left"])
    for _ in range(6):
        if draw.random() < 0.4:
            change, number = CHANGES[draw.choice(list(CHANGES))], draw.randrange(3)
            for model in pair.models:
                change(model, number)
        sizes = [{"size": draw.choice([6, 6, 6, 3]), "width": draw.choice([20, 20, 24])} for _ in range(2)]
        batches = [batch_of("llama", draw.randrange(3), side=side, device=device, **size) for size in sizes]
        pair.compare(partial(_step, pair, draw.choice(WAYS), batches))
        pair.update()
    return pair.savings.programs + pair.savings.without_programs


if __name__ == "__main__":
    from tests import emulated_cuda

    device = CPU if sys.argv[3:] == ["cpu"] else CUDA
    if device == CUDA:
        emulated_cuda.install()
    torch.set_num_threads(1)
    first, count = map(int, sys.argv[1:3])
    ways, failed = Counter(), []
    for seed in range(first, first + count):
        try:
            ways += run(seed, device)
        except Exception:
            failed.append(seed)
            print(f"Seed {seed}:", traceback.format_exc(limit=-6), flush=True)
    print(*(f"{number:7} {way}" for way, number in ways.most_common()), sep="\n")
    print(f"{len(failed)} of {count} loops differ or fail: {failed}")
    sys.exit(bool(failed))
