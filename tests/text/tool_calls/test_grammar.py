"""The grammar of calls accepts what `CallFormat.write` writes, in every family's form, and nothing else."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer, TokenizerWrapper

from meshinfer.text.grammar.compiler import Lark
from meshinfer.text.tool_calls.formats import HARMONY, CallFormat, format_for
from meshinfer.text.tool_calls.grammar import call_rules

PARSERS = (
    "json_tools", "qwen3_coder", "glm47", "longcat", "minimax_m2", "minicpm5", "muse_spark", "pythonic", "gemma4",
    "function_gemma", "kimi_k2", "kimi_k3", "mistral",
)  # fmt: skip
FORMS = [*(form for name in PARSERS if (form := format_for(name, "[ARGS]"))), format_for("mistral", ""), HARMONY]
WEATHER = {
    "name": "weather",
    "parameters": {
        "type": "object",
        "properties": {
            "city": {"type": "string"},
            "days": {"type": "integer"},
            "unit": {"type": "string", "enum": ["c", "f"]},
            "tags": {"type": "array", "items": {"type": "string"}},
        },
        "required": ["city", "unit"],
    },
}
TOOLS = [{"type": "function", "function": function} for function in (WEATHER, {"name": "now"})]


class Bytes:
    """A token for each byte, and special tokens."""

    bos_token_id = eos_token_id = None

    def __init__(self, special: list[str]) -> None:
        self.special = {name: 256 + index for index, name in enumerate(special)}
        self.tokens = [*(bytes([byte]) for byte in range(256)), *(name.encode() for name in special)]
        self.special_token_ids = list(self.special.values())

    def __call__(self, text: bytes) -> list[int]:
        return list(text)

    def encode(self, text: str) -> list[int]:
        parts = re.split(f"({'|'.join(map(re.escape, self.special))})", text) if self.special else [text]
        return [token for part in parts for token in ([self.special[part]] if part in self.special else part.encode())]


def accepts(form: CallFormat, text: str, *, special: bool = False, **changed: Any) -> bool:
    names = re.findall(r"<\|[^>]*>|<[a-z_]+\|>|\[[A-Z_]+\]", form.write([("x", {"a": "b"})])) if special else []
    vocabulary = Bytes(list(dict.fromkeys(names)))
    rules = call_rules(form, TOOLS, Lark(vocabulary.special), **{"parallel": True, **changed})
    grammar = json.dumps({"grammars": [{"lark_grammar": "start: calls\n" + "\n".join(rules)}]})
    matcher = LLMatcher(LLTokenizer(TokenizerWrapper(vocabulary), slices=[]), grammar, log_level=0)
    assert not matcher.is_error(), matcher.get_error()
    token_ids = vocabulary.encode(text)
    return matcher.try_consume_tokens(token_ids) == len(token_ids) and matcher.is_accepting()


@pytest.mark.ci
@pytest.mark.parametrize("special", [False, True])
@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.parser)
def test_every_form_is_accepted_and_wrong_calls_are_not(form: CallFormat, special: bool):
    call = "weather", {"city": "Paris", "days": 3, "unit": "c", "tags": ["a", "b"]}
    short = "weather", {"city": "New\nYork", "unit": "f"}
    assert accepts(form, form.write([call]), special=special)
    assert accepts(form, form.write([short]), special=special)
    assert accepts(form, form.write([call, short]), special=special)
    assert not accepts(form, form.write([call, short]), special=special, parallel=False)
    assert not accepts(form, form.write([("unknown", {})]), special=special)
    assert not accepts(form, form.write([("weather", {"days": 3})]), special=special)
    assert not accepts(form, form.write([("weather", {"city": "Paris", "unit": "kelvin"})]), special=special)
    assert not accepts(form, "Sure, I can do that.", special=special)
