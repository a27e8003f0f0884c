"""The grammar of a whole completion: the requested format, and the model's reasoning and markers around it.

    [reasoning]  the format or tool calls

Reasoning is free text. The special tokens that end a completion are not part of the grammar: the last stage allows them where
the completion is complete.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from meshinfer.text.grammar.compiler import ANYTHING, Lark
from meshinfer.text.interface import TextSide
from meshinfer.text.tool_calls.grammar import call_rules

_CHANNEL = "<|channel|>"
"""A token of gpt-oss. Other models that respond in several messages name their recipients instead (`harmony`)."""


def answer_grammar(
    model: TextSide,
    prompt_ids: Sequence[int],
    *,
    text: str = "",
    tools: Sequence[Mapping[str, Any]] = (),
    parallel_calls: bool = True,
) -> str:
    """A grammar for the completion to a conversation.

    Args:
        model: writes the completion.
        prompt_ids: the conversation, which may end inside reasoning.
        text: the grammar of the visible text (`compiler.grammar_of`). Empty: the completion must be calls.
        tools: the functions of which the completion may be calls.
        parallel_calls: allow several calls.
    """
    lark = Lark(model.special_ids)
    rules, choices = list[str](), list[str]()
    if text:
        choices.append(f"{_before_text(model, lark)} @text")
    if tools:
        form = model.call_format
        choices.append("calls")
        rules += call_rules(form, tools, lark, parallel=parallel_calls)
    before = _reasoning(model, prompt_ids, lark, rules)
    rules.insert(0, f"start: {before} ({' | '.join(choices)})")
    grammars: list[Any] = [{"name": "answer", "lark_grammar": "\n".join(rules)}]
    if text:
        grammars.append({**json.loads(text)["grammars"][0], "name": "text"})
    return json.dumps({"grammars": grammars}, ensure_ascii=False)


def _reasoning(model: TextSide, prompt_ids: Sequence[int], lark: Lark, rules: list[str]) -> str:
    """An expression for reasoning before the completion; adds the rules that it needs."""
    if model.answers_in_channels:
        if _CHANNEL in model.special_ids:
            begin, end = "<|channel|>analysis<|message|>", "<|end|><|start|>assistant"
        else:
            begin, end = "to=self<|message|>", "<|eom|><|start|>assistant "
        rules.append(f"reasoning: {lark.literal(begin)} {ANYTHING} {lark.literal(end)}")
        return "reasoning?"
    if model.reasoning_markers is None:
        return _first_space(model)
    begin, end = model.reasoning_markers
    rules += [r"reasoning: thoughts /\s{1,4}/?", lark.until("thoughts", end)]
    return "reasoning" if model.begins_reasoning(prompt_ids) else f"({lark.literal(begin)} reasoning)?"


def _before_text(model: TextSide, lark: Lark) -> str:
    """The header of the visible message, if the model writes one."""
    if not model.answers_in_channels:
        return ""
    return lark.literal("<|channel|>final<|message|>" if _CHANNEL in model.special_ids else "to=user<|message|>")


def _first_space(model: TextSide) -> str:
    """Some tokenizers begin every text with a space, which is not part of it."""
    token_ids = model.encode_answer("a")
    return '" "?' if token_ids and model.token_text(token_ids[0])[1].startswith(b" ") else ""
