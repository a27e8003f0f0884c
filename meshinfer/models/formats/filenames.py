"""Names of files that can belong to a model: an allow-list of patterns.

The list contains what mlx-lm reads (safetensors, JSON, templates, vocabularies) and nothing that can run code: pickled
weights never enter a store, and Python files are stored only for a model that needs them (`models.formats.own_code`). A
name starts with a letter or digit and has no slash, except below `additional_chat_templates`, so it cannot lead out of
the model's directory. On Windows, names of devices such as `aux.json` are excluded too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from fnmatch import fnmatchcase
from pathlib import Path

from meshinfer.system.file_names import is_refused

CONFIG = "config.json"
TOKENIZER = "tokenizer.json"
GGUF_VOCABULARY = "tokenizer.gguf"
"""The vocabulary of a GGUF model, without tensors (`text.gguf.files`)."""
PROJECTOR = "mmproj.gguf"
"""The vision encoder of a GGUF model (`models.formats.projector`)."""
MTP_HEAD = "mtp.gguf.txt"
"""File name of a GGUF model's separate MTP head (`models.formats.gguf_mtp`).

It is a GGUF file. The suffix stays, because stored manifests and piece indexes contain the name.
"""
JINJA_FILE = "chat_template.jinja"
WEIGHTS_INDEX = "model.safetensors.index.json"
MANIFEST = "meshinfer.json"
MODULES = "modules.json"
"""The file that lists an embedding model's sentence-transformers modules (`models.formats.embedders`)."""

# Bookkeeping files that meshinfer adds to a model's directory. Their names match no model file pattern, so they are
# never copied with the model.
TENSOR_USES = "tensor-uses"
"""Written by the engine when it describes a model: which stages need each tensor (`engine.mlx.loading.tensor_uses`)."""
PIECES = "pieces"
"""The index of the model's pieces (`models.pieces`)."""
FORMATS_USED = "formats-used"
"""An empty file whose modification time records the latest request for structured output (`pipeline.grammars`)."""
STORED_RANGES = "stored-ranges"
"""The file that lists the stored byte ranges of a partly stored model's files (`models.parts`)."""

WEIGHTS_PATTERN = "model*.safetensors"
"""The weights that mlx-lm loads. Other safetensors files of a repository are duplicates (`consolidated…`) or adapters."""

TEXT_FILES = (
    TOKENIZER,
    "tokenizer_config.json",
    JINJA_FILE,
    "chat_template.json",
    "generation_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    CONFIG,
)
"""The files that an origin needs for tokenizing and detokenizing, if the model has them. See also `is_text_file`."""

TEMPLATES = "additional_chat_templates"
"""The only subdirectory with files of a model: chat templates for special purposes, as transformers saves them."""
COMPATIBLE = "tokenizer-compat"
"""The subdirectory of Qwen 4 checkpoints with a chat template and tokenizer that need no custom code.

The template is stored under its `flat_name`. The tokenizer files replace the top-level files, as `compatible_files`
describes.
"""
_COMPATIBLE_FILES = (
    TOKENIZER, "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json", "merges.txt",
)  # fmt: skip

_TEXT_KINDS = (
    *TEXT_FILES,
    f"{TEMPLATES}/*.jinja",
    "tokenizer*",
    "vocab.*",
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "merges.txt",
    "*.tiktoken",
    "tiktoken.model",
)

_VOCABULARIES = (
    TOKENIZER, "tokenizer.model", "tiktoken.model", "*.tiktoken", "tekken.json", "vocab.json", "vocab.txt",
)  # fmt: skip

KINDS = (
    WEIGHTS_PATTERN, "*.json", "*.jsonl", "*.jinja", "*.txt", "*.tiktoken", "tokenizer.model", "tiktoken.model",
)  # fmt: skip
"""Patterns of the files that mlx-lm fetches from a repository, except Python code."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+=@,() -]{0,127}")
_FLATTENED = re.compile(
    rf"\d\d?_(Pooling|Dense)/(config\.json|model\.safetensors)|{COMPATIBLE}/chat_template\.(jinja|json)"
)
_DENSE_WEIGHTS = "[0-9]*_Dense.model.safetensors"
SHARD = re.compile(r"(.+?)-(\d+)-of-(\d+)\.(safetensors|gguf)")
"""Matches the name of one shard, such as `model-00001-of-00003.safetensors`."""
_GGUF_WEIGHTS = re.compile(r"model(-\d{5}-of-\d{5})?\.gguf")
_GGUF_TYPE = re.compile(
    r"(?<![A-Za-z0-9])([IT]?Q\d\w*|BF16|FP?16|FP?32|F8_E4M3|FP8|(?:MX|NV)FP4\w*)(?=[-.]|$)", re.IGNORECASE
)
_MAX_SHARDS = 1024
"""Maximum number of shards in a set, which is as many files as a manifest can list."""
_PICKLES = ("*.bin", "*.pt", "*.pth", "*.pkl", "*.ckpt")


def is_model_file(name: str) -> bool:
    """Whether a file of this name, relative to the model's directory, can belong to a model.

    `models.formats.weight_files` selects among the safetensors files that pass this check. GGUF weights do not pass:
    they are renamed when stored, and `is_gguf_weights` recognises them.
    """
    directory, _, own = name.rpartition("/")
    if is_refused(own):
        return False
    if directory:
        return directory == TEMPLATES and own.endswith(".jinja") and _NAME.fullmatch(own) is not None
    return (
        _NAME.fullmatch(name) is not None
        and name.casefold() != MANIFEST
        and any(fnmatchcase(name, kind) for kind in (*KINDS, _DENSE_WEIGHTS, GGUF_VOCABULARY))
    )


def is_vocabulary(name: str) -> bool:
    """Whether this is the name of a vocabulary file, from which a tokenizer can be built."""
    return any(fnmatchcase(name, kind) for kind in _VOCABULARIES)


def is_text_file(name: str) -> bool:
    """Whether an origin needs this file: tokenizer, templates, configs."""
    return is_model_file(name) and any(fnmatchcase(name, kind) for kind in _TEXT_KINDS)


def flat_name(name: str) -> str:
    """The name under which a repository's file is stored: `1_Pooling/config.json` becomes `1_Pooling.config.json`."""
    return name.replace("/", ".") if _FLATTENED.fullmatch(name) else name


def compatible_files(exists: Callable[[str], bool]) -> dict[str, str]:
    """Map each tokenizer file in the `tokenizer-compat` subdirectory to the top-level file that it replaces.

    The result is empty if the model has a top-level tokenizer.json.
    """
    if exists(TOKENIZER):
        return {}
    return {nested: name for name in _COMPATIBLE_FILES if exists(nested := f"{COMPATIBLE}/{name}")}


def compatible_paths(directory: Path) -> dict[str, Path]:
    """Paths of a local checkpoint's `tokenizer-compat` files, keyed by the names under which they are stored."""
    found = compatible_files(lambda name: (directory / name).is_file())
    return {name: directory / nested for nested, name in found.items()}


def stored_name(path: Path) -> str:
    """The name of a model's file relative to the model's directory."""
    name = f"{path.parent.name}/{path.name}"
    return flat_name(name) if path.parent.name == TEMPLATES or _FLATTENED.fullmatch(name) else path.name


def is_weights(name: str) -> bool:
    """Whether a file of this name contains tensors in safetensors format."""
    return fnmatchcase(name, WEIGHTS_PATTERN)


def is_gguf_weights(name: str) -> bool:
    """Whether this is the name of a stored GGUF weight file: a model or shard, a vision projector or an MTP head."""
    return name in (PROJECTOR, MTP_HEAD) or _GGUF_WEIGHTS.fullmatch(name) is not None


def is_stored_weights(name: str) -> bool:
    """Whether this file of a stored model contains tensors, in either format."""
    return is_weights(name) or is_gguf_weights(name)


def gguf_type(name: str) -> str:
    """The quantisation in a GGUF file's name, such as `Q4_K_M` in `Llama-3.2-1B-Q4_K_M.gguf`; empty if none."""
    found = _GGUF_TYPE.findall(name.rpartition("/")[2])
    return found[-1].upper() if found else ""


def is_pickle(name: str) -> bool:
    """Whether a file of this name contains pickled weights, which can run code when they are loaded."""
    return any(fnmatchcase(name.casefold(), kind) for kind in _PICKLES)


def shard_set(name: str) -> tuple[str, int]:
    """The (stem, shard count) that all shards of one model share, or (name, 0) for a file that is not a shard."""
    match = SHARD.fullmatch(name)
    return (match[1], int(match[3])) if match else (name, 0)


def missing_shards(names: Collection[str]) -> tuple[str, ...]:
    """The file names of the shards that are missing from `names`, according to their `-N-of-M` numbering."""
    missing: dict[str, None] = {}
    for name in names:
        if match := SHARD.fullmatch(name):
            stem, number, count, kind = match.groups()
            shards = [
                f"{stem}-{index:0{len(number)}}-of-{count}.{kind}" for index in range(min(int(count), _MAX_SHARDS) + 1)
            ]
            # Shards are usually numbered from 1, but some models number them from 0.
            shards = shards[:-1] if shards[0] in names else shards[1:]
            missing |= dict.fromkeys(shard for shard in shards if shard not in names)
    return tuple(missing)
