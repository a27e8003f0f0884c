"""Which GGUF files the pinned llama.cpp can serve, judged by their headers.

`gguf_architectures.json` lists every text architecture of that llama.cpp version. tests/engine/llama/architectures.py
writes the file.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from enum import IntEnum
from pathlib import Path
from typing import Literal

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.embedders import task_by_name
from meshinfer.models.formats.gguf import GGML_TYPES, GgufHeader, gguf_parts, read_model_header

Verdict = Literal["splits", "whole", "differs", "untested", "fails"]
"""The result of testing an architecture on llama.cpp with a tiny model.

| splits   | the logits are equal at every legal cut |
| whole    | it runs, and has no legal cut           |
| differs  | it runs, but some cut changes logits    |
| untested | there is no tiny model                  |
| fails    | llama.cpp cannot run it                 |
"""
VERDICTS_FILE = Path(__file__).with_suffix(".json")
VERDICTS: Mapping[str, Verdict] = json.loads(VERDICTS_FILE.read_bytes())
LLAMA_ARCHITECTURES = frozenset(name for name, verdict in VERDICTS.items() if verdict != "fails")
"""The architectures of text generators that llama.cpp runs."""

GGUF_ENCODERS = frozenset({
    "bert", "eurobert", "gemma-embedding", "gemma-embedding2", "jina-bert-v2", "jina-bert-v3", "modern-bert", "neo-bert",
    "nomic-bert", "nomic-bert-moe",
})  # fmt: skip
"""The architectures of embedders without a KV cache."""
GGUF_EMBEDDERS = GGUF_ENCODERS | {"llama-embed"}

PRE_TOKENIZER = "tokenizer.ggml.pre"

_CLASSIFIER = "a classifier"
NOT_TEXT = {
    name: kind
    for kind, names in {
        _CLASSIFIER: "clef vllm-decision2",
        "a text encoder": "t5encoder",
        "an encoder-decoder model": "t5",
        "a diffusion language model": "dream llada llada-moe rnd1",
        "a speech model": "kokoro moshi pockettts qwen3tts tiny-voca wavtokenizer-dec whisper zonos3",
        "the image or audio projector (mmproj) of a model": "clip",
        "the draft head of another model": "dflash dspark eagle3 gemma4-assistant",
        "an image or video model": "aura cosmos flux hidream hyvid ltxv lumina2 qwen_image sd1 sd3 sdxl wan",
    }.items()
    for name in names.split()
}
"""Describes each architecture that neither generates text nor embeds, for error messages."""
_DRAFTER = re.compile(r"dflash|dspark|eagle|medusa|draft|assistant|(?<![a-z])mtp(?![a-z])")
"""Matches the architectures that forks and later versions of llama.cpp give to draft heads."""
_TABLE, _SEPARATE_TABLE = "per_layer_token_embd.weight", "the n-gram table of a model"
_FILE_TYPES = {"adapter": "a LoRA adapter", "imatrix": "an importance matrix", "mmproj": NOT_TEXT["clip"]}


class Pooling(IntEnum):
    """llama.cpp's `pooling_type`."""

    MEAN = 1
    CLS = 2
    LAST = 3
    RANK = 4


def gguf_pooling(header: GgufHeader) -> Pooling | None:
    """The pooling mode of an embedding model or reranker; None for a model that generates text."""
    is_embedder = header.architecture in GGUF_EMBEDDERS
    if is_embedder and not {"cls.weight", "cls.output.weight"}.isdisjoint(header.shapes):
        return Pooling.RANK
    if (named := header.get("pooling_type")) in tuple(Pooling):
        return Pooling(named)
    if task_by_name(header.architecture, str(header.metadata.get("general.name"))) == "embed":
        return Pooling.LAST  # Early conversions of Qwen3-Embedding lack `pooling_type`.
    return Pooling.MEAN if is_embedder else None


def assumed_pre_tokenizer(header: GgufHeader) -> str:
    """The name under which llama.cpp loads the weights if it lacks the file's pre-tokenizer; otherwise empty.

    llama.cpp must not tokenize for such a model: Qwen 4 has whole words that Qwen3.5's merges never produce.
    """
    is_bpe = header.metadata.get("tokenizer.ggml.model") == "gpt2"
    return "qwen35" if is_bpe and header.metadata.get(PRE_TOKENIZER) == "qwen4" else ""


def with_known_pre_tokenizer(header: GgufHeader) -> GgufHeader:
    """Return `header` with its pre-tokenizer replaced by `assumed_pre_tokenizer`, if there is one."""
    assumed = assumed_pre_tokenizer(header)
    return replace(header, metadata={**header.metadata, PRE_TOKENIZER: assumed}) if assumed else header


def llama_refusal(header: GgufHeader) -> str:
    """Why llama.cpp cannot serve this model, as the predicate of a sentence about it ("is …"); empty if it can."""
    name = header.architecture
    if kind := _other_kind(header):
        return f"is {kind}, and meshinfer serves only language models, embedding models and rerankers"
    if gguf_pooling(header) is Pooling.RANK and (problem := _head_problem(header)):
        return f"is {problem}, so it gives no relevance scores"
    if not name:
        return "names no architecture, so it is not a language model that meshinfer can serve"
    if name not in VERDICTS and name not in GGUF_EMBEDDERS:
        return f"has the architecture {name[:64]!r}, which needs a newer llama.cpp than meshinfer has"
    if VERDICTS.get(name) == "fails":
        return f"has the architecture {name!r}, which this version of llama.cpp cannot run"
    if name == "gpt-oss" and header.stored and "blk.0.ffn_gate_up_exps.weight" in header.shapes:
        return "has its experts in Ollama's first layout, which only Ollama reads"
    if _lacks_table(header):
        return "lacks its n-gram table, and this version of llama.cpp cannot read one from a separate file"
    for tensor, number in header.tensor_types.items():
        if number not in GGML_TYPES:
            return f"has a quantisation that llama.cpp does not know (type {number} in {tensor[:64]})"
    return ""


def llama_remedy(header: GgufHeader) -> str:
    """Advice for the user whose model llama.cpp cannot serve. `llama_refusal` gives the reason."""
    if _other_kind(header) or not header.architecture:
        return "choose another model"
    if header.architecture not in LLAMA_ARCHITECTURES | GGUF_EMBEDDERS:
        return "update meshinfer, or try the model's MLX form"
    if _lacks_table(header):
        return "choose a quantisation or repository whose files contain the table"
    if not GGML_TYPES.keys() >= set(header.tensor_types.values()):
        return "choose another quantisation, or update meshinfer"
    return "choose another model"


def is_companion(header: GgufHeader) -> bool:
    """Whether the header belongs to an auxiliary file, such as a projector, a draft head or an n-gram table."""
    return _other_kind(header) in (*_FILE_TYPES.values(), NOT_TEXT["dflash"], _SEPARATE_TABLE)


def is_companion_file(file: Path) -> bool:
    """Whether a local GGUF file is auxiliary, such as a projector or a draft head. False if it cannot be read."""
    try:
        return is_companion(read_model_header(gguf_parts(file), vocabulary=False))
    except CorruptModel, OSError:
        return False


def _lacks_table(header: GgufHeader) -> bool:
    return bool(header.get("ple.layers")) and _TABLE not in header.shapes


def _other_kind(header: GgufHeader) -> str:
    """Describe a file that is neither a text generator nor an embedder. Returns "" for those two kinds."""
    if kind := _FILE_TYPES.get(str(header.metadata.get("general.type"))) or NOT_TEXT.get(header.architecture):
        return kind
    if header.architecture not in VERDICTS and (_DRAFTER.search(header.architecture) or header.get("target_layers")):
        return NOT_TEXT["dflash"]
    if _TABLE in header.shapes and "token_embd.weight" not in header.shapes:
        return _SEPARATE_TABLE
    if header.get("decision.block_count") and (header.get("attention.causal") is False or gguf_pooling(header)):
        return _CLASSIFIER
    if gguf_pooling(header):
        return ""
    if header.get("attention.causal") is False:
        return "a text encoder"
    has_first_layer = any(name.startswith("blk.0.") for name in header.shapes)
    if not has_first_layer and any(".nextn." in name for name in header.shapes):
        return NOT_TEXT["dflash"]
    return ""


def _head_problem(header: GgufHeader) -> str:
    head = header.shapes.get("cls.output.weight") or header.shapes.get("cls.weight")
    if not head:
        return "a reranker without its classification head"
    if header.architecture == "bert" and "cls.weight" not in header.shapes:
        return "a BERT reranker whose pooler was dropped by the conversion to GGUF"
    labels = head[0] if len(head) > 1 else 1
    return _CLASSIFIER if labels != (2 if header.architecture.startswith("qwen3") else 1) else ""
