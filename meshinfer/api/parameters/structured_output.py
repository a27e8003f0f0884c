"""Structured output: selects the grammar for a completion from the request's format and tools, and checks the result.

Optional tool calls are not constrained by a grammar, for two reasons. A grammar would reject valid arguments whose keys
are in a different order. It would also force a GPU synchronisation for each draft token. A grammar is used, however, if
the prompt lists tools that the model must not call.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace

from meshinfer.api.dialect import AnswerEnd, GenerationInput, Tools
from meshinfer.api.errors import SchemaViolation
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.base.errors import BadInput
from meshinfer.text.completion import TextAnswer, TextDelta
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.response import answer_grammar, continued_call_grammar, continued_text_grammar
from meshinfer.text.grammar.validation import require_checkable, violation
from meshinfer.text.interface import BY_TEMPLATE, TextSide
from meshinfer.text.parsing.continuation import BegunResponse
from meshinfer.wire.records import MAX_GRAMMAR_CHARS


def beginning_of(request: GenerationInput, model: TextSide, prompt_ids: Sequence[int]) -> BegunResponse | None:
    """The beginning of the response with which the prompt ends. None if the completion starts a new response."""
    last = request.messages[-1] if request.continues_last and request.messages else {}
    if last.get("role") != "assistant" or last.get("tool_calls"):
        return None
    begun, tools, form = model.begun_response(last, request.template_arguments), request.tools, model.call_format
    if not (written := begun.reasoning if begun.in_reasoning else begun.text):
        return None  # the prompt ends with a marker, which shows where it stands
    if request.continues_last == BY_TEMPLATE and not model.prompt_text(prompt_ids[-64:]).rstrip().endswith(
        written.rstrip()[-4:]
    ):
        return None  # the template has closed the message
    if not (tools and tools.usable) or model.writes_messages:
        return begun
    if tools.must_call and (text := begun.text.lstrip()).startswith(form.first_triggers):
        return replace(begun, text="", call=text)
    before, marker, after = (begun.text, "", "") if form.is_first else begun.text.partition(form.start)
    is_quoted = before.strip() and request.answer_format and not tools.must_call
    return begun if is_quoted else replace(begun, text=before, call=marker + after)


def grammar_for(request: GenerationInput, model: TextSide, prompt_ids: Sequence[int], *, is_chat: bool) -> str:
    """Return the grammar for one prompt's completions, or an empty string if they are unconstrained.

    Call this in a thread.

    `is_chat`: the prompt is a conversation, so the completion may have reasoning and calls.

    Raises:
        BadInput: the format cannot be compiled, or is too large; a strict schema is invalid; or the beginning of the
            response cannot match.
    """
    tools, asked = request.tools if is_chat else None, request.answer_format
    must_call = tools is not None and tools.must_call
    definitions = tools.usable if tools else ()
    # Use a grammar to exclude forbidden tools only if the model has a stop token, which a grammar needs. Otherwise a
    # forbidden call is returned as text or rejected by `OutputCheck`.
    is_limited = tools is not None and len(definitions) < len(tools.definitions) and bool(model.stop_token_ids)
    for function in (tool["function"] for tool in definitions):
        if function.get("strict"):
            require_checkable(json.dumps(function["parameters"]), f"the tool {function['name']}")
    if (asked is None and not must_call and not is_limited) or request.only_counted:
        return ""
    if not model.stop_token_ids:
        raise BadInput(f"{request.model_id} has no end-of-sequence token, so structured output is not possible")
    text = grammar_of(asked.kind, asked.source) if asked and not must_call else ""
    if asked and text and asked.is_strict:
        require_checkable(asked.source, "the response")
    if not is_chat:
        return text
    # If `tool_choice` names a function, allow exactly one call, as clients expect.
    parallel = tools is not None and tools.parallel and tools.only is None
    thinks = (request.template_arguments or {}).get("enable_thinking") is not False
    begun = beginning_of(request, model, prompt_ids)
    if begun and begun.call:
        grammar = continued_call_grammar(model, definitions, begun.call, parallel=parallel)
    elif text and begun and begun.text:
        grammar = continued_text_grammar(model, text, begun.text)
    else:
        grammar = answer_grammar(
            model,
            prompt_ids,
            text=text,
            tools=definitions,
            parallel_calls=parallel,
            thinks=thinks,
            begun=begun,
            any_text=asked is None and not must_call,
        )
    if len(grammar) > MAX_GRAMMAR_CHARS:
        raise BadInput(
            f"the schemas of the tools and the response have {len(grammar)} characters",
            expected=f"at most {MAX_GRAMMAR_CHARS}",
            do="offer fewer tools",
        )
    return grammar


class OutputCheck:
    """Checks one completion against its schemas. A violation raises SchemaViolation under `strict`, and else warns."""

    def __init__(
        self,
        request: GenerationInput,
        warn: Callable[[str], None],
        account: RequestAccount = NO_ACCOUNT,
        begun: str = "",
    ) -> None:
        """`begun` is the visible text that the completion continues."""
        asked, tools = request.answer_format, request.tools or Tools(())
        self._format = asked if asked and asked.kind == "json_schema" else None
        self._functions = {tool["function"]["name"]: tool["function"] for tool in tools.usable}
        self._forbidden = {tool["function"]["name"] for tool in tools.definitions} - self._functions.keys()
        self._warn, self._account = warn, account
        self._text = [begun]

    async def push(self, delta: TextDelta) -> None:
        """Validate the tool calls in `delta`.

        Call this before sending the delta, so that the client never receives the end of an invalid call.
        """
        if self._format:
            self._text.append(delta.text)
        for call in delta.tool_calls:
            if function := self._functions.get(call.name):
                source, is_strict = json.dumps(function.get("parameters") or {}), bool(function.get("strict"))
                await self._check(f"call of {call.name}", source, call.arguments, is_strict=is_strict)
            elif call.name in self._forbidden:
                raise SchemaViolation(f"the model called {call.name}, which 'tool_choice' forbids", do="try again")
            else:
                self._warn(f"the model called {call.name[:100]}, which the request does not define")

    async def finish(self, answer: TextAnswer, reason: AnswerEnd) -> None:
        if answer.has_malformed_call and reason != "length":
            self._warn("the model wrote a malformed tool call")
        if self._format and reason == "stop":
            await self._check("response", self._format.source, "".join(self._text), is_strict=self._format.is_strict)

    async def _check(self, subject: str, source: str, text: str, *, is_strict: bool) -> None:
        if found := await self._account.in_thread(violation, source, text, abandon_on_cancel=True):
            what = f"the model's {subject} violates its schema: {found}"
            if is_strict:
                raise SchemaViolation(what, do="try again, or state this rule in the prompt")
            self._warn(what)
