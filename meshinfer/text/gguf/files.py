"""Writes a GGUF model's tokenizer and config files.

They depend only on its header, not on whether llama.cpp is installed.

| file                   | content                                                                                     |
|------------------------|---------------------------------------------------------------------------------------------|
| tokenizer.gguf         | the vocabulary, for llama.cpp. An origin has only these files, not the model's own GGUF file |
| tokenizer.json         | the converted tokenizer; only the added tokens if there is no conversion for it             |
| tokenizer_config.json  | named tokens and chat templates                                                             |
| generation_config.json | the tokens that end a completion, suggested sampling                                        |
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.filenames import GGUF_VOCABULARY, TOKENIZER
from meshinfer.models.formats.gguf import CORRECTED, NEEDS_LLAMA, GgufHeader, GgufValueType, encode_header
from meshinfer.models.formats.gguf_architectures import assumed_pre_tokenizer
from meshinfer.system.files import sync
from meshinfer.text.gguf.templates import chat_templates
from meshinfer.text.gguf.tokenizer import CONTROL_TOKEN, USER_TOKEN, is_encoder, tokenizer_of
from meshinfer.text.parsing.harmony import MESSAGE_ENDS
from meshinfer.text.tokens.encoding import without_lone_surrogates

BEGINS_CHATS = "add_bos_token_to_chats"
"""The tokenizer_config.json key that makes chat prompts begin with BOS whenever plain prompts do.

Chat templates written for llama.cpp rely on the tokenizer to add that token.
"""

_ENDS_OF_TURN = frozenset((
    "<|eot_id|>", "<|im_end|>", "<|end|>", "<|return|>", "<|call|>", "<|eom_id|>", "<end_of_turn>", "<|end_of_text|>",
    "<|eot|>", "<|eom|>", "<EOT>", "_<EOT>", "< EOT >", "<|END_OF_TURN_TOKEN|>", "<end_of_utterance>",
    "<turn|>", "<|tool_response>",
))  # fmt: skip
"""Control tokens that also end a completion, because many GGUF files name only one EOS token."""

_ADDS_BOS = "tokenizer.ggml.add_bos_token"
_SAMPLING = {
    "temp": "temperature",
    "penalty_repeat": "repetition_penalty",
    **{name: name for name in ("top_p", "top_k", "min_p", "penalty_last_n", "xtc_probability", "xtc_threshold")},
}
_SENTENCEPIECE_IDS = {"unknown": 0, "bos": 1, "eos": 2}
"""SentencePiece's default ids of special tokens, for a file that does not specify them."""


def write_text_files(header: GgufHeader, directory: Path) -> tuple[str, ...]:
    """Write the files into `directory`, and return notes for the user. All are on disk (fsync) when this returns.

    Raises:
        CorruptModel: the vocabulary is malformed.
    """
    # llama.cpp refuses the vocabulary of a pre-tokenizer that it lacks, so tokenizer.json is used on every node.
    metadata, needs_conversion = header.metadata, bool(assumed_pre_tokenizer(header))
    tokens, kinds = _tokens(metadata)
    readable = {**metadata, "tokenizer.ggml.tokens": tokens}
    # For Gemma 4, llama.cpp adds BOS even if the file disables it, whereas Ollama honours the file. Match llama.cpp
    # unless the file is in Ollama's format.
    lacks_bos = metadata.get("tokenizer.ggml.model") == "gemma4" and metadata.get(_ADDS_BOS) is False
    if lacks_bos and not header.stored:
        readable[_ADDS_BOS], lacks_bos = True, False
    converted = _converted(readable)
    if needs_conversion and not converted:
        raise CorruptModel("the model's vocabulary and its merges do not match", do="take another file of this model")
    control = {
        text: index for index, (text, kind) in enumerate(zip(tokens, kinds, strict=False)) if kind == CONTROL_TOKEN
    }
    templates, notes = chat_templates(readable)
    # llama.cpp's tokenizer adds this stop token by itself.
    stops = {*_ENDS_OF_TURN, "<|endoftext|>"} if needs_conversion else _ENDS_OF_TURN
    named = {name: _token_id(readable, name) for name in ("bos", "eos", "unknown", "padding")}
    bos, eos, unknown, padding = (None if index is None else tokens[index] for index in named.values())
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": header.get("context_length"),
        "bos_token": bos,
        "eos_token": eos,
        "unk_token": unknown,
        "pad_token": padding,
        "clean_up_tokenization_spaces": False,
        "add_prefix_space": False,
        "additional_special_tokens": list(control),
        "chat_template": templates,
        NEEDS_LLAMA: not converted,
        BEGINS_CHATS: True,
    }
    # Set this key only where it is needed, so that the files of all other models stay byte-identical across releases.
    if header.stored or needs_conversion or not converted:
        settings[CORRECTED] = True
    files = {
        TOKENIZER: (converted or _added_tokens(tokens, kinds)).encode(),
        "tokenizer_config.json": json.dumps(settings, indent=2).encode(),
        "generation_config.json": json.dumps(_generation_config(readable, control, stops), indent=2).encode(),
    }
    if not converted or not (lacks_bos or is_encoder(metadata) or _aborts_llama(metadata)):
        files[GGUF_VOCABULARY] = _vocabulary_file(header)
    for name, content in files.items():
        (directory / name).write_bytes(content)
        sync(directory / name)
    return notes


def _tokens(metadata: Mapping[str, Any]) -> tuple[list[str], list[Any]]:
    """The texts of the tokens, with U+FFFD for bytes that are not UTF-8, and their types."""
    is_optional = metadata.get("tokenizer.ggml.model") in ("no_vocab", "none")
    tokens = metadata.get("tokenizer.ggml.tokens", [] if is_optional else None)
    kinds = metadata.get("tokenizer.ggml.token_type", [])
    if not isinstance(tokens, list) or not isinstance(kinds, list) or not all(isinstance(text, str) for text in tokens):
        raise CorruptModel("the metadata has no list of the tokenizer's tokens", expected="one entry for each")
    return [text if text.isprintable() else without_lone_surrogates(text) for text in tokens], kinds


def _converted(metadata: Mapping[str, Any]) -> str:
    """The content of tokenizer.json; empty if only llama.cpp can read the vocabulary."""
    try:
        return tokenizer_of(metadata).to_str()
    except Exception:  # noqa: BLE001 - tokenizers raises bare Exception, also for merges that llama.cpp just ignores
        return ""


def _added_tokens(tokens: Sequence[str], kinds: Sequence[Any]) -> str:
    added = [
        {"id": index, "content": text, "special": kind == CONTROL_TOKEN}
        for index, (text, kind) in enumerate(zip(tokens, kinds, strict=False))
        if kind in (CONTROL_TOKEN, USER_TOKEN)
    ]
    return json.dumps({"added_tokens": added})


def _token_id(metadata: Mapping[str, Any], name: str) -> int | None:
    default = _SENTENCEPIECE_IDS.get(name) if metadata.get("tokenizer.ggml.model") == "llama" else None
    index = metadata.get(f"tokenizer.ggml.{name}_token_id", default)
    return index if isinstance(index, int) and 0 <= index < len(metadata["tokenizer.ggml.tokens"]) else None


def _generation_config(
    metadata: Mapping[str, Any], control: Mapping[str, int], names: Collection[str]
) -> dict[str, Any]:
    bos, eos, *others = (_token_id(metadata, name) for name in ("bos", "eos", "eot", "eom"))
    listed = metadata.get("tokenizer.ggml.eos_token_ids")  # a key specific to Ollama
    others += [index for index in control.values() if isinstance(listed, list) and index in listed]
    others += [index for text, index in control.items() if text in names]
    if any(sign in metadata["tokenizer.ggml.tokens"] for sign in ("<|message|>", "<|flush|>")):
        # These models generate several messages in one completion, so the end of a message must not stop it.
        others = [index for index in others if index not in map(control.get, MESSAGE_ENDS)]
    ends = list(dict.fromkeys(index for index in (eos, *others) if index is not None))
    suggested = {name: metadata.get(f"general.sampling.{key}") for key, name in _SAMPLING.items()}
    # Round the values, because the file stores float32, in which 0.95 becomes 0.949999988.
    sampling: dict[str, Any] = {
        name: round(value, 6)
        for name, value in suggested.items()
        if isinstance(value, int | float) and math.isfinite(value)
    }
    if sampling.get("repetition_penalty", 1) != 1:
        sampling.setdefault("penalty_last_n", 64)  # llama.cpp's default
    if suppressed := metadata.get("tokenizer.ggml.suppress_tokens"):
        sampling["suppress_tokens"] = suppressed
    return {"bos_token_id": bos, "eos_token_id": ends if len(ends) > 1 else next(iter(ends), None), **sampling}


def _aborts_llama(metadata: Mapping[str, Any]) -> bool:
    """Whether this vocabulary would make llama.cpp abort, although our conversion accepts it.

    That happens if a token occurs twice, or if a SentencePiece vocabulary has no byte fallback tokens.
    """
    tokens = [text for text in metadata["tokenizer.ggml.tokens"] if text]
    return len(set(tokens)) < len(tokens) or (metadata["tokenizer.ggml.model"] == "llama" and "<0xF0>" not in tokens)


def _vocabulary_file(header: GgufHeader) -> bytes:
    """Encode the vocabulary as a GGUF file without tensors.

    The file has a dummy architecture, because llama.cpp requires one. It keeps the model's name, by which llama.cpp
    recognises some tokenizers.
    """
    entries = {
        key: (value, header.value_types[key])
        for key, value in header.metadata.items()
        if key.startswith("tokenizer.ggml.") or key == "general.name"
        if GgufValueType.ARRAY not in header.value_types[key][1:]  # llama.cpp reads no nested arrays
    }
    return encode_header({"general.architecture": ("llama", (GgufValueType.STRING,)), **entries})[0]
