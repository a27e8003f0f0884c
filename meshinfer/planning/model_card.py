"""Sizes and costs of a model, read from its file headers and config.

Each layer has its real size, not an average, because embeddings, LM head, MoE and hybrid layers differ. Float and
packed (quantised) weights are counted separately. A CPU without the CPU kernels converts float weights to float32, so
each takes four bytes whatever its size in the file. Packed weights stay quantised.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import astuple, dataclass, replace
from typing import Annotated, Literal

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import BadInput
from meshinfer.base.wire_ids import WireModelId
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.kv_format import KvFormat, stored_bytes_per_element
from meshinfer.topology.speed import BLOCK_KINDS

Count = Annotated[int, between(0, 2**53)]
MAX_MTP_SPANS = 1024
TYPICAL_IMAGE_SIZE = 1280, 800
"""Width and height of a typical screenshot, used to estimate a vision encoder's time and token count."""
RECORDED_TOKENS = 32
"""The most tokens in a speculative step, and on a recurrent model in all that await their rollback."""
MTP_SESSIONS = 4
"""How many sessions an MTP head drafts for at once. With more, a GPU's step has no spare arithmetic for draft tokens."""
MTP_SHARED_WINDOW_TOKENS = 512
"""The context of an MTP head for each session but the first."""
MTP_WINDOW_TOKENS = 2048
"""Maximum context of an MTP head. When this window slides, at least half of its tokens are retained.

A larger window would raise the acceptance rate for text that refers far back, but cost more memory and prefill time.
"""


@dataclass(frozen=True, slots=True)
class TensorBytes:
    """Size of a group of tensors, split by how the engine holds them in memory."""

    packed_bytes: Count = 0
    """Quantised weights and integer tensors, which take the same bytes in the file and in memory."""
    float_elements: Count = 0
    float_bytes: Count = 0
    """Size of the float elements in the file."""
    converted_bytes: Count = 0
    """Bytes that converting GGUF blocks adds to the packed weights, on an engine without the CPU kernels."""
    narrowed_bytes: Count = 0
    """Bytes that a GPU saves by holding a GGUF file's float32 scales and tensors in 16 bits.

    Model cards stored by earlier releases have 0 here, so they overestimate a GPU's memory need.
    """

    def resident(self, arithmetic: bool | Arithmetic) -> int:
        """Size of the tensors in memory. `arithmetic` says whether the engine converts weights to float32."""
        # Call the enum's constructor only for a bool, because this method is on the planner's hot path.
        if not isinstance(arithmetic, Arithmetic):
            arithmetic = Arithmetic(arithmetic)
        packed = self.packed_bytes + (0 if arithmetic.has_kernels else self.converted_bytes)
        packed -= self.narrowed_bytes if arithmetic is Arithmetic.AS_STORED else 0
        return packed + (4 * self.float_elements if arithmetic.converts_weights else self.float_bytes)


@dataclass(frozen=True, slots=True)
class LayerCard:
    """The sizes and costs of one layer: its weights, its cache per session, and its FLOPs."""

    weights: TensorBytes
    kv_elements_per_token: Count
    """Cache elements added by each token; 0 for pure state-space layers."""
    kv_tokens_limit: Count = 0
    """Sliding window: the cache stops growing at this many tokens. 0: no limit."""
    state_elements: Count = 0
    """Cache elements per session that do not depend on its length (convolution and state-space state)."""
    flops_per_token: Count = 0
    """Two FLOPs per weight that a token uses, plus the FLOPs of a state-space scan. 0 if unknown."""
    attention_flops_per_pair: Count = 0
    """Attention FLOPs for each pair of a query token and a context token: 2 × query heads × (key width + value width)."""
    experts: Annotated[int, between(0, 65_536)] = 0
    """Number of experts of a mixture-of-experts layer. 0: the layer has none."""
    experts_per_token: Annotated[int, between(0, 65_536)] = 0
    expert: TensorBytes = TensorBytes()
    """Size of one expert. `weights` includes all of them."""
    recurrence: Annotated[str, sized(0, 32)] = ""
    """The layer's kind of recurrence: one of `topology.speed.RECURRENCES`, or `none` if the layer only reads its state.

    Empty for a layer without a state, and in cards of earlier releases.
    """
    shared_kv_elements_per_token: Count = 0
    """KV elements per token that this layer reads from the cache of an earlier layer.

    If it is set, `kv_tokens_limit` is the earlier layer's sliding window.
    """
    convolution_channels: Count = 0
    """Input channels of the layer's short convolutions. 0 if there are none, or if unknown."""
    state_heads: Count = 0
    """Number of heads in a recurrent state that has one matrix per head."""
    mapped_bytes: Count = 0
    """Size of the n-gram tables that stay on the disk. They are fetched with the layer, but are not in `weights`."""


@dataclass(frozen=True, slots=True)
class MtpCard:
    """A multi-token prediction head, which proposes draft tokens on the last stage. It also needs the embedding there."""

    weights: TensorBytes
    kv_elements_per_token: Count
    spans: Annotated[tuple[tuple[Annotated[str, sized(1, 200)], Count, Count], ...], sized(0, MAX_MTP_SPANS)] = ()
    """The (file, start, end) byte ranges of the head's tensors.

    They are listed here because the index of file pieces marks them as unused, and stored indexes must keep their checksums.
    """
    separate_for: Annotated[tuple[Annotated[str, sized(1, 64)], ...], sized(0, 16)] = ()
    """For a head published as a separate repository, the model types that can use it as their draft model."""
    streams: Count = 1
    """Number of residual streams per token that the head reads."""


@dataclass(frozen=True, slots=True)
class VisionCard:
    """A vision encoder with its projector. It runs on the node of the first stage, whose input it computes."""

    engine: Annotated[str, sized(1, 32)]
    """The engine that runs the encoder. All stages must use it too, so that they agree on positions and masks."""
    weights: TensorBytes
    working_bytes: Count
    """Peak memory for the largest image, without the weights: libraries, pixels, temporary arrays and features."""
    image_flops: Count
    """FLOPs to encode an image of `TYPICAL_IMAGE_SIZE`."""
    image_tokens: Count
    """Number of prompt tokens for an image of `TYPICAL_IMAGE_SIZE`."""
    spans: Annotated[tuple[tuple[Annotated[str, sized(1, 200)], Count, Count], ...], sized(0, MAX_MTP_SPANS)] = ()
    """The (file, start, end) byte ranges of the encoder's tensors. Only the first stage fetches them."""
    extra: Annotated[str, sized(0, 32)] = ""
    """The optional package that a node must install to run the vision encoder. Empty if there is none."""
    first_layers: Count = 1
    """Number of leading layers that receive image features, and so must be on the first stage.

    Qwen3-VL's DeepStack has several.
    """
    longest_run: Count = 0
    """Maximum number of image tokens with bidirectional attention. Every stage must process them in a single step."""


@dataclass(frozen=True, slots=True)
class EmbedderCard:
    """A model that turns a whole input into one vector, and generates no text. It has no KV cache and no cut points."""

    task: Literal["embed", "rerank"]
    dimensions: Annotated[int, between(1, 65_536)]
    """Length of the output vector; 1 for a reranker."""
    is_normalised: bool = False
    """Whether the model's files specify unit-length output vectors."""
    working_bytes: Count = 0
    """Peak memory of a step, without the weights."""


@dataclass(frozen=True, slots=True)
class EngineCard:
    """One engine's support for a model: where it can split the model, and which caches it allocates."""

    engine: Annotated[str, sized(1, 32)]
    cut_points: Annotated[tuple[Count, ...], sized(0, 1024)] = ()
    """Layers before which this engine can split the model; ascending."""
    why_whole: Annotated[str, sized(0, 300)] = ""
    """Why the engine cannot split the model, as a clause that can follow "because". Empty if it can."""
    cache_per_sequence: bool = False
    """Whether the engine allocates a full-size KV pool for each sequence, as llama.cpp does for DeepSeek-V4."""
    placeholders: Annotated[tuple[Annotated[tuple[Count, ...], sized(0, 1024)], ...], sized(0, 1024)] = ()
    """Layers for which a stage may have to allocate caches although other stages run them.

    Entry i lists these layers for a stage that starts at layer i (see `engine.llama.loading.slices`). The tuple is
    empty if no stage needs such caches.
    """
    mtp: MtpCard | None = None
    """The MTP head of a GGUF file, as this engine holds it. MLX's is `ModelCard.mtp`."""


@dataclass(frozen=True, slots=True)
class ModelCard:
    """Everything that the planner needs to know about a model."""

    model_id: WireModelId
    digest: Annotated[str, sized(1, 128)]
    """Digest of the config and every tensor's bytes. Only nodes with equal digests serve a model together."""
    model_type: Annotated[str, sized(1, 64)]
    hidden_size: Count
    vocab_size: Count
    max_context_tokens: Count
    layers: Annotated[tuple[LayerCard, ...], sized(1, 1024)]
    cut_points: Annotated[tuple[Count, ...], sized(0, 1024)]
    """Layers before which the model can be split, found by tracing its forward pass; ascending, in (0, layer_count)."""
    embedding: TensorBytes
    """The token embedding, which the first stage holds in addition to its layers."""
    head: TensorBytes
    """What the last stage holds in addition to its layers: final norm, and the LM head unless it is tied."""
    tied_embeddings: bool
    """Whether the LM head shares the embedding's weights, so that the last stage needs a copy of the embedding."""
    activation_elements_per_token: Count
    """Elements sent from one stage to the next per token: hidden_size × number of tensors."""
    float_bytes_per_element: Annotated[int, between(1, 8)]
    """Size of activations and cache elements on a GPU: the file's float type, or 16 bits for a GGUF file."""
    intermediate_size: Count = 0
    """Inner width of the widest MLP for one token (MoE: sum over the experts that a token uses). 0: not known."""
    attention_heads: Count = 0
    """Query heads. 0: not known."""
    every_stage: TensorBytes = TensorBytes()
    """What every stage holds in addition to its layers: embeddings fed into each layer (gemma3n). Usually empty."""

    weight_kind: Annotated[str, sized(0, 32)] = ""
    """Format of most of the layers' bytes: `float32`, `bfloat16`, `q4g64` (4 bits in groups of 64), `mxfp4`, …"""
    head_kind: Annotated[str, sized(0, 32)] = ""
    """Format of the LM head, which many conversions quantise with more bits than the layers."""
    head_flops_per_token: Count = 0
    """Two FLOPs per weight of the LM head. 0: not known."""
    embedding_row: TensorBytes = TensorBytes()
    """The row of the embedding that the first stage reads for one token."""
    prefill_elements_per_token: Count = 0
    """Peak activation elements per token during prefill with the CPU kernels, excluding KV caches. 0 if unknown."""
    tensor_degrees: Annotated[tuple[Annotated[int, between(2, 64)], ...], sized(0, 63)] = ()
    """The tensor parallel degrees that divide the model's heads and widths, ascending.

    Empty if its layers cannot be sharded.
    """
    row_divided_bytes: Count = 0
    """File size of the row-sharded tensors of all layers. Each rank of a tensor group fetches only its part of them."""
    draft: ModelCard | None = None
    """The draft model to load with this model (`with_draft`). Always None in model cards on disk."""
    revision: Count = 0
    """The format version of this model card: the value of `CARD_REVISION` when it was created."""
    extra: Annotated[str, sized(0, 32)] = ""
    """The optional package that a node must install to run the model (`NodeCard.extras`). Empty if there is none."""
    has_own_caches: bool = False
    """Whether the model's code has its own cache classes, which do not support KV formats."""
    kv_format: KvFormat = "f32"
    """The KV cache format that memory calculations assume (`with_kv_format`). Stored cards always have the default."""
    can_speculate: bool = True
    """Whether the model's caches can drop rejected draft tokens."""
    mtp: MtpCard | None = None
    """The MTP head for MLX: either from the model's own files, or a separate head added by `with_draft`."""
    engines: Annotated[tuple[EngineCard, ...], sized(0, 8)] = ()
    """The engines that can run the model.

    The model card's other fields refer to the first engine. If empty, only MLX runs the model.
    """
    mixes_engines: bool = False
    """Whether one pipeline may mix engines. The model may then be split only where both engines can split it."""
    vision: VisionCard | None = None
    """The model's vision encoder. None if the model does not accept images."""
    embedder: EmbedderCard | None = None
    """Set for an embedding model or reranker, whose `max_context_tokens` is the limit for one input.

    None for a language model.
    """
    file_type: Annotated[int, between(-1, 2**16)] = -1
    """`general.file_type` of a GGUF file: its mix of formats, such as Q4_K_M. -1: not known."""
    has_resident_experts: bool = False
    """Whether MLX must keep all experts in memory.

    MLX cannot read single experts from disk if they are converted at load time, as from FP8, or have an adapter.
    """

    @property
    def engine_names(self) -> tuple[str, ...]:
        return tuple(each.engine for each in self.engines) or (DEFAULT_ENGINE,)

    def on_engine(self, engine: str) -> EngineCard | None:
        """The model's `EngineCard` for `engine`, or None if that engine cannot run the model."""
        listed = self.engines or (EngineCard(DEFAULT_ENGINE, self.cut_points),)
        return next((each for each in listed if each.engine == engine), None)

    @property
    def any_head(self) -> MtpCard | None:
        """The model's MTP head, whichever engine runs it."""
        return self.mtp or next((each.mtp for each in self.engines if each.mtp), None)

    @property
    def is_separate_head(self) -> bool:
        """Whether the card describes a standalone MTP head instead of a whole model."""
        return self.draft is None and self.mtp is not None and bool(self.mtp.separate_for)

    def step_tokens(self, prefill_chunk_tokens: int) -> int:
        """Maximum tokens of one session in a step: a prefill chunk or, if longer, an image that cannot be split."""
        return max(prefill_chunk_tokens, self.vision.longest_run if self.vision else 0)

    def runs_with(self, extras: Collection[str]) -> bool:
        """Whether a node with these optional packages installed can run the model."""
        return not self.extra or self.extra in extras

    @property
    def layer_count(self) -> int:
        return len(self.layers)

    @property
    def needs_snapshots(self) -> bool:
        """Whether the model has caches that cannot be truncated: recurrent states or sliding windows."""
        return any(layer.kv_tokens_limit or layer.state_elements for layer in self.layers)

    def weight_bytes(self, start: int, end: int, arithmetic: bool | Arithmetic) -> int:
        """Weights in memory of a seat with layers `[start, end)`, including embedding and LM head if it has them."""
        total = sum(layer.weights.resident(arithmetic) for layer in self.layers[start:end])
        total += self.every_stage.resident(arithmetic)
        first, last = start == 0, end == self.layer_count
        if first or (last and self.tied_embeddings):
            total += self.embedding.resident(arithmetic)
        return total + (self.head.resident(arithmetic) if last else 0)

    @property
    def least_weight_bytes(self) -> int:
        """Lower bound on the size of all weights in memory, over all kinds of engine and device."""
        kinds = Arithmetic.AS_STORED, Arithmetic.FLOAT32_OVER_STORED
        return min(self.weight_bytes(0, self.layer_count, each) for each in kinds)

    def element_bytes(self, arithmetic: bool | Arithmetic) -> int:
        """Bytes per activation element. Keys and values have this size before conversion to the KV cache's format."""
        if arithmetic != Arithmetic.AS_STORED:
            return 4
        # GGUF block formats use 16-bit activations on a GPU, although older stored model cards say 32 bits.
        return 2 if self.weight_kind in BLOCK_KINDS else self.float_bytes_per_element

    def kv_element_bytes(self, arithmetic: bool | Arithmetic) -> float:
        """Bytes per element of the KV cache in its storage format."""
        return stored_bytes_per_element(self.kv_format, self.element_bytes(arithmetic))

    def kv_bytes(self, elements: int, arithmetic: bool | Arithmetic) -> int:
        """Bytes that `elements` values occupy in a KV cache."""
        return math.ceil(elements * self.kv_element_bytes(arithmetic))

    def cache_bytes(
        self, start: int, end: int, context_tokens: int, sessions: int, arithmetic: bool | Arithmetic
    ) -> int:
        """Size of the KV caches and recurrent states of layers `[start, end)` for `sessions` full contexts."""
        tokens = -(-context_tokens // CACHE_BLOCK_TOKENS) * CACHE_BLOCK_TOKENS
        size = 0
        for layer in self.layers[start:end]:
            grown = min(tokens, layer.kv_tokens_limit) if layer.kv_tokens_limit else tokens
            size += self.kv_bytes(layer.kv_elements_per_token, arithmetic) * grown
        return (size + self.state_bytes(start, end)) * sessions

    def state_bytes(self, start: int, end: int) -> int:
        """Size of the recurrent states of one session in layers `[start, end)`."""
        return STATE_ELEMENT_BYTES * sum(layer.state_elements for layer in self.layers[start:end])


CARD_REVISION = 3
"""Version of the model card's contents.

Raise it when stored cards lack new data, and specify in `migrations.model_cards` which cards to rebuild.
"""
STATE_ELEMENT_BYTES = 4
"""Bytes per element of a recurrent state. Linear attention and Mamba use float32 on every device.

This overestimates convolution states on a GPU, which need only half as much.
"""
CACHE_BLOCK_TOKENS = 256
"""mlx-lm's KV cache grows in blocks of this size (`KVCache.step`), so contexts are rounded up to it."""


def with_kv_format(card: ModelCard, kv_format: KvFormat) -> ModelCard:
    """Return `card` and its draft model with the KV format that a runner uses if `kv_format` is requested."""
    draft = card.draft and with_kv_format(card.draft, kv_format)
    # Check the model type too, because model cards stored by earlier releases lack `has_own_caches`.
    if card.has_own_caches or card.model_type == "deepseek_v41":
        kv_format = "f32"
    return (
        card if (kv_format, draft) == (card.kv_format, card.draft) else replace(card, kv_format=kv_format, draft=draft)
    )


def with_vision(card: ModelCard, *, wanted: bool) -> ModelCard:
    """Return `card` with or without its vision encoder.

    With the encoder, cut points are removed so that all layers that receive image features stay on the first stage.
    """
    if card.vision is None:
        return card
    if not wanted:
        return replace(card, vision=None)
    if (least := card.vision.first_layers) <= 1:
        return card
    engines = (replace(each, cut_points=tuple(at for at in each.cut_points if at >= least)) for each in card.engines)
    return replace(card, cut_points=tuple(at for at in card.cut_points if at >= least), engines=tuple(engines))


def draft_of(card: ModelCard) -> str:
    """The id of the draft model with which `card` is to be placed; empty if there is none."""
    return card.draft.model_id if card.draft else ""


def without_mtp(card: ModelCard) -> ModelCard:
    """Return `card` with its MTP heads removed, for all engines."""
    if card.any_head is None:
        return card
    engines = tuple(replace(each, mtp=None) for each in card.engines)
    return replace(card, mtp=None, engines=engines)


def can_drop_drafts(card: ModelCard) -> bool:
    """Whether the model's caches can drop rejected draft tokens.

    Some mlx-vlm models support this rollback although their stored model cards have `can_speculate` unset.
    """
    has_gained = card.model_type in ("deepseek_v4", "glm5_next") or card.model_type.startswith("qwen4")
    return card.can_speculate or (has_gained and card.extra == "vlm" and card.embedder is None)


def reads_experts_from_disk(card: ModelCard) -> bool:
    """Whether MLX can keep only some experts of each layer in memory, and read the others from the model's files."""
    has_experts = any(layer.experts > layer.experts_per_token > 0 for layer in card.layers)
    return (
        has_experts and not card.has_resident_experts and card.embedder is None and DEFAULT_ENGINE in card.engine_names
    )


def with_draft(card: ModelCard, draft: ModelCard) -> ModelCard:
    """Return `card` with a draft model attached, which then counts towards the first stage's memory.

    Whether both have the same vocabulary is not checked here: that needs their tokenizers.

    Raises:
        BadInput: `draft` cannot be this model's draft model.
    """
    if draft.digest == card.digest:
        raise BadInput(f"{draft.model_id} as its own draft model", expected="a smaller model with the same vocabulary")
    # Drop the model's own MTP head, because a session can have only one source of draft tokens.
    card = without_mtp(card)
    if (head := draft.mtp) and head.separate_for:
        if card.model_type not in head.separate_for or draft.hidden_size != card.hidden_size:
            raise BadInput(
                f"{draft.model_id} is the MTP head of another model than {card.model_id}",
                expected="a head that was trained with that model",
            )
        return replace(card, draft=draft, mtp=draft.mtp)
    for each in (card, draft):
        if not can_drop_drafts(each):
            raise BadInput(
                f"{draft.model_id} cannot be the draft model of {card.model_id}: "
                f"the KV cache of {each.model_id} cannot drop rejected draft tokens",
                do="load the model without a draft model",
            )
    return replace(card, draft=draft)


def with_scaled_weights(card: ModelCard, factor: float) -> ModelCard:
    """An estimate for another quantisation of the model, whose weights have `factor` times the size."""

    def scaled(it: TensorBytes) -> TensorBytes:
        return TensorBytes(*(int(factor * size) for size in astuple(it)))

    layers = (replace(each, weights=scaled(each.weights), expert=scaled(each.expert)) for each in card.layers)
    return replace(card, layers=tuple(layers), embedding=scaled(card.embedding), head=scaled(card.head))
