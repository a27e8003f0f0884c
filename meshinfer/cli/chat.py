"""`meshinfer chat` and `meshinfer run`: ask one question, or hold a conversation.

`run` first provides what is missing: it starts the agent and pulls the model.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from meshinfer.cli.answers import (
    CONTINUATION_TOKENS,
    REPAIR,
    Answer,
    Dials,
    Message,
    Page,
    ask_model,
    keep_loaded,
    reserve,
    show_answer,
    terminal_page,
)
from meshinfer.cli.asked_agent import agent_url, mesh_model
from meshinfer.cli.completion import runnable_models
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    ConcurrencyOption,
    ContextOption,
    HomeOption,
    JsonOption,
    ModelArgument,
    VerboseOption,
    model_or_path,
    time_limit,
)
from meshinfer.cli.piped_text import whole_question
from meshinfer.cli.terminal import print_json

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

__all__ = ["CONTINUATION_TOKENS", "REPAIR", "Answer", "Dials", "Message", "Page", "ask_model", "chat", "run"]

_Prompt = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="PROMPT",
        help="One question. Piped text is put before it; - stands for standard input. Without both, a conversation starts.",
    ),
]
_System = Annotated[str | None, typer.Option("--system", metavar="TEXT", help="System prompt.")]
_MaxTokens = Annotated[int | None, typer.Option("--max-tokens", min=1, help="Maximum length of an answer, in tokens.")]
_Temperature = Annotated[
    float,
    typer.Option(
        "--temperature",
        min=0,
        help="0 always takes the likeliest token, which suits small models. Reasoning models need about 0.6.",
    ),
]
_Seed = Annotated[int | None, typer.Option("--seed", help="The same seed gives the same answer.")]
_Format = Annotated[
    str | None,
    typer.Option("--format", metavar="json|SCHEMA", help="Answer in JSON: any object, or one that fits a JSON schema."),
]
_KeepAlive = Annotated[
    float | None,
    typer.Option(
        "--keepalive",
        "--keep-alive",
        parser=time_limit,
        metavar="DURATION",
        help="Unload the model after this time without requests, such as 5m. 0: after the answer. -1: no limit.",
    ),
]


def chat(
    model: ModelArgument,
    prompt: _Prompt = None,
    system: _System = None,
    max_tokens: _MaxTokens = None,
    temperature: _Temperature = 0.0,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    seed: _Seed = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    answer_format: _Format = None,
    keep_alive: _KeepAlive = None,
) -> None:
    """Chat with a model that the mesh has. Unlike `run`, this starts no agent and pulls nothing."""
    options = _format_options(answer_format)
    url = agent_url(api, home)
    question = whole_question(prompt or [])
    dials = Dials(url, api_key, mesh_model(url, api_key, model), max_tokens, temperature, seed)
    dials = replace(dials, options=options, keep_alive_seconds=keep_alive)
    if context is not None or concurrency is not None:
        reserve(dials, context, concurrency)
    _talk(dials, system, question, home, as_json=as_json, verbose=verbose)


def run(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            parser=model_or_path,
            autocompletion=runnable_models,
            help="A name from `meshinfer models list` or a part of one, `owner/name` of the hub, a directory or a GGUF file.",
        ),
    ],
    prompt: _Prompt = None,
    system: _System = None,
    max_tokens: _MaxTokens = None,
    temperature: _Temperature = 0.0,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    seed: _Seed = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    answer_format: _Format = None,
    keep_alive: _KeepAlive = None,
) -> None:
    """Chat with a model. Starts the agent in the background if none runs, and pulls the model if the mesh lacks it."""
    from meshinfer.cli.providing import preload, provide_agent, provide_model

    options = _format_options(answer_format)
    only_loads = prompt == [""]  # as in Ollama
    question = None if only_loads else whole_question(prompt or [])
    url = provide_agent(api, home, api_key)
    dials = Dials(url, api_key, provide_model(model, url, api_key, home), max_tokens, temperature, seed)
    dials = replace(dials, options=options, keep_alive_seconds=keep_alive)
    if context is not None or concurrency is not None:
        reserve(dials, context, concurrency)
    if question is None:
        preload(dials)
        if only_loads or keep_alive:  # 0 waits for the first answer
            keep_loaded(dials)
    if not only_loads:
        _talk(dials, system, question, home, as_json=as_json, verbose=verbose)


def _format_options(answer_format: str | None) -> dict[str, Any]:
    """The fields of a request for `--format`."""
    if not answer_format:
        return {}
    if answer_format.lower() == "json":
        return {"response_format": {"type": "json_object"}}
    with suppress(ValueError, RecursionError):
        schema = json.loads(answer_format)
        if answer_format.lstrip().startswith("{"):
            return {"response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}}
    raise typer.BadParameter("expected json, or the text of a JSON schema", param_hint="--format")


def _talk(
    dials: Dials, system: str | None, question: str | None, home: Path | None, *, as_json: bool, verbose: bool
) -> None:
    messages: list[Message] = [{"role": "system", "content": system}] if system else []
    if question is None:
        from meshinfer.cli.conversation import converse

        converse(dials, messages, home, verbose=verbose)
        return
    messages.append({"role": "user", "content": question})
    if as_json:
        print_json(ask_model(dials, messages, Page(lambda _: None)).to_json(dials.model))
    else:
        show_answer(dials, messages, terminal_page())
