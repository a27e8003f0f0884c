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
from meshinfer.models.modelfile import UNUSED_PARAMETERS
from tests.api.api_server import ASK, running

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
    CHAT: "audio modalities moderation verbosity web_search_options custom",
    RESPONSES: """background_options context_management conversation include moderation prompt top_logprobs
        file_id reasoning.context reasoning.experimental reasoning.mode verbosity allowed_callers server_label""",
    MESSAGES: """compaction container context_management mcp_servers resumption thread citations transformations file_id
        allowed_callers task_budget""",
}
HARMLESS = {
    CHAT: """metadata prediction prompt_cache_key prompt_cache_options safety_identifier store user
        prompt_cache_breakpoint include_obfuscation json_schema.name json_schema.description""",
    RESPONSES: """access_programs image max_tool_calls prompt_cache_key safety_identifier storage_routing
        stream_options user phase prompt_cache_breakpoint status id annotations logprobs async caller encrypted_content
        comparison_response_id prompt_cache_options.mode ttl defer_loading output_schema format.name format.description""",
    MESSAGES: """billing_policy cache_control diagnostics fallback_credit_token fallbacks inference_geo metadata
        server_timeout_minutes service_tier speed betas user_profile_id workspace_id media_type caller toolset_name
        status server_name eager_input_streaming block_binding""",
}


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
            if names.isdisjoint(f"{NAMED[route]} {HARMLESS[route]}".split()):
                is_applied = names.intersection(APPLIED[route].split())
                yield from _unlisted(route, inner, name, seen) if is_applied else [f"{parent}.{name}"]


@pytest.mark.parametrize(
    ("route", "kind"),
    [
        (CHAT, completion_create_params.CompletionCreateParamsBase),
        (RESPONSES, response_create_params.ResponseCreateParamsBase),
        (MESSAGES, message_create_params.MessageCreateParamsBase),
    ],
)
def test_a_new_field_of_a_client_needs_a_decision(route: str, kind: Any):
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
        ):
            response = await server.http("POST", route, json={**ASK, "input": "hello", **fields})
            said = response.headers.get("x-meshinfer-warning", "") if status == 200 else response.text
            assert (response.status_code, bool(said), name in said) == (status, bool(name), True), fields


def test_examples_of_tools_and_a_later_effort_reach_the_template():
    tool = {"name": "f", "input_schema": {}, "input_examples": [{"city": "Paris"}]}
    messages = [*ASK["messages"], {"role": "system", "output_config": {"effort": "low"}}]
    ask = to_input(parse_messages({**ASK, "messages": messages, "tools": [tool]}))
    assert "Paris" in str(ask.tools)
    assert ask.template_arguments["reasoning_effort"] == "low"
