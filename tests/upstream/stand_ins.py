"""Tiny random models and made-up datasets in place of those that most trainer tests load from the Hub.

The Hugging Face libraries look for a name in the working directory first, so the tests find these without a patch.
"""

import json
import random
import string
from functools import partial
from importlib import resources

WORDS = ("a", "wave", "runs", "to", "the", "shore", "and", "then", "back", "out")
SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
TRL_COLUMNS = {
    "language_modeling": ("text",),
    "prompt_only": ("prompt",),
    "prompt_completion": ("prompt", "completion"),
    "preference": ("prompt", "chosen", "rejected"),
    "implicit_prompt_preference": ("chosen", "rejected"),
    "unpaired_preference": ("prompt", "completion", "label"),
}


def write(suite, folder):
    """Write those of a suite into the folder in which its tests will run."""
    if suite == "trl":
        write_decoders(folder / "trl-internal-testing")
        write_dataset(folder / "trl-internal-testing/zen", trl_configurations(), {"train": 17, "test": 2})
    elif suite == "sentence-transformers":
        write_encoders(folder)
        sizes = dict.fromkeys(("train", "validation", "test"), 100)
        write_dataset(folder / "sentence-transformers/stsb", {"default": scored_pair}, sizes)


def write_decoders(folder):
    import tokenizers
    import transformers

    transformers.set_seed(0)
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = transformers.Qwen2Tokenizer(numbered(letters), [], eos_token="<|im_end|>")
    tokenizer.add_tokens(["<|im_start|>"], special_tokens=True)
    tokenizer.chat_template = (resources.files("trl") / "chat_templates/qwen2_5.jinja").read_text(encoding="utf-8")
    for kind in (transformers.Qwen2ForCausalLM, transformers.Qwen2ForSequenceClassification):
        config = transformers.Qwen2Config(vocab_size=len(tokenizer), num_key_value_heads=2, num_labels=1, **SIZES)
        for part in (kind(config), tokenizer):
            part.save_pretrained(folder / f"tiny-{kind.__name__}-2.5")


def write_encoders(folder):
    import transformers

    transformers.set_seed(0)
    letters = [prefix + letter for prefix in ("", "##") for letter in string.ascii_lowercase + string.digits + ":."]
    unused = [f"[unused{number}]" for number in range(500)]  # A test takes the token 500 for a special one.
    tokenizer = transformers.BertTokenizer(numbered(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *unused]))
    kinds = {
        "sentence-transformers-testing/stsb-bert-tiny-safetensors": transformers.BertModel,
        "cross-encoder-testing/reranker-bert-tiny-gooaq-bce": transformers.BertForSequenceClassification,
        "sparse-encoder-testing/splade-bert-tiny-nq": transformers.BertForMaskedLM,
    }
    for name, kind in kinds.items():
        config = transformers.BertConfig(vocab_size=len(tokenizer), num_labels=1, **SIZES | {"hidden_size": 128})
        for part in (kind(config), tokenizer):
            part.save_pretrained(folder / name)


def write_dataset(folder, configurations, sizes):
    """Write a dataset, given a function that draws a row for each configuration, and the size of each split."""
    draw = random.Random(0)
    card = []
    for name, draw_row in configurations.items():
        (folder / name).mkdir(parents=True)
        for split, size in sizes.items():
            (folder / name / f"{split}.jsonl").write_text("\n".join(json.dumps(draw_row(draw)) for _ in range(size)))
        files = [{"split": split, "path": f"{name}/{split}.jsonl"} for split in sizes]
        card.append({"config_name": name, "data_files": files})
    (folder / "README.md").write_text(f"---\nconfigs: {json.dumps(card)}\n---\n")


def trl_configurations():
    forms = {"standard": standard_row, "conversational": conversational_row}
    return {f"{form}_{name}": partial(forms[form], TRL_COLUMNS[name]) for form in forms for name in TRL_COLUMNS}


def standard_row(columns, draw):
    return {column: draw.random() < 0.5 if column == "label" else f" {sentence(draw)}" for column in columns}


def conversational_row(columns, draw):
    question = {"role": "user", "content": sentence(draw)}
    row = {}
    for column, value in standard_row(columns, draw).items():
        answer = {"role": "assistant", "content": value}
        if column == "label":
            row[column] = value
        elif column == "prompt":
            row[column] = [question]
        elif column == "text":
            row["messages"] = [question, answer]
        else:
            row[column] = [answer] if "prompt" in columns else [question, answer]
    return row


def scored_pair(draw):
    return {"sentence1": sentence(draw), "sentence2": sentence(draw), "score": draw.choice([0.0, 0.5, 1.0])}


def sentence(draw):
    return " ".join(draw.choices(WORDS, k=draw.randint(1, 4)))


def numbered(tokens):
    return {token: index for index, token in enumerate(tokens)}
