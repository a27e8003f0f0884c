"""`python tiny_checkpoints.py FOLDER FAMILY…` saves tiny random models with transformers, as their makers do. Needs torch.

Each gets a small tokenizer of its maker's type, trained on the text of Python's own `difflib` and `textwrap`.
"""

from __future__ import annotations

import difflib
import inspect
import io
import json
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Any, NamedTuple

import sentencepiece
import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

TOKENS = 1024
FIRST_WORD = 300
"""Before it are the special tokens and the bytes."""
WINDOW = 64
"""Longer than the tests' texts, because the sliding windows of Ollama 0.24 have one token too many."""
CORPUS = [*(inspect.getsource(difflib) + inspect.getsource(textwrap)).splitlines(keepends=True), "12345 678 90\n" * 99]

_ENDINGS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_BEFORE, _UPPER, _LOWER = r"[^\r\n\p{L}\p{N}]?", r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
QWEN2 = rf"{_ENDINGS}|{_BEFORE}\p{{L}}+|\p{{N}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|{_SPACES}"
QWEN35 = rf"{_ENDINGS}|{_BEFORE}[\p{{L}}\p{{M}}]+|\p{{N}}| ?[^\s\p{{L}}\p{{M}}\p{{N}}]+[\r\n]*|{_SPACES}"
LLAMA3 = QWEN2.replace(r"|\p{N}|", r"|\p{N}{1,3}|")
TEKKEN = rf"{_BEFORE}{_UPPER}*{_LOWER}+|{_BEFORE}{_UPPER}+{_LOWER}*|\p{{N}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|{_SPACES}"
GPT4O = TEKKEN.replace(f"{_LOWER}+|", f"{_LOWER}+{_ENDINGS}?|").replace(r"*|\p{N}|", rf"*{_ENDINGS}?|\p{{N}}{{1,3}}|")
SENTENCEPIECE, MARKED_BPE = "sentencepiece", "BPE with a mark for spaces"


class Vocabulary(NamedTuple):
    kind: str
    """A pattern for byte-level BPE, or one of the two names."""
    special: str
    settings: dict[str, Any]


def _turns(turn: str, prompt: str, start: str = "") -> str:
    return f"{start}{{% for m in messages %}}{turn}{{% endfor %}}{{% if add_generation_prompt %}}{prompt}{{% endif %}}"


CHATML = _turns("<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n", "<|im_start|>assistant\n")
GEMMA_TURNS = _turns(
    "<start_of_turn>{{ 'model' if m.role == 'assistant' else 'user' }}\n{{ m.content }}<end_of_turn>\n",
    "<start_of_turn>model\n",
    "{{ bos_token }}",
)
_GEMMA_NAMES = {"bos_token": "<bos>", "eos_token": "<eos>", "unk_token": "<unk>", "pad_token": "<pad>"}
QWEN_WORDS = Vocabulary(
    QWEN2,
    "<|endoftext|> <|im_start|> <|im_end|> <think> </think> <tool_call> </tool_call>",
    {"bos_token": "<|endoftext|>", "eos_token": "<|im_end|>", "add_bos_token": False, "chat_template": CHATML},
)
LLAMA_WORDS = Vocabulary(
    LLAMA3,
    "<|begin_of_text|> <|start_header_id|> <|end_header_id|> <|eot_id|>",
    {"bos_token": "<|begin_of_text|>", "eos_token": "<|eot_id|>", "add_bos_token": True},
)
GEMMA_WORDS = Vocabulary(
    SENTENCEPIECE,
    "<pad> <eos> <bos> <unk> <start_of_turn> <end_of_turn>",
    _GEMMA_NAMES | {"add_bos_token": True, "chat_template": GEMMA_TURNS},
)
GEMMA4_WORDS = Vocabulary(
    MARKED_BPE, "<pad> <eos> <bos> <unk> <|turn> <turn|> <|channel> <channel|> <|think|>", _GEMMA_NAMES
)
MISTRAL_WORDS = Vocabulary(
    TEKKEN, "<unk> <s> </s> [INST] [/INST]", {"bos_token": "<s>", "eos_token": "</s>", "add_bos_token": True}
)
HARMONY_WORDS = Vocabulary(
    GPT4O,
    "<|startoftext|> <|endoftext|> <|return|> <|constrain|> <|channel|> <|start|> <|end|> <|message|> <|call|>",
    {"bos_token": "<|startoftext|>", "eos_token": "<|return|>"},
)


def save_tokenizer(words: Vocabulary, directory: Path) -> None:
    special = words.special.split()
    if words.kind == SENTENCEPIECE:
        trained = io.BytesIO()
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter(CORPUS), model_writer=trained, model_type="bpe", vocab_size=TOKENS, byte_fallback=True,
            add_dummy_prefix=False, remove_extra_whitespaces=False, normalization_rule_name="identity", minloglevel=2,
            pad_id=0, eos_id=1, bos_id=2, unk_id=3, bos_piece="<bos>", eos_piece="<eos>",
            user_defined_symbols=[*special[4:], "\n", "\n\n", "▁▁", "▁▁▁"],
        )  # fmt: skip
        (directory / "tokenizer.model").write_bytes(trained.getvalue())
        added = [{"id": index, "content": text, "special": True} for index, text in enumerate(special)]
        content = {"added_tokens": added}  # Ollama reads only the ids of named tokens there
    else:
        tokenizer, alphabet, first = Tokenizer(models.BPE()), pre_tokenizers.ByteLevel.alphabet(), special
        split = [pre_tokenizers.Split(Regex(words.kind), "isolated"), pre_tokenizers.ByteLevel(False, use_regex=False)]
        tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Sequence(split), decoders.ByteLevel()
        if words.kind == MARKED_BPE:
            alphabet, first = [], [*special, *(f"<0x{byte:02X}>" for byte in range(256))]
            tokenizer.normalizer = normalizers.Replace(" ", "▁")
            tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex("\n+|▁+[^▁\n]*"), "isolated")
        options = {"vocab_size": TOKENS, "special_tokens": first, "initial_alphabet": alphabet, "show_progress": False}
        tokenizer.train_from_iterator(CORPUS, trainers.BpeTrainer(**options))
        content = json.loads(tokenizer.to_str())
        content["added_tokens"] = content["added_tokens"][: len(special)]
        if words.kind == MARKED_BPE:
            content["pre_tokenizer"], content["model"]["byte_fallback"] = None, True
    (directory / "tokenizer.json").write_text(json.dumps(content), encoding="utf-8")
    (directory / "tokenizer_config.json").write_text(json.dumps(words.settings), encoding="utf-8")


def text(layers: int = 4, **own: Any) -> dict[str, Any]:
    sizes = {"vocab_size": TOKENS, "num_hidden_layers": layers, "hidden_size": 256, "intermediate_size": 256}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64}
    return (
        sizes | heads | {"max_position_embeddings": 4096, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 2} | own
    )


def rope(theta: float, **more: Any) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": "default", "rope_theta": theta} | more}


EYE = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
QWEN_EYE = {"hidden_size": 64, "intermediate_size": 64, "depth": 1, "num_heads": 2, "out_hidden_size": 256}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 256}
DELTA_NET = {
    "linear_key_head_dim": 64, "linear_value_head_dim": 64, "linear_num_key_heads": 2, "linear_num_value_heads": 4,
}  # fmt: skip
EQUAL_HEADS = {"linear_num_key_heads": 4}
"""Ollama 0.24 pairs the heads of an imported Qwen3-Next wrongly if there are fewer."""
HYBRID = text(**DELTA_NET, **rope(1e7, partial_rotary_factor=0.25, mrope_section=[3, 3, 2], mrope_interleaved=True))
SHARED_EXPERT = EXPERTS | {"shared_expert_intermediate_size": 256}
QWEN4 = HYBRID | SHARED_EXPERT | {
    "num_hidden_layers": 8, "output_gate_type": "sigmoid", "hc_lowrank": 32, "indexer_n_heads": 16, "indexer_head_dim": 32,
    "indexer_budget": 8, "ple_layer_ids": [2], "heads_per_ngram": 2, "ngram_vocab_size_base": 500, "split_ngram_parts": 4,
}  # fmt: skip
"""With few random indexer heads, blocks often tie at a score of 0, and each library selects other ones."""
GEMMA3 = text(7, sliding_window=WINDOW, query_pre_attn_scalar=64)
GEMMA4 = text(
    global_head_dim=128,
    sliding_window=WINDOW,
    layer_types=["sliding_attention", "full_attention"] * 2,
    hidden_size_per_layer_input=0,
    final_logit_softcapping=30.0,
)
GEMMA4_EYE = EYE | {"num_key_value_heads": 2, "head_dim": 32}
QWEN3_VL = text(head_dim=128, **rope(5e6, mrope_section=[24, 20, 20], mrope_interleaved=True))
YARN = {"rope_type": "yarn", "beta_fast": 32.0, "beta_slow": 1.0, "original_max_position_embeddings": 256}
MINISTRAL = text(**rope(1e6, **YARN, factor=16.0, mscale=1.0, mscale_all_dim=1.0, llama_4_scaling_beta=0.1))
DROPPED_SETTINGS = ("norm_topk_prob", "global_head_dim", "first_k_dense_replace", "hybrid_override_pattern")

FAMILIES: dict[str, tuple[str, Vocabulary, dict[str, Any]]] = {
    "llama": ("LlamaForCausalLM", LLAMA_WORDS, text(**rope(5e5))),
    "qwen2": ("Qwen2ForCausalLM", QWEN_WORDS, text(**rope(1e6))),
    "qwen35": (
        "Qwen3_5ForConditionalGeneration",
        QWEN_WORDS._replace(kind=QWEN35),
        {"text_config": HYBRID, "vision_config": QWEN_EYE},
    ),
    "qwen35moe": (
        "Qwen3_5MoeForConditionalGeneration",
        QWEN_WORDS._replace(kind=QWEN35),
        {"text_config": HYBRID | SHARED_EXPERT, "vision_config": QWEN_EYE},
    ),
    "qwen4_moe": (
        "Qwen4MoeForConditionalGeneration",
        QWEN_WORDS._replace(kind=QWEN35),
        {"text_config": QWEN4, "vision_config": QWEN_EYE},
    ),
    "qwen3next": ("Qwen3NextForCausalLM", QWEN_WORDS, text(**DELTA_NET | EQUAL_HEADS, **SHARED_EXPERT, **rope(1e7))),
    "qwen25vl": (
        "Qwen2_5_VLForConditionalGeneration",
        QWEN_WORDS,
        {
            "text_config": text(head_dim=128, num_attention_heads=2, **rope(1e6, mrope_section=[16, 24, 24])),
            "vision_config": QWEN_EYE | {"in_chans": 3},
        },
    ),
    "qwen3vl": (
        "Qwen3VLForConditionalGeneration",
        QWEN_WORDS,
        {"text_config": QWEN3_VL, "vision_config": QWEN_EYE | {"deepstack_visual_indexes": [0]}},
    ),
    "qwen3vlmoe": (
        "Qwen3VLMoeForConditionalGeneration",
        QWEN_WORDS,
        {"text_config": QWEN3_VL | EXPERTS | {"norm_topk_prob": True}, "vision_config": QWEN_EYE | {"deepstack_visual_indexes": [0]}},
    ),
    "gemma2": ("Gemma2ForCausalLM", GEMMA_WORDS, text(sliding_window=WINDOW, query_pre_attn_scalar=64)),
    "gemma3text": ("Gemma3ForCausalLM", GEMMA_WORDS, GEMMA3),
    "gemma3": (
        "Gemma3ForConditionalGeneration",
        GEMMA_WORDS,
        {"text_config": GEMMA3, "vision_config": EYE | {"image_size": 224, "patch_size": 14, "vision_use_head": False}},
    ),
    "gemma4text": ("Gemma4ForConditionalGeneration", GEMMA4_WORDS, {"text_config": GEMMA4}),
    "gemma4": ("Gemma4ForConditionalGeneration", GEMMA4_WORDS, {"text_config": GEMMA4, "vision_config": GEMMA4_EYE}),
    "gemma4moe": (
        "Gemma4ForConditionalGeneration",
        GEMMA4_WORDS,
        {
            "text_config": GEMMA4 | EXPERTS | {"enable_moe_block": True, "top_k_experts": 2},
            "vision_config": GEMMA4_EYE,
        },
    ),
    "gemma4small": (
        "Gemma4ForConditionalGeneration",
        GEMMA4_WORDS,
        {
            "text_config": GEMMA4
            | {"hidden_size_per_layer_input": 32, "vocab_size_per_layer_input": TOKENS, "num_kv_shared_layers": 2},
            "vision_config": GEMMA4_EYE,
        },
    ),
    "mistral3": (
        "Mistral3ForConditionalGeneration",
        MISTRAL_WORDS,
        {"text_config": MINISTRAL | {"model_type": "ministral3"}, "vision_config": EYE | {"image_size": 56}},
    ),
    "mistral_small": (
        "Mistral3ForConditionalGeneration",
        MISTRAL_WORDS,
        {"text_config": text(**rope(1e9, factor=1.0), sliding_window=None), "vision_config": EYE | {"image_size": 56}},
    ),
    "gptoss": (
        "GptOssForCausalLM",
        HARMONY_WORDS,
        text(num_local_experts=4, num_experts_per_tok=2, sliding_window=WINDOW, **rope(1.5e5, **YARN, factor=16.0)),
    ),
    "olmo3": ("Olmo3ForCausalLM", QWEN_WORDS._replace(kind=LLAMA3), text(8, sliding_window=WINDOW)),
    "lfm2": (
        "Lfm2ForCausalLM",
        QWEN_WORDS._replace(kind=LLAMA3),
        text(layer_types=["conv", "full_attention"] * 2, block_auto_adjust_ff_dim=False),
    ),
    "glm4moelite": (
        "Glm4MoeLiteForCausalLM",
        QWEN_WORDS._replace(kind=LLAMA3),
        text(num_key_value_heads=4, n_routed_experts=4, num_experts_per_tok=2, moe_intermediate_size=256)
        | {"q_lora_rank": 64, "kv_lora_rank": 64, "qk_nope_head_dim": 64, "qk_rope_head_dim": 64, "v_head_dim": 128}
        | {"first_k_dense_replace": 1},
    ),
    "nemotron": (
        "NemotronHForCausalLM",
        QWEN_WORDS,
        {key: value for key, value in text().items() if key != "num_hidden_layers"}
        | {"hybrid_override_pattern": "ME*E", "mamba_num_heads": 8, "mamba_head_dim": 64, "n_groups": 2}
        | {"n_routed_experts": 4, "moe_intermediate_size": 256, "moe_shared_expert_intermediate_size": 256},
    ),
}  # fmt: skip


def save(family: str, directory: Path) -> None:
    class_name, words, settings = FAMILIES[family]
    model_class = getattr(transformers, class_name)
    # Ollama may choose the other expert at a near tie, and recurrent layers carry that to later tokens. The tokenizer's text
    # differs between Pythons, so a new one may need another seed.
    torch.manual_seed(30 if family == "qwen35moe" else 0)
    model = model_class(model_class.config_class(**json.loads(json.dumps(settings))))
    for name, weight in model.named_parameters():  # the default ones are so small that no layer would change a token
        if "embed_tokens" in name:
            weight.normal_(std=0.05)
        elif name.endswith("model.norm.weight"):  # or a model with a tied embedding repeats its last token
            weight.normal_(std=3)
        elif weight.ndim > 1:
            weight.normal_(std=weight.shape[-1] ** -0.5)
        else:
            weight.add_(torch.randn_like(weight), alpha=0.2)
    model.get_output_embeddings().weight[:FIRST_WORD] *= 0.1  # Ollama reports no token that is a part of a character
    # With bfloat16, Ollama rounds activations so much that random layers choose other experts.
    model.to(torch.float16).save_pretrained(directory)
    save_tokenizer(words, directory)
    as_published(family, settings.get("text_config", settings), directory)


def as_published(family: str, given: dict[str, Any], directory: Path) -> None:
    """Add what the makers' files have, and Ollama reads: the settings of transformers 4, an MTP head, and MXFP4."""
    config, weights = json.loads((directory / "config.json").read_bytes()), load_file(directory / "model.safetensors")
    own = config.get("text_config", config)
    scaling = own.get("rope_parameters", {})
    own["rope_theta"] = scaling.get("full_attention", scaling).get("rope_theta")
    own["num_experts"] = own.get("num_experts") or own.get("num_local_experts")
    own |= {key: value for key, value in given.items() if key in DROPPED_SETTINGS}
    if family in ("gemma3", "qwen25vl"):
        config = own | config
    if "mrope_section" in scaling and not family.startswith(("qwen35", "qwen4")):
        own["rope_scaling"] = config["rope_scaling"] = {"type": "mrope", "mrope_section": scaling["mrope_section"]}
    if family.startswith("qwen") and "vision_config" in config:
        sizes = {
            "size": {"shortest_edge": 4096, "longest_edge": 65536},
            "image_mean": [0.5] * 3,
            "image_std": [0.5] * 3,
        }
        (directory / "preprocessor_config.json").write_text(json.dumps(sizes), encoding="utf-8")
    if family == "gemma3":
        weights = {name.replace("vision_tower.", "vision_tower.vision_model."): each for name, each in weights.items()}
    if family == "qwen3vlmoe":
        weights |= {name: each.mT.contiguous() for name, each in weights.items() if ".experts." in name}
    if family.startswith("qwen35"):
        weights["mtp.fc.weight"] = torch.zeros(256, 512, dtype=torch.float16)
    if family == "nemotron":
        config["num_hidden_layers"] = len(config["hybrid_override_pattern"])
    if family == "gptoss":
        config |= {"experts_per_token": 2, "initial_context_length": 256, "rope_scaling": scaling}
        for name in [name for name in weights if name.endswith("_proj")]:
            experts, columns, rows = weights.pop(name).shape
            weights[f"{name}_blocks"] = torch.randint(256, (experts, rows, columns // 32, 16), dtype=torch.uint8)
            weights[f"{name}_scales"] = torch.full((experts, rows, columns // 32), 121, dtype=torch.uint8)
    (directory / "config.json").write_text(json.dumps(config, indent=1), encoding="utf-8")
    save_file(weights, directory / "model.safetensors", {"format": "pt"})


if __name__ == "__main__":
    root = Path(sys.argv[1])
    root.mkdir(parents=True, exist_ok=True)
    torch.set_grad_enabled(False)
    transformers.logging.disable_progress_bar()
    for each in sys.argv[2:]:
        with tempfile.TemporaryDirectory(dir=root) as scratch:
            save(each, Path(scratch, each))
            Path(scratch, each).rename(root / each)
