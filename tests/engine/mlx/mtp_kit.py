"""Tiny checkpoints with a multi-token prediction head, with the tensor names of each family's original files."""

from __future__ import annotations

import importlib
import json
import re
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_flatten

from tests.engine.mlx.tiny_models import VOCABULARY, config_of

WIDTH = 64
_WIDER = {"hidden_size": WIDTH, "head_dim": 16, "moe_intermediate_size": 32, "max_position_embeddings": 8192}
"""Wide enough for groups of 32 weights."""
_QWEN = config_of("qwen3_next") | _WIDER | {"shared_expert_intermediate_size": 32, "mtp_num_hidden_layers": 1}
_ROPE = {"rope_type": "default", "rope_theta": 1000.0, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]}
_QWEN_TEXT = _QWEN | {"model_type": "qwen3_5_text", "rope_parameters": _ROPE}
_LATENT = config_of("deepseek_v3") | _WIDER | {
    "num_nextn_predict_layers": 1, "routed_scaling_factor": 1.0, "norm_topk_prob": True, "moe_layer_freq": 1,
    "topk_method": "noaux_tc", "scoring_func": "sigmoid",
}  # fmt: skip
CONFIGS: dict[str, dict[str, Any]] = {
    "qwen3_5": {"model_type": "qwen3_5", "text_config": _QWEN_TEXT | {"num_experts": 0}},
    "qwen3_5-tied": {
        "model_type": "qwen3_5", "text_config": _QWEN_TEXT | {"num_experts": 0, "tie_word_embeddings": True},
    },
    "qwen3_5_moe": {"model_type": "qwen3_5_moe", "text_config": _QWEN_TEXT},
    "qwen3_next": _QWEN,
    "deepseek_v3": _LATENT,
    "glm4_moe_lite": _LATENT | {"model_type": "glm4_moe_lite"},
    "glm4_moe": _LATENT | {
        "model_type": "glm4_moe", "use_qk_norm": True, "partial_rotary_factor": 0.5, "rope_scaling": None,
    },
    "glm_moe_dsa": _LATENT | {
        "model_type": "glm_moe_dsa", "index_head_dim": 16, "index_n_heads": 2, "index_topk": 64,
        "rope_parameters": {"rope_theta": 1000.0, "rope_type": "default"},
    },
    "nemotron_h": config_of("nemotron_h") | _WIDER | {
        "num_nextn_predict_layers": 1, "mtp_hybrid_override_pattern": "*E", "n_routed_experts": 4, "n_shared_experts": 1,
        "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1, "norm_topk_prob": True, "routed_scaling_factor": 1.0,
        "moe_shared_expert_intermediate_size": 32,
    },
}  # fmt: skip
_EMBEDDINGS = ("embed_tokens.weight", "embeddings.weight")
_LAYER_OUTPUTS = re.compile(r"\.(o_proj|out_proj|down_proj|fc2)\.weight$")

Tensors = dict[str, mx.array]


def write_checkpoint(directory: Path, name: str, *, bits: int = 0, predicts: bool = False, **settings: Any) -> Path:
    """Write the model `name` with a head: as its makers publish it, or with `bits`, as a conversion to MLX.

    With `predicts`, each token depends mostly on the one before, and so do the head's: most draft tokens are accepted.
    """
    config = json.loads(json.dumps(CONFIGS[name]))
    text = config.get("text_config", config)
    text |= settings
    is_qwen, count = name.startswith("qwen"), text["num_hidden_layers"]
    of_head = {"num_hidden_layers": 1, "full_attention_interval": 1, "first_k_dense_replace": 0}
    of_head |= {"hybrid_override_pattern": ["*", "E"]}
    head_config = config | ({"text_config": text | of_head} if "text_config" in config else of_head)
    mx.random.seed(0)
    model, head = _random_model(config), _random_model(head_config)
    head.enorm, head.hnorm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
    head.eh_proj = nn.Linear(2 * WIDTH, WIDTH, bias=False)
    for module in (model, head):
        module.load_weights(list(_weights_for(module, predicts=predicts).items()))
    for module in (model, head) if bits else ():  # afterwards, because it takes random numbers
        nn.quantize(module, 32, bits, class_predicate=_is_quantised)
    tensors, own = _tensors(model), _tensors(head)
    if predicts:
        own["norm.weight"] = next(array for path, array in tensors.items() if re.search(r"(l\.norm|norm_f)\.w", path))
    tensors |= {path: own[key] for key in own if (path := _published_name(key, name, count, is_converted=bool(bits)))}
    if bits:
        config["quantization"] = {"group_size": 32, "bits": bits}
    else:
        tensors = _as_original(tensors, text, is_qwen=is_qwen, fuses_experts=name == "qwen3_5_moe")
    directory.mkdir(parents=True, exist_ok=True)
    mx.save_safetensors(str(directory / "model.safetensors"), tensors, {"format": "mlx" if bits else "pt"})
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def add_tokenizer(directory: Path) -> Path:
    """Make a checkpoint a complete model. Token n is the word `wn`, and a chat is its last message."""
    words = {"type": "WordLevel", "vocab": {f"w{n}": n for n in range(VOCABULARY)}, "unk_token": "w0"}
    tokenizer = {"version": "1.0", "pre_tokenizer": {"type": "WhitespaceSplit"}, "model": words}
    (directory / "tokenizer.json").write_text(json.dumps(tokenizer))
    (directory / "tokenizer_config.json").write_text(json.dumps({"chat_template": "{{ messages[-1].content }}"}))
    return directory


def separate_head(model: Path, directory: Path) -> Path:
    """Move the head of a converted Qwen 3.5 to a repository of its own, as mlx-vlm publishes heads."""
    loaded: Any = mx.load(str(model / "model.safetensors"))
    mx.eval(loaded)
    head = {name.partition("mtp.")[2]: loaded.pop(name) for name in list(loaded) if "mtp." in name}
    directory.mkdir()
    for place, tensors in ((model, loaded), (directory, head)):
        mx.save_safetensors(str(place / "model.safetensors"), tensors, {"format": "mlx"})
    config = json.loads((model / "config.json").read_text()) | {"model_type": "qwen3_5_mtp"}
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def _random_model(config: dict[str, Any]) -> Any:
    module = importlib.import_module(f"mlx_lm.models.{config['model_type']}")
    return module.Model(module.ModelArgs.from_dict(config))


def _is_quantised(path: str, module: nn.Module) -> bool:
    return hasattr(module, "to_quantized") and module.weight.shape[-1] % 32 == 0 and not path.endswith("gate")


def _tensors(module: nn.Module) -> Tensors:
    flat: Any = tree_flatten(module.parameters())
    return dict(flat)


def _weights_for(module: nn.Module, *, predicts: bool) -> Tensors:
    tensors = {path: array + 0.05 * mx.random.normal(array.shape) for path, array in _tensors(module).items()}
    for path, array in tensors.items() if predicts else ():
        if path.endswith(_EMBEDDINGS):
            tensors[path] = mx.random.normal(array.shape)
        elif path == "eh_proj.weight":
            tensors[path] = mx.concatenate([mx.eye(WIDTH), 0.05 * array[:, WIDTH:]], axis=1)
        elif _LAYER_OUTPUTS.search(path):
            tensors[path] = 0.15 * array
        elif path.endswith("lm_head.weight"):
            tensors[path] = 3 * array
    return tensors


def _published_name(path: str, name: str, layer_count: int, *, is_converted: bool) -> str | None:
    """The name in a checkpoint of a tensor of the model that stands for the head."""
    path = re.sub(r"^(language_model\.)?(model\.|backbone\.)?", "", path).replace("norm_f.", "norm.")
    module, _, rest = path.partition(".")
    if name.startswith("qwen"):
        prefix = "language_model.mtp" if is_converted and name != "qwen3_next" else "mtp"
        names = {"eh_proj": "fc", "enorm": "pre_fc_norm_embedding", "hnorm": "pre_fc_norm_hidden"}
        names |= {"norm": "norm", "layers": "layers"}
    elif name == "nemotron_h":
        prefix, names = "mtp", {each: f"layers.0.{each}" for each in ("eh_proj", "enorm", "hnorm")}
        names |= {"norm": "layers.1.final_layernorm", "layers": "layers"}
    else:
        prefix, names = f"model.layers.{layer_count}", {each: each for each in ("eh_proj", "enorm", "hnorm")}
        names |= {"norm": "shared_head.norm"}
        names |= {} if name == "glm_moe_dsa" else {"lm_head": "shared_head.head", "embed_tokens": "embed_tokens"}
        if module == "layers":
            return f"{prefix}.{rest.partition('.')[2]}"
    return f"{prefix}.{names[module]}.{rest}" if module in names else None


def _as_original(tensors: Tensors, text: dict[str, Any], *, is_qwen: bool, fuses_experts: bool) -> Tensors:
    """Undo what mlx-lm does to the tensors of original files."""
    original: Tensors = {}
    for converted, array in tensors.items():
        path = converted.replace("language_model.model.", "model.language_model.").removeprefix("language_model.")
        if "conv1d.weight" in path:
            original[path] = array.moveaxis(1, 2)
        elif is_qwen and "norm" in path and "linear_attn" not in path:
            original[path] = array - 1
        elif found := re.fullmatch(r"(.+)\.switch_mlp\.(\w+)\.weight", path):
            block, matrix = found[1], {"fc1": "up_proj", "fc2": "down_proj"}.get(found[2], found[2])
            if not fuses_experts or block.startswith("mtp"):
                original |= {f"{block}.experts.{n}.{matrix}.weight": array[n] for n in range(len(array))}
            elif matrix == "down_proj":
                original[f"{block}.experts.down_proj"] = array
            elif matrix == "gate_proj":
                up = tensors[converted.replace("gate_proj", "up_proj")]
                original[f"{block}.experts.gate_up_proj"] = mx.concatenate([array, up], axis=-2)
        elif path.endswith("embed_q.weight"):
            both = mx.concatenate([array.swapaxes(-1, -2), tensors[converted.replace("embed_q", "unembed_out")]], 1)
            original[path.replace("embed_q", "kv_b_proj")] = both.reshape(-1, text["kv_lora_rank"])
        elif not path.endswith("unembed_out.weight"):
            original[path] = array
    return original
