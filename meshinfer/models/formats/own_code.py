"""Python code that comes with a model, and this node's decision to run it.

Some repositories bring a file for mlx-lm (`model_file` in config.json), or a tokenizer for transformers (`auto_map` in
tokenizer_config.json, needed only if there is no tokenizer.json). Such code can do whatever this user can. So it runs
only if the operator of this node has trusted it, and only in engine processes.

Trust is recorded in the file `trusted-code` in the model's directory. It lists the SHA-256 of each code file, so
changed code must be trusted again. That name is not on the allow-list of model files, so neither a repository nor
another node can supply the file.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.digests import sha256_of
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.filenames import CONFIG, MANIFEST, TOKENIZER, compatible_paths
from meshinfer.models.progress import ProgressObserver
from meshinfer.system.file_names import is_refused
from meshinfer.system.files import write_atomically
from meshinfer.system.host import host_name
from meshinfer.system.terminal import command_line

DECISION = "trusted-code"
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}\.py")
_NAMED_FILES = 5


def is_code(name: str) -> bool:
    """Whether a file of this name, relative to the model's directory, can be code that comes with a model."""
    return _NAME.fullmatch(name) is not None and not is_refused(name)


def code_files(directory: Path) -> list[Path]:
    """The code that the model in `directory` needs, sorted by name.

    Empty if the model needs no code, even if it has Python files.
    """
    if not needs_code(directory):
        return []
    return sorted(path for path in directory.iterdir() if is_code(path.name) and path.is_file())


def names_code(config: Mapping[str, Any]) -> bool:
    """Whether a model's config specifies a custom Python file (`model_file`) for mlx-lm to run."""
    return config.get("model_file") is not None


def needs_code(directory: Path) -> bool:
    """Whether the model needs custom Python code, either for mlx-lm or to build its tokenizer."""
    if names_code(_settings(directory / CONFIG)):
        return True
    compatible = compatible_paths(directory)
    tokenizer, settings = (compatible.get(name, directory / name) for name in (TOKENIZER, "tokenizer_config.json"))
    return not tokenizer.exists() and "auto_map" in _settings(settings)


def check_code(config: Mapping[str, Any], where: str, names: Collection[str], *, trusts_code: bool) -> None:
    """Check the custom Python file that the config's `model_file` specifies, if any.

    Raises:
        BadInput: the file is not trusted, or is not among `names`, the model's files.
    """
    if not names_code(config):
        return
    named, code = config["model_file"], [name for name in names if is_code(name)]
    if named not in code:
        raise BadInput(
            f"{where} needs its own code ({str(named)[:80]!r}), which is not one of its files",
            expected="the name of a Python file beside its config",
        )
    if not trusts_code:
        raise untrusted(where, code)


def untrusted(where: str, code: Collection[str]) -> BadInput:
    """The error for a model whose code the operator of this node has not trusted."""
    names = ", ".join(sorted(code)[:_NAMED_FILES]) + (", …" if len(code) > _NAMED_FILES else "")
    host = host_name()  # name the host, because clients of other nodes also see this error
    return BadInput(
        f"{where} needs its own code ({names}), which is not trusted on {host}",
        do=f"read the code, then trust it on {host}: `meshinfer models pull {command_line(where)} --trust-code`",
    )


def trust_code(directory: Path) -> None:
    """Record that the operator of this node trusts the code that the model in `directory` needs now."""
    if listed := _listed(directory):
        write_atomically(directory / DECISION, listed)


def is_trusted(directory: Path) -> bool:
    """Whether the model's code is exactly what the operator of this node trusted."""
    try:
        decided = (directory / DECISION).read_bytes()
    except OSError:
        return False
    return bool(decided) and decided == _listed(directory)


def called(directory: Path) -> str:
    """What the user calls the model in `directory`: its id if it is stored, otherwise the path."""
    try:
        return str(read_json(directory / MANIFEST)["info"]["card"]["model_id"])
    except CorruptModel, OSError, KeyError, TypeError:
        return str(directory)


def _listed(directory: Path) -> bytes:
    """The digests of the code files, in the format of `sha256sum`."""
    return "".join(f"{sha256_of(path, ProgressObserver())}  {path.name}\n" for path in code_files(directory)).encode()


def _settings(path: Path) -> dict[str, Any]:
    """The JSON object in a file; empty if the file is missing or invalid. Other checks report those errors."""
    try:
        return read_json(path)
    except CorruptModel, OSError:
        return {}
