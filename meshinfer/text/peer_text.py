"""The client and the server for tokenizing on another node, and the encoding of their messages.

The messages have the format of `prompt_process`, with zlib compression. Everything here blocks, so call it in a thread.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any, Literal, TypedDict

import msgspec

from meshinfer.base.errors import BadInput, MeshinferError, ProtocolError
from meshinfer.base.units import MIB
from meshinfer.system.processes import error_line
from meshinfer.text.interface import EncodedInput, TextSide
from meshinfer.text.text_process import DelegatedText, result_of
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.text.tokens.turn_markers import TurnMarkers
from meshinfer.wire.large_values import pack_in_steps, unpack_in_steps

MAX_VALUE_BYTES = 64 * MIB
"""Size limit for a request or reply. A million-token prompt takes 5 MB, as does the largest vocabulary."""


class _Table(TypedDict):
    """Wire schema of `TokenBytes.table` for a llama.cpp vocabulary."""

    pieces: tuple[str, bytes]
    decoder: None
    silent: tuple[int, ...]
    kind: tuple[bool, bool, None, bool]


class _TemplateFacts(TypedDict):
    """Wire schema of `TextSide.template_facts`."""

    stop_token_ids: tuple[int, ...]
    infill_stop_ids: tuple[int, ...]
    max_context_tokens: int | None
    vocab_size: int
    answers_in_channels: bool
    has_chat_template: bool
    prints_date: bool
    has_bare_template: bool
    template_notes: dict[str, str]
    usual_sampling: dict[str, int | float | tuple[tuple[int, float], ...]]
    call_format: dict[str, Any]
    has_unknown_call_format: bool
    reasoning_markers: tuple[str, str] | None
    reasoning_frame: tuple[str, str]
    structural_markers: tuple[str, ...]
    turn_markers: TurnMarkers


class _Facts(_TemplateFacts):
    """Wire schema of the result of `TextSide.plain_facts`."""

    _special_text: dict[int, str]
    _token_bytes: _Table


_RESULTS: dict[str, Any] = {
    "plain_facts": _Facts,
    "template_facts": _TemplateFacts,
    "breaker_bits": bytes,
    **dict.fromkeys(("render_chat", "encode_text", "encode_infill", "encode_answer"), tuple[int, ...]),
    **dict.fromkeys(("encode_inputs", "encode_pairs"), tuple[EncodedInput, ...]),
}
"""The methods that another node may call, and the types of their results."""


class PeerText(DelegatedText):
    """A `TextSide` that tokenizes on another node. `exchange` sends a request to that node's `reply_to`."""

    def __init__(self, exchange: Callable[[bytes], bytes]) -> None:
        self._exchange = exchange
        self._adopt(self._ask("plain_facts"))

    def _ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        reply = self._exchange(_encoded((name, arguments, options)))
        outcome, value = _validated(_decoded(reply), tuple[Literal["result", "too long", "error"], Any])
        kinds = {"result": _RESULTS[name], "too long": tuple[int, int], "error": str}
        return result_of(outcome, _validated(value, kinds[outcome]))


def reply_to(request: bytes, model: TextSide) -> bytes:
    """Serve a request of a `PeerText`. Prompt errors go into the reply, as any other node would fail too.

    Raises:
        ProtocolError: the request is malformed.
    """
    name, arguments, options = _validated(_decoded(request), tuple[str, list[Any], dict[str, Any]])
    if name not in _RESULTS:
        raise ProtocolError(f"a tokenizer has no method {name[:64]!r}")
    try:
        return _encoded(("result", model.delegated(name, arguments, options)))
    except PromptTooLong as error:
        return _encoded(("too long", (error.tokens, error.most_tokens)))
    except MeshinferError as error:
        return _encoded(("error", error_line(error)))


def _encoded(value: object) -> bytes:
    data = pack_in_steps(value)
    if len(data) > MAX_VALUE_BYTES:
        raise BadInput("the prompt is too large to be tokenized on another node", do="shorten it")
    return zlib.compress(data, 1)


def _decoded(data: bytes) -> Any:
    try:
        return unpack_in_steps(zlib.decompressobj().decompress(data, MAX_VALUE_BYTES))
    except (zlib.error, ValueError, TypeError) as error:
        raise ProtocolError(f"a tokenizer's message is malformed: {error}") from error


def _validated(value: Any, kind: Any) -> Any:
    try:
        return msgspec.convert(value, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise ProtocolError(f"a tokenizer's message is invalid: {error}", do="update all nodes") from error
