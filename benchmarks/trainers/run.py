"""Speed and peak memory of Trainer, TRL, sentence-transformers, Lightning and Accelerate, without and with Wavelet.

python benchmarks/trainers/run.py DATA [--cases trainer sft-lora] [--json FILE]

DATA is a folder with banking77-train.csv (PolyAI's Banking77) and gsm8k-test.jsonl (OpenAI's GSM8K). The models are
pretrained and run in fp32 on the CPU. Both sides of a case get a fresh process and the same batches, and take turns.
The first round, which includes the gradient check, is reported apart from the others.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.utils.data import DataLoader

from wavelet.tools.bench import scripts
from wavelet.tools.bench.launch import RunFailed, Workers, pause
from wavelet.tools.bench.turns import Spread, speedups, take_turns
from wavelet.tools.report.machine import peak_resident_bytes

MINILM, SMOLLM = "sentence-transformers/all-MiniLM-L6-v2", "HuggingFaceTB/SmolLM2-135M-Instruct"
GPT2, T5 = "distilbert/distilgpt2", "google-t5/t5-small"
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
COMPLETION_TOKENS = 48
"""About the length of the shortest question of GSM8K in the chat template."""
BANKING, GSM8K = "banking77-train.csv", "gsm8k-test.jsonl"


@dataclass
class TrainerSide:
    """One side of a case, in its own process."""

    in_waves: bool
    data: Path
    folder: str
    steps: int
    per_round: int
    name: str
    done: int = 0
    started: float = 0.0

    @classmethod
    def begin(cls, fields: dict[str, Any]) -> TrainerSide:
        """In a worker, rebuild the side that `run_sides` has described, and set the seeds."""
        transformers.set_seed(0)
        return cls(**{**fields, "data": Path(fields["data"])})

    def wait(self, report: Any = None) -> None:
        """Report, and wait for the next turn."""
        pause("round", report=report)
        self.started = time.perf_counter()

    def stepped(self, loss: float, engine: Any) -> None:
        self.done += 1
        if self.done % self.per_round == 0:
            seconds = (time.perf_counter() - self.started) / self.per_round
            report = {"seconds": seconds, "loss": loss, "peak_bytes": peak_resident_bytes()}
            if engine is not None:
                report |= {"schedule": str(engine.schedule), "checks": engine.runtime.num_checks}
                report["check_seconds"] = engine.runtime.check_seconds
            self.wait(report)

    def rows(self, name: str) -> list[Any]:
        with (self.data / name).open(encoding="utf-8", newline="") as file:
            rows = list(csv.DictReader(file)) if name == BANKING else list(map(json.loads, file))
        return random.Random(0).sample(rows, min(len(rows), 32 * self.steps))

    def train(self, kind: Any, config: Any, batch: int, **given: Any) -> None:
        """Run a Trainer with its default settings, apart from precision and reporting."""
        if self.in_waves:
            from wavelet.integrations.transformers import WaveletMixin

            kind = type(kind.__name__, (WaveletMixin, kind), {})
        side = self

        class Turns(transformers.TrainerCallback):
            def on_train_begin(self, *_: Any, **__: Any) -> None:
                side.wait()

            def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
                if "loss" in logs:
                    side.stepped(logs["loss"], getattr(made, "engine", None))

        quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no", "logging_steps": 1}
        if self.name == PEER:  # the same samples in a step, sorted into two microbatches of equal cost
            batch //= 2
            quiet |= {"train_sampling_strategy": "batch_rebalance", "gradient_accumulation_steps": 2}
        args = config(
            self.folder, per_device_train_batch_size=batch, max_steps=self.steps, use_cpu=True, bf16=False, **quiet
        )
        made = kind(args=args, callbacks=[Turns()], **given)
        made.train()


def pretrained(task: str, name: str, **options: Any) -> tuple[Any, Any]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = getattr(transformers, f"AutoModelFor{task}").from_pretrained(name, dtype=torch.float32, **options)
    return model.train(), tokenizer


def classification(side: TrainerSide) -> tuple[Any, DataLoader[Any]]:
    model, tokenizer = pretrained("SequenceClassification", MINILM, num_labels=77)
    rows = side.rows(BANKING)
    classes = sorted({row["category"] for row in rows})
    data: Any = [{**tokenizer(row["text"]), "labels": classes.index(row["category"])} for row in rows]
    return model, DataLoader(data, 32, collate_fn=transformers.DataCollatorWithPadding(tokenizer))


def preferences(side: TrainerSide) -> Any:
    """Banking77's questions, each with its own intent as the chosen answer and another's as the rejected one."""
    from datasets import Dataset

    rows = side.rows(BANKING)
    intents = [" " + row["category"].replace("_", " ") for row in rows]
    return Dataset.from_dict({"prompt": [row["text"] for row in rows], "chosen": intents, "rejected": intents[::-1]})


def trainer(side: TrainerSide) -> None:
    model, loader = classification(side)
    given = {"model": model, "train_dataset": loader.dataset, "data_collator": loader.collate_fn}
    side.train(transformers.Trainer, transformers.TrainingArguments, 32, **given)


def seq2seq(side: TrainerSide) -> None:
    model, tokenizer = pretrained("Seq2SeqLM", T5)
    data = [tokenizer(row["text"], text_target=row["category"].replace("_", " ")) for row in side.rows(BANKING)]
    given = {
        "model": model,
        "train_dataset": data,
        "data_collator": transformers.DataCollatorForSeq2Seq(tokenizer, model),
    }
    side.train(transformers.Seq2SeqTrainer, transformers.Seq2SeqTrainingArguments, 16, **given)


def sft(side: TrainerSide, *, packing: bool) -> None:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    model, tokenizer = pretrained("CausalLM", GPT2 if packing else SMOLLM)
    data = Dataset.from_dict({"text": [row["question"] for row in side.rows(GSM8K)]})
    given = {"model": model, "train_dataset": data, "processing_class": tokenizer}
    if packing:
        side.train(SFTTrainer, partial(SFTConfig, packing=True, max_length=128), 1, **given)
    else:
        side.train(SFTTrainer, SFTConfig, 8, peft_config=LoraConfig(target_modules=["q_proj", "v_proj"]), **given)


def long_sft(side: TrainerSide) -> None:
    """Whole problems of GSM8K, of which about a dozen are packed into a row."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    data = Dataset.from_dict({"text": [f"{row['question']}\n{row['answer']}" for row in side.rows(GSM8K)]})
    given = {"model": model, "train_dataset": data, "processing_class": tokenizer}
    config = partial(SFTConfig, packing=True, max_length=2048)
    side.train(SFTTrainer, config, 1, peft_config=LoraConfig(target_modules=["q_proj", "v_proj"]), **given)


def dpo(side: TrainerSide) -> None:
    from trl import DPOConfig, DPOTrainer

    model, tokenizer = pretrained("CausalLM", GPT2)
    side.train(DPOTrainer, DPOConfig, 4, model=model, train_dataset=preferences(side), processing_class=tokenizer)


def reward(side: TrainerSide) -> None:
    from trl import RewardConfig, RewardTrainer

    model, tokenizer = pretrained("SequenceClassification", MINILM, num_labels=1)
    tokenizer.eos_token = tokenizer.sep_token
    side.train(
        RewardTrainer, RewardConfig, 16, model=model, train_dataset=preferences(side), processing_class=tokenizer
    )


def grpo(side: TrainerSide) -> None:
    """Eight completions of one question of GSM8K, none longer than that. The time of generating them is left out."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    class Updates(GRPOTrainer):
        def _generate_and_score_completions(self, inputs: Any) -> Any:
            started = time.perf_counter()
            completions = super()._generate_and_score_completions(inputs)
            side.started += time.perf_counter() - started
            return completions

    def brevity(completions: list[Any], **_: Any) -> list[float]:
        return [-float(len(message["content"])) for (message,) in completions]

    model, tokenizer = pretrained("CausalLM", SMOLLM)
    prompts = [[{"role": "user", "content": row["question"]}] for row in side.rows(GSM8K)]
    given = {"model": model, "train_dataset": Dataset.from_dict({"prompt": prompts}), "processing_class": tokenizer}
    config = partial(GRPOConfig, num_generations=8, max_completion_length=COMPLETION_TOKENS)
    side.train(Updates, config, 8, reward_funcs=brevity, **given)


def qlora(side: TrainerSide) -> None:
    """The weights have four bits, which needs bitsandbytes."""
    from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training

    four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model, tokenizer = pretrained("CausalLM", SMOLLM, quantization_config=four_bits, device_map="cpu")
    model = get_peft_model(prepare_model_for_kbit_training(model), LoraConfig(task_type="CAUSAL_LM"))
    data = [tokenizer(row["question"]) for row in side.rows(GSM8K)]
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    given = {"model": model, "train_dataset": data, "data_collator": collator}
    side.train(transformers.Trainer, transformers.TrainingArguments, 8, **given)


def cross_encoder(side: TrainerSide) -> None:
    """Questions of GSM8K, of which every other has its own answer."""
    import sentence_transformers as st
    from datasets import Dataset
    from sentence_transformers.cross_encoder.losses import BinaryCrossEntropyLoss

    rows = side.rows(GSM8K)
    pairs = [
        {"query": row["question"], "passage": rows[index - index % 2]["answer"], "label": 1.0 - index % 2}
        for index, row in enumerate(rows)
    ]
    model = st.CrossEncoder(RERANKER, device="cpu")
    given = {"model": model, "train_dataset": Dataset.from_list(pairs), "loss": BinaryCrossEntropyLoss(model)}
    side.train(st.CrossEncoderTrainer, st.CrossEncoderTrainingArguments, 16, **given)


def contrastive(side: TrainerSide) -> None:
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    model, data = st.SentenceTransformer(MINILM, device="cpu"), preferences(side).remove_columns("rejected")
    given = {"model": model, "train_dataset": data, "loss": MultipleNegativesRankingLoss(model)}
    side.train(st.SentenceTransformerTrainer, st.SentenceTransformerTrainingArguments, 32, **given)


def lightning(side: TrainerSide) -> None:
    from lightning.pytorch import LightningModule, Trainer

    from wavelet.integrations.lightning import WaveletStrategy

    class Module(LightningModule):
        def training_step(self, batch: Any, _: int) -> Any:
            loss = self.net(**batch).loss
            self.log("loss", loss)
            return loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), lr=5e-5)

        def on_train_start(self) -> None:
            side.wait()

        def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
            side.stepped(float(outputs["loss"]), getattr(self.trainer.strategy, "engine", None))

    module = Module()
    module.net, loader = classification(side)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    strategy = WaveletStrategy() if side.in_waves else "auto"
    Trainer(accelerator="cpu", strategy=strategy, max_steps=side.steps, gradient_clip_val=1.0, **quiet).fit(
        module, loader
    )


def accelerate(side: TrainerSide, *, splits: bool) -> None:
    from accelerate import Accelerator

    from wavelet.integrations.accelerate import Waves

    accelerator, (model, loader) = Accelerator(cpu=True), classification(side)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=5e-5), loader)
    function = (lambda model, batch: model(**batch).loss) if splits else None
    with Waves(accelerator, model, optimizer, loss=function) if side.in_waves else nullcontext() as waves:
        side.wait()
        for batch in loader:
            if waves and splits:
                loss = waves.backward(batch)
            else:
                accelerator.backward(loss := model(**batch).loss)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            side.stepped(loss.item(), waves and waves.engine)


CASES: dict[str, tuple[str, Callable[[TrainerSide], None], int]] = {
    "trainer": ("Trainer, MiniLM", trainer, 3),
    "lightning": ("Lightning, MiniLM", lightning, 3),
    "accelerate": ("Accelerate, MiniLM", partial(accelerate, splits=False), 2),
    "accelerate-loss": ("Accelerate with loss=, MiniLM", partial(accelerate, splits=True), 2),
    "seq2seq": ("Seq2SeqTrainer, T5-small", seq2seq, 1),
    "sft-lora": ("SFTTrainer with LoRA, SmolLM2-135M", partial(sft, packing=False), 1),
    "sft-two-ranks": ("SFTTrainer with LoRA on two ranks", partial(sft, packing=False), 1),
    "sft-packing": ("SFTTrainer with packing, DistilGPT-2", partial(sft, packing=True), 1),
    "sft-packing-long": ("SFTTrainer with LoRA, packed to 2,048 tokens", long_sft, 1),
    "dpo": ("DPOTrainer, DistilGPT-2", dpo, 1),
    "reward": ("RewardTrainer, MiniLM", reward, 1),
    "grpo": ("GRPOTrainer's update, SmolLM2-135M", grpo, 1),
    "qlora": ("Trainer with QLoRA, SmolLM2-135M", qlora, 1),
    "cross-encoder": ("CrossEncoderTrainer, MiniLM", cross_encoder, 1),
    "contrastive": ("sentence-transformers, MiniLM", contrastive, 1),
}
"""The title, the training function and the steps per round of each case."""
RANKS, PEER = {"sft-two-ranks": 2}, "batch_rebalance"
WITH_PEER = ("trainer",)
"""The cases that also run with ``train_sampling_strategy="batch_rebalance"``."""


def train_case(side: dict[str, Any], case: str) -> None:
    """The worker of one side of a case."""
    CASES[case][1](TrainerSide.begin(side))


def environments(ranks: int) -> list[dict[str, str]]:
    """Return what torchrun would give each rank on this machine; nothing for a single process."""
    if ranks == 1:
        return [{}]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    threads = max(1, torch.get_num_threads() // ranks)
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": threads}
    common |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), ranks)
    return [{key: str(each) for key, each in {**common, "RANK": at, "LOCAL_RANK": at}.items()} for at in range(ranks)]


def run_sides(
    worker: Callable[..., None],
    sources: dict[str, str | None],
    data: Path,
    turns: int,
    per_round: int,
    ranks: int = 1,
    **arguments: Any,
) -> dict[str, list[Any]]:
    """Let the sides take turns, each in ``worker(side, **arguments)``, and return the reports of the slowest ranks.

    ``sources`` gives each side the folder that it imports Wavelet from: "" for this tree, None to train without it.

    Raises:
        RunFailed: a side has failed.
    """
    sides: dict[str, Workers] = {}

    def turn(name: str, number: int) -> Any:
        time.sleep(0.05)  # until the other side's OpenMP threads stop spinning
        return max((event["report"] for event in sides[name].turn()), key=lambda each: each["seconds"])

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for name, source in sources.items():
            launches, path = [], {"PYTHONPATH": source} if source else {}
            for rank, variables in enumerate(environments(ranks)):
                side = TrainerSide(
                    source is not None, data, f"{folder}/{name}{rank}", turns * per_round, per_round, name
                )
                launches.append(
                    scripts.launch_of(worker, os.environ | path | variables, side=asdict(side), **arguments)
                )
            sides[name] = stack.enter_context(Workers(launches, timeout=None))
        for workers in sides.values():
            workers.receive()
        return take_turns(sides, turns, turn)


def measure(case: str, data: Path, rounds: int) -> dict[str, Any]:
    """Compare a case without and with Wavelet. If a side fails, return its output as ``error``."""
    title, _, per_round = CASES[case]
    sources = {"unmodified": None, "wavelet": "", **dict.fromkeys([PEER] * (case in WITH_PEER))}
    try:
        reports = run_sides(train_case, sources, data, rounds + 1, per_round, RANKS.get(case, 1), case=case)
    except RunFailed as failure:
        return {"title": title, "error": f"{failure.reason}\n{failure.details}"}
    peer = {PEER: relative(reports["unmodified"], reports[PEER])} if PEER in reports else {}
    found = relative(reports["unmodified"], reports["wavelet"])
    return {"title": title, **found, **peer, "steps_per_round": per_round, "rounds": reports}


def relative(plain: list[Any], other: list[Any]) -> dict[str, Any]:
    first, *speeds = speedups((each["seconds"] for each in other), over=(each["seconds"] for each in plain))
    speed = Spread.of(speeds)
    return {
        "speed": speed.median,
        "speed_range": [speed.lowest, speed.highest],
        "first_round_speed": first,
        "memory": other[-1]["peak_bytes"] / plain[-1]["peak_bytes"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=8, help="timed rounds, from 1 to 100")
    parser.add_argument("--json", type=Path, default=Path(__file__).with_name("results.json"))
    given = parser.parse_args()
    if not 1 <= given.rounds <= 100:
        parser.error("--rounds must be from 1 to 100")
    if missing := [name for name in (BANKING, GSM8K) if not (given.data / name).is_file()]:
        parser.error(f"{given.data} has no {missing[0]}")
    failed = []
    for case in given.cases:
        found = measure(case, given.data, given.rounds)
        print(f"{case}: {found.get('error') or found['rounds']['wavelet'][-1]['schedule']}", file=sys.stderr)
        if "error" in found:
            failed.append(case)
        else:
            scripts.store_case(given.json, case, found)
    report(scripts.read_cases(given.json))
    if failed:
        raise SystemExit(f"These cases failed: {', '.join(failed)}.")


def report(cases: dict[str, Any]) -> None:
    rows = []
    for found in cases.values():
        for title, row in ((found["title"], found), (f"`{PEER}` in place of Wavelet", found.get(PEER, {}))):
            if "speed" in row:
                speed, first, memory = (f"{row[key]:.2f}" for key in ("speed", "first_round_speed", "memory"))
                rows.append([title, speed, "{:.2f}–{:.2f}".format(*row["speed_range"]), first, memory])
    columns = "Case", "Speed", "Range", "First round", "Memory"
    scripts.print_markdown("With Wavelet, relative to the unmodified tool", columns, rows)


if __name__ == "__main__":
    main()
