"""Requests that schemathesis makes from the API's own description, good and bad: each gets a described answer in time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import schemathesis
import trio
from hypothesis import HealthCheck, Phase, given, seed, settings
from schemathesis import GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from tests.api.api_server import MODEL, running

CHECKS: list[Any] = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_schema_conformance,
]
ENDLESS = "/events"
REQUESTS_PER_ROUTE = 12
PATIENCE_SECONDS = 20


@pytest.mark.slow
@pytest.mark.parametrize("mode", [GenerationMode.POSITIVE, GenerationMode.NEGATIVE])
async def test_every_request_gets_a_described_answer(tmp_path: Path, mode: GenerationMode):
    async with running(tmp_path) as server:
        await trio.to_thread.run_sync(_try_all_routes, server.url, mode)


def _try_all_routes(url: str, mode: GenerationMode):
    for found in schemathesis.openapi.from_url(f"{url}/openapi.json").get_all_operations():
        route: Any = found.ok()
        # Any text is a valid parameter of a path.
        can_be_wrong = bool(route.body or route.query)
        if route.path != ENDLESS and (mode is GenerationMode.POSITIVE or can_be_wrong):
            _try_route(route, mode)


def _try_route(route: Any, mode: GenerationMode) -> None:
    @seed(1)
    @settings(
        max_examples=REQUESTS_PER_ROUTE,
        phases=[Phase.generate],
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(case=route.as_strategy(mode))
    def try_one(case: Any) -> None:
        # Most requests would end at the unknown model otherwise.
        for given_values in (case.body, case.query, case.path_parameters):
            if isinstance(given_values, dict):
                given_values.update({name: MODEL for name in ("model", "model_id") if name in given_values})
        case.call_and_validate(checks=CHECKS, timeout=PATIENCE_SECONDS)

    try_one()
