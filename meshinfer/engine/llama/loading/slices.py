"""Presents a range of layers as a smaller GGUF model, since llama.cpp cannot load a range. Needs no llama.cpp.

    | lead-in | the stage's own layers | trailer |       numbered from 0

Such a model is called a *slice*. Most slices have only the stage's own layers. Lead-in and trailer layers are
*placeholders*, which have no weights and are not computed. They provide graph nodes for values that pass between stages
in addition to the hidden states (`engine.llama.loading.cuts`). A *shadow* is a placeholder with the few weights needed
to recompute an earlier layer's KV cache.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from math import sqrt
from typing import Any, NamedTuple

from meshinfer.base.errors import BadInput
from meshinfer.engine.llama.loading import cuts
from meshinfer.engine.llama.loading.cuts import (
    EMBEDDING,
    HEAD,
    LAYER_TENSOR,
    NGRAM_LAYERS,
    NGRAM_TABLE,
    CarriedStream,
    layer_count,
    legal_cuts,
    tensor_use,
    vocabulary_size,
)
from meshinfer.models.formats.gguf import GgufHeader, GgufTensor, GgufValueType
from meshinfer.models.formats.gguf_mtp import head_tensors
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST
from meshinfer.topology.engines import LLAMA_ENGINE, profile_of

ENTRY, EXIT = "entry", "exit"
"""Special node names for the input of the slice's first layer and the output of its last layer."""

SHORT_ROPE, _LONG_ROPE = "rope_factors_short.weight", "rope_factors_long.weight"
"""LongRoPE's factor tensors (Phi-3, Phi-4-mini, MiniCPM). llama.cpp chooses between them by the size of the KV pool, so
a growing pool would invalidate the cached keys and change a running response.

A slice therefore has the long factors under both names. mlx-lm also uses only the long factors.
"""

_STUB_VOCABULARY = 32
"""Vocabulary size of a slice that needs neither token ids nor logits.

It is small because llama.cpp reserves logits for each row that passes the last layer.
"""
_STUB_TABLE_ROWS = 2
_VOCABULARY_SIZED = (EMBEDDING, HEAD, "output.bias")
_LEADING_COUNTS = ("leading_dense_block_count", "hash_layer_count")
_NOT_BY_LAYER = re.compile(r"^general\.|dimension_sections|\.ple\.|\.engram\.|source_layers")
"""Metadata arrays that are not per-layer, even if their length happens to equal the layer count."""
_BY_NGRAM_LAYER = ("ple.layer_multipliers", "ple.head_offsets", "ple.head_vocab_sizes")
_READING_TOKEN_IDS = frozenset({"deepseek4", "deepseek41", "qwen4exp"})
"""Architectures in which some layers choose experts or n-gram embeddings by token id."""
_ROPE_FACTORS_WITHOUT_WINDOW = frozenset({"gemma4", "lfm3"})
_LARGE_GEMMAS = {("gemma2", 46), ("gemma3", 62)}
"""Gemma's 27B models, which llama.cpp recognises by their layer count and whose queries it scales differently."""
_DEEPSEEK2 = frozenset({"deepseek2", "mistral4"})
_LITE_LAYER_COUNTS = (26, 27, 48)
"""Layer counts from which llama.cpp may infer a Lite variant of DeepSeek V2 or V3, with uncompressed queries."""
_SOFTMAX, _SIGMOID = 1, 2
_FLAGS = (GgufValueType.ARRAY, GgufValueType.BOOL)


class TensorContent(Enum):
    """Where the data of a tensor in a slice comes from."""

    STORED = auto()
    MAPPED = auto()
    """The tensor is memory-mapped from the model's file, and stays on disk."""
    ZEROS = auto()
    """A small zero-filled stub. Values computed from it are not used."""
    ABSENT = auto()
    """A stub of any size, which takes no memory."""


class LayerRole(Enum):
    OWN = auto()
    LEAD_IN = auto()
    SHADOW = auto()
    TRAILER = auto()


class Layer(NamedTuple):
    """One layer of a slice: either the stage's own layer or a placeholder."""

    original: int
    """The layer's index in the whole model. For a placeholder, the index of the layer whose shape it copies."""
    role: LayerRole


@dataclass(frozen=True, slots=True)
class Slice:
    """Layers `[start, end)` of a model, described as a standalone model."""

    start: int
    end: int
    layers: tuple[Layer, ...]
    metadata: Mapping[str, tuple[Any, tuple[GgufValueType, ...]]]
    """The slice's GGUF metadata: each key maps to (value, types), with types as in `GgufHeader.value_types`."""
    tensors: tuple[tuple[GgufTensor, TensorContent], ...]
    """The tensors, with their names in the slice and their offsets in the stored files."""
    inputs: Mapping[CarriedStream, str]
    """The graph node of each stream from the previous stage. The name is empty for a stream that is only passed on."""
    outputs: Mapping[CarriedStream, str]
    """The graph node of each stream for the next stage. A stream that is also an input is copied through."""
    has_vocabulary: bool
    """Whether llama.cpp gets the real token ids. Otherwise its vocabulary is a stub."""
    further_layers: int
    """Number of layers after the stage's own, in llama.cpp's count.

    These are trailing placeholders, MTP layers and the repeated passes of looped layers.
    """
    embedding: GgufTensor | None = None
    """The real token embedding table, if this is a first stage whose slice has only a stub vocabulary."""
    rescaled: tuple[float, float] | None = None
    """A scale factor that llama.cpp derives from the layer count, as (value in the slice, correct value)."""
    has_mtp: bool = False
    """Whether the MTP head is loaded, as an extra layer after the slice's layers."""

    @property
    def is_first(self) -> bool:
        return not self.inputs

    @property
    def is_last(self) -> bool:
        return not self.outputs

    @property
    def lead_in(self) -> int:
        """The number of placeholder layers before the stage's own layers."""
        return self.layers.index(Layer(self.start, LayerRole.OWN))

    @property
    def has_trailer(self) -> bool:
        return self.layers[-1].role is LayerRole.TRAILER

    @property
    def sources(self) -> tuple[GgufTensor, ...]:
        """The tensors that must be stored on this node."""
        read = tuple(
            tensor for tensor, content in self.tensors if content in (TensorContent.STORED, TensorContent.MAPPED)
        )
        return (*read, self.embedding) if self.embedding else read

    def with_mapped(self, pattern: str) -> Slice:
        """Return a copy in which the n-gram tables and the tensors that match `pattern` are mapped from disk."""
        on_disk = re.compile("|".join(filter(None, (pattern, f"^{re.escape(NGRAM_TABLE)}$"))))
        tensors = tuple(
            (
                tensor,
                TensorContent.MAPPED if content is TensorContent.STORED and on_disk.search(tensor.name) else content,
            )
            for tensor, content in self.tensors
        )
        return replace(self, tensors=tensors)


def slice_of(header: GgufHeader, start: int, end: int, mtp: bool = False) -> Slice:
    """Describe layers `[start, end)` as a standalone model. With `mtp`, the last stage includes any MTP head.

    Raises:
        BadInput: the model cannot be cut there.
    """
    count = layer_count(header)
    is_first, is_last = start == 0, end == count
    if start >= end or not ({start, end} == {0, count} or {start, end} <= {0, *legal_cuts(header), count}):
        raise BadInput(f"layers {start} to {end - 1} of this {header.architecture} model cannot be a stage")
    if SHORT_ROPE in header.tensors and (long := header.tensors.get(_LONG_ROPE)):
        offsets, files = {**header.offsets, SHORT_ROPE: long.offset}, {**header.files, SHORT_ROPE: long.file}
        header = replace(header, offsets=offsets, files=files)
    head = head_tensors(header) if mtp and is_last else ()
    has_vocabulary = is_last or header.architecture in _READING_TOKEN_IDS
    metadata = _Metadata(header, header.shapes[EMBEDDING][0] if has_vocabulary else _STUB_VOCABULARY)
    if is_first and is_last:
        layers = tuple(Layer(each, LayerRole.OWN) for each in range(count))
        tensors = tuple((tensor, TensorContent.STORED) for tensor in header.tensors.values())
        further = header.get("block_count") * header.get("num_loops", 1) - count + _loop_layers(metadata)
        return Slice(start, end, layers, metadata.values, tensors, {}, {}, has_vocabulary, further, has_mtp=bool(head))
    layers = stage_layers(header, start, end)
    _write_out_derived(metadata, header)
    _renumber(metadata, header, layers, has_mtp=bool(head))
    outer = _outer_tensors(header, start, end, has_vocabulary=has_vocabulary, has_mtp=bool(head))
    blocks = (*layers, Layer(count, LayerRole.OWN)) if head else layers
    return Slice(
        start,
        end,
        layers,
        metadata.values,
        (*outer, *_layer_tensors(header, blocks)),
        {} if is_first else _nodes(header, start, layers, metadata),
        {} if is_last else _nodes(header, end, layers, metadata),
        has_vocabulary,
        sum(layer.role is LayerRole.TRAILER for layer in layers) + _loop_layers(metadata) + bool(head),
        header.tensors[EMBEDDING] if is_first and not has_vocabulary else None,
        _rescaled(header, len(layers)),
        bool(head),
    )


def with_tokenizer(header: GgufHeader) -> Slice:
    """Describe the whole model as a slice with a tokenizer but no weights. `header` must include the vocabulary."""
    whole = slice_of(header, 0, layer_count(header))
    keys = (key for key in header.metadata if key.startswith("tokenizer.ggml."))
    metadata = {**whole.metadata, **{key: (header.metadata[key], header.value_types[key]) for key in keys}}
    return replace(whole, metadata=metadata, tensors=tuple((each, TensorContent.ZEROS) for each, _ in whole.tensors))


# --- layers and streams ---------------------------------------------------------------------------


def stage_layers(header: GgufHeader, start: int, end: int) -> tuple[Layer, ...]:
    """The layers of the slice for `[start, end)`, including any placeholder layers that llama.cpp needs.

    A placeholder's caches are no larger than those of the layer whose shape it copies.
    """
    before = [Layer(each, LayerRole.SHADOW) for each in cuts.shadows(header, start)]
    after: list[Layer] = []
    windowed = [layer for layer, has_window in enumerate(cuts.windows(header)) if has_window]
    if header.get("attn_res.block_size"):
        # Pad the slice so that layers keep their indices, which determine how many residual blocks they read. Use a
        # sliding-window layer, which has the smallest caches.
        before = [Layer(next(filter(None, windowed), 1), LayerRole.LEAD_IN)] * start
    if header.architecture in cuts.WINDOW_PERIODS and windowed and not any(start <= each < end for each in windowed):
        # llama.cpp aborts if a sliding-window model has no sliding-window layer, so add a placeholder.
        before = [Layer(each, LayerRole.LEAD_IN) for each in windowed if each < start][-1:]
        after = [] if before else [Layer(windowed[0], LayerRole.TRAILER)]
    if header.architecture == "deepseek41":
        before = before or [Layer(start - 1, LayerRole.LEAD_IN)] * (start > 0)
        if (tables := header.get(NGRAM_LAYERS)) and start <= tables[0] < end:
            after = [Layer(each, LayerRole.TRAILER) for each in tables if each >= end]
    if header.architecture == "qwen4exp" and not all(cuts.recurrences(header)[start:end]):
        # Add the n-gram layers as placeholders. Without one, llama.cpp saves the indexer's cache without its positions.
        before = [Layer(each, LayerRole.LEAD_IN) for each in header.get(NGRAM_LAYERS, ()) if each < start]
        after = [Layer(each, LayerRole.TRAILER) for each in header.get(NGRAM_LAYERS, ()) if each >= end]
    while header.architecture in _DEEPSEEK2 and _is_lite(header, len(before + after) + end - start) > _is_lite(header):
        (before if start else after).append(
            Layer(start - 1, LayerRole.LEAD_IN) if start else Layer(end, LayerRole.TRAILER)
        )
    return (*before, *(Layer(each, LayerRole.OWN) for each in range(start, end)), *after)


def _is_lite(header: GgufHeader, layers: int = 0) -> bool:
    *always, with_llamas_vocabulary = _LITE_LAYER_COUNTS
    layers = layers or layer_count(header)
    return layers in always or (layers, vocabulary_size(header)) == (with_llamas_vocabulary, 128256)


def _nodes(header: GgufHeader, cut: int, layers: tuple[Layer, ...], metadata: _Metadata) -> dict[CarriedStream, str]:
    """Map each value that is passed between stages at `cut` (this stage's start or end) to its graph node."""
    places = {layer.original: place for place, layer in enumerate(layers) if layer.role is not LayerRole.LEAD_IN}
    own = [place for place, layer in enumerate(layers) if layer.role is LayerRole.OWN]
    is_start = cut == layers[own[0]].original
    nodes: dict[CarriedStream, str] = {}
    for stream in (all_streams := cuts.streams(header, cut)):
        place = places.get(stream.layer)
        if header.get("attn_res.block_size"):
            place = stream.layer
            if metadata.get("loop.start", 0) <= place < metadata.get("loop.end", 0) and _loop_layers(metadata):
                # Use the layer's index in the last pass of the loop.
                place += len(layers) + _loop_layers(metadata) - metadata.get("loop.end")
        elif stream.node in ("l_out", "hc_pre"):
            place = own[0] - 1 if is_start else own[-1]
        nodes[stream] = "" if place is None else ENTRY if place < 0 else f"{stream.node}-{place}"
    if not is_start and len(all_streams) == 1 and own[-1] == len(layers) - 1:
        nodes[all_streams[0]] = EXIT
    return nodes


def _loop_layers(metadata: _Metadata) -> int:
    return (metadata.get("loop.count", 1) - 1) * (metadata.get("loop.end", 0) - metadata.get("loop.start", 0))


# --- metadata -------------------------------------------------------------------------------------


class _Metadata:
    """The metadata of a slice, accessed by keys without the architecture prefix.

    The tokenizer is left out, because it runs on the node that receives the request.
    """

    def __init__(self, header: GgufHeader, vocabulary: int) -> None:
        self._prefix = f"{header.architecture}."
        self.values = {
            key: (value, header.value_types[key])
            for key, value in header.metadata.items()
            if not key.startswith(("tokenizer.", "split.", "general.alignment"))
        }
        self.values["tokenizer.ggml.model"] = ("none", (GgufValueType.STRING,))
        self.put("vocab_size", vocabulary)
        if self.get("vocab_size_unpadded"):
            self.put("vocab_size_unpadded", vocabulary)

    def get(self, key: str, default: Any = None) -> Any:
        return self.values.get(self._prefix + key, (default,))[0]

    def put(self, key: str, value: Any, *types: GgufValueType) -> None:
        """Set a key. Without `types`, an existing key keeps its type and a new key is UINT32."""
        _, present = self.values.get(self._prefix + key, (None, (GgufValueType.UINT32,)))
        self.values[self._prefix + key] = (value, types or present)

    def drop(self, *keys: str) -> None:
        for key in keys:
            self.values.pop(self._prefix + key, None)

    def rename(self, architecture: str) -> None:
        old, self._prefix = self._prefix, f"{architecture}."
        self.values = {re.sub(f"^{re.escape(old)}", self._prefix, key): each for key, each in self.values.items()}
        self.values["general.architecture"] = (architecture, (GgufValueType.STRING,))


def _write_out_derived(metadata: _Metadata, header: GgufHeader) -> None:
    """Store explicitly the values that llama.cpp would derive from layer indices, layer count or vocabulary."""
    architecture, count = header.architecture, layer_count(header)
    if architecture in cuts.WINDOW_PERIODS:
        metadata.put(cuts.WINDOW_PATTERN, cuts.windows(header), *_FLAGS)
    if recurrences := cuts.recurrences(header):
        of_mtp = [False] * (header.get("block_count") - count)
        metadata.put("attention.recurrent_layers", recurrences + of_mtp, *_FLAGS)
    if indexers := cuts.indexers(header):
        metadata.put("attention.indexer.types", indexers, *_FLAGS)
    if architecture == "minicpm" and header.get("residual_scale") is None:
        metadata.put("residual_scale", 1.4 / sqrt(count), GgufValueType.FLOAT32)
    if architecture in _DEEPSEEK2 and _is_lite(header):
        metadata.put("attention.q_lora_rank", 0)
    if architecture in _DEEPSEEK2 and not header.get("expert_gating_func"):
        is_glm_flash = count in (47, 48) and vocabulary_size(header) == 154880
        metadata.put("expert_gating_func", _SIGMOID if is_glm_flash else _SOFTMAX)


def _rescaled(header: GgufHeader, layers: int) -> tuple[float, float] | None:
    if header.architecture == "minicpm3":
        return 1.4 / sqrt(layers), 1.4 / sqrt(layer_count(header))
    if (header.architecture, layer_count(header)) in _LARGE_GEMMAS:
        per_head = header.get("embedding_length") // cuts.of_layer(header, "attention.head_count", 0)
        return 1 / sqrt(header.get("attention.key_length", per_head)), 1 / sqrt(per_head)
    return None


def _renumber(metadata: _Metadata, header: GgufHeader, layers: tuple[Layer, ...], *, has_mtp: bool) -> None:
    count, originals = layer_count(header), [layer.original for layer in layers]
    most = header.get("block_count") + header.get("nextn_predict_layers", 0)
    for key, (values, types) in metadata.values.items():
        if types[0] == GgufValueType.ARRAY and not _NOT_BY_LAYER.search(key):
            is_by_layer = count <= len(values) <= most or (key.endswith(".compress_ratios") and len(values) > count)
            if is_by_layer:
                metadata.values[key] = ([values[each] for each in originals] + values[count : count + has_mtp], types)
    metadata.put("block_count", len(layers) + has_mtp)
    if not has_mtp:
        metadata.drop("nextn_predict_layers")
    for key in _LEADING_COUNTS:
        if header.get(key):
            metadata.put(key, sum(each < header.get(key) for each in originals))
    if originals[0]:  # later stages have no DeepStack layers: the first stage takes all image features
        metadata.drop("n_deepstack_layers")
    if sources := metadata.get("attention.kv_source_map"):
        metadata.put("attention.kv_source_map", [originals.index(each) for each in sources])
    if header.get("loop.end") and Layer(header.get("loop.start"), LayerRole.OWN) not in layers:
        metadata.drop("loop.start", "loop.end", "loop.count")
        metadata.rename(header.architecture.removesuffix("_loop"))
    if header.get(cuts.KV_SOURCES):
        _renumber_sources(metadata, header, layers)
    if header.get(NGRAM_LAYERS):
        _renumber_ngram_layers(metadata, header, layers)


def _renumber_sources(metadata: _Metadata, header: GgufHeader, layers: tuple[Layer, ...]) -> None:
    """Renumber DeepSeek V4.1's KV and indexer source layers for the slice.

    Placeholders other than shadow layers get no compressed attention.
    """
    places = {
        layer.original: place for place, layer in enumerate(layers) if layer.role in (LayerRole.OWN, LayerRole.SHADOW)
    }
    ratios = metadata.get("attention.compress_ratios")
    metadata.put(
        "attention.compress_ratios", [ratio * (place in places.values()) for place, ratio in enumerate(ratios)]
    )
    for key in (cuts.KV_SOURCES, cuts.INDEX_SOURCES):
        metadata.put(key, [places[each] for each in header.get(key) if each in places])
    if header.get(cuts.CANDIDATE_SOURCE) in places:
        metadata.put(cuts.CANDIDATE_SOURCE, places[header.get(cuts.CANDIDATE_SOURCE)])
    else:
        metadata.drop(cuts.CANDIDATE_SOURCE)


def _ngram_places(header: GgufHeader, layers: tuple[Layer, ...]) -> dict[int, int]:
    """Map each layer with n-gram embeddings to its index in the slice.

    In DeepSeek V4.1, the placeholders before the stage's own layers are excluded.
    """
    roles = (LayerRole.OWN, LayerRole.TRAILER) if header.architecture == "deepseek41" else tuple(LayerRole)
    tables = header.get(NGRAM_LAYERS, ())
    return {each.original: place for place, each in enumerate(layers) if each.role in roles and each.original in tables}


def _renumber_ngram_layers(metadata: _Metadata, header: GgufHeader, layers: tuple[Layer, ...]) -> None:
    tables: list[int] = header.get(NGRAM_LAYERS)
    places = _ngram_places(header, layers)
    kept = [number for number, each in enumerate(tables) if each in places]
    metadata.put(NGRAM_LAYERS, [places[tables[number]] for number in kept])
    for key in _BY_NGRAM_LAYER:
        size = len(values := header.get(key)) // len(tables)
        metadata.put(key, [value for number in kept for value in values[number * size : (number + 1) * size]])
    if Layer(tables[0], LayerRole.OWN) not in layers:  # the n-gram table is in another stage, so describe a stub table
        heads = len(metadata.get("ple.head_offsets"))
        metadata.put("ple.head_offsets", [0] * heads)
        metadata.put("ple.head_vocab_sizes", [_STUB_TABLE_ROWS] * heads)


# --- tensors --------------------------------------------------------------------------------------


def _outer_tensors(
    header: GgufHeader, start: int, end: int, *, has_vocabulary: bool, has_mtp: bool
) -> list[tuple[GgufTensor, TensorContent]]:
    """Return the slice's tensors that belong to no layer, such as the embedding and the LM head.

    Those that this stage does not need become stubs, because llama.cpp rejects missing or surplus tensors.
    """
    is_first, is_last = start == 0, end == layer_count(header)
    is_read = {EVERY: True, FIRST: is_first, LAST: is_last, ENDS: is_first or is_last}
    tensors: list[tuple[GgufTensor, TensorContent]] = []
    for name, tensor in header.tensors.items():
        if LAYER_TENSOR.fullmatch(name) or (
            name == "rope_freqs.weight" and not _reads_rope_factors(header, start, end)
        ):
            continue
        if (use := tensor_use(header, name)) not in is_read:  # the n-gram table
            if start <= use < end:
                tensors.append((tensor, TensorContent.STORED))
            elif name == NGRAM_TABLE and _ngram_places(header, stage_layers(header, start, end)):
                tensors.append((replace(tensor, shape=(_STUB_TABLE_ROWS, *tensor.shape[1:])), TensorContent.ZEROS))
        elif name in _VOCABULARY_SIZED and not has_vocabulary:
            tensors.append((replace(tensor, shape=(_STUB_VOCABULARY, *tensor.shape[1:])), TensorContent.ZEROS))
        elif name == EMBEDDING and has_mtp:
            tensors.append((tensor, TensorContent.STORED))
        elif use == ENDS and is_last and header.architecture not in profile_of(LLAMA_ENGINE).always_tied:
            # Load the tied embedding only as the LM head. llama.cpp would otherwise load a second copy as the input
            # embedding, which the last stage never reads.
            tensors += [(tensor, TensorContent.ABSENT), (replace(tensor, name=HEAD), TensorContent.STORED)]
        elif is_read[use]:
            tensors.append((tensor, TensorContent.STORED))
        else:
            tensors.append((tensor, TensorContent.ABSENT if name in _VOCABULARY_SIZED else TensorContent.ZEROS))
    return tensors


def _reads_rope_factors(header: GgufHeader, start: int, end: int) -> bool:
    if header.architecture not in _ROPE_FACTORS_WITHOUT_WINDOW:
        return True
    has_window = cuts.windows(header)
    return any(
        not has_window[each] and cuts.of_layer(header, "attention.head_count_kv", each) for each in range(start, end)
    )


def _layer_tensors(header: GgufHeader, layers: tuple[Layer, ...]) -> list[tuple[GgufTensor, TensorContent]]:
    by_layer: dict[int, list[tuple[str, GgufTensor]]] = {}
    for name, tensor in header.tensors.items():
        if match := LAYER_TENSOR.fullmatch(name):
            by_layer.setdefault(int(match[1]), []).append((match[2], tensor))
    return [
        (replace(tensor, name=f"blk.{place}.{name}"), content)
        for place, layer in enumerate(layers)
        for name, tensor in by_layer.get(layer.original, ())
        if (content := _content(header, name, layer.role, place))
    ]


def _content(header: GgufHeader, name: str, role: LayerRole, place: int) -> TensorContent | None:
    """Return the content of a layer's tensor in the slice, or None if the slice omits the tensor."""
    if role is LayerRole.OWN or (role is LayerRole.SHADOW and cuts.SHADOWED_TENSORS.match(name)):
        return TensorContent.STORED
    is_left_out = (
        (header.architecture == "deepseek41" and name.startswith(("attn_compressor", "indexer")))
        or (name.startswith("engram") and role is not LayerRole.TRAILER)
        or (name.startswith("attn_res_query") and place == 0)
        or name.startswith("loop")
    )
    return None if is_left_out else TensorContent.ABSENT
