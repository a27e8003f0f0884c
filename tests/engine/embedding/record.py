"""Records `references.json`: `python tests/engine/embedding/record.py`, with torch and sentence-transformers installed."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import references as kit  # the package `tests` needs pytest
import sentence_transformers
import torch
import transformers
from sentence_transformers import CrossEncoder, SentenceTransformer, models

TEXTS = [
    "The quick brown fox jumps over the lazy dog.",
    "A fast auburn fox leaps above a sleepy hound.",
    "How do I reset my router's password?",
    "Hold the reset button for ten seconds to restore the factory password.",
    "Berlin has about 3.7 million inhabitants.",
    "Berlin is known for its museums and its nightlife.",
    "def add(a, b):\n    return a + b\n",
    "SELECT name FROM users WHERE id = 42;",
    "Größere Städte wie München sind teuer.",
    "Où est la bibliothèque, s'il vous plaît ?",
    "東京は日本の首都です。",
    "Привет, как дела?",
    "I love it 😍🎉 !!!",
    "a",
    " ",
    "UPPER CASE AND MiXeD cAsE",
    "https://example.org/a/b?c=d&e=f#g",
    "3.14159 + 2,718 = ?\t(roughly)",
    "Photosynthesis turns light, water and carbon dioxide into sugar and oxygen. " * 6,
    " ".join(f"Chapter {number} tells how the ship reached harbour {number * 7}." for number in range(70)),
]
PAIRS = [
    *(("How many people live in Berlin?", text) for text in TEXTS[:10]),
    *(("reset router password", text) for text in (*TEXTS[2:5], *TEXTS[12:14], *TEXTS[16:])),
    ("what do plants need to grow", TEXTS[18]),
]

SIZES = {"vocab_size": kit.VOCABULARY, "num_hidden_layers": 2, "num_attention_heads": 2, "hidden_size": 32}
ENCODER = {**SIZES, "intermediate_size": 64, "max_position_embeddings": 48}
ROBERTA = {**ENCODER, "type_vocab_size": 1, "pad_token_id": 1, "layer_norm_eps": 1e-5}
DISTIL = {**SIZES, "hidden_dim": 64, "max_position_embeddings": 48}
MODERN = {**ENCODER, "num_hidden_layers": 4, "local_attention": 8, "reference_compile": False, "pad_token_id": 0}
DECODER = {**ENCODER, "num_key_value_heads": 1, "head_dim": 16, "pad_token_id": 0}
GEMMA = {**DECODER, "num_hidden_layers": 6, "sliding_window": 8, "query_pre_attn_scalar": 16}
ALL_POOLINGS = ("cls_token", "max_tokens", "mean_tokens", "mean_sqrt_len_tokens", "weightedmean_tokens", "lasttoken")
TINY: dict[str, tuple[str, dict[str, Any], tuple[str, ...], tuple[str, ...]]] = {
    "bert-bare": ("BertForMaskedLM", ENCODER, (), ()),
    "bert-every-pooling": ("BertModel", ENCODER, ALL_POOLINGS, ()),
    "bert-dense": ("BertModel", ENCODER, ("cls_token",), ("Tanh", "Normalize")),
    "bert-classifier": ("BertForSequenceClassification", ENCODER, (), ()),
    "xlm-roberta": ("XLMRobertaModel", ROBERTA, ("cls_token",), ("Normalize",)),
    "xlm-roberta-classifier": ("XLMRobertaForSequenceClassification", ROBERTA, (), ()),
    "distilbert": ("DistilBertModel", DISTIL, ("mean_tokens",), ()),
    "distilbert-classifier": ("DistilBertForSequenceClassification", DISTIL, (), ()),
    "mpnet": ("MPNetModel", ENCODER, ("mean_tokens",), ("Normalize",)),
    "modernbert": ("ModernBertModel", MODERN, ("mean_tokens",), ()),
    "modernbert-classifier": ("ModernBertForSequenceClassification", MODERN, (), ()),
    "modernbert-mean-classifier": (
        "ModernBertForSequenceClassification",
        {**MODERN, "classifier_pooling": "mean"},
        (),
        (),
    ),
    "qwen3": ("Qwen3Model", DECODER, ("lasttoken",), ("Normalize",)),
    "qwen3-reranker": ("Qwen3ForCausalLM", {**DECODER, "tie_word_embeddings": True}, (), ()),
    "qwen3-reranker-untied": ("Qwen3ForCausalLM", DECODER, (), ()),
    "qwen3-classifier": ("Qwen3ForSequenceClassification", DECODER, (), ()),
    "mistral": ("MistralModel", {**DECODER, "sliding_window": None}, ("lasttoken",), ("Normalize",)),
    "embedding-gemma": (
        "Gemma3TextModel",
        {**GEMMA, "use_bidirectional_attention": True},
        ("mean_tokens",),
        ("Identity", "Identity", "Normalize"),
    ),
}
"""The class in transformers, its config, the modes of pooling, and the activations of Dense layers or `Normalize`."""


def randomise(module: Any) -> dict[str, list[int]]:
    shapes = {}
    for name, tensor in module.named_parameters():
        shapes[name] = list(tensor.shape)
        tensor.copy_(torch.from_numpy(kit.random_tensor(name, shapes[name])))
    return shapes


def saved_config(module: Any) -> Any:
    with tempfile.TemporaryDirectory() as directory:
        module.save(directory)
        return json.loads(Path(directory, "config.json").read_bytes())


def record_tiny(architecture: str, settings: dict[str, Any], poolings: tuple[str, ...], after: tuple[str, ...]) -> Any:
    model_class = getattr(transformers, architecture)
    config = model_class.config_class(
        **settings, num_labels=1, architectures=[architecture], attn_implementation="eager"
    )
    model = model_class(config).eval()
    files = {"config.json": config.to_diff_dict(), "model.safetensors": randomise(model)}
    files["config.json"] |= {
        name: value for name, value in settings.items() if name == "sliding_window"
    }  # Gemma halves it
    flags = {f"pooling_mode_{flag}": flag in (poolings or ("mean_tokens",)) for flag in ALL_POOLINGS}
    steps = [models.Pooling(32, **flags)]
    for index, kind in enumerate(after):
        if kind == "Normalize":
            steps.append(models.Normalize())
        else:
            steps.append(models.Dense(32 - 8 * index, 24 - 8 * index, kind == "Tanh", getattr(torch.nn, kind)()))
    if poolings:
        listed = [{"path": "", "type": "sentence_transformers.models.Transformer"}]
        for number, step in enumerate(steps, 1):
            folder = f"{number}_{type(step).__name__}"
            listed.append({"path": folder, "type": f"sentence_transformers.models.{type(step).__name__}"})
            if not isinstance(step, models.Normalize):
                files[f"{folder}/config.json"] = saved_config(step)
            if isinstance(step, models.Dense):
                files[f"{folder}/model.safetensors"] = randomise(step)
        files["modules.json"] = listed

    def result(token_ids: list[int]) -> Any:
        inputs = {"input_ids": torch.tensor([token_ids]), "attention_mask": torch.ones(1, len(token_ids), dtype=int)}
        if getattr(config, "type_vocab_size", 0) > 1:
            inputs["token_type_ids"] = (torch.arange(len(token_ids)) >= kit.second_start(token_ids)).long()[None]
        if "Classification" in architecture:
            return model(**inputs).logits[0]
        if "CausalLM" in architecture:
            logits = model(**inputs).logits[0, -1]
            return (logits[kit.YES] - logits[kit.NO])[None]
        features = {"token_embeddings": model.base_model(**inputs)[0], "attention_mask": inputs["attention_mask"]}
        return torch.nn.Sequential(*steps)(features)["sentence_embedding"][0]

    return {"files": files, "results": kit.packed(torch.stack([result(each) for each in kit.TINY_INPUTS]))}


@torch.no_grad()
def main() -> None:
    logits = CrossEncoder(kit.RERANKER).predict(PAIRS, activation_fn=torch.nn.Identity())
    found = {
        "made_with": {each.__name__: each.__version__ for each in (sentence_transformers, transformers, torch)},
        "texts": TEXTS,
        "vectors": kit.packed(SentenceTransformer(kit.EMBEDDER).encode(TEXTS)),
        "pairs": PAIRS,
        "logits": [round(float(each), 5) for each in logits],
    }
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in found.items()]
    tiny = [f"{json.dumps(name)}: {json.dumps(record_tiny(*recipe))}" for name, recipe in TINY.items()]
    kit.FILE.write_bytes(("{\n" + ",\n".join([*lines, '"tiny": {\n' + ",\n".join(tiny)]) + "\n}}\n").encode())


if __name__ == "__main__":
    main()
