"""Tiny Hugging Face models with data for them, for which `wavelet train` writes further JSON keys."""

import json

import transformers as hf
from PIL import Image

LABELS = "good", "bad"
NUM_SAMPLES = 40


def text_classifier(folder):
    """Save a model and its data in ``folder``, and return the arguments that name them."""
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "very", *LABELS]
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    hf.BertModel(hf.BertConfig(vocab_size=len(words), **sizes)).save_pretrained(folder / "model")
    (folder / "model/vocab.txt").write_text("\n".join(words))
    rows = [f"{'very ' * number}{label},{label}" for number in range(NUM_SAMPLES) for label in LABELS]
    (folder / "data.csv").write_text("\n".join(["text,label", *rows]))
    return [f"{folder}/model", "--data", f"{folder}/data.csv"]


def image_classifier(folder):
    """Save a model and its data in ``folder``, and return the arguments that name them."""
    config = hf.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], layer_type="basic")
    hf.ResNetForImageClassification(config).save_pretrained(folder / "model")
    processor = {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 16}, "crop_pct": 1.0}
    (folder / "model/preprocessor_config.json").write_text(json.dumps(processor))
    for index, label in enumerate(LABELS):
        (folder / "data" / label).mkdir(parents=True)
        for number in range(NUM_SAMPLES):
            Image.new("RGB", (16, 16), (number, 255 * index, 0)).save(folder / "data" / label / f"{number}.png")
    return [f"{folder}/model", "--data", f"{folder}/data"]
