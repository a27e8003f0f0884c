"""The Prometheus metrics of `/metrics`.

Counters cover the requests that this node has received, so their sum over all nodes covers the mesh. The gauges of
models and nodes describe the whole mesh. They are computed during a scrape, and cost an idle node nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import get_args

import trio
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.backend import Backend
from meshinfer.node.instances import InstanceState
from meshinfer.wire.record_facts import Tally
from meshinfer.wire.requests import Generated

# Histogram buckets for the time to first token, in steps of about 2 to 2.5 times. They range from a small loaded model
# (20 ms) to a model that first loads from a slow disk (minutes).
_FIRST_TOKEN_SECONDS = (0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 120, 300)
# Histogram buckets for inter-token latency, from one fast machine (5 ms) to a pipeline of slow machines on Wi-Fi.
_BETWEEN_TOKENS_SECONDS = (0.005, 0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1, 2, 5)
_PHASES = ("planning", "placing", "loading", "queued", "prefill", "answering", "repairing", "embedding")


@dataclass
class SessionClock:
    """Measures the times between one session's tokens."""

    first_token: Callable[[float], None]
    next_token: Callable[[float], None]
    count: Callable[[], None]
    _last: float
    _begun: bool = False

    def token(self) -> None:
        now = trio.current_time()
        (self.next_token if self._begun else self.first_token)(now - self._last)
        self.count()
        self._last, self._begun = now, True


class Metrics:
    """The metrics of one app, with a registry of its own."""

    content_type = CONTENT_TYPE_LATEST

    def __init__(self, topology_nodes: Callable[[], int]) -> None:
        """Create the metrics. `topology_nodes` returns the number of live nodes, and is called at each scrape."""
        self._registry = CollectorRegistry()
        self._requests = Counter(
            "meshinfer_http_requests", "HTTP requests by route and status", ["route", "status"], registry=self._registry
        )
        self._tokens = Counter("meshinfer_tokens", "Tokens by kind", ["kind"], registry=self._registry)
        for kind in ("prompt", "generated"):  # create each series at 0, which Prometheus needs to compute a rate
            self._tokens.labels(kind)
        self._used_requests = self._counter("usage_requests", "Ended requests by key and model", "key", "model")
        self._used_tokens = self._counter(
            "usage_tokens", "Tokens of ended requests; `cached` ones are among `prompt`", "key", "model", "kind"
        )
        self._cache_queries = self._counter("prefix_cache_query_tokens", "Prompt tokens of completions")
        self._cache_hits = self._counter("prefix_cache_hit_tokens", "Prompt tokens that came from the prefix cache")
        self._proposed = self._counter("draft_proposed_tokens", "Draft tokens that speculative decoding proposed")
        self._accepted = self._counter("draft_accepted_tokens", "Draft tokens that the model accepted")
        self.failovers = self._counter(
            "failovers", "Failovers and moves, counted for each request that they interrupted"
        )
        self._first_token = Histogram(
            "meshinfer_time_to_first_token_seconds",
            "Time from the start of a session to its first token",
            buckets=_FIRST_TOKEN_SECONDS,
            registry=self._registry,
        )
        self._between_tokens = Histogram(
            "meshinfer_inter_token_latency_seconds",
            "Time between two tokens of a session",
            buckets=_BETWEEN_TOKENS_SECONDS,
            registry=self._registry,
        )
        self._sessions = Gauge(
            "meshinfer_sessions", "Sessions that run with this node as their origin", registry=self._registry
        )
        self.posts = Gauge(
            "meshinfer_http_posts_in_progress", "POST requests whose response has not ended", registry=self._registry
        )
        nodes = Gauge("meshinfer_topology_nodes", "Live nodes, as this node sees them", registry=self._registry)
        nodes.set_function(topology_nodes)

    def _counter(self, name: str, description: str, *labels: str) -> Counter:
        return Counter(f"meshinfer_{name}", description, labels, registry=self._registry)

    def register(self, collector: Collector) -> None:
        """Add metrics that are computed at each scrape."""
        self._registry.register(collector)

    def request(self, route: str, status: int) -> None:
        """Count one HTTP response. `route` is the route's pattern, so that ids do not create time series."""
        self._requests.labels(route, str(status)).inc()

    def usage(self, key_name: str, model_id: str, spent: Tally) -> None:
        self._used_requests.labels(key_name, model_id).inc(spent.requests)
        tokens = {"prompt": spent.prompt_tokens, "cached": spent.cached_tokens, "generated": spent.generated_tokens}
        for kind, count in tokens.items():
            self._used_tokens.labels(key_name, model_id, kind).inc(count)

    def prompt_tokens(self, count: int) -> None:
        self._tokens.labels("prompt").inc(count)

    def generated(self, token: Generated, prompt_tokens: int) -> None:
        """Update the prompt token, cache hit and draft token counters when a token is generated.

        `prompt_tokens` is non-zero only for a prompt's first generated token, so rejected requests are never counted.
        """
        if prompt_tokens:
            self.prompt_tokens(prompt_tokens)
            self._cache_queries.inc(prompt_tokens)
            self._cache_hits.inc(token.cached_tokens)
        if token.drafts:
            self._proposed.inc(token.drafts.proposed)
            self._accepted.inc(token.drafts.accepted)

    @contextmanager
    def session(self) -> Generator[SessionClock]:
        """Count a session as running, and yield a clock that records its token latencies."""
        with self._sessions.track_inprogress():
            yield SessionClock(
                self._first_token.observe,
                self._between_tokens.observe,
                self._tokens.labels("generated").inc,
                trio.current_time(),
            )

    def text(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry)


class MeshGauges(Collector):
    """Collects gauges for the current state of models, memory and the request queue."""

    def __init__(self, backend: Backend, recent: RecentRequests, queue_limit: int) -> None:
        self._backend, self._recent, self._queue_limit = backend, recent, queue_limit

    def collect(self) -> Iterable[GaugeMetricFamily]:
        return (*self._models(), *self._memory(), *self._queue())

    def _models(self) -> Iterator[GaugeMetricFamily]:
        backend = self._backend
        instances = [(each.placement.model_id, each) for each in backend.instances()]
        loaded = {model for model, each in instances if each.state == "ready"}
        interrupted = {each.model_id for each in backend.interruptions()}
        yield _gauge("models_stored", "Models that the mesh stores", len(backend.models()))
        yield _gauge("models_loaded", "Models that are ready to respond", len(loaded))
        yield _gauge("models_interrupted", "Models that wait for a lost node, or run from disk", len(interrupted))
        yield _summed(
            "model_instances",
            "Instances of a model by state",
            ("model", "state"),
            (((model, state), each.state == state) for model, each in instances for state in get_args(InstanceState)),
        )
        yield _summed(
            "model_sessions",
            "Running and waiting sessions of a model, from all nodes",
            ("model",),
            (((model,), each.sessions) for model, each in instances),
        )

    def _memory(self) -> Iterator[GaugeMetricFamily]:
        yield _summed(
            "node_memory_bytes",
            "Memory of a node: its total, the part that models may use, and the part that they have reserved",
            ("node", "node_id", "kind"),
            (
                ((card.name, card.node_id, kind), size)
                for card in self._backend.topology().by_id.values()
                for kind, size in (
                    ("total", card.memory_total_bytes),
                    ("usable", card.memory_usable_bytes),
                    ("reserved", card.memory_promised_bytes),
                )
            ),
        )
        models = {each.instance_id: each.placement.model_id for each in self._backend.instances()}
        yield _summed(
            "model_memory_bytes",
            "Memory that a model uses on this node; the kinds overlap",
            ("model", "kind"),
            (
                ((models[runner.instance_id], kind), size)
                for runner in self._backend.runners()
                if runner.instance_id in models
                for kind, size in (
                    ("resident", runner.resident_bytes),
                    ("engine", runner.active_bytes),
                    ("kv_cache", runner.cache_bytes),
                    ("prefix_cache", runner.kept_bytes),
                )
            ),
        )

    def _queue(self) -> Iterator[GaugeMetricFamily]:
        phases = [each.phase for each in self._recent.all() if each.state == "running"]
        counts = (((phase,), phases.count(phase)) for phase in dict.fromkeys((*_PHASES, *phases)))
        yield _summed("requests", "Open requests to this node by phase", ("phase",), counts)
        yield _gauge("queue_limit", "Sessions beyond which this node responds with 429", self._queue_limit)


def _gauge(name: str, description: str, value: int) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"meshinfer_{name}", description, value)


def _summed(
    name: str, description: str, labels: Sequence[str], samples: Iterable[tuple[tuple[str, ...], int]]
) -> GaugeMetricFamily:
    """A gauge in which samples with equal labels are added up, because Prometheus rejects duplicates."""
    totals: dict[tuple[str, ...], int] = {}
    for values, amount in samples:
        totals[values] = totals.get(values, 0) + amount
    gauge = GaugeMetricFamily(f"meshinfer_{name}", description, labels=labels)
    for values, total in totals.items():
        gauge.add_metric(values, total)
    return gauge
