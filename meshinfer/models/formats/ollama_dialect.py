"""Translates the header of a GGUF file that Ollama's converter wrote into llama.cpp's dialect. Pure.

Ollama names some architectures, keys and tensors differently, and omits values that its own engine assumed. It also
keeps the encoders for images and audio in the model's file; we hide them. No weight changes, so the file is used as it
is.

Headers written by llama.cpp's converter pass through unchanged. `tests/e2e/model_files/test_made_by_ollama.py` compares
most families with the real Ollama.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping
from typing import Any

_EMBEDDED = ("v.", "mm.", "a.", "s.", "mtp.", "vision_tower.", "model.vision_tower.")
"""Name prefixes of the tensors to hide from llama.cpp: image and audio encoders, projectors and the MTP head.

The MTP head is unusable because its norm weights lack the offset that llama.cpp expects.
"""
_ENCODER_KEYS = ("vision.", "audio.", "mm.")
_TOKENIZER = "tokenizer.ggml."
_EMBEDDING = "token_embd.weight"
_BYTE_TOKEN, _BYTE_TYPE = re.compile(r"<0x[0-9A-F]{2}>"), 6
_GEMMA3_1B_LAYERS, _STRETCHED_GEMMA3_LAYERS = 26, (34, 48, 62)
_OLLAMAS_GEMMA3_KEYS = (
    "rope.global.freq_base", "rope.local.freq_base", "vision.block_count", f"{_TOKENIZER}add_padding_token",
    f"{_TOKENIZER}add_unknown_token",
)  # fmt: skip
_LLAMA3_BOS = 128000


class Translation:
    """A mutable copy of a model's metadata and tensor shapes, which the translation rules edit.

    Methods take keys without the architecture prefix, and tokenizer keys in full.
    """

    def __init__(self, metadata: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> None:
        self.metadata, self.shapes = dict(metadata), dict(shapes)
        self.stored_names = {name: name for name in shapes}
        """Maps each language-model tensor's translated name to its name in the file."""

    @property
    def architecture(self) -> str:
        return str(self.metadata.get("general.architecture"))

    def _full(self, key: str) -> str:
        return key if key.startswith(_TOKENIZER) else f"{self.architecture}.{key}"

    def get(self, key: str, default: Any = None) -> Any:
        return self.metadata.get(self._full(key), default)

    def put(self, key: str, value: Any) -> None:
        self.metadata[self._full(key)] = value

    def assume(self, key: str, value: Any) -> None:
        """Set a metadata key unless it is already present."""
        self.metadata.setdefault(self._full(key), value)

    def drop(self, key: str) -> Any:
        return self.metadata.pop(self._full(key), None)

    def move(self, key: str, to: str) -> None:
        if (value := self.drop(key)) is not None:
            self.assume(to, value)

    def become(self, architecture: str) -> None:
        old = f"{self.architecture}."
        self.metadata = {
            f"{architecture}.{key[len(old) :]}" if key.startswith(old) else key: value
            for key, value in self.metadata.items()
        } | {"general.architecture": architecture}

    def rename(self, pattern: str, replacement: str) -> None:
        self.shapes = {re.sub(pattern, replacement, name): shape for name, shape in self.shapes.items()}
        self.stored_names = {re.sub(pattern, replacement, name): each for name, each in self.stored_names.items()}

    def shape_of(self, ending: str) -> tuple[int, ...]:
        """The shape of the first tensor whose name has this ending; empty if there is none."""
        return next((shape for name, shape in self.shapes.items() if name.endswith(ending)), ())

    def hide_embedded(self) -> None:
        shown = {name: stored for name, stored in self.stored_names.items() if not name.startswith(_EMBEDDED)}
        if len(shown) < len(self.shapes):
            self.stored_names, self.shapes = shown, {name: self.shapes[name] for name in shown}
            prefixes = tuple(map(self._full, _ENCODER_KEYS))
            self.metadata = {key: value for key, value in self.metadata.items() if not key.startswith(prefixes)}

    def assume_pre_tokenizer(self, name: str) -> None:
        """Set the BPE pre-tokenizer to `name` if the file has none or `default`.

        Ollama's converter writes `default` for patterns that it does not know, and its engine picks one by
        architecture.
        """
        if self.get(f"{_TOKENIZER}model") == "gpt2" and self.get(f"{_TOKENIZER}pre", "") in ("", "default"):
            self.put(f"{_TOKENIZER}pre", name)


def translation(metadata: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> Translation | None:
    """Translate a header to llama.cpp's dialect. Returns None if nothing changes, or if the header is too damaged."""
    model = Translation(metadata, shapes)
    if (rule := _RULES.get(model.architecture)) is None:
        return None
    try:
        rule(model)
    except TypeError, ValueError, IndexError:  # the header's validation reports the fault later
        return None
    model.hide_embedded()
    _drop_unset(model)
    is_same = model.shapes == shapes and model.metadata.keys() == metadata.keys()
    return None if is_same and all(model.metadata[key] is value for key, value in metadata.items()) else model


def _drop_unset(model: Translation) -> None:
    """Remove the zeros and empty strings that Ollama writes for absent settings. llama.cpp would abort on an unknown
    RoPE scaling type.
    """
    if model.get("rope.scaling.type") in ("", "default"):
        for key in ("type", "factor", "yarn_beta_fast", "yarn_beta_slow"):
            model.drop(f"rope.scaling.{key}")
    if model.get("feed_forward_length") == 0:
        model.drop("feed_forward_length")


# --- Gemma ----------------------------------------------------------------------------------------


def _gemma(model: Translation) -> None:
    """Turn off the leading space that llama.cpp's tokenizer adds by default, which no Gemma model uses."""
    if model.get(f"{_TOKENIZER}model") == "llama":
        model.assume(f"{_TOKENIZER}add_space_prefix", False)


def _cut_vocabulary(model: Translation) -> None:
    """Drop the tokens for images, which have no embedding."""
    rows = model.shapes.get(_EMBEDDING, (None,))[0]
    for key in ("tokens", "scores", "token_type"):
        if rows and len(values := model.get(_TOKENIZER + key, ())) > rows:
            model.put(_TOKENIZER + key, values[:rows])


def _mark_byte_tokens(model: Translation) -> None:
    if (kinds := model.get(f"{_TOKENIZER}token_type")) and (tokens := model.get(f"{_TOKENIZER}tokens")):
        marked = (_BYTE_TYPE if _BYTE_TOKEN.fullmatch(text) else kind for text, kind in zip(tokens, kinds, strict=True))
        model.put(f"{_TOKENIZER}token_type", list(marked))


def _gemma3(model: Translation) -> None:
    _gemma(model)
    is_ollamas = any(model.get(key) is not None for key in _OLLAMAS_GEMMA3_KEYS) or "dense.0.weight" in model.shapes
    if not is_ollamas and model.get("attention.layer_norm_rms_epsilon"):
        return
    _cut_vocabulary(model)
    model.move("rope.global.freq_base", "rope.freq_base")
    model.move("rope.local.freq_base", "rope.freq_base_swa")
    model.assume("rope.freq_base", 1e6)
    model.assume("attention.layer_norm_rms_epsilon", 1e-6)
    if "dense.0.weight" in model.shapes:
        _embedding_gemma(model)
    elif model.get("attention.sliding_window", 0) < model.get("context_length", 0):
        # Ollama's Gemma 3 files have a wrong logit soft cap and RoPE scaling, so correct both. The sliding-window
        # condition excludes other vendors' models of this architecture, which have no such window.
        if model.get("block_count") == _GEMMA3_1B_LAYERS:
            model.drop("final_logit_softcapping")
        if model.get("block_count") in _STRETCHED_GEMMA3_LAYERS and model.get("rope.scaling.type") is None:
            model.put("rope.scaling.type", "linear")
            model.put("rope.scaling.factor", 8.0)


def _embedding_gemma(model: Translation) -> None:
    model.become("gemma-embedding")
    model.drop("attention.causal")
    model.drop("attention.sliding_window_pattern")
    model.assume("rope.freq_base_swa", 1e4)
    model.rename(r"^norm\.", "output_norm.")
    for stored, name in (("dense.0", "dense_2"), ("dense.1", "dense_3")):
        outputs, inputs = model.shape_of(f"{stored}.weight")
        model.rename(f"^{re.escape(stored)}", name)
        model.put(f"{name}_feat_in", inputs)
        model.put(f"{name}_feat_out", outputs)


def _gemma3n(model: Translation) -> None:
    _gemma(model)
    embedding, per_layer = model.shapes.get(_EMBEDDING, ()), model.shape_of("per_layer_token_embd.weight")
    if per_layer and embedding[0] > per_layer[0]:
        model.shapes[_EMBEDDING] = (per_layer[0], *embedding[1:])
        model.put(f"{_TOKENIZER}model", "llama")
        _gemma(model)
        _cut_vocabulary(model)
        _mark_byte_tokens(model)


def _gemma4(model: Translation) -> None:
    """Translate Gemma 4, whose BPE tokenizer Ollama labels as sentencepiece, with token ids as scores."""
    if model.get(f"{_TOKENIZER}model") == "llama" and model.get(f"{_TOKENIZER}pre") == "gemma4":
        model.put(f"{_TOKENIZER}model", "gemma4")
        _mark_byte_tokens(model)
    _gemma(model)
    model.rename(r"ffn_gate_inp\.per_expert_scale$", "ffn_down_exps.scale")


# --- Qwen -----------------------------------------------------------------------------------------


def _four_sections(model: Translation, default: list[int] | None = None) -> None:
    """Pad the three M-RoPE sections with the empty fourth one that llama.cpp expects."""
    sections = model.get("rope.dimension_sections") or model.get("rope.mrope_section") or default
    if sections and len(sections) == 3:
        model.put("rope.dimension_sections", [*sections, 0])


def _qwen_hybrid(model: Translation) -> None:
    """Translate Qwen3.5 and Qwen3-Next. Their value heads are already in llama.cpp's order, so no weights change."""
    # Ollama imports Qwen3-Next under another architecture's name, so recognise it by its tensors.
    if model.shape_of(".ssm_ba.weight") and model.architecture != "qwen3next":
        model.become("qwen3next")
        model.put(f"{_TOKENIZER}pre", "qwen2")
    heads = model.get("attention.head_count_kv")
    if isinstance(heads, list) and 0 in heads:
        model.put("attention.head_count_kv", max(heads))
        model.assume("full_attention_interval", heads.index(max(heads)) + 1)
    _four_sections(model)
    model.rename(r"\.ssm_dt$", ".ssm_dt.bias")
    model.assume_pre_tokenizer("qwen2" if model.architecture == "qwen3next" else "qwen35")


def _qwen3(model: Translation) -> None:
    if experts := model.shape_of(".ffn_gate_exps.weight"):
        model.assume("expert_feed_forward_length", experts[1])
    model.assume_pre_tokenizer("qwen2")


def _qwen3_vl(model: Translation) -> None:
    _qwen3(model)
    _four_sections(model, [24, 20, 20])


def _qwen25_vl(model: Translation) -> None:
    model.become("qwen2vl")
    _four_sections(model, [16, 24, 24])
    model.assume_pre_tokenizer("qwen2")


# --- others ---------------------------------------------------------------------------------------


def _gpt_oss(model: Translation) -> None:
    model.become("gpt-oss")
    model.assume("expert_feed_forward_length", model.shape_of(".ffn_down_exps.weight")[-1])
    model.assume("rope.scaling.type", "yarn")
    model.put(f"{_TOKENIZER}pre", "gpt-4o")
    model.rename(r"\.attn_out\.", ".attn_output.")
    model.rename(r"\.attn_sinks$", ".attn_sinks.weight")
    model.rename(r"\.ffn_norm\.", ".post_attention_norm.")


def _mistral3(model: Translation) -> None:
    model.move("rope.scaling.beta_fast", "rope.scaling.yarn_beta_fast")
    model.move("rope.scaling.beta_slow", "rope.scaling.yarn_beta_slow")
    model.move("rope.scaling.mscale_all_dim", "rope.scaling.yarn_log_multiplier")
    if model.get("rope.scaling.original_context_length"):
        model.move("rope.scaling_beta", "attention.temperature_scale")
    model.assume_pre_tokenizer("tekken")


def _llama(model: Translation) -> None:
    if model.get(f"{_TOKENIZER}bos_token_id") == _LLAMA3_BOS:
        model.assume_pre_tokenizer("llama-bpe")


def _glm_flash(model: Translation) -> None:
    """Translate GLM Flash's header. Ollama swaps the metadata keys for the head size and the latent KV size."""
    model.become("deepseek2")
    rank = model.get("attention.kv_lora_rank")
    model.put("attention.key_length_mla", int(model.get("attention.key_length")))
    model.put("attention.value_length_mla", int(model.get("attention.value_length")))
    model.put("attention.key_length", rank + model.get("rope.dimension_count"))
    model.put("attention.value_length", rank)
    model.put("attention.head_count_kv", 1)
    model.assume("expert_group_count", 1)
    model.assume("expert_group_used_count", 1)
    model.put(f"{_TOKENIZER}pre", "glm4")


def _olmo3(model: Translation) -> None:
    model.become("olmo2")
    model.assume_pre_tokenizer("dbrx")


def _lfm2(model: Translation) -> None:
    if "token_embd_norm.weight" not in model.shapes:
        model.rename(r"^output_norm\.", "token_embd_norm.")
        model.put("feed_forward_length", model.shapes.get("blk.0.ffn_gate.weight", ())[0])
    model.assume_pre_tokenizer("lfm2")


def _nemotron(model: Translation) -> None:
    if model.architecture == "nemotron_h_omni":
        model.become("nemotron_h_moe" if model.get("expert_count") else "nemotron_h")
    if latent := model.shape_of(".ffn_latent_in.weight"):
        model.assume("moe_latent_size", latent[0])
        model.rename(r"\.ffn_latent_in\.", ".ffn_latent_down.")
        model.rename(r"\.ffn_latent_out\.", ".ffn_latent_up.")


def _laguna(model: Translation) -> None:
    model.move("rope.swa.dimension_count", "rope.dimension_count_swa")
    model.move("rope.swa.freq_base", "rope.freq_base_swa")
    model.rename(r"\.attn_g\.", ".attn_gate.")


def _bert(model: Translation) -> None:
    """Decode a Unigram tokenizer's character map if it is stored as Base64, one character per array entry."""
    table = model.get(f"{_TOKENIZER}precompiled_charsmap")
    if table and isinstance(table[0], str):
        model.put(f"{_TOKENIZER}precompiled_charsmap", base64.b64decode("".join(table)))


_RULES: dict[str, Callable[[Translation], None]] = {
    "bert": _bert,
    "gemma": _gemma,
    "gemma2": _gemma,
    "gemma3": _gemma3,
    "gemma3n": _gemma3n,
    "gemma4": _gemma4,
    "glm4moelite": _glm_flash,
    "gptoss": _gpt_oss,
    "laguna": _laguna,
    "lfm2": _lfm2,
    "llama": _llama,
    "llama4": lambda model: model.assume_pre_tokenizer("llama4"),
    "mistral3": _mistral3,
    "nemotron_h": _nemotron,
    "nemotron_h_moe": _nemotron,
    "nemotron_h_omni": _nemotron,
    "olmo3": _olmo3,
    "qwen25vl": _qwen25_vl,
    "qwen3": _qwen3,
    "qwen35": _qwen_hybrid,
    "qwen35moe": _qwen_hybrid,
    "qwen3moe": _qwen3,
    "qwen3next": _qwen_hybrid,
    "qwen3vl": _qwen3_vl,
    "qwen3vlmoe": _qwen3_vl,
}
"""The translation rule for each architecture name that a file may have."""
