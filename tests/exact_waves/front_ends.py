"""Unedited programs for each front end. Each trains a small BERT or Llama with clipping and a scheduler.

They accumulate, have an unused layer and an uneven last batch, and evaluate and save on the way. Each can stop after
half of its updates and resume from that checkpoint.
"""

import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

NUM_UPDATES, NUM_ACCUMULATED, BATCH_SIZE = 20, 2, 4
UPDATES_PER_EPOCH = 5
SIZES = {"vocab_size": 60, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}


def bert():
    torch.manual_seed(0)
    config = transformers.BertConfig(**SIZES, hidden_dropout_prob=0, attention_probs_dropout_prob=0)
    model = transformers.BertForSequenceClassification(config)
    model.unused = nn.Linear(2, 2)
    return model


def examples():
    """The last batch of each rank's epoch has one text."""
    generator = torch.Generator().manual_seed(0)
    count = int(os.environ["WORLD_SIZE"]) * ((UPDATES_PER_EPOCH * NUM_ACCUMULATED - 1) * BATCH_SIZE + 1)
    lengths = torch.randint(3, 14, (count,), generator=generator).tolist()
    return [{"input_ids": torch.randint(2, 60, (length,), generator=generator).tolist()} for length in lengths]


def collate(texts):
    ids = nn.utils.rnn.pad_sequence([torch.tensor(text["input_ids"]) for text in texts], batch_first=True)
    return {"input_ids": ids, "attention_mask": ids.ne(0).long(), "labels": ids[:, 0] % 2}


def optimizer_for(model):
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3, eps=1e-3)  # a smaller epsilon would amplify rounding
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


@torch.no_grad()
def evaluate(model):
    loss = model.eval()(**collate(examples()[:8])).loss.item()
    model.train()
    return loss


def own_loop(folder, num_updates, *, resumes):
    model, seen = DistributedDataParallel(bert(), find_unused_parameters=True), []
    optimizer, scheduler = optimizer_for(model)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    for name, state in torch.load(folder / "saved").items() if resumes else ():
        parts[name].load_state_dict(state)
    loader = DataLoader(examples(), BATCH_SIZE, sampler=DistributedSampler(examples()), collate_fn=collate)
    while scheduler.last_epoch < num_updates:
        for number, batch in enumerate(loader, start=1):
            with model.no_sync() if number % NUM_ACCUMULATED else nullcontext():
                outputs = model(**batch)
                outputs.loss.backward()
            if number % NUM_ACCUMULATED == 0:
                seen.append(nn.utils.clip_grad_norm_(model.parameters(), 0.3).item())
                optimizer.step()
                scheduler.step()
                model.zero_grad()
        if dist.get_rank() == 0:
            seen.append(evaluate(model.module))
            checkpoint = {name: part.state_dict() for name, part in parts.items()}
            torch.save(checkpoint, folder / "saved")
        dist.barrier()
    return model.module, seen


def with_accelerate(folder, num_updates, *, resumes):
    from accelerate import Accelerator, DistributedDataParallelKwargs

    handlers = [DistributedDataParallelKwargs(find_unused_parameters=True)]
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=NUM_ACCUMULATED, kwargs_handlers=handlers)
    module, loader, seen = bert(), DataLoader(examples(), BATCH_SIZE, collate_fn=collate), []
    model, optimizer, scheduler, loader = accelerator.prepare(module, *optimizer_for(module), loader)
    if resumes:
        accelerator.load_state(folder)
    for _ in range((num_updates - resumes * NUM_UPDATES // 2) // UPDATES_PER_EPOCH):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                if accelerator.sync_gradients:
                    seen.append(accelerator.clip_grad_norm_(model.parameters(), 0.3).item())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        if accelerator.is_main_process:
            seen.append(evaluate(module))
        accelerator.save_state(folder)
        accelerator.wait_for_everyone()
    return module, seen


class Stopping(transformers.TrainerCallback):
    def __init__(self, num_updates):
        self.num_updates = num_updates

    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == self.num_updates


def trainer_arguments(folder):
    return {
        "output_dir": str(folder),
        "max_steps": NUM_UPDATES,
        "per_device_train_batch_size": BATCH_SIZE,
        "gradient_accumulation_steps": NUM_ACCUMULATED,
        "learning_rate": 3e-3,
        "adam_epsilon": 1e-3,
        "max_grad_norm": 0.3,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": NUM_UPDATES // 2,
        "save_steps": NUM_UPDATES // 2,
        "use_cpu": True,
        "bf16": False,
        "ddp_backend": "gloo",
        "report_to": [],
        "disable_tqdm": True,
    }


def run_trainer(trainer, num_updates, resumes):
    trainer.add_callback(Stopping(num_updates))
    trainer.train(resume_from_checkpoint=resumes or None)
    dist.barrier()
    logged = ("grad_norm", "eval_loss")
    history = [entry for entry in trainer.state.log_history if entry["step"] > resumes * NUM_UPDATES // 2]
    return trainer.model, [entry[name] for entry in history for name in logged if name in entry]


def with_trainer(folder, num_updates, *, resumes):
    arguments = transformers.TrainingArguments(**trainer_arguments(folder))
    trainer = transformers.Trainer(bert(), arguments, collate, examples(), examples()[:12])
    return run_trainer(trainer, num_updates, resumes)


def with_trl(folder, num_updates, *, resumes):
    import datasets
    import tokenizers
    import trl

    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, pad_token_id=0, eos_token_id=1))
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(60)}, "2"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    texts = datasets.Dataset.from_list(examples())
    trainer = trl.SFTTrainer(model, trl.SFTConfig(**trainer_arguments(folder)), None, texts, texts.take(12), tokenizer)
    return run_trainer(trainer, num_updates, resumes)


def with_lightning(folder, num_updates, *, resumes, strategy="ddp_find_unused_parameters_true"):
    import lightning
    from lightning.pytorch.utilities import grad_norm

    seen = []

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = bert()

        def training_step(self, batch):
            return self.network(**batch).loss

        def on_before_optimizer_step(self, _):
            seen.append(grad_norm(self, 2)["grad_2.0_norm_total"].item())

        def validation_step(self, batch):
            seen.append(self.network(**batch).loss.item())

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_for(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy=strategy,
        max_epochs=num_updates // UPDATES_PER_EPOCH,
        accumulate_grad_batches=NUM_ACCUMULATED,
        gradient_clip_val=0.3,
        num_sanity_val_steps=0,
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=False,
    )
    loaders = (DataLoader(texts, BATCH_SIZE, collate_fn=collate) for texts in (examples(), examples()[:6]))
    trainer.fit(module := Classifier(), *loaders, ckpt_path=folder / "saved" if resumes else None)
    trainer.save_checkpoint(folder / "saved")
    return module.network, seen


FRONT_ENDS = {run.__name__: run for run in (own_loop, with_accelerate, with_trainer, with_trl, with_lightning)}
