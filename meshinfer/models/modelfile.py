"""Reads and writes Ollama's Modelfile. Pure.

    # a comment
    FROM qwen3-8b
    PARAMETER temperature 0.2
    SYSTEM You answer for the town library.

Instructions are case-insensitive. A value in double quotes or triple double quotes can span lines. As in Ollama, there
are no escapes.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.base.pasted import bare_value
from meshinfer.base.units import parse_tokens
from meshinfer.wire.model_records import ModelSettings

STORED_KEY = "modelfile"
"""The key in `generation_config.json` that has the `ModelSettings` of a model from Ollama's store."""
RECIPE_FILE = "tokenizer_ollama.json"
"""The file that holds the `OllamaRecipe` of a model from Ollama's store.

Its name starts with `tokenizer` because such files are sent to the node that handles a request.
"""

OWN_TEMPLATE = "{# The model's own template: #}"
"""Separates a model's own Jinja template from the lines that are prepended to it.

Those lines add an Ollama model's SYSTEM prompt (`models.sources.ollama`).
"""
WEIGHTS_ONLY = "@weights"
"""Suffix for a model name in FROM that selects only the weights, without the settings. A path implies it."""

RENDERERS: Mapping[str, str] = {
    "qwen3.5": "Qwen3.5",
    "qwen3.8": "Qwen3.8",
    "qwen4": "Qwen4",
    "ornith": "Qwen3.8",
    "qwen3-coder": "Qwen3-Coder",
    "qwen3-vl-instruct": "Qwen3-VL",
    "qwen3-vl-thinking": "Qwen3-VL-Thinking",
    "glm-4.7": "GLM-4.7",
    "gemma4-large": "Gemma 4",
    "gemma4-small": "Gemma 4 E",
    "harmony": "Harmony",
}
"""Maps Ollama's built-in renderers to the equivalent chat templates in `text.templates.family_templates`."""

PARAMETERS: Mapping[str, type] = {
    **dict.fromkeys(("num_predict", "min_tokens", "num_ctx", "seed", "top_k", "repeat_last_n"), int),
    **dict.fromkeys(("temperature", "top_p", "min_p", "typical_p", "top_n_sigma"), float),
    **dict.fromkeys(("repeat_penalty", "presence_penalty", "frequency_penalty"), float),
    **dict.fromkeys(("xtc_probability", "xtc_threshold", "dry_multiplier", "dry_base"), float),
    **dict.fromkeys(("dry_allowed_length", "dry_penalty_last_n", "thinking_budget"), int),
    **dict.fromkeys(("dry_sequence_breakers", "stop"), list),
    "ignore_eos": bool,
    "logit_bias": dict,
    "think": str,
}
OTHER_NAMES: Mapping[str, str] = {
    **dict.fromkeys(("max_tokens", "max_output_tokens", "max_completion_tokens", "n_predict"), "num_predict"),
    "repetition_penalty": "repeat_penalty",
    "stop_sequences": "stop",
}
_OF_TOKENS = ("num_ctx", "num_predict", "min_tokens", "thinking_budget", "repeat_last_n", "dry_penalty_last_n")
_OF_ENGINE = ("num_gpu", "main_gpu", "num_thread", "num_batch", "num_keep", "num_gqa", "numa", "low_vram", "f16_kv",
              "use_mmap", "use_mlock", "logits_all", "vocab_only", "embedding_only", "draft_num_predict",
              "rope_frequency_base", "rope_frequency_scale")  # fmt: skip
_OF_SAMPLERS = ("mirostat", "mirostat_eta", "mirostat_tau", "tfs_z", "penalize_newline")
UNUSED_PARAMETERS: Mapping[str, str] = {
    **dict.fromkeys(_OF_ENGINE, "it tunes Ollama's engine"),
    **dict.fromkeys(_OF_SAMPLERS, "this sampler is not supported"),
}
"""The Ollama parameters that are ignored, each with the reason shown to the user."""
ROLES = ("system", "user", "assistant")

_UNUSED_INSTRUCTIONS: Mapping[str, str] = {
    "PARSER": "reasoning and tool calls are read in the format of the template",
    "REQUIRES": "it names a version of Ollama",
    "DRAFT": "`meshinfer load MODEL --draft SMALL` chooses a draft model",
    "FROM": "the first FROM counts, and its projector is found automatically",
}
_INSTRUCTIONS = ("FROM", "SYSTEM", "PARAMETER", "MESSAGE", "LICENSE", "ADAPTER", "TEMPLATE")
_KINDS: Mapping[type, str] = {int: "a whole number", float: "a number", bool: "true or false", dict: "a JSON object"}

_SPACE = r"[^\S\n]"
_SKIPPED = re.compile(r"(?:[\s\ufeff\u200b\x1a]|#.*)*")
_START = re.compile(
    rf"(?:(parameter|message){_SPACE}+([^\s=]+)(?:=|{_SPACE}+={_SPACE}+(?=\S))?|([a-z]+(?=\")|\S+)){_SPACE}*",
    re.IGNORECASE,
)
_LINE_END = rf"(?={_SPACE}*$|{_SPACE}+#)"
_COMMENT = re.compile(r"\s+#.*")
_TRIPLE = re.compile(r'\s*["“”]{3}')  # TextEdit and Word replace straight quotes
_QUOTED = {
    "triple": re.compile(rf'\s*["“”]{{3}}(.*?)["“”]{{3}}{_LINE_END}', re.DOTALL | re.MULTILINE),
    "single": re.compile(rf'"([^"\n]*\n.*?|[^\n]*?)"{_LINE_END}', re.DOTALL | re.MULTILINE),
}
_SWALLOWED = re.compile(r'\n *((parameter|message) +\w+|system|template|license) +("+[^"\n]*)?\Z', re.IGNORECASE)
"""Matches the end of an unclosed value that has run on to the quotes of a later instruction."""
_ITEM = r'["“][^"“”\n]+["”]'
_ITEMS = re.compile(
    rf"(\[ *{_ITEM}(?: *, *{_ITEM})*,? *\]|{_ITEM}(?:(?: *, *| +){_ITEM})+,?){_LINE_END}(?! # JSON$)", re.MULTILINE
)
"""Matches several values of a list in one line: `"a", "b"` or `["a", "b"]`."""
_ESCAPED = "# JSON"
"""Marker after a quoted value that uses JSON escapes. Only text that triple quotes cannot hold needs it."""
_JSON = re.compile(rf'(".*") {_ESCAPED}$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class OllamaRecipe:
    """The prompt format and settings that Ollama stores beside a model's weights.

    Two models with equal weights and equal recipes are the same model.
    """

    template: str = ""
    """A Go template."""
    renderer: str = ""
    """The name of a template in Ollama's code. It replaces `template`."""
    digest: str = ""
    """Digest of the system prompt, parameters, example messages and projector."""


@dataclass(frozen=True, slots=True)
class Modelfile:
    """The content of a Modelfile."""

    base: str
    """The model name or path after FROM."""
    settings: ModelSettings
    notes: tuple[str, ...] = ()
    """Messages for the user, one for each Modelfile instruction that is ignored."""
    places: Mapping[str, str] = field(default_factory=dict[str, str], hash=False)
    """File and line of `FROM`, `TEMPLATE` and each parameter, for errors."""


def is_bare(template: str) -> bool:
    """Whether a Go template adds nothing to the prompt."""
    return re.sub(r"\s|(?<={{)-|-(?=}})", "", template) in {"", "{{.Prompt}}", "{{.Prompt}}{{.Response}}"}


def sized_renderer(renderer: str, billions: float) -> str:
    """The key in `RENDERERS` for a model of the given size. Gemma 4's E2B and E4B have their own template."""
    return renderer if renderer != "gemma4" else "gemma4-large" if billions >= 11 else "gemma4-small"


def parse_modelfile(text: str, file: str = "Modelfile") -> Modelfile:
    """Parse the text of a Modelfile.

    Raises BadInput, with the line number, if an instruction is invalid or is unsupported and cannot safely be ignored
    (ADAPTER).
    """
    texts: dict[str, str] = {}
    parameters: dict[str, Any] = {}
    places: dict[str, str] = {}
    messages: list[tuple[str, str]] = []
    notes: list[str] = []
    for place, instruction, given, value in _instructions(re.sub(r"\r\n?", "\n", text), file):
        name = OTHER_NAMES.get(given, given)
        match instruction:
            case "FROM" if "FROM" not in texts:
                texts["FROM"], places["FROM"] = bare_value(value).strip("'"), place
            case "SYSTEM" | "TEMPLATE" | "RENDERER":
                if texts.get(instruction):
                    notes.append(f"{places[instruction]}: {instruction} is not applied: a later one replaces it.")
                texts[instruction], places[instruction] = value, place
            case "LICENSE":
                texts["LICENSE"] = "\n".join(filter(None, (texts.get("LICENSE"), value)))
            case "MESSAGE" if name in ROLES:
                messages.append((name, value))
            case "MESSAGE":
                raise _unknown(place, "role", name, ROLES)
            case "PARAMETER" if name in UNUSED_PARAMETERS:
                notes.append(f"{place}: PARAMETER {name} is not applied: {UNUSED_PARAMETERS[name]}.")
            case "PARAMETER" if name in PARAMETERS:
                is_list, places[name] = PARAMETERS[name] is list, place
                parameters[name] = [*parameters.get(name, ()), value] if is_list else _parameter(place, name, value)
            case "PARAMETER":
                raise _unknown(place, "parameter", name, PARAMETERS)
            case "ADAPTER":
                raise BadInput(
                    f"{place}: ADAPTER changes the weights, which needs a pull",
                    do=f"run `meshinfer pull {value} --base MODEL --as NAME`, and write FROM NAME instead",
                )
            case _ if instruction in _UNUSED_INSTRUCTIONS:
                notes.append(f"{place}: {instruction} is not applied: {_UNUSED_INSTRUCTIONS[instruction]}.")
            case _:
                do = 'put a text of several lines between """ and """'
                raise _unknown(place, "instruction", instruction, _INSTRUCTIONS, do)
    if not texts.get("FROM"):
        raise BadInput(f"{file} names no model", expected="a line such as `FROM qwen3-8b`")
    if texts.get("RENDERER") and not is_bare(texts.get("TEMPLATE", "")):
        notes.append(f"{places['TEMPLATE']}: TEMPLATE is not applied: the RENDERER replaces it, as in Ollama.")
    settings = ModelSettings(texts.get("SYSTEM", ""), parameters, tuple(messages), texts.get("LICENSE", ""))
    settings = settings.with_recipe(texts.get("TEMPLATE", ""), texts.get("RENDERER", ""))
    return Modelfile(texts["FROM"], settings, tuple(notes), places)


def format_modelfile(base: str, settings: ModelSettings) -> str:
    """The text from which `parse_modelfile` reads these settings."""
    lines, (template, renderer) = [f"FROM {base}{WEIGHTS_ONLY * settings.is_weights_only}"], settings.recipe or ("", "")
    lines += [f"TEMPLATE {_quoted(template)}"] if template else []
    lines += [f"RENDERER {renderer}"] if renderer else []
    lines += [f"SYSTEM {_quoted(settings.system)}"] if settings.system else []
    lines += [f"PARAMETER {line}" for line in format_parameters(settings.options)]
    lines += [f"MESSAGE {role} {_quoted(content)}" for role, content in settings.messages]
    lines += [f"LICENSE {_quoted(settings.license)}"] if settings.license else []
    return "".join(f"{line}\n" for line in lines)


def format_parameters(parameters: Mapping[str, Any]) -> list[str]:
    """`NAME VALUE` for each parameter, and for each item of a list."""
    return [
        f"{name} {_quoted(item) if isinstance(item, str) else json.dumps(item)}"
        for name, value in sorted(parameters.items())
        for item in (value if isinstance(value, list) else [value])
    ]


def _quoted(text: str) -> str:
    if not re.search(r'["“”\r\n]', text):
        return f'"{text}"'
    read = _QUOTED["triple"].match(quoted := f'"""{text}"""')
    is_exact = read and read[1] == text and "\r" not in text and _ESCAPED not in text and not _SWALLOWED.search(text)
    return quoted if is_exact else f"{json.dumps(text)} {_ESCAPED}"


def _instructions(text: str, file: str) -> Iterator[tuple[str, str, str, str]]:
    """Yield (file and line, instruction, parameter or role name, value) for each instruction in `text`."""
    at, line, counted = 0, 1, 0
    while (skipped := _SKIPPED.match(text, at)) and (start := _START.match(text, skipped.end())):
        line, counted = line + text.count("\n", counted, start.start()), start.start()
        place, instruction = f"{file}, line {line}", (start[1] or start[3]).upper()
        name = (start[2] or "").lower()
        if PARAMETERS.get(OTHER_NAMES.get(name, name)) is list and (items := _ITEMS.match(text, start.end())):
            values, at = _items(items[1]), items.end()
        else:
            value, at = _value_at(text, start.end(), place, has_comment=instruction in {"FROM", "PARAMETER"})
            values = [value]
        yield from ((place, instruction, name, each) for each in values)


def _items(text: str) -> list[str]:
    """The values that `_ITEMS` has matched. Only a JSON array has escapes."""
    with suppress(ValueError):
        return json.loads(text)
    return [item[1:-1] for item in re.findall(_ITEM, text)]


def _value_at(text: str, at: int, place: str, *, has_comment: bool) -> tuple[str, int]:
    """Parse the value at offset `at`, and return it with its end offset. In an unquoted prompt, `#` is plain text."""
    if escaped := _JSON.match(text, at):
        with suppress(ValueError):
            return json.loads(escaped[1]), escaped.end()
    is_triple = bool(_TRIPLE.match(text, at))
    quoted = _QUOTED["triple" if is_triple else "single"].match(text, at)
    if quoted and not _SWALLOWED.search(quoted[1]):
        return quoted[1], quoted.end()
    end = len(text) if (found := text.find("\n", at)) < 0 else found
    rest = text[at:end]
    if is_triple or (rest.startswith('"') and rest.count('"') == 1):
        raise BadInput(f"{place}: the quotes are not closed", expected="closing quotes at the end of a line")
    value = (_COMMENT.sub("", rest) if has_comment else rest).strip()
    return value[1:-1] if re.fullmatch("“[^“”]*”", value) else value, end


def _parameter(place: str, name: str, text: str) -> Any:
    kind, word = PARAMETERS[name], bare_value(text).lower()
    if kind is str:
        return {"true": True, "on": True, "false": False, "off": False}.get(word, word)
    with suppress(ValueError, RecursionError):
        value = json.loads(word) if kind in {bool, dict} else parse_tokens(word) if name in _OF_TOKENS else kind(word)
        if type(value) is kind and (kind is not float or math.isfinite(value)):
            return value
    raise BadInput(f"{place}: {name} cannot be {text[:64]!r}", expected=_KINDS[kind])


def _unknown(place: str, what: str, name: str, known: Iterable[str], do: str = "") -> BadInput:
    near = get_close_matches(name[:64], list(known), n=1, cutoff=0.75)
    expected = f"perhaps {near[0]}" if near else f"one of {', '.join(known)}"
    return BadInput(f"{place}: there is no {what} {name[:64]!r}", expected=expected, do="" if near else do)
