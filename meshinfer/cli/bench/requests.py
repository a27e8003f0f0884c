"""Sends the requests of one run concurrently, and collects the arrival time of each token.

Trio runs all streams in one thread. Ctrl-C closes their connections, which cancels the requests on every node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import httpx
import trio

from meshinfer.base.errors import PeerLost, ProtocolError, only_error_in
from meshinfer.cli.agent_client import (
    answer_of,
    checked_event,
    client_options,
    explained_errors,
)
from meshinfer.cli.bench.figures import MeasuredAnswer
from meshinfer.cli.bench.points import Point

PATH = "/bench/completions"


def ask_at_once(
    url: str, api_key: str, model: str, point: Point, seeds: Sequence[int], *, mesh: bool = False
) -> list[MeasuredAnswer]:
    """Send one request per seed concurrently, and return the responses.

    Each seed determines its prompt. With `mesh`, idle nodes may help.

    Raises:
        MeshinferError: a request failed; the others are cancelled.
    """
    try:
        return trio.run(
            partial(_ask_all, url, api_key, {"model": model} | ({"mesh": True} if mesh else {}), point, seeds)
        )
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise (only_error_in(group) or group) from None


async def _ask_all(
    url: str, api_key: str, fields: dict[str, Any], point: Point, seeds: Sequence[int]
) -> list[MeasuredAnswer]:
    answers: list[MeasuredAnswer] = []

    async def ask(client: httpx.AsyncClient, seed: int) -> None:
        body = {**fields, "prompt_tokens": point.prompt_tokens, "output_tokens": point.output_tokens, "seed": seed}
        answer = await _ask(client, url, body)
        lengths = (answer.prompt_tokens, len(answer.token_seconds))
        if lengths != (point.prompt_tokens, point.output_tokens):
            raise ProtocolError(f"the response has {lengths[0]} + {lengths[1]} tokens", expected=point.label)
        answers.append(answer)

    limits = httpx.Limits(max_connections=None)
    async with (
        httpx.AsyncClient(**client_options(url, api_key), limits=limits) as client,
        trio.open_nursery() as nursery,
    ):
        for seed in seeds:
            nursery.start_soon(ask, client, seed)
    return answers


def complete(url: str, api_key: str, body: dict[str, Any]) -> MeasuredAnswer:
    """The response to a single request, of any length. Raises MeshinferError."""

    async def ask() -> MeasuredAnswer:
        async with httpx.AsyncClient(**client_options(url, api_key)) as client:
            return await _ask(client, url, body)

    return trio.run(ask)


async def _ask(client: httpx.AsyncClient, url: str, body: dict[str, Any]) -> MeasuredAnswer:
    with explained_errors(url):
        async with client.stream("POST", PATH, json={**body, "stream": True}) as response:
            if response.is_error:
                await response.aread()
                answer_of(response, url)
            # Read the whole stream before raising any error in it, because an abandoned stream is closed late.
            lines = (await response.aread()).decode(errors="replace").split("\n")
    events = [checked_event(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
    if not events or "token_seconds" not in events[-1]:
        raise PeerLost("a response was cut off", do="`meshinfer status` shows the remaining nodes; then measure again")
    *pieces, result = events
    drafts = result.get("draft_tokens", {})
    return MeasuredAnswer(
        result["prompt_tokens"],
        result["started_at_seconds"],
        tuple(result["token_seconds"]),
        (*result.get("helper_ids", ()), *result["node_ids"]),
        "".join(piece.get("text", "") for piece in pieces),
        drafts.get("proposed", 0),
        drafts.get("accepted", 0),
        result.get("steps"),
    )
