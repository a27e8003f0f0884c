"""Which GGUF files the pinned llama.cpp can serve, judged by their headers.

`gguf_architectures.json` has every text architecture that it knows. tests/engine/llama/architectures.py writes the file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

from meshinfer.models.formats.gguf import GGML_TYPES, GgufHeader

Verdict = Literal["splits", "whole", "differs", "untested", "fails"]
"""What a test with tiny models has shown.

| splits   | the logits are equal at every legal cut |
| whole    | it runs, and has no legal cut           |
| differs  | it runs, but not rightly at some cut    |
| untested | there is no tiny model                  |
| fails    | llama.cpp cannot run it                 |
"""
VERDICTS_FILE = Path(__file__).with_suffix(".json")
VERDICTS: Mapping[str, Verdict] = json.loads(VERDICTS_FILE.read_bytes())
LLAMA_ARCHITECTURES = frozenset(name for name, verdict in VERDICTS.items() if verdict != "fails")
"""The architectures of text generators that llama.cpp runs."""

_EMBEDDER, _CLASSIFIER = "an embedding model", "a classifier"
NOT_TEXT = {
    name: kind
    for kind, names in {
        _EMBEDDER: "bert eurobert gemma-embedding gemma-embedding2 jina-bert-v2 jina-bert-v3 llama-embed modern-bert "
        "neo-bert nomic-bert nomic-bert-moe",
        _CLASSIFIER: "clef vllm-decision2",
        "a text encoder": "t5encoder",
        "an encoder-decoder model": "t5",
        "a diffusion language model": "dream llada llada-moe rnd1",
        "a speech model": "kokoro moshi pockettts qwen3tts tiny-voca wavtokenizer-dec whisper zonos3",
        "the image or audio projector (mmproj) of a model": "clip",
        "the draft head of another model": "dflash eagle3 gemma4-assistant",
        "an image or video model": "aura cosmos flux hidream hyvid ltxv lumina2 qwen_image sd1 sd3 sdxl wan",
    }.items()
    for name in names.split()
}
"""What the models of other architectures are."""
_POOLING = {1: _EMBEDDER, 2: _EMBEDDER, 3: _EMBEDDER, 4: "a reranker"}
_FILE_TYPES = {"adapter": "a LoRA adapter", "imatrix": "an importance matrix", "mmproj": NOT_TEXT["clip"]}


def llama_refusal(header: GgufHeader) -> str:
    """Why llama.cpp cannot serve this model, as the predicate of a sentence about it ("is …"); empty if it can."""
    name = header.architecture
    if kind := _other_kind(header):
        return f"is {kind}, and meshinfer serves only autoregressive language models"
    if not name:
        return "names no architecture, so it is not a language model that meshinfer can serve"
    if name not in VERDICTS:
        return f"has the architecture {name[:64]!r}, which this version of meshinfer does not know"
    if name not in LLAMA_ARCHITECTURES:
        return f"has the architecture {name!r}, which this version of llama.cpp cannot run"
    for tensor, number in header.tensor_types.items():
        if number not in GGML_TYPES:
            return f"has a quantisation that llama.cpp does not know (type {number} in {tensor[:64]})"
    return ""


def _other_kind(header: GgufHeader) -> str:
    """What the file is if it generates no text. Embedders and rerankers may have the architecture of a generator."""
    if kind := _FILE_TYPES.get(str(header.metadata.get("general.type"))) or NOT_TEXT.get(header.architecture):
        return kind
    if isinstance(pooling := header.get("pooling_type"), int) and pooling in _POOLING:
        return _POOLING[pooling]
    if header.get("attention.causal") is False:
        return _CLASSIFIER if header.get("decision.block_count") else "a text encoder"
    has_first_layer = any(name.startswith("blk.0.") for name in header.shapes)
    if not has_first_layer and any(".nextn." in name for name in header.shapes):
        return NOT_TEXT["dflash"]
    return ""
