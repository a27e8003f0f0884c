"""Builds `tokenizer.json` for a model that has only other tokenizer files, such as tokenizer.model or vocab.json.

transformers converts them, as it does for mlx-lm. Importing it takes seconds, so this runs in a process of its own, once,
before the model is stored. From then on the result is one of the model's files.
"""

from __future__ import annotations

import importlib
import json
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput
from meshinfer.models.formats.filenames import COMPATIBLE, CONFIG, TOKENIZER
from meshinfer.models.formats.own_code import is_trusted, needs_code
from meshinfer.system.files import temporary_directory, write_atomically

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_SAMPLE = "The 3 words"


def build_tokenizer(directory: Path) -> None:
    """Write `tokenizer.json` into `directory`, made from the other tokenizer files there.

    Raises:
        BadInput: they cannot be converted, or only by code that comes with the model.
    """
    _repair_sentencepiece()
    trusts_code = is_trusted(directory) and _has_all_code(directory)
    try:
        with temporary_directory("meshinfer-code-") as copied_code:
            if trusts_code:
                os.environ["HF_MODULES_CACHE"] = str(copied_code)  # transformers runs a copy of the code
            transformers: Any = importlib.import_module("transformers")
            loaded = transformers.AutoTokenizer.from_pretrained(
                directory, local_files_only=True, trust_remote_code=trusts_code
            )
        tokenizer: Tokenizer | None = getattr(loaded, "backend_tokenizer", None)
    except Exception as error:  # invalid files can cause any exception
        raise _refusal(directory, str(error) or type(error).__name__) from error
    if tokenizer is None:
        raise _refusal(directory, f"{type(loaded).__name__} has no fast version")
    if not _knows_words(tokenizer):
        # transformers makes an empty tokenizer if it does not find the files that its class reads.
        raise _refusal(directory, f"{type(loaded).__name__} finds no vocabulary in them")
    target = directory / TOKENIZER
    write_atomically(target, tokenizer.to_str().encode())
    target.chmod(0o644)


def _knows_words(tokenizer: Tokenizer) -> bool:
    special = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
    return any(token not in special for token in tokenizer.encode(_SAMPLE, add_special_tokens=False).tokens)


def _code(directory: Path) -> set[str]:
    """Custom classes named in `auto_map`: `file.Class`, or `owner/name--file.Class` for another repository."""
    named: set[str] = set()
    for name in (CONFIG, "tokenizer_config.json"):
        try:
            found: Any = json.loads((directory / name).read_text(encoding="utf-8"))["auto_map"]
            for value in found.values() if isinstance(found, dict) else [found]:
                named.update(text for text in (value if isinstance(value, list) else [value]) if isinstance(text, str))
        except OSError, ValueError, TypeError, KeyError:
            continue
    return named


def _has_all_code(directory: Path) -> bool:
    """Whether all custom code is in the model's own repository. Trusting a model does not cover other repositories."""
    return not any("--" in text for text in _code(directory))


def _refusal(directory: Path, reason: str) -> BadInput:
    if needs_code(directory) and any(directory.glob(f"{COMPATIBLE}*")):  # Qwen 4's code has no fast tokenizer
        return BadInput(
            f"the model has no {TOKENIZER}, also not in {COMPATIBLE}/, and its own tokenizer cannot be converted",
            do="take its GGUF form, or a conversion from https://huggingface.co/mlx-community",
        )
    if needs_code(directory) and not is_trusted(directory):
        files = ", ".join(sorted({f"{text.partition('.')[0]}.py" for text in _code(directory)}))
        return BadInput(
            f"the model's tokenizer needs its own code ({files[:200]}), which is not trusted on this node",
            do="read the code, then trust it on this node: repeat `meshinfer models pull` with `--trust-code`",
        )
    if needs_code(directory) and not _has_all_code(directory):
        reason = "its code is in another repository, which is never run"
    elif "tiktoken" in reason and not _is_tiktoken(directory / "tokenizer.model"):
        # The error mentions tiktoken only because transformers tries it after sentencepiece fails.
        reason = "tokenizer.model is not a sentencepiece model"
    elif "instantiate the backend tokenizer" in reason:
        reason = "transformers finds no vocabulary that it can read"
    return BadInput(
        f"the model has no {TOKENIZER}, and its other tokenizer files cannot be converted: {' '.join(reason.split())[:200]}",
        expected=f"a {TOKENIZER}, or files that transformers can convert",
        do="look for a converted version of the model at https://huggingface.co/mlx-community",
    )


def _is_tiktoken(path: Path) -> bool:
    """Whether the file is missing or in tiktoken's format, which has lines such as `IQ== 0`."""
    if not path.exists():
        return True
    with path.open("rb") as file:
        return re.fullmatch(rb"[A-Za-z0-9+/]+=* \d+\s*", file.readline(4096)) is not None


def _repair_sentencepiece() -> None:
    """Substitute transformers' protobuf parser for sentencepiece's, if the latter cannot be imported.

    sentencepiece 0.2.3 needs protobuf 7, but libp2p requires an older version. transformers includes an equivalent
    parser that works with older protobuf versions.
    """
    try:
        importlib.import_module("sentencepiece.sentencepiece_model_pb2")
    except Exception:  # noqa: BLE001 - protobuf's VersionError, which older versions do not have
        package = importlib.import_module("sentencepiece")
        parser = importlib.import_module("transformers.utils.sentencepiece_model_pb2_new")
        package.__dict__["sentencepiece_model_pb2"] = parser
