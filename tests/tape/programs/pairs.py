"""A plain model beside an optimized copy whose blocks get programs at once, on a real or the emulated GPU."""

import copy
from contextlib import contextmanager
from unittest import mock

import torch
import transformers
from torch import nn
from torch.utils.checkpoint import checkpoint

import wavelet
from wavelet.batch import cost
from wavelet.devices import move
from wavelet.tape.programs.stacks import PATIENCE, as_long_run

CPU, CUDA, WORDS = torch.device("cpu"), torch.device("cuda:0"), 60
PACKED, DENSE = "packed, from CUDA graphs", "dense, from CUDA graphs"
DTYPES = {"float32": None, "bf16": torch.bfloat16, "fp16": torch.float16}
_SIZES = {"vocab_size": WORDS, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "pad_token_id": 1}
_WIDE = {**_SIZES, "intermediate_size": 48, "bos_token_id": 0, "eos_token_id": 2}
_GROUPED = {**_WIDE, "num_key_value_heads": 2, "head_dim": 8, "use_cache": False}
_CLASSES, _CAUSAL = transformers.AutoModelForSequenceClassification, transformers.AutoModelForCausalLM
FAMILIES = {
    "bert": (_CLASSES, _WIDE),
    "roberta": (_CLASSES, _WIDE),
    "mpnet": (_CLASSES, _WIDE),
    "deberta-v2": (_CLASSES, _WIDE),
    "distilbert": (_CLASSES, {**_SIZES, "hidden_dim": 48}),
    "modernbert": (_CLASSES, {**_WIDE, "cls_token_id": 0, "sep_token_id": 2, "local_attention": 8}),
    "gpt2": (_CAUSAL, {**_SIZES, "bos_token_id": 0, "eos_token_id": 2, "use_cache": False}),
    "llama": (_CAUSAL, _GROUPED),
    "qwen3": (_CAUSAL, _GROUPED),
    "gemma3_text": (_CAUSAL, {**_GROUPED, "sliding_window": 5, "layer_types": ["sliding_attention", "full_attention"]}),
    "gemma2": (_CAUSAL, _GROUPED),
    "mixtral": (_CAUSAL, {**_GROUPED, "num_local_experts": 4, "experts_implementation": "eager"}),
}


def model_of(family, *, dropout=0.0, lora=False, device=CUDA, **options):
    task, sizes = FAMILIES[family]
    config = transformers.AutoConfig.for_model(family, **{**sizes, **options})
    for name, value in list(vars(config).items()):
        if "drop" in name and isinstance(value, float):
            setattr(config, name, dropout)
    torch.manual_seed(0)
    model = task.from_config(config)
    if lora:
        import peft

        adapters = peft.LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False, lora_dropout=dropout)
        model = peft.get_peft_model(model, adapters)
    return model.to(device).train()


def batch_of(family, seed, *, size=6, width=24, side="right", device=CUDA):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(3, width, (size, 1), generator=generator)
    lengths[0] = width
    mask = torch.arange(width) < lengths
    mask = mask.flip(1) if side == "left" else mask
    ids = torch.randint(3, WORDS, mask.shape, generator=generator).where(mask, 1)
    labels = ids[:, 0] % 2 if FAMILIES[family][0] is _CLASSES else ids.where(mask, -100)
    return move({"input_ids": ids, "attention_mask": mask.long(), "labels": labels}, device)


@contextmanager
def with_programs(*, fuses=False):
    """Tiny models count as large enough for programs, but not for packing layer by layer."""
    with mock.patch.object(cost, "MIN_WORK", 200), as_long_run(fuses=fuses):
        yield


def own_loss(model, batch):
    return model(**batch).loss


def gradient_of(model):
    return {name: weight.grad.cpu() for name, weight in model.named_parameters() if weight.grad is not None}


def assert_close(found, wanted, tolerance):
    """Compare dicts of tensors, each relative to at least a hundredth of the whole."""
    assert found.keys() == wanted.keys()
    assert wanted
    whole = torch.cat([tensor.flatten().float() for tensor in wanted.values()]).norm()
    for name, tensor in wanted.items():
        error = (found[name].float() - tensor.float()).norm() / max(tensor.float().norm(), whole / 100)
        assert error <= tolerance, (name, float(error))


class Pair:
    def __init__(self, plain, precision="float32", **switches):
        self.plain, self.dtype = plain, DTYPES[precision]
        self.optimized = wavelet.optimize(copy.deepcopy(plain), skip=True, **switches)
        self.models = self.plain, self.optimized
        self.tolerance = 2e-4 if self.dtype is None else 6e-2

    def autocast(self):
        return torch.autocast(next(self.plain.parameters()).device.type, self.dtype, enabled=self.dtype is not None)

    def compare(self, work, *, fuses=False):
        """Run ``work(model)`` from the same random state, and compare its tensors and then the gradients."""
        results = []
        for model in self.models:
            model.zero_grad()
            torch.manual_seed(1)
            with with_programs(fuses=fuses):
                returned = work(model)
            returned = returned if isinstance(returned, (list, tuple)) else [returned]
            results.append({place: tensor.detach().cpu() + 0 for place, tensor in enumerate(returned)})
        assert_close(results[1], results[0], self.tolerance)
        if wanted := gradient_of(self.plain):
            assert_close(gradient_of(self.optimized), wanted, self.tolerance)

    def step(self, batch, loss=own_loss, **options):
        def work(model):
            with self.autocast():
                value = loss(model, batch)
            value.backward()
            return value

        self.compare(work, **options)

    def update(self):
        """Change the weights of both alike."""
        with torch.no_grad():
            for theirs, ours in zip(*(model.parameters() for model in self.models), strict=True):
                if theirs.grad is not None:
                    theirs.sub_(theirs.grad.sign(), alpha=0.01)
                    ours.copy_(theirs)

    @property
    def savings(self):
        return wavelet.savings(self.optimized)

    def assert_only(self, way, count=None):
        savings = self.savings
        assert set(savings.programs) == {way}, savings
        assert not savings.without_programs, savings
        assert not savings.replays, savings
        assert count in (None, savings.programs[way]), savings


def before_programs(model):
    """Optimize a model, which then always is too early in its run for programs."""
    wavelet.optimize(model, skip=True)
    forward = model.forward

    def early(*args, **kwargs):
        with mock.patch.multiple(PATIENCE, calls_before_tracing=10**9, modules_on_cpu=10**9):
            return forward(*args, **kwargs)

    model.forward = early


class Block(nn.Module):
    """A residual layer whose ``change`` a test chooses. That takes the block and its hidden states."""

    def __init__(self, change):
        super().__init__()
        self.up, self.down, self.change, self.gain = nn.Linear(16, 24), nn.Linear(24, 16), change, 1.0

    def forward(self, hidden):
        return hidden + self.gain * self.down(self.change(self, self.up(hidden)).tanh())


class Tagger(nn.Module):
    """Returns the lazy hidden states of three `Block`s."""

    def __init__(self, change=lambda _, hidden: hidden, device=CUDA):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.blocks = nn.Embedding(WORDS, 16), nn.ModuleList([Block(change) for _ in range(3)])
        self.to(device)

    def forward(self, input_ids, attention_mask, labels=None, skipped=(), checkpoints=False):
        hidden = self.table(input_ids)
        for number, block in enumerate(self.blocks):
            if number not in skipped:
                hidden = checkpoint(block, hidden, use_reentrant=False) if checkpoints else block(hidden)
        return hidden


def masked_loss(model, batch):
    return (model(**batch) * batch["attention_mask"][..., None]).square().mean()
