"""Where a GGUF model can be cut, and the smaller model that a range of its layers is for llama.cpp. Needs no llama.cpp.

llama.cpp has no interface for a range of layers. So a *slice* is a complete model with only those layers, numbered from 0.
Whatever llama.cpp derives from a layer's index or from the number of layers changes with that. Each such value is either written
out in the slice's metadata, or only cuts that keep it are legal. The rules here are facts about the pinned version.

A wrong rule is often silent. So only tested architectures are split (`engine.llama.architectures`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from math import lcm, sqrt
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.models.formats.gguf import GgufHeader, GgufTensor, GgufValueType
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST, UNUSED

EMBEDDING, HEAD, NGRAM_TABLE = "token_embd.weight", "output.weight", "per_layer_token_embd.weight"
STUB_VOCABULARY = 32
"""Of a slice that needs no token ids and computes no logits. llama.cpp reserves logits for each row that passes the last layer."""

_LAYER = re.compile(r"blk\.(\d+)\.(.+)")
_BEFORE_LAYERS = re.compile(r"(token_embd|token_embd_norm|token_types|position_embd)\.")
_AFTER_LAYERS = re.compile(r"output[._]")
_VOCABULARY_SIZED = (EMBEDDING, HEAD, "output.bias")
_ROPE_FACTORS = "rope_freqs.weight"

_WINDOW_PATTERN = "attention.sliding_window_pattern"
_WINDOW_PERIODS = {
    "afmoe": 4, "cohere2": 4, "cohere2moe": 4, "exaone-moe": 4, "exaone4": 4, "gemma2": 2, "gemma3": 6, "gpt-oss": 2,
    "laguna": 4, "limite": 4, "llama4": 4, "mellum": 4, "muse-glimmer": 4, "olmo2": 4, "plamo3": 8, "ricursive": 5,
    "smallthinker": 4,
}  # fmt: skip
"""One layer in so many has full attention, unless the file says otherwise. It is the last of them."""
_FULL_ATTENTION_FIRST = frozenset({"cohere2moe", "laguna", "smallthinker"})
_RECURRENT_PERIODS = {
    "clover-moe": 4, "minimax-01": 8, "qwen35": 4, "qwen35moe": 4, "qwen3next": 4, "qwen4exp": 4, "zonos3": 4,
}  # fmt: skip
"""The same for attention among recurrent layers."""
_CUT_STEPS = {"afmoe": 4, "gemma4": 2, "llama4": 4, "smallthinker": 4, "smollm3": 4}
"""Every fourth layer has no RoPE, and no key says which. Gemma 4 aborts with fewer than two layers."""
_PERIOD_KEYS = ("interleave_moe_layer_step", "rescale_every_n_layers")
_LEADING_COUNTS = ("leading_dense_block_count", "hash_layer_count")
_LAYER_LISTS = ("ple.layers", "attention.kv_source_layers", "attention.indexer.source_layers")
_NOT_BY_LAYER = re.compile(r"dimension_sections|^ple\.|^engram\.|source_layers")
"""Arrays that may happen to have as many entries as there are layers."""
_ALWAYS_TIED = frozenset({"cohere2", "command-r", "gemma", "gemma2", "openelm", "zonos3", "bitnet"})
"""llama.cpp refuses an LM head of their own."""
_READING_TOKEN_IDS = frozenset({"deepseek4", "deepseek41", "qwen4exp"})
"""Some of their layers choose experts or n-gram embeddings by token ids."""
_LARGE_GEMMAS = {("gemma2", 46), ("gemma3", 62)}
"""The 27B models. llama.cpp knows them by their number of layers, and scales their queries differently."""


class Content(Enum):
    """What a slice has in one of its tensors."""

    STORED = auto()
    MAPPED = auto()
    """The stored bytes, which stay on disk."""
    ZEROS = auto()
    """A small stub. Its results are not used."""
    ABSENT = auto()
    """A stub of any size, which takes no memory."""


@dataclass(frozen=True, slots=True)
class Slice:
    """Layers `[start, end)` of a model, as a model."""

    start: int
    end: int
    metadata: Mapping[str, tuple[Any, tuple[GgufValueType, ...]]]
    """Each value with its type, as in `GgufHeader.value_types`."""
    tensors: tuple[tuple[GgufTensor, Content], ...]
    """With their names in the slice, and their places in the stored files."""
    is_first: bool
    is_last: bool
    input_width: int
    """Floats per token from the previous stage. 0 on the first."""
    output_width: int
    has_vocabulary: bool
    """Whether llama.cpp gets the real token ids. Otherwise its vocabulary is a stub."""
    embedding: GgufTensor | None = None
    """On a first stage with a stub vocabulary: the table to read instead of the stub."""
    query_scale: tuple[float, float] | None = None
    """A factor that llama.cpp would use in the slice, and the right one."""

    @property
    def sources(self) -> tuple[GgufTensor, ...]:
        """The tensors that must be stored on this node."""
        read = tuple(tensor for tensor, content in self.tensors if content in (Content.STORED, Content.MAPPED))
        return (*read, self.embedding) if self.embedding else read


# --- the model ------------------------------------------------------------------------------------


def layer_count(header: GgufHeader) -> int:
    """Without the blocks for multi-token prediction."""
    blocks, further = header.get("block_count", 0), header.get("nextn_predict_layers", 0)
    if header.architecture in ("deepseek4", "deepseek41") and further:
        has_head = f"blk.{blocks - further}.nextn.eh_proj.weight" in header.shapes
        return blocks - further * has_head
    return blocks - further


def vocabulary_size(header: GgufHeader) -> int:
    """The number of logits."""
    return header.get("vocab_size_unpadded") or header.shapes[EMBEDDING][0]


def tensor_use(header: GgufHeader, name: str) -> int:
    """The layer that needs a tensor, or one of the other uses in `models.pieces`."""
    if match := _LAYER.fullmatch(name):
        return int(match[1]) if int(match[1]) < layer_count(header) else UNUSED
    if name == EMBEDDING and HEAD not in header.shapes:
        return ENDS
    if name.startswith("per_layer_token_embd.") and header.get("ple.layers"):
        return header.get("ple.layers")[0]
    return FIRST if _BEFORE_LAYERS.match(name) else LAST if _AFTER_LAYERS.match(name) else EVERY


def carried_width(header: GgufHeader, cut: int) -> int:
    """How many floats pass a cut for each token: all residual streams, and for DeepSeek V4.1 the weights that mix them."""
    del cut
    streams = header.get("hyper_connection.count") or 1
    return streams * (header.get("embedding_length") + (header.architecture == "deepseek41"))


def whole_reason(header: GgufHeader) -> str:
    """Why the model has no legal cut, as a clause for users. Empty if it has one."""
    if reason := _obstacle(header):
        return reason
    return "" if legal_cuts(header) else "its layers depend on each other in groups that span the whole model"


def _obstacle(header: GgufHeader) -> str:
    if "prism.hadamard.version" in header.metadata:
        return "its weights are stored rotated, which llama.cpp undoes only for the whole model"
    if "per_layer_model_proj.weight" in header.shapes:
        return "each of its layers reads an embedding of its own from one table"
    if header.get("attention.shared_kv_layers"):
        return "its last layers read the KV cache of earlier ones"
    if header.get("attn_res.block_size"):
        return "each of its layers reads the outputs of all earlier blocks"
    return ""


def legal_cuts(header: GgufHeader) -> tuple[int, ...]:
    """The layers, other than the first, at which a stage may begin. Any of them can be combined."""
    if _obstacle(header):
        return ()
    count = layer_count(header)
    step = lcm(_CUT_STEPS.get(header.architecture, 1), *(header.get(key) or 1 for key in _PERIOD_KEYS))
    fewest = 2 if header.architecture == "gemma4" else 1
    tied = _tied_layers(header)
    windows = _windows(header)
    cuts = [0]
    for cut in range(step, count - fewest + 1, step):
        # llama.cpp aborts if a model with a sliding window has no layer with one.
        has_windows = not any(windows) or (any(windows[cuts[-1] : cut]) and any(windows[cut:count]))
        if has_windows and not any(source < cut <= reader for source, reader in tied):
            cuts.append(cut)
    return tuple(cuts[1:])


def _windows(header: GgufHeader) -> list[bool]:
    """Which layers have a sliding window. Empty if llama.cpp reads no pattern."""
    pattern: Any = header.get(_WINDOW_PATTERN, _WINDOW_PERIODS.get(header.architecture))
    if not isinstance(pattern, int):
        return [bool(each) for each in pattern or ()]
    full = 0 if header.architecture in _FULL_ATTENTION_FIRST else pattern - 1
    return [not pattern or layer % pattern != full for layer in range(layer_count(header))]


def _tied_layers(header: GgufHeader) -> list[tuple[int, int]]:
    """Pairs of layers that must be in one stage, because the second reads more of the first than the residual stream."""
    count, tied = layer_count(header), list[tuple[int, int]]()
    if tables := header.get("ple.layers"):
        tied.append((tables[0], tables[-1]))  # one tensor has the n-gram tables of all
    if sources := header.get("attention.kv_source_layers"):
        compressed = [layer for layer in range(count) if header.get("attention.compress_ratios")[layer]]
        tied += [(max((each for each in sources if each <= layer), default=0), layer) for layer in compressed]
        if (candidates := header.get("attention.indexer.candidate_source_layer", -1)) >= 0:
            tied += [(candidates, layer) for layer in header.get("attention.indexer.source_layers", ())]
    if isinstance(has_indexer := header.get("attention.indexer.types"), list):
        attending = [layer for layer in range(count) if _of_layer(header, "attention.head_count_kv", layer) != 0]
        sources = [layer for layer in attending if has_indexer[layer]]
        tied += [(max((each for each in sources if each <= layer), default=0), layer) for layer in attending]
    return tied


def _of_layer(header: GgufHeader, key: str, layer: int) -> Any:
    value: Any = header.get(key)
    return header.get(key)[layer] if isinstance(value, list) else value


# --- a slice --------------------------------------------------------------------------------------


def slice_of(header: GgufHeader, start: int, end: int, mapped: str = "") -> Slice:
    """Layers `[start, end)` as a model. Tensors whose names in it match the pattern `mapped` stay on disk.

    Raises:
        BadInput: the model cannot be cut there.
    """
    count = layer_count(header)
    is_first, is_last = start == 0, end == count
    if start >= end or not {start, end} <= {0, *legal_cuts(header), count}:
        raise BadInput(f"layers {start} to {end - 1} of this {header.architecture} model cannot be a stage")
    has_vocabulary = is_last or header.architecture in _READING_TOKEN_IDS
    metadata = _Metadata(header)
    metadata.put("vocab_size", vocabulary_size(header) if has_vocabulary else STUB_VOCABULARY)
    tensors = [(tensor, Content.STORED) for tensor in header.tensors.values()]
    if not (is_first and is_last):
        _write_out_derived(metadata, header)
        _keep_layers(metadata, header, start, end)
        tensors = _tensors(header, start, end, has_vocabulary=has_vocabulary)
    on_disk = re.compile("|".join(filter(None, (mapped, f"^{re.escape(NGRAM_TABLE)}$"))))
    return Slice(
        start,
        end,
        metadata.values,
        tuple(
            (tensor, Content.MAPPED if content is Content.STORED and on_disk.search(tensor.name) else content)
            for tensor, content in tensors
        ),
        is_first,
        is_last,
        0 if is_first else carried_width(header, start),
        0 if is_last else carried_width(header, end),
        has_vocabulary,
        header.tensors[EMBEDDING] if is_first and not has_vocabulary else None,
        None if is_first and is_last else _query_scale(header),
    )


class _Metadata:
    """The metadata of a slice. It has no tokenizer, because that runs where the request arrives."""

    def __init__(self, header: GgufHeader) -> None:
        self._prefix = f"{header.architecture}."
        self.values = {
            key: (value, header.value_types[key])
            for key, value in header.metadata.items()
            if not key.startswith(("tokenizer.", "split.", "general.alignment"))
        }
        self.values["tokenizer.ggml.model"] = ("none", (GgufValueType.STRING,))

    def keys(self) -> list[str]:
        return [key.removeprefix(self._prefix) for key in self.values if key.startswith(self._prefix)]

    def get(self, key: str, default: Any = None) -> Any:
        return self.values.get(self._prefix + key, (default,))[0]

    def put(self, key: str, value: Any, *types: GgufValueType) -> None:
        """Without `types`, a key keeps its type. A new one is UINT32."""
        _, present = self.values.get(self._prefix + key, (None, (GgufValueType.UINT32,)))
        self.values[self._prefix + key] = (value, types or present)

    def drop(self, key: str) -> None:
        self.values.pop(self._prefix + key, None)


def _write_out_derived(metadata: _Metadata, header: GgufHeader) -> None:
    """Give keys to the values that llama.cpp derives from indices, the number of layers or the vocabulary."""
    architecture, count = header.architecture, layer_count(header)
    flags = (GgufValueType.ARRAY, GgufValueType.BOOL)
    if architecture in _WINDOW_PERIODS:
        metadata.put(_WINDOW_PATTERN, _windows(header), *flags)
    if architecture in _RECURRENT_PERIODS and header.get("attention.recurrent_layers") is None:
        period = header.get("full_attention_interval", _RECURRENT_PERIODS[architecture])
        metadata.put("attention.recurrent_layers", [(layer + 1) % period != 0 for layer in range(count)], *flags)
    if architecture == "minicpm" and header.get("residual_scale") is None:
        metadata.put("residual_scale", 1.4 / sqrt(count), GgufValueType.FLOAT32)


def _keep_layers(metadata: _Metadata, header: GgufHeader, start: int, end: int) -> None:
    count = layer_count(header)
    most = header.get("block_count") + header.get("nextn_predict_layers", 0)
    for key in metadata.keys():  # noqa: SIM118 - not a dictionary
        values = metadata.get(key)
        is_array = metadata.values[f"{header.architecture}.{key}"][1][0] == GgufValueType.ARRAY
        is_by_layer = is_array and (count <= len(values) <= most or key == "attention.compress_ratios")
        if is_by_layer and not _NOT_BY_LAYER.search(key):
            metadata.put(key, values[start:end])
    metadata.put("block_count", end - start)
    metadata.drop("nextn_predict_layers")
    for key in _LEADING_COUNTS:
        if header.get(key):
            metadata.put(key, min(max(header.get(key) - start, 0), end - start))
    for key in _LAYER_LISTS:
        if header.get(key):
            metadata.put(key, [layer - start for layer in header.get(key) if start <= layer < end])
    if start <= (candidates := header.get("attention.indexer.candidate_source_layer", -1)) < end:
        metadata.put("attention.indexer.candidate_source_layer", candidates - start)
    else:
        metadata.drop("attention.indexer.candidate_source_layer")


def _tensors(header: GgufHeader, start: int, end: int, *, has_vocabulary: bool) -> list[tuple[GgufTensor, Content]]:
    is_first, is_last = start == 0, end == layer_count(header)
    is_read = {EVERY: True, FIRST: is_first, LAST: is_last, ENDS: is_first or is_last}
    tensors: list[tuple[GgufTensor, Content]] = []
    for name, tensor in header.tensors.items():
        use = tensor_use(header, name)
        if start <= use < end:
            match = _LAYER.fullmatch(name)
            tensors.append((replace(tensor, name=f"blk.{use - start}.{match[2]}") if match else tensor, Content.STORED))
        elif use not in is_read or (name == _ROPE_FACTORS and not _reads_rope_factors(header, start, end)):
            continue
        elif name in _VOCABULARY_SIZED and not has_vocabulary:
            tensors.append((replace(tensor, shape=(STUB_VOCABULARY, *tensor.shape[1:])), Content.ZEROS))
        elif use == ENDS and is_last and header.architecture not in _ALWAYS_TIED:
            # llama.cpp would load it twice: for the device, and as an embedding that this stage never reads.
            tensors += [(tensor, Content.ABSENT), (replace(tensor, name=HEAD), Content.STORED)]
        elif is_read[use]:
            tensors.append((tensor, Content.STORED))
        else:
            tensors.append((tensor, Content.ABSENT if name in _VOCABULARY_SIZED else Content.ZEROS))
    return tensors


def _reads_rope_factors(header: GgufHeader, start: int, end: int) -> bool:
    """llama.cpp refuses a tensor that no layer reads. Gemma 4 has RoPE factors only for full attention."""
    return header.architecture != "gemma4" or not all(header.get(_WINDOW_PATTERN)[start:end])


def _query_scale(header: GgufHeader) -> tuple[float, float] | None:
    if (header.architecture, layer_count(header)) not in _LARGE_GEMMAS:
        return None
    per_head = header.get("embedding_length") // _of_layer(header, "attention.head_count", 0)
    return 1 / sqrt(header.get("attention.key_length", per_head)), 1 / sqrt(per_head)
