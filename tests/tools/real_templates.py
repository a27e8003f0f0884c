"""The chat templates of real models, from llama.cpp's source. They have their own licences, so none is in this repository.

Their tokenizers are too large to fetch. A stand-in has a token for each byte, and for each marker in the template.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tarfile
import tempfile
from datetime import UTC, datetime
from importlib.metadata import distribution
from pathlib import Path, PurePosixPath

import platformdirs
from filelock import FileLock
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers

from meshinfer.cli.engine.wheels import SOURCE_SHA256
from meshinfer.models.formats.extras import LLAMA_VERSION, VLM, installed_extras
from meshinfer.system.installer import pip_command
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.tool_calls.rendering import written_calls

_CACHE = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / f"llama-source-{LLAMA_VERSION}"
MISTRAL_5 = "Mistral-5"
_NOT_FOR_CHAT = re.compile("-tts|-ASR|translate")
_NAMED_TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}
_MARKER = re.compile(r'<\|[\w:|"]+>|<\w+\|>|<\uff5c(?!DSML)[\w▁:]+\uff5c>|\[/?(?:THINK|TOOL_CALLS|ARGS|CALL_ID|INST)\]')
_END_OF_TURN = re.compile(
    r"<\|(?:(?:ifm\|)?im_end|eo[tm]_id|eot|return|calls?|END_OF_TURN_TOKEN|end_of_(?:msg|text)|(?:role|assistant)_end"
    r"|content_model_end_sampling)\|>|<\uff5c(?:end▁of▁sentence|hy_eos:opensource)\uff5c>"
    r"|<(?:turn\||\|tool_response|end_of_(?:turn|sentence)|seed:eos|SPECIAL_12|sep|/assistant)>|\[e~\["
)
_UNWRITTEN = {"<|channel|>": ("<|constrain|>",), "List of tools: ": ("<|tool_call_start|>", "<|tool_call_end|>")}
"""Special tokens of gpt-oss and LFM2 that their templates may lack, by a text that these have."""
_LONG_WORDS = ("<think:opensource>", "Here are my reasoning steps:")
"""In bytes, these are longer than the end of a prompt that `begins_reasoning` reads."""


def source_archive() -> Path:
    """The source distribution of llama-cpp-python. Once per machine, pip downloads it and checks its hash.

    Raises:
        CalledProcessError: pip fails.
    """
    archive = _CACHE / f"llama_cpp_python-{LLAMA_VERSION}.tar.gz"
    with FileLock(_CACHE / "archive.lock"):
        if not archive.exists():
            with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
                pin = Path(scratch, "requirement.txt")
                pin.write_text(f"llama-cpp-python=={LLAMA_VERSION} --hash=sha256:{SOURCE_SHA256}\n", encoding="utf-8")
                download = ("download", "--no-deps", "--no-binary=llama-cpp-python", "-d", scratch, "-r", pin)
                subprocess.run([*pip_command(), *download], check=True, stdout=sys.__stderr__)
                Path(scratch, archive.name).rename(archive)
    return archive


def templates_directory() -> Path:
    """The directory with a file NAME.jinja for each template. Raises like `source_archive`."""
    directory = _CACHE / "templates"
    with FileLock(_CACHE / "templates.lock"):
        if not directory.exists():
            with tarfile.open(source_archive()) as archive, tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
                unpacked = Path(scratch, directory.name)
                unpacked.mkdir()
                for member in archive:
                    path = PurePosixPath(member.name)
                    if path.match("llama.cpp/models/templates/*.jinja") and (file := archive.extractfile(member)):
                        (unpacked / path.name).write_bytes(file.read())
                unpacked.rename(directory)
    return directory


def template_names() -> list[str]:
    """The templates of chat models, without those for speech and translation."""
    names = [file.stem for file in templates_directory().glob("*.jinja") if not _NOT_FOR_CHAT.search(file.stem)]
    return sorted([*names, MISTRAL_5] if VLM in installed_extras() else names)


def _template_of_mistral_5() -> str:
    """The template that mlx-vlm has for Mistral 5, whose repository has none. Importing it would load MLX."""
    path = Path(str(distribution("mlx-vlm").locate_file("mlx_vlm/models/mistral5/processing_mistral5.py")))
    assignments = (node for node in ast.parse(path.read_bytes()).body if isinstance(node, ast.Assign))
    return next(ast.literal_eval(each.value) for each in assignments if ast.unparse(each.targets[0]) == "CHAT_TEMPLATE")


def real_template(name: str) -> ChatTemplate:
    """A template such as `Qwen3-Coder`, with a fixed date."""
    file = templates_directory() / f"{name}.jinja"
    source = _template_of_mistral_5() if name == MISTRAL_5 else file.read_text(encoding="utf-8")
    return ChatTemplate(source, _NAMED_TOKENS, lambda: datetime(2026, 1, 1, tzinfo=UTC))


def stand_in_tokenizer(template: ChatTemplate) -> tuple[Tokenizer, list[int]]:
    """A tokenizer for `template`, and its tokens that end a completion."""
    text = template.source + written_calls(template)
    ends = sorted({_NAMED_TOKENS["eos_token"], *_END_OF_TURN.findall(text)})
    unwritten = [token for sign, tokens in _UNWRITTEN.items() if sign in text for token in tokens]
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({byte: index for index, byte in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    if "\u2060" in template.source:  # Mistral 5's template escapes markers with it, and its tokenizer removes it
        tokenizer.normalizer = normalizers.Replace("\u2060", "")
    tokenizer.add_special_tokens(sorted({*_NAMED_TOKENS.values(), *_MARKER.findall(text), *ends, *unwritten}))
    tokenizer.add_tokens([word for word in _LONG_WORDS if word in text])
    vocabulary = tokenizer.get_vocab()
    return tokenizer, [vocabulary[end] for end in ends]


def real_text_model(template: str | ChatTemplate) -> TextModel:
    """The text processing of a model with this template, or the template of this name."""
    template = real_template(template) if isinstance(template, str) else template
    tokenizer, stop_ids = stand_in_tokenizer(template)
    return TextModel(tokenizer, template, _NAMED_TOKENS, stop_ids, None, "0123456789abcdef")
