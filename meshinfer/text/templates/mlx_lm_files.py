"""Model-specific chat templates, markers and tool call formats from mlx-lm, read from its source files.

Some models have no Jinja template: mlx-lm renders their conversations with a function (`mlx_lm/chat_templates/`). For a
few types of models it also has settings that their files lack. It recognises how a model marks reasoning and function
calls (`mlx_lm/tokenizer_utils.py`). Importing mlx-lm would load
MLX, which the agent never does, so only the one file or function is run.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, Protocol, cast

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.text.templates.conversation import with_json_arguments

_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_ARGUMENTS = ("enable_thinking", "thinking_mode", "drop_thinking")
"""The arguments that mlx-lm's template functions accept. Any other argument raises an error."""


class Vocabulary(Protocol):
    """The vocabulary interface that mlx-lm uses."""

    def __contains__(self, token: object, /) -> bool: ...

    def __getitem__(self, token: str, /) -> int: ...


class TokenizerFacts:
    """A stand-in for a tokenizer, for the functions of mlx-lm that recognise markers."""

    def __init__(self, chat_template: str, vocabulary: Vocabulary) -> None:
        self.chat_template = chat_template
        self._vocabulary = vocabulary

    def get_vocab(self) -> Vocabulary:
        return self._vocabulary

    def encode(self, text: str, **_: Any) -> list[int]:
        """Return no token ids: only the texts of the markers are needed."""
        del text
        return []


class FunctionTemplate:
    """A chat template that is a function of mlx-lm."""

    def __init__(self, name: str) -> None:
        """Load the function. This takes seconds, because it imports a part of transformers.

        Raises:
            CorruptModel: mlx-lm has no such template.
        """
        function = _function(name)
        if function is None:
            raise CorruptModel(f"the chat template type {name[:64]!r}", expected="one that mlx-lm has")
        self._apply = function
        self.source = ""

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """The prompt for `messages`, up to where the assistant's completion begins.

        Raises:
            BadInput: the function rejects this conversation.
        """
        given = {name: value for name, value in (template_arguments or {}).items() if name in _ARGUMENTS}
        try:
            return self._apply(
                [with_json_arguments(message) for message in messages], add_generation_prompt=True, tools=tools, **given
            )
        except (AssertionError, NotImplementedError, TypeError, ValueError, LookupError, AttributeError) as error:
            raise BadInput(
                f"the model's chat template refuses this conversation: {type(error).__name__}: {error}",
                expected="messages in an order and with roles that the model was trained on",
            ) from error


def function_template(name: Any) -> FunctionTemplate | None:
    """Load mlx-lm's template function called `name`; return None if there is no such function."""
    return FunctionTemplate(name) if isinstance(name, str) and _function(name) is not None else None


@cache
def tokenizer_defaults(model_type: str) -> Mapping[str, Any]:
    """mlx-lm's default tokenizer settings for this model type, which apply where a model's files have none."""
    path = source_path("models", model_type)
    if path is None:
        return {}
    text = path.read_text(encoding="utf-8")
    if "TOKENIZER_DEFAULTS" not in text:
        return {}
    for statement in ast.parse(text).body:
        if isinstance(statement, ast.Assign) and any(
            isinstance(target, ast.Name) and target.id == "TOKENIZER_DEFAULTS" for target in statement.targets
        ):
            return cast("Mapping[str, Any]", ast.literal_eval(statement.value))
    return {}


def reasoning_markers(facts: TokenizerFacts) -> tuple[str, str] | None:
    """The texts before and after a model's reasoning; None if it has none that mlx-lm knows."""
    start, end, *_ = _recognisers()["_infer_thinking"](facts)
    return (start, end) if start and end else None


def structural_markers(facts: TokenizerFacts) -> tuple[str, ...]:
    """Markers around the completion that are hidden from the client."""
    return _recognisers()["_infer_structural_markers"](facts)


def call_parser_name(facts: TokenizerFacts) -> str | None:
    """The name of mlx-lm's parser for the tool calls of a model; None if it has none."""
    return _recognisers()["_infer_tool_parser"](facts)


@cache
def _recognisers() -> Mapping[str, Callable[[TokenizerFacts], Any]]:
    """The marker detection functions of mlx-lm's `tokenizer_utils.py`, loaded without importing transformers."""
    path = source_path("", "tokenizer_utils")
    assert path is not None, "mlx-lm is installed, and its version is pinned"
    tree = ast.parse(path.read_text(encoding="utf-8"))
    names = ("_is_xtml_vocab", "_infer_thinking", "_infer_structural_markers", "_infer_tool_parser")
    tree.body = [part for part in tree.body if isinstance(part, ast.FunctionDef) and part.name in names]
    found: dict[str, Any] = {}
    exec(compile(tree, str(path), "exec"), found)  # noqa: S102 - a package that is installed, as an import runs it
    return found


@cache
def _function(name: str) -> Callable[..., str] | None:
    path = source_path("chat_templates", name)
    spec = spec_from_file_location(f"_mlx_lm_chat_template_{name}", path) if path else None
    if spec is None or spec.loader is None:
        return None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return getattr(module, "apply_chat_template", None)


def source_path(folder: str, name: str) -> Path | None:
    package = find_spec("mlx_lm")  # locates the package without importing it
    if package is None or not _NAME.fullmatch(name):
        return None
    for location in package.submodule_search_locations or ():
        path = Path(location, folder, f"{name}.py")
        if path.is_file():
            return path
    return None
