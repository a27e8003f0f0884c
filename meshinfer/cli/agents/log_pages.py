"""Reads a log page by page: from a home's file, or from any laptop through an agent."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import asdict

import msgspec

from meshinfer.cli.agent_client import get, given
from meshinfer.wire.logs import LogPage, LogQuery

LogSource = Callable[[LogQuery], LogPage]


def through_agent(url: str, api_key: str, laptop: str | None) -> LogSource:
    """The shared log of `laptop`, by default the agent's own."""
    return lambda query: msgspec.convert(get(url, api_key, "/logs", given(node=laptop, **asdict(query))), LogPage)


def pages(source: LogSource, query: LogQuery) -> Iterator[LogPage]:
    """All that the log has for `query` now. There is at least one page."""
    while (page := source(query)).has_more:
        yield page
        query = following(query, page)
    yield page


def following(query: LogQuery, page: LogPage) -> LogQuery:
    return LogQuery(page.last, query.since, None, query.details)
