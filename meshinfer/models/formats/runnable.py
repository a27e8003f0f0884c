"""Checks that a model's directory is complete, can run on an engine, and needs no untrusted code.

Every model is checked before it enters the store, whatever its source. The checks read only file names, the config and
tensor headers, so they take milliseconds even for hundreds of gigabytes. The digests of the files are checked in
`store`.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.embedders import ENCODERS
from meshinfer.models.formats.extras import check_extra, needed_extra
from meshinfer.models.formats.filenames import (
    COMPATIBLE,
    CONFIG,
    PROJECTOR,
    TEMPLATES,
    TOKENIZER,
    WEIGHTS_PATTERN,
    compatible_paths,
    is_model_file,
    is_pickle,
    is_vocabulary,
    is_weights,
    stored_name,
)
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_architectures import GGUF_EMBEDDERS, LLAMA_ARCHITECTURES
from meshinfer.models.formats.mtp import SEPARATE_HEADS
from meshinfer.models.formats.own_code import check_code, code_files, names_code
from meshinfer.models.formats.weight_files import find_weight_files
from meshinfer.planning.devices.engines import IDEFICS_TYPES
from meshinfer.planning.vlm_types import REFUSED_TYPES, vlm_package

_MODEL_TYPE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
"""A valid model type. The characters are restricted because it becomes part of a file name."""


def check_model(directory: Path, *, trusts_code: bool = False) -> None:
    """Check that config, tokenizer and weights are complete.

    Raises:
        BadInput: mlx-lm cannot run this: there is no config or tokenizer, the weights are only pickled, or the model
            needs its own Python code and `trusts_code` is false.
        CorruptModel: a file is damaged or missing.
    """
    names = sorted(path.name for path in directory.iterdir() if path.is_file())
    if CONFIG not in names:
        raise BadInput(
            f"{directory} has no {CONFIG}", expected="an mlx-lm directory", do="name the directory that holds it"
        )
    if gguf := stored_gguf(directory):  # a GGUF model's other checks ran when its config was derived
        read_model_header(gguf, vocabulary=False)
        return
    check_config(read_json(directory / CONFIG), str(directory), names=names, trusts_code=trusts_code)
    check_names([*names, *compatible_paths(directory)], where=str(directory))
    find_weight_files(directory)


def check_names(names: list[str], where: str) -> None:
    """Check the file names, which are known before anything is fetched.

    Raises:
        BadInput: there are no safetensors weights, or no tokenizer.
    """
    if not any(is_weights(name) for name in names):
        pickles = [name for name in names if is_pickle(name)]
        why = f"only pickled weights ({', '.join(pickles[:3])}), which can run code" if pickles else "no weights"
        raise BadInput(
            f"{where} has {why}",
            expected=f"{WEIGHTS_PATTERN} as mlx-lm writes them",
            do="convert it first: `mlx_lm.convert --hf-path … --mlx-path …`",
        )
    if not any(is_vocabulary(name) for name in names):
        raise BadInput(
            f"{where} has no tokenizer",
            expected=f"{TOKENIZER}, tokenizer.model, or vocab.json with merges.txt",
            do="copy them from the model that this one was made from",
        )


def check_config(
    config: dict[str, Any],
    where: str,
    *,
    names: Collection[str] = (),
    trusts_code: bool = False,
    runs_here: bool = True,
) -> None:
    """Check that mlx-lm, an extra or one of the model's files (`names`) implements the architecture.

    Raises:
        BadInput: nothing implements it, or the model's own code does and `trusts_code` is false.
        MissingExtra: it needs an optional package that is not installed, and `runs_here` is true.
    """
    model_type = config.get("model_type")
    check_code(config, where, names, trusts_code=trusts_code)
    if not isinstance(model_type, str):
        raise BadInput(
            f"{where} names no model_type in its {CONFIG} (it names the model type {model_type!r:.80})",
            expected="an mlx-lm model",
        )
    if needed_extra(config):
        if runs_here:
            check_extra(config, where)
    elif not names_code(config) and not is_supported(SEPARATE_HEADS.get(model_type, model_type)):
        if reason := REFUSED_TYPES.get(vlm_package(model_type)):
            raise BadInput(f"{where} has the model type {model_type}, which {reason}", do="take another model")
        remote = "; its repository has code for PyTorch only (auto_map)" if config.get("auto_map") else ""
        raise BadInput(
            f"{where} names the model type {model_type[:64]!r}, which mlx-lm does not implement{remote}",
            expected="one of mlx-lm's architectures",
            do=_instead_of(model_type, where),
        )


def _instead_of(model_type: str, where: str) -> str:
    """Advice for a model type that mlx-lm lacks, which suggests the GGUF form.

    Punctuation is ignored when checking whether llama.cpp supports the type, because its names often differ only in
    that.
    """

    def letters(name: str) -> str:
        return re.sub(r"[\W_]", "", name.casefold().removesuffix("_text"))

    name = re.sub(r"(?i)(-(mlx|\d+bit|bf16))+$", "", Path(where).name)
    search = f"`meshinfer models search {name if _MODEL_TYPE.fullmatch(name) else 'NAME'}`"
    if letters(model_type) in map(letters, LLAMA_ARCHITECTURES | GGUF_EMBEDDERS):
        return f"take its GGUF form, which llama.cpp runs ({search} finds it), or update meshinfer"
    return f"update meshinfer, or try its GGUF form, which {search} may find"


def is_supported(model_type: str) -> bool:
    """Whether the installed mlx-lm or our encoder has this architecture. Reads mlx-lm's files, because importing it would load MLX."""
    module = "llama" if model_type in IDEFICS_TYPES else _remapped().get(model_type, model_type)
    return model_type in ENCODERS or (_MODEL_TYPE.fullmatch(module) is not None and _is_architecture(module))


def named_files(directory: Path) -> list[Path]:
    """The sorted files in `directory` whose names are allowed for a model.

    Python files are included only if the model needs custom code.
    """
    by_name = {path.name: path for path in directory.iterdir()} | compatible_paths(directory)
    paths = [*by_name.values(), *(directory / TEMPLATES).glob("*.jinja")]
    # Numbered folders such as `1_Pooling` belong to embedding models.
    nested = (*directory.glob("[0-9]*_*/*"), *directory.glob(f"{COMPATIBLE}/*"))
    paths += (path for path in nested if stored_name(path) != path.name)
    files = [path for path in paths if is_model_file(stored_name(path)) and path.is_file()]
    if gguf := stored_gguf(directory):
        files += [*gguf, *directory.glob(PROJECTOR)]
    return sorted([*files, *code_files(directory)])


def model_files(directory: Path) -> list[Path]:
    """The files in `directory` that belong to its model, sorted by name, without leftover weight files.

    Raises:
        CorruptModel, BadInput: see `find_weight_files`.
    """
    if stored_gguf(directory):
        return named_files(directory)
    weights = find_weight_files(directory).all
    return [path for path in named_files(directory) if path.name in weights or not is_weights(stored_name(path))]


@cache
def _mlx_lm() -> tuple[Path, ...]:
    spec = find_spec("mlx_lm")
    return tuple(Path(place) for place in (spec.submodule_search_locations or ())) if spec else ()


@cache
def _remapped() -> dict[str, str]:
    """mlx-lm's `MODEL_REMAPPING`, parsed from its source. It maps a model type to the module that implements it."""
    for place in _mlx_lm():
        for node in ast.parse((place / "utils.py").read_text(encoding="utf-8")).body:
            if isinstance(node, ast.Assign) and "MODEL_REMAPPING" in [ast.unparse(target) for target in node.targets]:
                return ast.literal_eval(node.value)
    return {}


@cache
def _is_architecture(module: str) -> bool:
    """Whether mlx-lm's module defines `Model` and `ModelArgs`. Modules without these classes contain shared code."""
    for place in _mlx_lm():
        file = place / "models" / f"{module}.py"
        if file.is_file():
            named: set[str] = set()
            for node in ast.parse(file.read_text(encoding="utf-8")).body:
                if isinstance(node, ast.ClassDef):
                    named.add(node.name)
                elif isinstance(node, ast.ImportFrom):
                    named.update(alias.asname or alias.name for alias in node.names)
            return {"Model", "ModelArgs"} <= named
    return False
