"""Each field of the official clients' request types takes effect, is named in an error or a warning, or is harmless."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import ollama
import pytest
from anthropic.types.beta import message_create_params
from ollama._types import ChatRequest, GenerateRequest
from openai.types.chat import completion_create_params
from openai.types.responses import response_create_params
from typing_extensions import is_typeddict

from meshinfer.api.anthropic.request import parse_messages, to_input
from meshinfer.api.ollama.request import ChatBody, GenerateBody, Options
from meshinfer.api.parameters.sampling_options import REFUSED_UNLESS
from meshinfer.api.parameters.unread_fields import IGNORED
from meshinfer.models.modelfile import UNUSED_PARAMETERS
from tests.api.api_server import ASK, MODEL, running
from tests.tools.backend import FakeBackend, Script

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
SERVED_TYPES = """text image_url function custom namespace message function_call function_call_output custom_tool_call
    custom_tool_call_output reasoning input_text input_image output_text image document search_result thinking tool_use
    tool_result tool_reference tool_addition tool_removal"""
"""Other tools, items and blocks are refused or reported as a whole (`test_unread_input.py`)."""

APPLIED = {
    CHAT: """service_tier messages model frequency_penalty function_call functions logit_bias logprobs max_completion_tokens max_tokens
        n parallel_tool_calls presence_penalty prompt_cache_retention reasoning_effort response_format seed stop
        stream_options temperature tool_choice tools top_logprobs top_p content role name text type image_url url detail
        refusal tool_calls arguments id function tool_call_id description parameters json_schema schema strict
        include_usage allowed_tools mode""",
    RESPONSES: """service_tier background input instructions max_output_tokens metadata model parallel_tool_calls previous_response_id
        prompt_cache_options prewarm prompt_cache_retention reasoning store temperature text tool_choice tools top_p
        truncation content role type detail image_url arguments call_id name namespace output summary effort
        generate_summary format schema strict description tool_choice.mode parameters definition syntax""",
    MESSAGES: """max_tokens messages model output_config stop_sequences system thinking tool_choice tools content role
        text type source data url context title signature id input name tool_use_id is_error tool_name tool definition
        input_schema properties required defer_loading description input_examples strict clear_at effort format schema
        budget_tokens display disable_parallel_tool_use""",
}
NAMED = {
    CHAT: "audio modalities moderation verbosity web_search_options custom include_obfuscation json_schema.description",
    RESPONSES: """background_options context_management conversation include moderation prompt top_logprobs
        file_id reasoning.context reasoning.experimental reasoning.mode verbosity allowed_callers server_label
        stream_options comparison_response_id format.description""",
    MESSAGES: """compaction container context_management mcp_servers resumption thread citations transformations file_id
        allowed_callers task_budget diagnostics server_timeout_minutes""",
}
HARMLESS = {
    "every prefix is cached, and for longer": "prompt_cache_breakpoint prompt_cache_options.mode ttl cache_control",
    "it names a schema, which the model does not read": "json_schema.name format.name",
    "it describes an earlier response to the client": "status id annotations logprobs caller",
    "chat templates have no place for it": "phase output_schema toolset_name server_name",
    "only its issuer can read it, and the reasoning's text is used": "encrypted_content block_binding",
    "the client runs the tool, whenever it likes": "async",
    "the tool is listed, so the model needs no search": "defer_loading",
    "the type is found from the data": "media_type",
    "arguments are always streamed": "eager_input_streaming",
}
"""Why the ignored fields of nested objects are harmless. The product's `IGNORED` has the top-level ones."""


def _unlisted(route: str, kind: Any, parent: str, seen: set[Any]) -> Iterator[str]:
    for inner in get_args(kind):
        yield from _unlisted(route, inner, parent, seen)
    if not is_typeddict(kind) or kind in seen:
        return
    seen.add(kind)
    fields = get_type_hints(kind)
    is_served = "type" not in fields or any(repr(each) in str(fields["type"]) for each in SERVED_TYPES.split())
    if is_served or parent not in ("tools", "definition", "input", "output", "content"):
        for name, inner in fields.items():
            names = {name, f"{parent}.{name}"}
            if not names.isdisjoint(" ".join((NAMED[route], *HARMLESS.values())).split()):
                continue
            if names.intersection(APPLIED[route].split()):
                yield from _unlisted(route, inner, name, seen)
            elif parent or not IGNORED.get(name):
                yield f"{parent}.{name}"


@pytest.mark.parametrize(
    ("route", "kind"),
    [
        (CHAT, completion_create_params.CompletionCreateParamsBase),
        (RESPONSES, response_create_params.ResponseCreateParamsBase),
        (MESSAGES, message_create_params.MessageCreateParamsBase),
    ],
)
def test_a_new_field_of_a_client_needs_a_decision(route: str, kind: Any):
    assert all(len(reason.split()) > 2 for reason in IGNORED.values())
    assert not [*_unlisted(route, kind, "", set())]


def test_ollamas_fields_are_known():
    assert ChatRequest.model_fields.keys() <= ChatBody.model_fields.keys()
    refused = GenerateRequest.model_fields.keys() - GenerateBody.model_fields.keys()
    assert refused == {"width", "height", "steps"}
    assert ollama.Options.model_fields.keys() <= {*Options.model_fields, *REFUSED_UNLESS, *UNUSED_PARAMETERS}


async def test_a_field_without_its_effect_is_named(tmp_path: Path):
    cited = {"type": "document", "source": {"type": "text", "data": "a"}, "citations": {"enabled": True}}
    of_claude_code = {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]}
    async with running(tmp_path) as server:
        for route, fields, status, name in (
            (MESSAGES, {"thread": {"type": "continue", "previous_message_id": "a"}}, 400, "thread.previous_message_id"),
            (MESSAGES, {"compaction": {"type": "summarize"}}, 400, "compaction"),
            (MESSAGES, {"thinking": {"type": "enabled", "budget_token": 5}}, 400, "thinking.budget_token"),
            (MESSAGES, {"output_config": {"task_budget": {"total": 9}}}, 200, "output_config.task_budget"),
            (MESSAGES, {"messages": [{"role": "user", "content": [cited]}]}, 200, "messages.0.content.0.citations"),
            (MESSAGES, {"context_management": {"edits": [{"type": "compact_20260112"}]}}, 200, "edits.0.type"),
            (
                MESSAGES,
                {"context_management": of_claude_code, "thinking": {"type": "adaptive", "display": "updates"}},
                200,
                "",
            ),
            (RESPONSES, {"text": {"verbosity": "low"}}, 200, "text.verbosity"),
            (RESPONSES, {"include": ["message.output_text.logprobs"]}, 200, "include.0"),
            (RESPONSES, {"include": ["reasoning.encrypted_content"]}, 200, ""),
            ("/api/generate", {"prompt": "a cat", "width": 512}, 400, "width"),
            (CHAT, {"add_generation_prompt": False}, 400, "add_generation_prompt"),
            (CHAT, {"reasoning_format": "raw"}, 400, "reasoning_format"),
            (CHAT, {"guided_whitespace_pattern": " "}, 400, "guided_whitespace_pattern"),
            (CHAT, {"timings_per_token": True, "return_progress": False}, 200, "timings_per_token"),
            (CHAT, {"return_progress": False, "parse_tool_calls": True, "user": "a"}, 200, ""),
            (CHAT, {"cache_salt": 5}, 400, "cache_salt"),
            (MESSAGES, {"guided_regex": "a+"}, 400, "guided_regex"),
            (MESSAGES, {"novelty": True, "metadata": {"user_id": "a"}}, 200, "novelty"),
            (RESPONSES, {"skip_special_tokens": False}, 400, "skip_special_tokens"),
            (RESPONSES, {"novelty": False}, 200, "novelty"),
            (RESPONSES, {"prompt_cache_key": "a", "client_metadata": {"a": "b"}, "service_tier": "auto"}, 200, ""),
            ("/api/chat", {"guided_regex": "a+"}, 400, "guided_regex"),
            ("/api/chat", {"options": {"cache_salt": 5}}, 400, "cache_salt"),
            ("/api/chat", {"stream": False, "options": {"novelty": 1, "num_gpu": 1}}, 200, "options.novelty"),
        ):
            asked = {"model": MODEL, "input": "hello"} if route == RESPONSES else ASK
            response = await server.http("POST", route, json={**asked, **fields})
            said = response.headers.get("x-meshinfer-warning", "") if status == 200 else response.text
            assert (response.status_code, bool(said), name in said) == (status, bool(name), True), fields


async def test_hidden_reasoning_is_not_sent(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(answer="<think>\nA secret.\n</think>\n\nYes."))
    hiding = {"include_reasoning": False}, {"reasoning": {"exclude": True}}
    async with running(tmp_path, backend=backend) as server:
        for route, asked in ((CHAT, ASK), (RESPONSES, {"model": MODEL, "input": "hello"})):
            for fields in ({}, *hiding):
                text = (await server.http("POST", route, json={**asked, **fields})).text
                assert ("Yes." in text, "secret" in text) == (True, not fields), (route, fields)


def test_examples_of_tools_and_a_later_effort_reach_the_template():
    tool = {"name": "f", "input_schema": {}, "input_examples": [{"city": "Paris"}]}
    messages = [*ASK["messages"], {"role": "system", "output_config": {"effort": "low"}}]
    ask = to_input(parse_messages({**ASK, "messages": messages, "tools": [tool]}))
    assert "Paris" in str(ask.tools)
    assert ask.template_arguments["reasoning_effort"] == "low"
