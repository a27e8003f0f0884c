"""Finds the running agent to benchmark, or starts a temporary one."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import NoAgent, get
from meshinfer.cli.agents.agent_lookup import home_names, store_of
from meshinfer.cli.agents.model_choice import meant_among
from meshinfer.cli.options import DEFAULT_API_URL, home_or_default
from meshinfer.models.catalogue import not_in_mesh
from meshinfer.system.agent_process import AgentProcessError, end, launch
from meshinfer.system.files import temporary_directory
from meshinfer.transport.home_lock import agent_runs, api_of, make_home

SPEED_SECONDS = 30.0
"""Time limit for a new agent to measure its machine, which usually takes 5 s. Predictions need these speeds, and measuring
them later would disturb the benchmark."""
_POLL_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class Agent:
    """A running agent."""

    url: str
    api_key: str
    is_own: bool = False
    """Whether the agent was started for this benchmark, and is stopped afterwards."""


@contextmanager
def agent_for(
    model: str | None, api: str | None, home: Path | None, api_key: str, tell: Callable[[str], None]
) -> Generator[Agent]:
    """Yield a running agent; start one if there is none. `tell` receives progress messages.

    Raises:
        NoAgent: nothing answers at the address that was named.
        UnknownModel: no agent runs, and the home lacks `model`. None requires no model.
    """
    url = _running(api, home, api_key)
    if url is not None:
        yield Agent(url, api_key)
        return
    with _started(model, home_or_default(home), api_key, tell) as own:
        yield own


def _running(api: str | None, home: Path | None, api_key: str) -> str | None:
    """The URL of a running agent, or None. Like `agent_lookup.agent_url`, tries `api`, the home, then the default."""
    if api:
        get(api, api_key, "/node_id")
        return api
    place = home_or_default(home)
    if found := api_of(place):
        return found
    if agent_runs(place):
        raise NoAgent(f"the agent in {place} is starting or ending", do="try again in a moment")
    if home is None:
        try:
            get(DEFAULT_API_URL, api_key, "/node_id")
        except NoAgent:
            return None
        return DEFAULT_API_URL
    return None


@contextmanager
def _started(model: str | None, home: Path, api_key: str, on_progress: Callable[[str], None]) -> Generator[Agent]:
    if model:
        held = [each.model_id for each in store_of(home).held()]
        resolved = meant_among(model, home_names(home, api_key, held))
        if resolved.model_id not in held and not resolved.found:
            raise not_in_mesh(resolved.model_id, held)
    on_progress("starting an agent …")
    make_home(home)
    stack = ExitStack()
    logs = stack.enter_context(temporary_directory("meshinfer-bench-"))
    try:
        # Disable discovery, so that the result does not depend on which peers are found in the first seconds.
        running = launch(home, "--no-discovery", log_file=logs / "agent.log", ends_with_us=True)
        try:
            running.wait_started()
            on_progress("measuring this machine …")
            wait_for_speeds(running.url, api_key)
            yield Agent(running.url, api_key, is_own=True)
        finally:
            on_progress("ending the agent …")
            end(running.process)
    except AgentProcessError as error:
        raise MeshinferError(str(error), do="see what `meshinfer up` says") from error
    finally:
        stack.close()


def wait_for_speeds(url: str, api_key: str) -> None:
    """Wait until all nodes have measured their speed, or SPEED_SECONDS have passed."""
    deadline = time.monotonic() + SPEED_SECONDS
    while time.monotonic() < deadline:
        nodes = get(url, api_key, "/topology")["nodes"].values()
        if all(node.get("speeds") for node in nodes):
            return
        time.sleep(_POLL_SECONDS)
