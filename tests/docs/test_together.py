"""Each cell of the manual's table of what works together is run, and each gradient is the plain loop's."""

import copy
import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch
import transformers
from torch import nn

import wavelet
from tests.exchange.ranks import run_all
from tests.support.networks import Network, images
from tests.support.texts import assert_close, schedule_as_large

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers", "ignore:.*pin_memory")
PAGE = Path(__file__).parents[2] / "docs" / "troubleshooting.md"
STEPS, MOMENTUM = 3, 0.5
VOCABULARY, PREFIX = 8192, 20
OPTIONS = {"microbatches": "auto"}


def decoder(dropout=0.0):
    torch.manual_seed(0)
    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    sizes = {"vocab_size": VOCABULARY, "n_embd": 32, "n_layer": 2, "n_head": 2, "bos_token_id": 1, "eos_token_id": 1}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **rates, use_cache=False)).train()


def chats(longest=48, count=16):
    """They begin with the same instruction."""
    generator = torch.Generator().manual_seed(0)
    mask = torch.arange(longest) < torch.linspace(PREFIX + 4, longest, count).long()[:, None]
    ids = torch.randint(1, VOCABULARY, mask.shape, generator=generator)
    ids[:, :PREFIX] = ids[0, :PREFIX]
    labels = ids.masked_fill(~mask, -100)
    labels[:, :PREFIX] = -100
    return {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": labels}


JOBS = {
    "texts": (decoder, chats),
    "long texts": (decoder, partial(chats, 560, 3)),
    "texts with dropout": (partial(decoder, 0.1), chats),
    "images": (Network, partial(images, count=16)),
}


def loss(model, batch):
    return model(**batch)["loss"]


def own_loop(model, optimizer, batch, **options):
    with wavelet.Wavelet(model, optimizer, loss, **OPTIONS | options) as engine:
        for _ in range(STEPS):
            engine.step(batch)
        return engine.schedule


def trainer(model, optimizer, batch):
    from wavelet.integrations.transformers import WaveletTrainer

    with tempfile.TemporaryDirectory() as folder:
        quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True, "remove_unused_columns": False}
        arguments = transformers.TrainingArguments(folder, max_steps=STEPS, use_cpu=True, max_grad_norm=0, **quiet)
        given = {"optimizers": (optimizer, None), "wavelet_options": OPTIONS}
        tool = WaveletTrainer(model, arguments, lambda _: dict(batch), [{}] * 64, **given)
        tool.train()
    return tool.last_schedule


def lightning(model, optimizer, batch):
    from lightning.pytorch import LightningModule, Trainer

    from wavelet.integrations.lightning import WaveletStrategy

    class Module(LightningModule):
        def training_step(self, batch, _):
            return loss(self.net, batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.net = model
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    tool = Trainer(accelerator="cpu", strategy=WaveletStrategy(**OPTIONS), max_epochs=1, **quiet)
    tool.fit(module, torch.utils.data.DataLoader([batch] * STEPS, batch_size=None))
    return tool.strategy.last_schedule


def accelerate(model, optimizer, batch):
    from accelerate import Accelerator

    from wavelet.integrations.accelerate import Waves

    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, optimizer)
    with Waves(accelerator, model, optimizer, loss=loss, **OPTIONS) as waves:
        for _ in range(STEPS):
            waves.backward(batch)
            optimizer.step()
            optimizer.zero_grad()
    return waves.last_schedule


def with_threads(count, *arguments):
    torch.set_num_threads(count)
    return own_loop(*arguments)


def ddp(model):
    return nn.parallel.DistributedDataParallel(model)


def fsdp(model):
    from torch.distributed.fsdp import fully_shard

    for block in [model.second] if isinstance(model, Network) else model.transformer.h:
        fully_shard(block)
    return fully_shard(model)


IN_ONE_PROCESS = {
    "Own loop": own_loop,
    "Trainer": trainer,
    "Lightning": lightning,
    "Accelerate": accelerate,
    "Ample budget": partial(own_loop, budget="4GiB"),
    "Tight budget": partial(own_loop, budget="64MiB"),
    "Asynchronous rule": partial(own_loop, update="delayed"),
    "8 threads": partial(with_threads, 8),
    "32 threads": partial(with_threads, 32),
}
ON_RANKS = {"DDP": ddp, "FSDP2": fsdp}


def optimizations_of(train, wrap=lambda model: model, jobs=JOBS):
    """Return the names of those that run in any job. The weights stay, and the momentum adds up their gradients."""
    names = set()
    for job in jobs:
        make_model, make_batch = JOBS[job]
        model, batch = make_model(), make_batch()
        plain = copy.deepcopy(model)
        model = wrap(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=MOMENTUM)
        schedule = train(model, optimizer, batch)
        names |= {entry.name.lower() for entry in schedule.optimizations if entry.is_on}
        assert all(entry.is_on or entry.cause for entry in schedule.optimizations)
        if "dropout" not in job:
            (sum(MOMENTUM**step for step in range(STEPS)) * loss(plain, batch)).backward()
            sums = [optimizer.state[parameter]["momentum_buffer"] for parameter in model.parameters()]
            sums = [total.full_tensor() if hasattr(total, "full_tensor") else total for total in sums]
            assert_close(sums, [parameter.grad for parameter in plain.parameters()])
    return names


def on_rank(rank, size, setting):
    torch.set_num_threads(2)
    schedule_as_large()
    return optimizations_of(own_loop, ON_RANKS[setting])


def table():
    """Return whether each optimization runs, by its name and that of the setting."""
    page = PAGE.read_text().lower()
    lines = page.partition("| setting |")[2].partition("\n\n")[0].splitlines()[2:]
    rows = [[cell.strip().split(", ") for cell in line.strip("|").split("|")] for line in lines]
    always = map(str.strip, page.partition("allows these optimizations:")[2].partition(".")[0].split(","))
    names = {*always, *(name for _, lost in rows for name in lost)} - {"nothing"}
    return {setting: {name: name not in lost for name in names} for settings, lost in rows for setting in settings}


def assert_row(setting, names):
    row = table()[setting.lower()]
    assert {name: name in names for name in row} == row


def test_each_row_is_run():
    assert table().keys() == {setting.lower() for setting in (*IN_ONE_PROCESS, *ON_RANKS)}


@pytest.mark.parametrize("setting", IN_ONE_PROCESS)
def test_in_one_process(large_models, setting):
    assert_row(setting, optimizations_of(IN_ONE_PROCESS[setting]))


@pytest.mark.distributed
def test_on_two_ranks():
    for setting, ranks in zip(ON_RANKS, run_all(on_rank, 2, [(setting,) for setting in ON_RANKS]), strict=True):
        for names in ranks:
            assert_row(setting, names)


def combined_on_rank(rank, size, setting, budget, job):
    torch.set_num_threads(2)
    schedule_as_large()
    return optimizations_of(partial(own_loop, budget=budget), ON_RANKS[setting], [job])


@pytest.mark.distributed
def test_a_budget_on_two_ranks():
    cases = [
        ("DDP", "100MiB", "texts"),
        ("DDP", "4GiB", "images"),
        ("DDP", "8MiB", "images"),
        ("FSDP2", "4GiB", "texts"),
        ("FSDP2", "4GiB", "images"),
    ]
    for names in zip(*run_all(combined_on_rank, 2, cases), strict=True):
        ddp_texts, ample_images, tight_images, fsdp_texts, fsdp_images = names
        assert {"fast attention", "fused gelu"} <= ddp_texts & fsdp_texts
        assert "skipping" not in ddp_texts | fsdp_texts
        assert "fast convolutions" in ample_images - tight_images - fsdp_images


def test_an_asynchronous_rule_with_a_budget(large_models):
    model = decoder()
    options = {"update": "delayed", "budget": "4GiB", "microbatches": None}
    schedule = own_loop(model, torch.optim.SGD(model.parameters()), chats(), **options)
    assert (schedule.overlap, schedule.rewritten) == ("backward", ())
