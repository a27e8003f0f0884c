"""Maps a GGUF header to mlx-lm's config and tensor names, for the files that MLX can run. Imports no MLX.

A file with a tensor or feature that has no mapping here runs only on llama.cpp.
`tests/engine/mlx/gguf/test_architectures.py` compares each architecture with llama.cpp.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.formats.gguf import BLOCK_SIZES, GGML_TYPES, TENSOR_TYPES, GgufHeader, kind_of

BLOCKS = "gguf_blocks"
"""The key of `config.json` that maps each quantised module's path to its GGUF block type."""
ROPE_FACTORS = "rope_freqs.weight"
"""The tensor with the factor that stretches each wavelength of the rotary embedding. mlx-lm has no such parameter."""

Metadata = Mapping[str, Any]
Names = tuple[tuple[str, str], ...]
"""Pairs of a pattern for GGUF tensor names and the corresponding mlx-lm name."""

_LAYER = r"model.layers.\1."
_COMMON: Names = (
    (r"token_embd\.(.+)", r"model.embed_tokens.\1"),
    (r"output_norm\.(.+)", r"model.norm.\1"),
    (r"output\.(.+)", r"lm_head.\1"),
    (r"blk\.(\d+)\.attn_norm\.(.+)", rf"{_LAYER}input_layernorm.\2"),
    (r"blk\.(\d+)\.ffn_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
    (r"blk\.(\d+)\.attn_([qkv])\.(.+)", rf"{_LAYER}self_attn.\2_proj.\3"),
    (r"blk\.(\d+)\.attn_([qk])_norm\.(.+)", rf"{_LAYER}self_attn.\2_norm.\3"),
    (r"blk\.(\d+)\.attn_output\.(.+)", rf"{_LAYER}self_attn.o_proj.\2"),
    (r"blk\.(\d+)\.ffn_(gate|up|down)\.(.+)", rf"{_LAYER}mlp.\2_proj.\3"),
)
_FOUR_NORMS: Names = (
    (r"blk\.(\d+)\.post_attention_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
    (r"blk\.(\d+)\.ffn_norm\.(.+)", rf"{_LAYER}pre_feedforward_layernorm.\2"),
    (r"blk\.(\d+)\.post_ffw_norm\.(.+)", rf"{_LAYER}post_feedforward_layernorm.\2"),
)


def _weights(names: str, suffix: str = "weight") -> frozenset[str]:
    return frozenset(f"{name}.{suffix}" for name in names.split())


_ATTENTION = _weights("attn_norm attn_q attn_k attn_v attn_output")
_QK_NORMS = _weights("attn_q_norm attn_k_norm")
_DENSE = _ATTENTION | _weights("ffn_norm ffn_gate ffn_up ffn_down")
_EXPERTS = "ffn_gate_inp ffn_gate_exps ffn_up_exps ffn_down_exps"
_SPARSE = _ATTENTION | _weights(f"ffn_norm {_EXPERTS}")
_GEMMA = _DENSE | _weights("post_attention_norm post_ffw_norm")
_ATTENTION_BIASES = _weights("attn_q attn_k attn_v attn_output", "bias")
_FULL_ATTENTION = _weights("attn_q attn_k attn_v attn_output") | _QK_NORMS
_DELTA_NET = _weights("attn_qkv attn_gate ssm_alpha ssm_beta ssm_conv1d ssm_norm ssm_out") | {"ssm_a", "ssm_dt.bias"}
_HYBRID = _FULL_ATTENTION | _weights("attn_norm post_attention_norm")
_HYBRID_NAMES: Names = (
    (r"blk\.(\d+)\.post_attention_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
    (r"blk\.(\d+)\.attn_qkv\.(.+)", rf"{_LAYER}linear_attn.in_proj_qkv.\2"),
    (r"blk\.(\d+)\.attn_gate\.(.+)", rf"{_LAYER}linear_attn.in_proj_z.\2"),
    (r"blk\.(\d+)\.ssm_alpha\.(.+)", rf"{_LAYER}linear_attn.in_proj_a.\2"),
    (r"blk\.(\d+)\.ssm_beta\.(.+)", rf"{_LAYER}linear_attn.in_proj_b.\2"),
    (r"blk\.(\d+)\.ssm_(conv1d|norm)\.(.+)", rf"{_LAYER}linear_attn.\2.\3"),
    (r"blk\.(\d+)\.ssm_out\.(.+)", rf"{_LAYER}linear_attn.out_proj.\2"),
    (r"blk\.(\d+)\.ssm_a", rf"{_LAYER}linear_attn.A_log"),
    (r"blk\.(\d+)\.ssm_dt\.bias", rf"{_LAYER}linear_attn.dt_bias"),
    (r"blk\.(\d+)\.ffn_gate_inp_shexp\.(.+)", rf"{_LAYER}mlp.shared_expert_gate.\2"),
    (r"blk\.(\d+)\.ffn_(gate|up|down)_shexp\.(.+)", rf"{_LAYER}mlp.shared_expert.\2_proj.\3"),
)
_FUSED = {
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
    "ffn_gate_up_exps": ("ffn_gate_exps", "ffn_up_exps"),
}
"""Maps each fused matrix that llama.cpp's converter may write to the matrices whose rows it concatenates."""


def _experts(block: str) -> Names:
    return (
        (r"blk\.(\d+)\.ffn_gate_inp\.(.+)", rf"{_LAYER}{block}.gate.\2"),
        (r"blk\.(\d+)\.ffn_(gate|up|down)_exps\.(.+)", rf"{_LAYER}{block}.switch_mlp.\2_proj.\3"),
    )


def _no_settings(_: Metadata) -> dict[str, Any]:
    return {}


@dataclass(frozen=True, slots=True)
class Architecture:
    """How one GGUF architecture maps to an mlx-lm model."""

    model_type: str
    """mlx-lm's name for the architecture."""
    class_name: str
    """The value for the config's `architectures`, for other programs that read it."""
    names: Names = ()
    """Tensor name mappings that extend or override the common ones."""
    settings: Callable[[Metadata], dict[str, Any]] = _no_settings
    """Settings for mlx-lm, from the file's metadata."""
    has_shifted_norms: bool = False
    """Whether mlx-lm adds 1 to the norm weights, which a GGUF file stores with the 1 already added."""
    rope_scalings: tuple[str, ...] = ()
    """The RoPE scaling types that mlx-lm supports for this architecture."""
    layer_tensors: frozenset[str] = _DENSE
    """The GGUF names of the tensors that each layer must have."""
    is_hybrid: bool = False
    """Whether most layers have a gated delta rule instead of attention."""

    def is_shifted(self, gguf_name: str) -> bool:
        """Whether mlx-lm adds 1 to this tensor."""
        return self.has_shifted_norms and gguf_name.endswith("norm.weight")

    def tensor_name(self, gguf_name: str) -> str:
        """mlx-lm's name of a tensor.

        Raises:
            BadInput: models of this architecture have no such tensor.
        """
        for pattern, replacement in (*self.names, *_COMMON):
            if match := re.fullmatch(pattern, gguf_name):
                return match.expand(replacement)
        raise BadInput(f"a tensor {gguf_name[:80]!r}", expected=f"the tensors of a {self.model_type} model")


class _BadNumber(CorruptModel):
    """A metadata entry that must be a positive number is missing or invalid."""

    entry = ""
    """The invalid metadata entry, as `key = value`."""


def integer(metadata: Metadata, key: str, default: int | None = None) -> int:
    """Read a positive integer from the metadata.

    Raises:
        CorruptModel: the key is missing, or its value is not a positive integer.
    """
    value = metadata.get(key, default)
    if type(value) is not int or not 0 < value < 2**31:
        entry = f"{key} = {str(value)[:40]!r}"
        error = _BadNumber(f"the metadata has {entry}", expected="a positive number")
        error.entry = entry
        raise error
    return value


def _mixtral(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_local_experts": integer(metadata, "llama.expert_count"),
        "num_experts_per_tok": integer(metadata, "llama.expert_used_count"),
    }


def _qwen3_moe(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_experts": integer(metadata, "qwen3moe.expert_count"),
        "num_experts_per_tok": integer(metadata, "qwen3moe.expert_used_count"),
        "moe_intermediate_size": integer(metadata, "qwen3moe.expert_feed_forward_length"),
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
        "norm_topk_prob": True,
    }


def _qwen35(metadata: Metadata) -> dict[str, Any]:
    kind = metadata["general.architecture"]
    width = integer(metadata, f"{kind}.attention.key_length")
    return {
        "full_attention_interval": _attention_interval(metadata),
        "linear_num_key_heads": integer(metadata, f"{kind}.ssm.group_count"),
        "linear_num_value_heads": integer(metadata, f"{kind}.ssm.time_step_rank"),
        "linear_key_head_dim": integer(metadata, f"{kind}.ssm.state_size"),
        "linear_value_head_dim": integer(metadata, f"{kind}.ssm.state_size"),
        "linear_conv_kernel_dim": integer(metadata, f"{kind}.ssm.conv_kernel"),
        "partial_rotary_factor": integer(metadata, f"{kind}.rope.dimension_count", width) / width,
        # Set explicitly, because mlx-lm's default value would override the other RoPE settings.
        "rope_parameters": None,
    }


def _qwen35_moe(metadata: Metadata) -> dict[str, Any]:
    shared = integer(metadata, "qwen35moe.expert_shared_feed_forward_length")
    return _qwen35(metadata) | {
        "num_experts": integer(metadata, "qwen35moe.expert_count"),
        "num_experts_per_tok": integer(metadata, "qwen35moe.expert_used_count"),
        "moe_intermediate_size": integer(metadata, "qwen35moe.expert_feed_forward_length"),
        "shared_expert_intermediate_size": shared,
        "intermediate_size": shared,
        "num_shared_experts": 1,
    }


def _attention_interval(metadata: Metadata) -> int:
    return integer(metadata, f"{metadata['general.architecture']}.full_attention_interval", 4)


def _gemma(metadata: Metadata, kind: str, largest: int) -> dict[str, Any]:
    """Settings shared by Gemma 2 and 3.

    `largest` is the layer count of the 27B model, which scales attention differently.
    """
    width = integer(metadata, f"{kind}.embedding_length") // integer(metadata, f"{kind}.attention.head_count")
    is_largest = integer(metadata, f"{kind}.block_count") == largest
    return {
        "query_pre_attn_scalar": width if is_largest else integer(metadata, f"{kind}.attention.key_length", width),
        "hidden_act": "gelu_pytorch_tanh",
        "sliding_window": integer(metadata, f"{kind}.attention.sliding_window", 4096),
    }


def _gemma2(metadata: Metadata) -> dict[str, Any]:
    return _gemma(metadata, "gemma2", largest=46) | {
        # Enables the sliding window. Configs from earlier releases lack this key, and run without a window.
        "sliding_window_pattern": 2,
        "attn_logit_softcapping": float(metadata.get("gemma2.attn_logit_softcapping", 50.0)),
        "final_logit_softcapping": float(metadata.get("gemma2.final_logit_softcapping", 30.0)),
    }


def _gemma3(metadata: Metadata) -> dict[str, Any]:
    return _gemma(metadata, "gemma3", largest=62) | {
        # The key is required, because a file without it has no sliding window in any layer.
        "sliding_window": integer(metadata, "gemma3.attention.sliding_window"),
        "sliding_window_pattern": 6,
        "rope_local_base_freq": float(metadata.get("gemma3.rope.freq_base_swa", 10_000.0)),
    }


def _gpt_oss(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_local_experts": integer(metadata, "gpt-oss.expert_count"),
        "num_experts_per_tok": integer(metadata, "gpt-oss.expert_used_count"),
        "intermediate_size": integer(metadata, "gpt-oss.expert_feed_forward_length"),
        "sliding_window": integer(metadata, "gpt-oss.attention.sliding_window"),
    }


def _phi3(metadata: Metadata) -> dict[str, Any]:
    width = integer(metadata, "phi3.embedding_length") // integer(metadata, "phi3.attention.head_count")
    return {"partial_rotary_factor": integer(metadata, "phi3.rope.dimension_count", width) / width}


_TRADITIONAL = {"rope_traditional": True}
"""Selects traditional (interleaved) RoPE, for which llama.cpp's converter permutes the query and key rows."""

_SCALINGS = ("linear", "yarn")

ARCHITECTURES = {
    "llama": Architecture("llama", "LlamaForCausalLM", settings=lambda _: _TRADITIONAL, rope_scalings=_SCALINGS),
    "qwen2": Architecture(
        "qwen2",
        "Qwen2ForCausalLM",
        rope_scalings=_SCALINGS,
        layer_tensors=_DENSE | _weights("attn_q attn_k attn_v", "bias"),
    ),
    "qwen3": Architecture("qwen3", "Qwen3ForCausalLM", rope_scalings=_SCALINGS, layer_tensors=_DENSE | _QK_NORMS),
    "qwen3moe": Architecture(
        "qwen3_moe", "Qwen3MoeForCausalLM", _experts("mlp"), _qwen3_moe, layer_tensors=_SPARSE | _QK_NORMS
    ),
    "qwen35": Architecture(
        "qwen3_5",
        "Qwen3_5ForCausalLM",
        _HYBRID_NAMES,
        _qwen35,
        layer_tensors=_HYBRID | _weights("ffn_gate ffn_up ffn_down"),
        is_hybrid=True,
    ),
    "qwen35moe": Architecture(
        "qwen3_5_moe",
        "Qwen3_5MoeForCausalLM",
        (*_HYBRID_NAMES, *_experts("mlp")),
        _qwen35_moe,
        layer_tensors=_HYBRID | _weights(f"{_EXPERTS} ffn_gate_inp_shexp ffn_gate_shexp ffn_up_shexp ffn_down_shexp"),
        is_hybrid=True,
    ),
    "gemma2": Architecture(
        "gemma2", "Gemma2ForCausalLM", _FOUR_NORMS, _gemma2, has_shifted_norms=True, layer_tensors=_GEMMA
    ),
    "gemma3": Architecture(
        "gemma3_text",
        "Gemma3ForCausalLM",
        _FOUR_NORMS,
        _gemma3,
        has_shifted_norms=True,
        rope_scalings=("linear",),
        layer_tensors=_GEMMA | _QK_NORMS,
    ),
    "phi3": Architecture(
        "phi3",
        "Phi3ForCausalLM",
        (
            (r"blk\.(\d+)\.attn_qkv\.(.+)", rf"{_LAYER}self_attn.qkv_proj.\2"),
            (r"blk\.(\d+)\.ffn_up\.(.+)", rf"{_LAYER}mlp.gate_up_proj.\2"),
        ),
        _phi3,
        layer_tensors=_weights("attn_norm attn_qkv attn_output ffn_norm ffn_up ffn_down"),
    ),
    "gpt-oss": Architecture(
        "gpt_oss",
        "GptOssForCausalLM",
        (
            (r"blk\.(\d+)\.attn_sinks\.weight", rf"{_LAYER}self_attn.sinks"),
            (r"blk\.(\d+)\.post_attention_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
            (r"blk\.(\d+)\.ffn_gate_inp\.(.+)", rf"{_LAYER}mlp.router.\2"),
            (r"blk\.(\d+)\.ffn_(gate|up|down)_exps\.(.+)", rf"{_LAYER}mlp.experts.\2_proj.\3"),
        ),
        _gpt_oss,
        rope_scalings=("yarn",),
        layer_tensors=_ATTENTION
        | _ATTENTION_BIASES
        | _weights(f"attn_sinks post_attention_norm {_EXPERTS}")
        | _weights(_EXPERTS, "bias"),
    ),
}
"""The architectures that MLX runs, keyed by their GGUF names."""
_MIXTRAL = Architecture(
    "mixtral",
    "MixtralForCausalLM",
    _experts("block_sparse_moe"),
    lambda metadata: _mixtral(metadata) | _TRADITIONAL,
    layer_tensors=_SPARSE,
)
MIXING = frozenset(
    {"gemma2", "gemma3", "gpt-oss", "llama", "phi3", "qwen2", "qwen3", "qwen35", "qwen35moe", "qwen3moe"}
)
"""Architectures for which one pipeline may mix MLX and llama.cpp stages.

Tests show that either engine can continue from the other's hidden states, at every layer boundary.
"""
_WINDOW_PERIODS = {"gemma2": 2, "gemma3": 6, "gpt-oss": 2}
"""Length of each architecture's repeating pattern of sliding-window layers. The last layer in it has full attention."""


def architecture_of(metadata: Metadata) -> Architecture | None:
    """Look up the `Architecture` for a GGUF file's metadata. Returns None if MLX does not support it."""
    name = metadata.get("general.architecture")
    if name == "llama" and metadata.get("llama.expert_count"):
        return _MIXTRAL
    return ARCHITECTURES.get(name) if isinstance(name, str) else None


def is_hybrid(header: GgufHeader) -> bool:
    """Whether the file has a hybrid architecture that MLX supports (`Architecture.is_hybrid`)."""
    return (architecture := architecture_of(header.metadata)) is not None and architecture.is_hybrid


def tensor_parts(header: GgufHeader, *, of_head: bool = False) -> dict[str, tuple[str, ...]]:
    """Map each tensor that MLX reads to the GGUF names of the matrices fused in it, or to its own name.

    These are either the tensors of the model, or those of its MTP head, which must be a hybrid model's.
    """
    if not is_hybrid(header):
        return {name: (name,) for name in header.shapes}
    parts: dict[str, tuple[str, ...]] = {}
    for name in header.shapes:
        found = re.match(r"blk\.(\d{1,9})\.(\w+)", name)
        if found is None:
            parts |= {} if of_head else {name: (name,)}
        elif ((layer := int(found[1])) >= _layer_count(header)) == of_head:
            is_fused = found[2] in _FUSED and (of_head or found[2] != "attn_qkv" or not _is_recurrent(header, layer))
            parts[name] = tuple(name.replace(found[2], part) for part in _FUSED[found[2]]) if is_fused else (name,)
    return parts


def _layer_count(header: GgufHeader) -> int:
    kind, has_head = header.architecture, is_hybrid(header) and header.get("nextn_predict_layers")
    heads = integer(header.metadata, f"{kind}.nextn_predict_layers") if has_head else 0
    return integer(header.metadata, f"{kind}.block_count") - heads


def _is_recurrent(header: GgufHeader, layer: int) -> bool:
    return is_hybrid(header) and (layer + 1) % _attention_interval(header.metadata) > 0


# --- the config -----------------------------------------------------------------------------------


def mlx_refusal(header: GgufHeader) -> str:
    """Why MLX cannot run the model with this header, as a clause. Empty if it can."""
    try:
        mlx_config(header)
    except (BadInput, CorruptModel) as error:
        return f"MLX cannot run a GGUF file with {error.entry if isinstance(error, _BadNumber) else error.what}"
    return ""


def mlx_config(header: GgufHeader) -> dict[str, Any]:
    """Build mlx-lm's `config.json` from a GGUF header. The header must list the tensors of all shards.

    Raises:
        BadInput, CorruptModel: MLX cannot run it (`mlx_refusal`).
    """
    architecture = architecture_of(header.metadata)
    if architecture is None:
        raise BadInput(f"the architecture {header.architecture[:80]!r}", expected=f"one of {', '.join(ARCHITECTURES)}")
    _check_tensors(architecture, header)
    try:
        config = _config(architecture, header)
    except (TypeError, ValueError, KeyError, ZeroDivisionError) as error:
        raise CorruptModel(f"invalid metadata ({str(error)[:80]})", expected="numbers") from error
    _check_features(header, config)
    kinds = {part: kind_of(header.tensor_types[name]) for name, parts in tensor_parts(header).items() for part in parts}
    blocks = {name: kind for name, kind in kinds.items() if kind in BLOCK_SIZES}
    return config | {BLOCKS: {architecture.tensor_name(n).removesuffix(".weight"): kind for n, kind in blocks.items()}}


def _check_tensors(architecture: Architecture, header: GgufHeader) -> None:
    parts = tensor_parts(header)
    for name in parts:
        if (number := header.tensor_types[name]) not in TENSOR_TYPES:
            raise BadInput(
                f"{name[:80]!r} as {GGML_TYPES[number][0] if number in GGML_TYPES else f'type {number}'}",
                expected=f"only {', '.join(name for name, _, _ in TENSOR_TYPES.values())}",
            )
        _, per_block, _ = TENSOR_TYPES[number]
        if not (shape := header.shapes[name]) or shape[-1] % per_block:
            raise CorruptModel(f"{name[:80]!r} in the shape {shape}", expected=f"rows of whole blocks of {per_block}")
        if per_block > 1 and (len(shape) < 2 or name.endswith(".bias")):
            raise BadInput(f"a quantised tensor {name[:80]!r}", expected="that only weight matrices are quantised")
    found, own = {part for each in parts.values() for part in each}, architecture.layer_tensors
    if architecture.model_type == "llama" and "blk.0.attn_q.bias" in found:
        own |= _ATTENTION_BIASES
    needed, recurrent = {"token_embd.weight", "output_norm.weight"}, (own - _FULL_ATTENTION) | _DELTA_NET
    for layer in range(min(_layer_count(header), len(found))):
        needed |= {f"blk.{layer}.{name}" for name in (recurrent if _is_recurrent(header, layer) else own)}
    optional = {"gemma2": (), "llama": ("output.weight", ROPE_FACTORS)}.get(header.architecture, ("output.weight",))
    expected = f"the tensors of a {architecture.model_type} model"
    if unknown := found - needed - set(optional):
        raise BadInput(f"a tensor {min(unknown)[:80]!r}", expected=expected)
    if architecture.model_type == "gpt_oss":  # mlx-lm's gpt-oss does not support tied embeddings
        needed.add("output.weight")
    if missing := needed - found:
        raise BadInput(f"no tensor {min(missing)!r}", expected=expected)


def _check_features(header: GgufHeader, config: Mapping[str, Any]) -> None:
    """Refuse metadata that changes llama.cpp's results, and for which mlx-lm has no setting."""
    kind, width = header.architecture, config["head_dim"]
    neutral: dict[str, tuple[object, ...]] = {
        "attention.causal": (True,),
        "attention.value_length": (width,),
        "rope.scale_linear": (0, 1),
        "rope.scaling.attn_factor": (1,),
    }
    if is_hybrid(header):
        if not 1 < config["full_attention_interval"] <= config["num_hidden_layers"]:
            raise BadInput("only one kind of attention", expected="layers with linear and with full attention")
    elif kind != "phi3":
        neutral["rope.dimension_count"] = (width,)
    if period := _WINDOW_PERIODS.get(kind):
        slides = [(index + 1) % period != 0 for index in range(config["num_hidden_layers"])]
        neutral["attention.sliding_window_pattern"] = (period, slides)
    if kind == "gemma3":
        neutral["final_logit_softcapping"] = (0,)
    for key, values in neutral.items():
        if (value := header.get(key, values[0])) not in values:
            raise BadInput(f"{kind}.{key} = {str(value)[:40]}", expected=str(values[0]))
    if rotation := next((key for key in header.metadata if key.startswith("prism.hadamard.")), None):
        raise BadInput(f"rotated weights ({rotation[:80]})", expected="plain weights")
    if config["rope_scaling"] and ROPE_FACTORS in header.shapes:
        raise BadInput(f"rotary scaling in addition to {ROPE_FACTORS}", expected="one of them")


def _config(architecture: Architecture, header: GgufHeader) -> dict[str, Any]:
    kind, metadata = header.architecture, header.metadata
    heads = integer(metadata, f"{kind}.attention.head_count")
    hidden = integer(metadata, f"{kind}.embedding_length")
    own = architecture.settings(metadata)
    return {
        "architectures": [architecture.class_name],
        "model_type": architecture.model_type,
        "hidden_size": hidden,
        "num_hidden_layers": _layer_count(header),
        "intermediate_size": integer(
            metadata, f"{kind}.feed_forward_length", own.get("shared_expert_intermediate_size")
        ),
        "num_attention_heads": heads,
        "num_key_value_heads": integer(metadata, f"{kind}.attention.head_count_kv", heads),
        "head_dim": integer(
            metadata, f"{kind}.attention.key_length", metadata.get(f"{kind}.rope.dimension_count", hidden // heads)
        ),
        # Round away the float32 error: the file stores 1e-5 as 9.999999747e-06.
        "rms_norm_eps": round(float(metadata.get(f"{kind}.attention.layer_norm_rms_epsilon", 1e-5)), 10),
        "rope_theta": float(metadata.get(f"{kind}.rope.freq_base", 10000.0)),
        "vocab_size": header.shapes["token_embd.weight"][0],
        "max_position_embeddings": integer(metadata, f"{kind}.context_length"),
        "tie_word_embeddings": "output.weight" not in header.shapes,
        "hidden_act": "silu",
        "attention_bias": "blk.0.attn_q.bias" in header.shapes,
        "mlp_bias": False,
        "rope_scaling": _rope_settings(architecture, metadata, kind),
        "torch_dtype": "float32",
        "bos_token_id": metadata.get("tokenizer.ggml.bos_token_id"),
        "eos_token_id": metadata.get("tokenizer.ggml.eos_token_id"),
        **own,
    }


def _rope_settings(architecture: Architecture, metadata: Metadata, kind: str) -> dict[str, Any] | None:
    is_stretched = metadata.get(f"{kind}.rope.scaling.factor", 0) not in (0, 1)
    scaling = str(metadata.get(f"{kind}.rope.scaling.type", "linear" if is_stretched else "none"))
    if scaling == "none":
        return None
    if scaling not in architecture.rope_scalings:
        raise BadInput(
            f"rotary scaling of type {scaling[:40]!r}", expected=" or ".join(("none", *architecture.rope_scalings))
        )
    settings: dict[str, Any] = {"rope_type": scaling, "factor": float(metadata[f"{kind}.rope.scaling.factor"])}
    if scaling == "yarn":
        original = f"{kind}.rope.scaling.original_context_length"
        settings["original_max_position_embeddings"] = integer(metadata, original)
    return settings
