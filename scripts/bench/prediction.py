"""Predictions of the planner against measurements of the same placements, with the small real model.

    python -m scripts.bench.prediction [--runs 3] [--only loopback cables]     (namespaces, taps and tc need root)

Agents and runners are real. Each case sets the layers of each node (`layers=node=n`) and measures streamed answers. All
predictions for a set of agents are made before the first of its cases:

    loopback   1, 2 and 3 stages: the cost of computing and of channels
    cables     three machines (network namespaces) with a cable between each two (`scripts.bench.wires`). The cable from alpha to
               beta is plain or slow (`tc tbf`), that from alpha to gamma is long (a delay). 2 stages over each of them, and 3

TTFT is the time to the first token of a prompt that no cache has. TPOT is the mean time between the tokens after it. The table
shows medians and the range. Prompts and answers have the predicted lengths.

Each measurement is compared with two predictions. The agents' own uses the speeds that they measured at their first start, as
in any mesh. But the speed of a shared machine changes within a minute. So the same probe also runs before each answer, and the
planner predicts from it: the median of these shows the error of probe and cost model alone.

With each set of cables, the planner also chooses between beta and gamma for the rest of alpha's layers, and the choice is compared
with both measurements. At last it places the model without any constraint, and the output has the nodes that it leaves out, with
its reasons.

The prediction does not know what else this machine does. So the load of the last minute is reported for each case: one runner
and the client alone make 1.0 to 1.3.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from meshinfer.api.admin.placements import placement_from_json
from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.machine.other_programs import LOOK_SECONDS
from meshinfer.machine.speed_book import wanted_kinds
from meshinfer.machine.speed_process import ProbeQuestion, ask_process
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.system import agent_process
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.speed import KindSpeed
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from scripts.bench import assets
from scripts.bench.tables import header, note, row, spread
from scripts.bench.wires import Cable, enter, machines
from tests.e2e.mesh import HTTP, MODEL, local_mesh

MEASURED_SECONDS = 240.0
"""Time limit for measuring the machines, which have to be idle, and the links."""
READY_SECONDS = 240.0
SETTLE_SECONDS = 8.0
"""After loading: each agent starts its next spare runner, which takes a core for some seconds."""
CALM_LOAD = 0.11
"""The highest load for which the planner predicts no slowdown."""
CONTEXT = 1024
NAMES = ("alpha", "beta", "gamma")
ONE, OTHER = ("alpha", "beta"), ("alpha", "gamma")
CABLES = (
    {ONE: Cable(rate="20mbit"), OTHER: Cable(delay_seconds=0.005)},
    {ONE: Cable(rate="4mbit"), OTHER: Cable(delay_seconds=0.005)},
    {ONE: Cable(rate="4mbit"), OTHER: Cable(delay_seconds=0.03)},
    {OTHER: Cable(delay_seconds=0.005)},
)
"""Sets of cables, by pair. A prefill chunk of this model has 0.5 MB, which take 0.2 s at 20 Mbit/s and 1 s at 4 Mbit/s. Each of 32
tokens waits for the delay twice: 0.3 s in all for 5 ms, 1.9 s for 30 ms. So gamma is the better node only with the second set."""


@dataclass(frozen=True)
class Run:
    ttft_seconds: float
    tpot_seconds: float


@dataclass(frozen=True)
class Case:
    name: str
    nodes: tuple[str, ...]
    """In pipeline order."""
    load: float
    is_measured: bool
    predicted_ttft: float
    """This and `predicted_rate`: from the probes between the runs."""
    ttfts: Sequence[float]
    predicted_rate: float
    rates: Sequence[float]
    output_tokens: int
    agents_ttft: float
    agents_rate: float

    @property
    def measured_ttft(self) -> float:
        return statistics.median(self.ttfts)

    @property
    def measured_rate(self) -> float:
        return statistics.median(self.rates)

    @property
    def ttft_error(self) -> float:
        return self.predicted_ttft / self.measured_ttft - 1

    @property
    def rate_error(self) -> float:
        return self.predicted_rate / self.measured_rate - 1

    @property
    def request_seconds(self) -> float:
        """Measured time of a whole answer."""
        return self.measured_ttft + (self.output_tokens - 1) / self.measured_rate


# --- the client ---------------------------------------------------------------------------------------


def stream(url: str, prompt_tokens: int, output_tokens: int) -> Run:
    """Measure one streamed answer to a new prompt."""
    body = {"model": MODEL, "prompt_tokens": prompt_tokens, "output_tokens": output_tokens, "stream": True}
    with HTTP.stream("POST", f"{url}/bench/completions", json=body, timeout=READY_SECONDS) as answer:
        *_, last = (line for line in answer.raise_for_status().iter_lines() if line.startswith("data: {"))
    times = json.loads(last.removeprefix("data: "))["token_seconds"]
    return Run(times[0], (times[-1] - times[0]) / (output_tokens - 1))


def request(method: str, url: str, body: Any, parameters: Any) -> Any:
    answer = HTTP.request(method, url, json=body, params=parameters, timeout=READY_SECONDS)
    if answer.status_code >= 300:
        raise RuntimeError(f"{method} {url}: {answer.status_code} {answer.text[:1000]}")
    return answer.json()


class Client:
    """Sends requests to an agent, from a thread in the agent's namespace if it has one."""

    def __init__(self, url: str, space: str = "") -> None:
        self.url = url
        self._thread = ThreadPoolExecutor(1, initializer=lambda: enter(space) if space else None)

    def ask(self, method: str, path: str, body: Any = None, **parameters: Any) -> Any:
        return self._thread.submit(request, method, self.url + path, body, parameters).result()

    def stream(self, prompt_tokens: int, output_tokens: int) -> Run:
        return self._thread.submit(stream, self.url, prompt_tokens, output_tokens).result()


# --- cases ------------------------------------------------------------------------------------------


def wait_until(is_so: Callable[[], bool], seconds: float, what: str) -> bool:
    begun = time.monotonic()
    while not is_so():
        if time.monotonic() - begun > seconds:
            note(f"  not after {seconds:.0f} s: {what}")
            return False
        time.sleep(1.0)
    return True


def all_measured(client: Client, count: int) -> bool:
    """Whether every machine and every link between them has been measured."""
    nodes = client.ask("GET", "/topology")["nodes"]
    return len(nodes) == count and all(
        node.get("speeds")
        and len(node["links"]) == count - 1
        and all(link["bandwidth_gbps"] and link["channel_rtt_us"] for link in node["links"].values())
        for node in nodes.values()
    )


@dataclass(frozen=True)
class Measure:
    """The requests of each case."""

    runs: int
    prompt_tokens: int
    output_tokens: int
    card: ModelCard


def wait_probed(client: Client, name: str) -> None:
    """Wait until an agent has measured its speed. The next one starts afterwards, because these machines share caches."""

    def is_probed() -> bool:
        nodes = client.ask("GET", "/topology")["nodes"].values()
        return any(node["name"] == name and node["speeds"] for node in nodes)

    wait_until(is_probed, MEASURED_SECONDS, f"{name} has measured itself")


def preview(client: Client, layers: dict[str, int], measure: Measure) -> Any:
    """The previews of the model with these layers on these nodes."""
    wish = {"model_id": MODEL, "context": CONTEXT, "concurrency": 1, "layers": [f"{n}={k}" for n, k in layers.items()]}
    lengths = {"prompt_tokens": measure.prompt_tokens, "output_tokens": measure.output_tokens}
    return client.ask("GET", "/instance/previews", **lengths, **wish)


def chosen(told: Any) -> Any:
    for each in told["previews"]:
        if each["error"] is None:
            return each
    raise RuntimeError(f"nothing can be placed: {[each['error'] for each in told['previews']][:2]}")


def is_free(client: Client) -> bool:
    nodes = client.ask("GET", "/topology")["nodes"].values()
    return (
        all(node["memory_free_bytes"] == node["memory_bytes"] for node in nodes)
        and not (client.ask("GET", "/instance")["instances"])
    )


def wait_calm(client: Client) -> None:
    """Wait until no node reports load. The agents share this machine, so each one's work is load for the others."""

    def is_calm() -> bool:
        return all(node["load"] <= CALM_LOAD for node in client.ask("GET", "/topology")["nodes"].values())

    time.sleep(LOOK_SECONDS)  # until each agent has measured the load again
    wait_until(is_calm, MEASURED_SECONDS, "no node reports load")


def probe_and_predict(placement: Any, nodes: Any, measure: Measure) -> Prediction:
    """Run a speed probe, and predict with its result on all `nodes` (of `/topology`) and with their links."""
    kinds = wanted_kinds([measure.card], (), arithmetic=Arithmetic.FLOAT32_OVER_STORED)
    report = trio.run(ask_process, ProbeQuestion(tuple(kinds.items()), 0))
    speeds = tuple(KindSpeed(each.kind, each.speed) for each in report.kinds)
    cards = [node_card(node_id, computes_float32=True, keeps_weights=True, speeds=speeds) for node_id in nodes]
    links = [
        Link(
            source,
            target,
            2e-6 * link["latency_us"],
            bandwidth_bytes_per_second=link["bandwidth_gbps"] * 1e9 / 8,
            channel_rtt_seconds=1e-6 * link["channel_rtt_us"],
            message_seconds=1e-6 * (link["message_us"] or 0),
        )
        for source, node in nodes.items()
        for target, link in node["links"].items()
    ]
    workload = Workload(CONTEXT, 1, measure.prompt_tokens, measure.output_tokens)
    return predict_placement(placement_from_json(placement), Topology.of(cards, links), measure.card, workload)


def case(name: str, client: Client, best: Any, measure: Measure) -> Case:
    """Place the model as in this preview, measure it, delete it, and compare with the prediction."""
    told = best["prediction"]
    nodes = client.ask("GET", "/topology")["nodes"]
    instance = client.ask("POST", "/instance", {"placement": best["placement"]})
    path = f"/instance/{instance['instance_id']}"
    wait_until(lambda: client.ask("GET", path)["state"] == "ready", READY_SECONDS, "the instance is ready")
    time.sleep(SETTLE_SECONDS)
    client.stream(8, 8)  # the first request also starts the tokenizer, for example
    predictions: list[Prediction] = []
    runs: list[Run] = []
    for _ in range(measure.runs):
        predictions.append(probe_and_predict(best["placement"], nodes, measure))
        runs.append(client.stream(measure.prompt_tokens, measure.output_tokens))
    load = os.getloadavg()[0]
    client.ask("DELETE", path)
    wait_until(lambda: is_free(client), 60, "nothing is placed, and no memory promised")
    ttfts, rates = [run.ttft_seconds for run in runs], [1 / run.tpot_seconds for run in runs]
    return Case(
        name=name,
        nodes=tuple(nodes[seat["node_id"]]["name"] for seat in best["placement"]["seats"]),
        load=round(load, 2),
        is_measured=told["is_measured"],
        predicted_ttft=statistics.median(each.ttft_seconds for each in predictions),
        ttfts=ttfts,
        predicted_rate=statistics.median(1 / each.tpot_seconds for each in predictions),
        rates=rates,
        output_tokens=measure.output_tokens,
        agents_ttft=told["ttft_seconds"],
        agents_rate=told["tokens_per_second_alone"],
    )


def split(names: Sequence[str], layers: int = 30) -> dict[str, int]:
    """Equal numbers of layers, as far as possible. SmolLM2-135M has 30."""
    return {name: layers // len(names) + (index < layers % len(names)) for index, name in enumerate(names)}


def on_loopback(store: Path, stages: Sequence[int], measure: Measure) -> Iterator[Case]:
    with (
        tempfile.TemporaryDirectory() as homes,
        local_mesh(Path(homes), store, NAMES[:1], "--memory", "700MiB") as here,
    ):
        for name in NAMES:
            if name not in here.agents:
                here.start(name)
            wait_probed(Client(here.url(name)), name)
        client = Client(here.url(NAMES[0]))
        wait_until(lambda: all_measured(client, len(NAMES)), MEASURED_SECONDS, "machines and links are measured")
        wait_calm(client)
        told = preview(client, {}, measure)
        note(f"  without constraints: {chosen(told)['reason']}")
        for declined in told["declined"]:
            note(f"  declined: {declined['explanation']}")
        for best in [chosen(preview(client, split(NAMES[:count]), measure)) for count in stages]:
            yield case("loopback", client, best, measure)


def on_cables(
    store: Path, homes: Path, join_code: str, cables: dict[tuple[str, str], Cable], measure: Measure
) -> Iterator[Case]:
    """The cases for one set of cables. The agents keep their homes, with their own measured speeds but no measured links."""
    environment = {**os.environ, JOIN_CODE_VARIABLE: join_code}
    with ExitStack() as stack:
        spaces = stack.enter_context(machines(NAMES, cables))
        clients: dict[str, Client] = {}
        for name, space in spaces.items():
            url = stack.enter_context(machine(name, space, homes, store, environment))
            clients[name] = Client(url, space)
            wait_probed(clients[name], name)
        client = clients["alpha"]
        wait_until(lambda: all_measured(client, 3), MEASURED_SECONDS, "machines and links are measured")
        wait_calm(client)
        yield from with_these_cables(cables, client, measure)


def with_these_cables(cables: dict[tuple[str, str], Cable], client: Client, measure: Measure) -> Iterator[Case]:
    one, other = (str(cables.get(pair, Cable())) for pair in (ONE, OTHER))
    half = split(ONE)["alpha"]
    # The best placement on two nodes. A third node changes the time by less than the measured speeds of equal machines differ.
    previews = preview(client, {"alpha": half}, measure)["previews"]
    best = next(each for each in previews if each["error"] is None and len(each["placement"]["seats"]) == 2)
    names = {node_id: node["name"] for node_id, node in client.ask("GET", "/topology")["nodes"].items()}
    picked = {names[seat["node_id"]] for seat in best["placement"]["seats"]}
    by_nodes: dict[frozenset[str], Case] = {}
    plans = {nodes: chosen(preview(client, split(nodes), measure)) for nodes in (ONE, OTHER, NAMES)}
    for title, (nodes, plan) in zip((one, other, f"{one}; {other}"), plans.items(), strict=True):
        by_nodes[frozenset(nodes)] = told = case(title, client, plan, measure)
        yield told
    seconds = {", ".join(sorted(nodes)): round(told.request_seconds, 2) for nodes, told in by_nodes.items()}
    quickest = min(by_nodes, key=lambda nodes: by_nodes[nodes].request_seconds)
    lost = by_nodes[frozenset(picked)].request_seconds / by_nodes[quickest].request_seconds - 1
    note(
        f"  alpha–beta {one}, alpha–gamma {other}; alpha has half of the layers; the planner puts the rest on {sorted(picked - {'alpha'})}"
    )
    note(f"  ({best['reason']})")
    note(f"  a whole answer took {seconds} s, so the choice loses {lost:.0%}")


@contextmanager
def machine(name: str, space: str, homes: Path, store: Path, environment: dict[str, str]) -> Generator[str]:
    """Run an agent in a namespace, and yield the address of its API."""
    home = homes / name
    home.mkdir(exist_ok=True)
    if not (home / "models").exists():
        (home / "models").symlink_to(store)
    prefix = ("ip", "netns", "exec", space)
    running = agent_process.start(home, "--name", name, "--memory", "700MiB", prefix=prefix, environment=environment)
    with agent_process.ending(running.process):
        yield running.url


def report(case: Case) -> None:
    """Print a row of the table."""
    note(f"  {', '.join(case.nodes)}: load {case.load:.1f}")
    row(
        f"{case.name}, {len(case.nodes)} stage{'s' * (len(case.nodes) > 1)}{'' if case.is_measured else ', partly assumed'}",
        spread(case.ttfts, 2),
        f"{case.ttft_error:+.0%}",
        spread(case.rates),
        f"{case.rate_error:+.0%}",
        f"{case.agents_ttft / case.measured_ttft - 1:+.0%}, {case.agents_rate / case.measured_rate - 1:+.0%}",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", default=["loopback", "cables"], choices=["loopback", "cables"])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--stages", default="1,2,3", help="on loopback")
    parser.add_argument("--cables", type=int, default=len(CABLES), help="number of sets of cables")
    parser.add_argument("--prompt", type=int, default=256)
    parser.add_argument("--tokens", type=int, default=128)
    options = parser.parse_args()
    assets.pulled()
    store = assets.STORE
    info = ModelStore(store).info(ModelId(MODEL))
    assert info is not None
    measure = Measure(options.runs, options.prompt, options.tokens, info.card)

    title = f"SmolLM2-135M, prompt of {measure.prompt_tokens} tokens"
    header(title, "first token, s", "error", "decode, tokens/s", "error", "errors with the probe at start-up")
    stages = [int(count) for count in options.stages.split(",")]
    has_failed = False
    with tempfile.TemporaryDirectory() as homes:
        sources = [on_loopback(store, stages, measure)] if "loopback" in options.only else []
        if "cables" in options.only and os.geteuid() == 0 and shutil.which("tc"):
            code = new_join_code().reveal()
            sources += [on_cables(store, Path(homes), code, cables, measure) for cables in CABLES[: options.cables]]
        for source in sources:
            try:
                for each in source:
                    report(each)
            except RuntimeError as error:  # the other cases can still run
                note(f"  ended early: {error}")
                has_failed = True
    if has_failed:
        sys.exit(1)


if __name__ == "__main__":
    main()
