"""The model card and context sizes of a GGUF embedding model or reranker. Needs no llama.cpp."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.models.formats.embedders import MAX_INPUT_TOKENS
from meshinfer.models.formats.gguf import GgufHeader
from meshinfer.models.formats.gguf_architectures import GGUF_ENCODERS, Pooling, gguf_pooling
from meshinfer.planning.model_card import EmbedderCard, EngineCard, ModelCard
from meshinfer.topology.engines import LLAMA_ENGINE

STEP_TOKENS = 256
"""Short inputs are batched into steps of up to this many tokens.

Larger steps waste work: an encoder computes attention between all tokens of a step, then masks most of it.
"""
_CHUNK_TOKENS = 512


def max_tokens(header: GgufHeader) -> int:
    """Return the maximum length of one input. Exceeding the position embeddings would abort llama.cpp."""
    positions = header.shapes.get("position_embd.weight", (MAX_INPUT_TOKENS,))[0]
    return min(header.get("context_length"), positions, MAX_INPUT_TOKENS)


def graph_tokens(header: GgufHeader) -> int:
    """Return the maximum number of tokens in one compute graph.

    Only a causal model that pools the last token can process an input in chunks. Other models need the whole input in
    one graph.
    """
    is_causal = header.architecture not in GGUF_ENCODERS and header.get("attention.causal") is not False
    if is_causal and gguf_pooling(header) in (Pooling.LAST, Pooling.RANK):
        return _CHUNK_TOKENS
    return max(STEP_TOKENS, max_tokens(header))


def as_embedder(card: ModelCard, header: GgufHeader) -> ModelCard:
    """Adapt `card` to an embedder: it has no cut points, and its KV cache counts as working memory.

    The card of a model that generates text is returned unchanged.
    """
    if (pooling := gguf_pooling(header)) is None:
        return card
    longest, tokens = max_tokens(header), graph_tokens(header)
    cached = 0 if header.architecture in GGUF_ENCODERS else max(STEP_TOKENS, longest)
    cache_bytes = 2 * cached * sum(layer.kv_elements_per_token for layer in card.layers)
    mask_bytes = 6 * tokens * max(tokens, cached)  # the attention mask is stored in both 32 and 16 bits
    step_bytes = 4 * tokens * (3 * card.intermediate_size + 12 * card.hidden_size)
    is_reranker = pooling is Pooling.RANK
    return replace(
        card,
        max_context_tokens=longest,
        layers=tuple(replace(each, kv_elements_per_token=0, kv_tokens_limit=0) for each in card.layers),
        cut_points=(),
        tied_embeddings=False,
        activation_elements_per_token=0,
        head_flops_per_token=0,
        can_speculate=False,
        engines=(EngineCard(LLAMA_ENGINE, (), "it is an embedder"),),
        embedder=EmbedderCard(
            "rerank" if is_reranker else "embed",
            1 if is_reranker else header.get("embedding_length_out") or card.hidden_size,
            # GGUF files do not say whether to normalise embeddings, so do it, as llama.cpp's server and Ollama do.
            is_normalised=not is_reranker,
            working_bytes=cache_bytes + mask_bytes + step_bytes,
        ),
    )
