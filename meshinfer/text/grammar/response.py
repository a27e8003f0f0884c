"""The grammar of a whole completion: the requested format, and the model's reasoning and markers around it.

    [reasoning]  the format or tool calls

Reasoning is free text. If the prompt has closed the reasoning, the grammar forbids more, because a model often starts
to think again when its preferred token is masked. The special tokens that end a completion are not part of the grammar:
the last stage allows them wherever the grammar is satisfied.

If the prompt ends with the beginning of the format or of a call, the grammar has that beginning under the key `BEGUN`. The
last stage reads it before the first token.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.text.grammar.compiler import ANYTHING, Lark, unmatched_rest
from meshinfer.text.interface import TextSide
from meshinfer.text.parsing.continuation import BegunResponse
from meshinfer.text.parsing.harmony import reasoning_header
from meshinfer.text.parsing.inkling import END, ROLE, TEXT, THINKING
from meshinfer.text.tokens.encoding import without_lone_surrogates
from meshinfer.text.tool_calls.formats import FUNCTION_TAG, INKLING, PYTHON_TAG, CallFormat
from meshinfer.text.tool_calls.grammar import call_rules

BEGUN = "begun"
"""The first key of a continued response's grammar. Its value lists texts and the ids of special tokens."""

_STRING_OR_SPACE = re.compile(r'("(?:[^"\\]++|\\.?)*+"?)|[ \t\r\n]+', re.DOTALL)
_ESCAPE = re.compile(r"\\(?:u(?i:d[89ab][0-9a-f]{2})\\u(?i:d[c-f][0-9a-f]{2})|u[0-9a-fA-F]{4}|[\\/])")

_CHANNEL = "<|channel|>"
"""The token that precedes a message's channel name in the output of gpt-oss.

Other multi-message models label each message with a recipient instead (see `harmony`).
"""


_SPACE = r"/\s{1,4}/?"

_AROUND_TEXT = {
    "<|START_TEXT|>": ("<|START_TEXT|>", "<|END_TEXT|>"),
    "<|START_RESPONSE|>": ("<|START_RESPONSE|>", "<|END_RESPONSE|>"),
    "<|begin|>assistant": ("<|begin|>assistant <|content|>", ""),
    "<|open|>response<|sep|>": ("<|open|>response<|sep|>", "<|close|>response<|sep|> <|close|>message<|sep|>"),
}
"""The optional markers before and after the visible text, for Command, Solar and Kimi K3.

The key is a structural marker that identifies the model. Spaces separate several markers.
"""
_AROUND_CALLS = {
    "<|begin|>assistant": ("<|begin|>assistant", ""),
    "<|open|>response<|sep|>": ("<|open|>response<|sep|> <|close|>response<|sep|>", "<|close|>message<|sep|>"),
}


def answer_grammar(
    model: TextSide,
    prompt_ids: Sequence[int],
    *,
    text: str = "",
    tools: Sequence[Mapping[str, Any]] = (),
    parallel_calls: bool = True,
    thinks: bool = True,
    begun: BegunResponse | None = None,
    any_text: bool = False,
) -> str:
    """A grammar for the completion to a conversation.

    Args:
        model: the model that generates the completion.
        prompt_ids: the conversation, which may end inside reasoning.
        text: the grammar of the visible text (`compiler.grammar_of`). Empty: the completion must be calls.
        tools: the functions that the completion may call.
        parallel_calls: allow several calls.
        thinks: False if the request has switched thinking off. Some prompts say that only in their system message.
        begun: the part of the response with which the prompt ends.
        any_text: in place of `text`, allow free text without tool call markers, alone or around calls of `tools`.
    """
    lark = Lark(model.special_ids)
    rules, choices = list[str](), list[str]()
    visible = json.loads(text)["grammars"][0] if text else {}
    in_reasoning = begun.in_reasoning if begun else model.begins_reasoning(prompt_ids)
    in_text = begun is not None and not in_reasoning
    is_closed = not in_reasoning and model.closes_reasoning(prompt_ids)
    if text:
        # Some reasoning models begin with whitespace. Allow it only before JSON, which stays valid, and only if the
        # prompt does not end with it already.
        has_space = is_closed and model.prompt_text(prompt_ids[-1:])[-1:].isspace()
        choices.append(_text_message(model, lark, "@text", allows_space="json_schema" in visible and not has_space))
    elif any_text:
        rules += _prose_rules(model, may_call=bool(tools))
        is_in_message = in_text and model.writes_messages
        end = lark.literal(END) if model.call_format == INKLING else ""
        choices.append(f"prose {end}" if is_in_message else _text_message(model, lark, "prose", allows_space=False))
    names_recipients = model.answers_in_channels and _CHANNEL not in model.special_ids
    if tools:
        form = _in_messages(model.call_format) if names_recipients else model.call_format
        space = "" if model.answers_in_channels or form == INKLING else _SPACE
        calls = _wrapped("calls", _AROUND_CALLS, model, lark)
        if any_text and not model.answers_in_channels:
            calls = (
                f"({choices[0]} {lark.literal(ROLE)})? {calls}" if form == INKLING else f"{choices[0]} {calls} prose"
            )
        choices.append(f"{space} {calls}")
        rules += call_rules(form, tools, lark, parallel=parallel_calls)
    if in_reasoning:
        before = _rest_of_reasoning(model, lark, rules)
    elif is_closed or in_text:
        before = _first_space(model)
    else:
        before = _reasoning(model, prompt_ids, lark, rules, thinks=thinks)
    if names_recipients:
        before = f'" "? {before}'  # the prompt ends with the role, so a space may follow
    rules.insert(0, f"start: {before} ({' | '.join(choices)})")
    grammars: list[Any] = [{"name": "answer", "lark_grammar": "\n".join(rules)}]
    if text:
        grammars.append({**visible, "name": "text"})
    return json.dumps({"grammars": grammars}, ensure_ascii=False)


def continued_text_grammar(model: TextSide, text: str, begun: str) -> str:
    """A grammar for the rest of a visible text that matches the grammar `text`, and begins with `begun`.

    Raises:
        BadInput: no such text begins that way.
    """
    visible, lark, begun = json.loads(text)["grammars"][0], Lark(model.special_ids), without_lone_surrogates(begun)
    if visible.get("json_schema") is not None:
        # The grammar limits the whitespace and escapes that a model writes, but a client's own may be of any form.
        begun = _ESCAPE.sub(_plainest, _STRING_OR_SPACE.sub(lambda found: found[1] or " ", begun).lstrip())
        begun = begun[:-1] if unmatched_rest(text, begun) == " " else begun  # nothing may follow a whole value
    _require_match(text, begun, "the requested format")
    after = (
        end for sign, (_, ends) in _AROUND_TEXT.items() if sign in model.structural_markers for end in ends.split()
    )
    end = lark.literal(END) if model.call_format == INKLING else " ".join(f"({lark.literal(each)})?" for each in after)
    grammars = [{"name": "answer", "lark_grammar": f"start: @text {end}"}, {**visible, "name": "text"}]
    return json.dumps({BEGUN: [begun], "grammars": grammars}, ensure_ascii=False)


def continued_call_grammar(model: TextSide, tools: Sequence[Mapping[str, Any]], begun: str, *, parallel: bool) -> str:
    """A grammar for the rest of calls of `tools` that begin with `begun`. Raises BadInput if none does."""

    def grammars(special_ids: Mapping[str, int]) -> list[dict[str, str]]:
        rules = call_rules(model.call_format, tools, Lark(special_ids), parallel=parallel)
        return [{"name": "answer", "lark_grammar": "\n".join(["start: calls", *rules])}]

    begun = without_lone_surrogates(begun)
    _require_match(json.dumps({"grammars": grammars({})}, ensure_ascii=False), begun, "a call of an allowed tool")
    parts = [model.special_ids.get(part, part) for part in model.split_at_tokens(begun)]
    return json.dumps({BEGUN: parts, "grammars": grammars(model.special_ids)}, ensure_ascii=False)


def _plainest(escape: re.Match[str]) -> str:
    """The character of a JSON escape, which stays escaped only if JSON requires it."""
    return without_lone_surrogates(json.dumps(json.loads(f'"{escape[0]}"'), ensure_ascii=False)[1:-1])


def _require_match(grammar: str, begun: str, subject: str) -> None:
    if rest := unmatched_rest(grammar, begun):
        raise BadInput(
            f"the final assistant message cannot begin {subject}: it goes wrong at {rest[:40]!r}",
            expected="the beginning of a matching response, with properties in the schema's order",
            do="correct or remove that message",
        )


def _prose_rules(model: TextSide, *, may_call: bool) -> list[str]:
    """Return the Lark rules for `prose`: free text that contains no start marker of a tool call.

    The lexer takes the longest match and never backtracks. A new lexeme therefore starts at each character that could
    begin a marker.
    """
    form = model.call_format
    markers = [*filter(None, (form.start, form.plain_start, form.bare_start * ("<" in form.bare_start)))]
    markers += [PYTHON_TAG, FUNCTION_TAG] * form.is_first
    if form.start.count("<") > 1:  # MiniMax M3's start marker spans several lexemes, so also forbid its last tag alone.
        markers.append(form.start[form.start.rindex("<") :])
    firsts = "".join(sorted({rf"\x{{{ord(marker[0]):x}}}" for marker in markers}))
    calls = " | ".join(json.dumps(marker.removesuffix(">"), ensure_ascii=False) for marker in markers)
    piece = f"PROSE_PIECE: /[{firsts}][^{firsts}]*/ & ~(({calls}) {ANYTHING})"
    spelt = form.plain_start or form.start
    if may_call or any(name in spelt for name in model.special_ids) or len(model.encode_answer(spelt)) == 1:
        return ["prose: PROSE_START? PROSE_PIECE*", f"PROSE_START: /[^{firsts}]+/", piece]
    # If only the end of a multi-token call marker is masked, the model misspells it and writes the call anyway. So the
    # text must not begin with a marker's first character.
    return ["prose: PROSE_START PROSE_PIECE*", rf"PROSE_START: /\s*[^\s\[{{{firsts}][^{firsts}]*/", piece]


def _in_messages(form: CallFormat) -> CallFormat:
    """Adapt a tool call format so that each call is a message of its own, whose recipient is the function."""
    return replace(
        form,
        opening="",
        before_name="to=",
        after_name=f"<|message|>{form.opening}{form.before_name}{{name}}{form.after_name}",
        after_arguments=form.after_arguments + form.closing,
        between="<|eom|><|start|>assistant ",
        closing="",
        variants=(),
    )


def _rest_of_reasoning(model: TextSide, lark: Lark, rules: list[str]) -> str:
    """Return the Lark expression for reasoning after its opening marker or header, and append its rules to `rules`."""
    if model.answers_in_channels:
        end = "<|end|><|start|>assistant" if _CHANNEL in model.special_ids else "<|eom|><|start|>assistant "
        rules.append(f"reasoning: {ANYTHING} {lark.literal(end)}")
    elif model.call_format == INKLING:
        rules.append(f"reasoning: {ANYTHING} {lark.literal(END + ROLE)}")
    else:
        assert model.reasoning_markers is not None
        rules += [f"reasoning: thoughts {_SPACE}", lark.until("thoughts", model.reasoning_markers[1])]
    return "reasoning"


def _reasoning(model: TextSide, prompt_ids: Sequence[int], lark: Lark, rules: list[str], *, thinks: bool) -> str:
    """Return the Lark expression for optional reasoning before the visible output, and append its rules to `rules`."""
    if not (model.writes_messages or model.reasoning_markers):
        return _first_space(model)
    rest = _rest_of_reasoning(model, lark, rules)
    if model.answers_in_channels:
        header = lark.literal(reasoning_header(model.special_ids).lstrip())
        return f"({header} {rest})?" if thinks or _CHANNEL in model.special_ids else ""  # gpt-oss always may reason
    if model.call_format == INKLING or not model.reasoning_markers:
        role = "" if model.prompt_text(prompt_ids[-1:]) == ROLE else lark.literal(ROLE)
        return f"{role} ({lark.literal(THINKING)} {rest})?" if thinks else role
    begin, end = model.reasoning_markers
    # Allow empty reasoning even with thinking off, because Gemma 4 then writes both markers after a tool result. A lone
    # end marker also counts as empty reasoning.
    nothing = f"{lark.literal(end)} {_SPACE}"
    return f"({_SPACE} ({lark.literal(begin)} {rest if thinks else f'{_SPACE} {nothing}'} | {nothing}))?"


def _text_message(model: TextSide, lark: Lark, text: str, *, allows_space: bool) -> str:
    """Wrap the Lark expression `text` in the markers that the model writes around its visible text, if any."""
    if model.answers_in_channels:
        header = "<|channel|>final<|message|>" if _CHANNEL in model.special_ids else "to=user<|message|>"
        return f"{lark.literal(header)} {text}"
    if model.call_format == INKLING:
        return f"{lark.literal(TEXT)} {text} {lark.literal(END)}"
    space = _SPACE if allows_space and model.reasoning_markers else ""
    return f"{space} {_wrapped(text, _AROUND_TEXT, model, lark)}"


def _wrapped(expression: str, around: Mapping[str, tuple[str, str]], model: TextSide, lark: Lark) -> str:
    for sign in filter(around.__contains__, model.structural_markers):
        before, after = (" ".join(f"({lark.literal(each)})?" for each in side.split()) for side in around[sign])
        expression = f"{before} {expression} {after}"
    return expression


def _first_space(model: TextSide) -> str:
    """The grammar expression for an optional leading space, if the tokenizer prepends one to every text."""
    token_ids = model.encode_answer("a")
    return '" "?' if token_ids and model.token_text(token_ids[0])[1].startswith(b" ") else ""
