"""The supported Python API, which `meshinfer` exports: start a node, plan and generate.

The node is the agent that `meshinfer run` would start, in a process of its own, and `Node` is a client of its HTTP API.
So the caller needs no event loop, and its own work cannot delay the node's heartbeats.
"""

from __future__ import annotations

import atexit
import base64
import logging
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path
from typing import Any, Self

from meshinfer.base.errors import BadInput, MeshinferError, NoRoom, PeerLost
from meshinfer.base.pasted import bare_key
from meshinfer.cli.agent_client import delete, events_in, get, given, login_key, open_stream, post_and_wait, take_login
from meshinfer.cli.agents.agent_lookup import mesh_model, mesh_names
from meshinfer.cli.agents.background import api_key_of, end_agent, ensure_agent
from meshinfer.cli.agents.instances import Loader, engine_fields, is_same_placement
from meshinfer.cli.agents.model_choice import weights_to_get
from meshinfer.cli.agents.stale_agent import update_agent
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.conversation.autostart import provide_model
from meshinfer.cli.conversation.embedding import embeddings
from meshinfer.cli.conversation.streaming import Answer, Dials
from meshinfer.cli.options import api_url
from meshinfer.config import default_home
from meshinfer.models.catalogue import open_alias
from meshinfer.system.file_names import checked_path, typed_path
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.transport.home_lock import agent_runs, api_of, pid_of

__all__ = ["Completion", "MeshinferError", "ModelPlan", "Node", "PlannedLayers", "start_node"]


@dataclass(frozen=True, slots=True)
class PlannedLayers:
    """The layers `[start, end)` on one node. Nodes with the same layers share them by tensor parallelism."""

    node: str
    """The node's name."""
    start: int
    end: int
    engine: str = field(default=DEFAULT_ENGINE, compare=False)
    """`mlx`, or `llama` for llama.cpp."""
    runs_on: str = field(default="", compare=False)
    """A human-readable description of the engine and its devices."""


@dataclass(frozen=True, slots=True)
class ModelPlan:
    """Where a model would run, and its predicted speed. Both predictions are None if the planner has made none."""

    model: str
    layers: tuple[PlannedLayers, ...]
    reason: str
    """Why the planner prefers this placement."""
    ttft_seconds: float | None
    """Time to the first token."""
    tokens_per_second: float | None
    """Decode speed of a single request."""
    kv_cache: str = "f32"
    """The format of the KV cache: `f32`, `f16` or `q8`."""
    placement: Any = field(default=None, compare=False, repr=False)
    """What `Node.load` sends. Its content is internal."""


@dataclass(frozen=True, slots=True)
class Completion:
    """A model's complete response."""

    text: str
    reasoning: str
    """What a reasoning model wrote before `text`."""
    finish_reason: str
    """Why generation ended: `stop`, or `length` if it reached `max_tokens` or the context limit."""
    prompt_tokens: int
    completion_tokens: int


class Node:
    """A running node, which serves the models of its whole mesh. All methods block, and raise `MeshinferError`.

    Args:
        url: the address of the node's HTTP API, such as `http://127.0.0.1:52415`.
        api_key: the node's API key, if it requires one.
    """

    def __init__(self, url: str, api_key: str = "") -> None:
        self.url = take_login(api_url(url))
        self.api_key = bare_key(api_key or "") or login_key(self.url)
        self._home: Path | None = None
        with suppress(BadInput):
            api_of(default_home())  # if that is this node, requests carry the home's secret

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Leave the mesh and stop the node, if `start_node` started it for this object."""

    def models(self) -> list[str]:
        """The names of the models that need no download, including those stored by Ollama and LM Studio."""
        return [each["id"] for each in self._get("/v1/models")["data"]]

    def unload(self, model: str) -> None:
        """Free a model's memory on all nodes, if it is loaded. Its running responses end, and its files stay."""
        model_id = mesh_model(self.url, self.api_key, model)
        for each in self._get("/instance")["instances"]:
            if each["model_id"] == model_id:
                deleted = delete(self.url, self.api_key, f"/instance/{each['instance_id']}")
                if "warning" in deleted:
                    logging.getLogger(__name__).warning("%s", deleted["warning"])
                for batch in deleted.get("needed_by", ()):
                    logging.getLogger(__name__).warning("a batch loads %s again; `%s` ends it", model, batch["command"])

    def plan(
        self,
        model: str,
        *,
        context_tokens: int | None = None,
        concurrency: int | None = None,
        kv_cache: str | None = None,
        engine: str | None = None,
        experts_on_disk: bool = False,
        nodes: Sequence[str] = (),
        layers: Mapping[str, int] | None = None,
        strategy: str | None = None,
    ) -> ModelPlan:
        """The best placement of a model on the mesh as it is now.

        Loads nothing. It is an error if the model does not fit.

        Args:
            model: a name as on the command line.
            context_tokens: KV cache to reserve for each request. By default, the node's setting.
            concurrency: the number of requests to reserve KV cache for. By default, the node's setting.
            kv_cache: the KV cache format: `auto`, `f32`, `f16` or `q8`. By default, the node's setting.
            engine: `mlx` or `llama` for all layers. By default, the planner chooses.
            experts_on_disk: whether experts may stay on the disk if the model does not fit otherwise.
            nodes: the names of the only nodes to use.
            layers: how many layers some nodes get, by name. The planner places the rest.
            strategy: `pipeline`, `tensor` or `hybrid`. By default, the planner chooses.
        """
        known = mesh_names(self.url, self.api_key)
        typed, model = model, weights_to_get(model, known)
        # Pass the alias on unresolved, so that the agent chooses between the MLX and GGUF files.
        if model not in known.held and (alias := open_alias(typed, model)):
            model = alias
        is_running = any(each["model_id"] == model for each in self._get("/instance")["instances"])
        body = given(model_id=model, context=context_tokens, concurrency=concurrency, replace=is_running or None)
        body |= given(kv_cache=kv_cache, strategy=strategy) | engine_fields(engine, experts_on_disk)
        body |= given(
            nodes=([nodes] if isinstance(nodes, str) else list(nodes)) or None,
            layers=[f"{name}={count}" for name, count in (layers or {}).items()] or None,
        )
        best = self._get("/instance/previews", body)["previews"][0]
        if best["error"] is not None:
            raise NoRoom(best["error"], reason=best.get("reason", ""), summary=best.get("summary", ""))
        names = {node_id: node["name"] for node_id, node in self._get("/topology")["nodes"].items()}
        planned = tuple(
            PlannedLayers(
                names.get(seat["node_id"], seat["node_id"]),
                seat["start"],
                seat["end"],
                seat.get("engine", DEFAULT_ENGINE),
                runs_on,
            )
            for seat, runs_on in zip(best["seats"], best.get("runs_on") or repeat(""), strict=False)
        )
        speed: dict[str, float] = best["prediction"] or {}
        predicted = speed.get("ttft_seconds"), speed.get("tokens_per_second_alone")
        model, kv_cache = best.get("model_id", model), best.get("kv_cache")
        return ModelPlan(model, planned, best["reason"], *predicted, kv_cache or "f32", best["placement"])

    def load(self, plan: ModelPlan) -> None:
        """Load a model exactly as `plan` has placed it, and wait until it is ready. It is downloaded if necessary.

        This replaces another placement of the model, unless that is serving requests.
        """
        if not (wanted := getattr(plan, "placement", None)):
            raise BadInput(f"{plan!r:.64} is not a plan", expected="the result of `Node.plan`")
        loader = Loader(self.url, self.api_key, provide_model(plan.model, self.url, self.api_key, self._home))
        loader.ready({"placement": wanted}, lambda running: is_same_placement(running, wanted), lambda _: None)

    def generate(
        self,
        model: str,
        prompt: str | Sequence[Mapping[str, Any]],
        *,
        max_tokens: int | None = None,
        temperature: float | None = None,
        seed: int | None = None,
        on_text: Callable[[str], object] | None = None,
        store_cache: bool = True,
        images: Sequence[str | Path | bytes] = (),
        stop: str | Sequence[str] = (),
    ) -> Completion:
        """Generate a chat response. The model is downloaded, placed and loaded if necessary.

        Args:
            model: a name as on the command line.
            prompt: a user's message, or a conversation of messages with `role` and `content`.
            max_tokens: by default, only the context limits the response.
            temperature: 0 for greedy decoding.
            seed: makes sampling repeatable.
            on_text: called with each piece of text as it arrives. An exception from it cancels the request.
            store_cache: False keeps the conversation's KV cache off the disks of all nodes.
            images: paths or contents of image files. They come before the text of the last message.
            stop: stop sequences, which end the response and are not included in it.
        """
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else [dict(one) for one in prompt]
        if images and messages:
            messages[-1] = _with_images(messages[-1], images)
        model = provide_model(model, self.url, self.api_key, self._home)
        body = Dials(self.url, self.api_key, model, max_tokens, temperature, seed).body(messages)
        del body["truncation"]  # Do not truncate: a program should get an error if its conversation is too long.
        if stop:
            body["stop"] = stop if isinstance(stop, str) else list(stop)
        if not store_cache:
            body["prompt_cache_retention"] = "in_memory"
        answer, reasoning = Answer(), ""
        with open_stream(self.url, self.api_key, "POST", "/v1/chat/completions", body) as lines:
            for event in events_in(lines):
                text, thought = answer.add_chunk(event)
                reasoning += thought
                if text and on_text:
                    on_text(text)
        if not answer.finish_reason or not answer.prompt_tokens:
            raise PeerLost("the response is incomplete", do="try again")
        return Completion(answer.text, reasoning, answer.finish_reason, answer.prompt_tokens, answer.completion_tokens)

    def embed(self, model: str, texts: Sequence[str], *, truncate: bool = False) -> list[list[float]]:
        """A normalised vector for each text. The model is downloaded and loaded if necessary.

        A text that is too long raises BadInput. With `truncate`, only its start is embedded.
        """
        model = provide_model(model, self.url, self.api_key, self._home)
        listed = [texts] if isinstance(texts, str) else list(texts)
        result = embeddings(self.url, self.api_key, model, listed, truncate=truncate, option="truncate=True")
        return _with_warnings(result)["embeddings"]

    def rerank(self, model: str, query: str, documents: Sequence[str]) -> list[tuple[int, float]]:
        """The index of each document and its relevance to `query`, from 0 to 1. The most relevant one comes first."""
        model = provide_model(model, self.url, self.api_key, self._home)
        body = {"model": model, "query": query, "documents": list(documents), "return_documents": False}
        results = _with_warnings(post_and_wait(self.url, self.api_key, "/v1/rerank", body))["results"]
        return [(each["index"], each["relevance_score"]) for each in results]

    def _get(self, path: str, params: dict[str, Any] | None = None) -> Any:
        return get(self.url, self.api_key, path, params)


def _with_images(message: Mapping[str, Any], images: Sequence[str | Path | bytes]) -> dict[str, Any]:
    parts: list[Any] = []
    for image in [images] if isinstance(images, str | bytes | Path) else images:
        try:
            file = image if isinstance(image, bytes) else Path(typed_path(str(image))).read_bytes()
        except OSError as error:
            raise BadInput(f"the image {image} cannot be read: {error.strerror}") from error
        parts.append({"type": "image_url", "image_url": {"url": f"data:;base64,{base64.b64encode(file).decode()}"}})
    content = message.get("content") or []
    return {
        **message,
        "content": [*parts, *([{"type": "text", "text": content}] if isinstance(content, str) else content)],
    }


def _with_warnings(result: Any) -> Any:
    for warning in result.get("warnings", ()):
        warnings.warn(warning, stacklevel=3)
    return result


def start_node(home: str | Path | None = None) -> Node:
    """Start a node and wait until it serves. It stops at `Node.close`, or when the program exits.

    If a node is already running for this home directory, it is reused and left running.

    Args:
        home: the directory with its settings, keys and models. The default is the same as for the `meshinfer` command.

    Raises:
        MeshinferError: the node does not start.
    """
    return _LocalNode(settings_of(None if home is None else Path(checked_path(str(home)))).home)


class _LocalNode(Node):
    """A node on this machine, identified by its home directory."""

    def __init__(self, home: Path) -> None:
        update_agent(home)
        # Check this first: on macOS, `ensure_agent` may restart the user's own agent, which `close` must not stop.
        was_running = agent_runs(home)
        url, is_new = ensure_agent(home)
        super().__init__(url, api_key_of(home))
        self._home = home
        self._started_pid = pid_of(home) if is_new and not was_running else None
        self._owner_pid = os.getpid()
        atexit.register(self.close)

    def close(self) -> None:
        atexit.unregister(self.close)
        # A forked child inherits this object and its exit handler, but must not stop the node.
        if os.getpid() != self._owner_pid:
            return
        pid, self._started_pid = self._started_pid, None
        # Stop the agent only if it is still the process that this object started. `meshinfer up` may have replaced it.
        if self._home and pid and pid_of(self._home) == pid:
            end_agent(self._home)
