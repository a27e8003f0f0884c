"""Structured output: selects the grammar for a completion from the request's format and tools. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from meshinfer.api.dialect import GenerationInput
from meshinfer.base.errors import BadInput
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.interface import TextSide
from meshinfer.wire.records import MAX_GRAMMAR_CHARS


def grammar_for(ask: GenerationInput, model: TextSide, prompt_ids: Sequence[int], *, is_chat: bool) -> str:
    """The grammar of the completions to one prompt; empty if any text will do. Call this in a thread.

    `is_chat`: the prompt is a conversation, so the completion may have reasoning and calls.

    Raises:
        BadInput: the format cannot be compiled, or is too large.
    """
    tools, asked = ask.tools if is_chat else None, ask.answer_format
    must_call = tools is not None and (tools.required or tools.only is not None)
    if (asked is None and not must_call) or ask.only_counted:
        return ""
    if not model.stop_token_ids:
        raise BadInput(f"{ask.model_id} has no end-of-sequence token, so structured output is not possible")
    text = grammar_of(asked.kind, asked.source, is_strict=asked.is_strict) if asked and not must_call else ""
    if not is_chat:
        return text
    definitions = tools.definitions if tools else ()
    if tools and tools.only is not None:
        definitions = [tool for tool in definitions if tool["function"]["name"] == tools.only]
    # A client that names one function expects one call of it.
    parallel = tools is not None and tools.parallel and tools.only is None
    grammar = answer_grammar(model, prompt_ids, text=text, tools=definitions, parallel_calls=parallel)
    if len(grammar) > MAX_GRAMMAR_CHARS:
        raise BadInput(
            f"the schemas of the tools and the response have {len(grammar)} characters",
            expected=f"at most {MAX_GRAMMAR_CHARS}",
            do="offer fewer tools",
        )
    return grammar
