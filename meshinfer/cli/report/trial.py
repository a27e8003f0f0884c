"""`meshinfer report --trial`: tries one real model on the user's mesh. Each part has a time limit, and gives one row.

    each device       the whole model on each engine and device: its layers and log-probabilities against a CPU's
    split             equal shares on all laptops: the log-probabilities against one node's
    prefill, decode   measured as by `meshinfer bench`, against the plan, with the time line of a step
    drafts            plain against speculative decode of a code edit
    prefix cache      a second turn against the same prompt without a cache hit
    failover          one laptop drops its stage: the response against an undisturbed one

If the split fails, the parts after it use the fastest device that has passed. A mesh of one node gets its split and
its failover from two agents in the self-test's sandbox.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from meshinfer.api.admin.placements import placement_from_json, placement_to_json
from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.units import format_list, format_seconds
from meshinfer.cli.agent_client import get, instances_of, post, post_and_wait
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.measuring import Measurement, predicted
from meshinfer.cli.bench.placing import Need, Workbench
from meshinfer.cli.bench.points import DEFAULT_POINTS
from meshinfer.cli.bench.report import Report
from meshinfer.cli.bench.speculation import compare_decoding
from meshinfer.cli.bench.texts import PROMPTS
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.conversation.autostart import is_home_agent
from meshinfer.cli.doctor.self_test.parts import PART_SECONDS
from meshinfer.cli.doctor.self_test.sandbox import Sandbox, sandbox
from meshinfer.cli.doctor.self_test.verdicts import check_undisturbed, judge_speed
from meshinfer.cli.output.mesh_texts import gpu_faults, name_of, route
from meshinfer.cli.report.outcomes import PartResult, ScoredToken, TrialRow, compared, outcome_of
from meshinfer.cli.report.scored_completion import ScoredResponse, complete
from meshinfer.cli.report.trial_model import trial_model
from meshinfer.system.signals import guaranteed_cleanup
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import DEFAULT_ENGINE, engine_title
from meshinfer.topology.placement import DeviceLayers, Offload

if TYPE_CHECKING:
    from meshinfer.api.admin.layer_check import CheckAnswer
    from meshinfer.api.admin.plan_schemas import PlacementAnswer, PreviewAnswer
    from meshinfer.api.admin.schemas import InstanceAnswer, Nodes

_NEED = Need(context_tokens=1024, concurrency=2)
_SPEED_RUNS = 2
PROBE_SECONDS = 60.0
"""How long the laptops may stay idle to measure a new model's formats and their links, on which the plan rests."""
_COPY_BYTES_PER_SECOND = 5e6
"""A part's time limit allows for copying the model at this rate. Lowering it prolongs a hung part."""
_NEWS_SECONDS = 3.0
"""Time for a node's new faults and warnings to reach the asked node."""
_DROP_AT_TOKEN, _RESPONSE_SECONDS = 4, 2.0
"""A stage is dropped at this token, in a response that would last at least this long."""
_BUSY_LOAD = 0.25
"""If other programs use more of a laptop's processor, its speed says nothing about the plan."""


@dataclass
class TrialResult:
    rows: list[TrialRow] = field(default_factory=list[TrialRow])
    speed: Report | None = None


def run_trial(agent: Agent, name: str, home: Path | None, tell: Callable[[str], None]) -> TrialResult:
    """Try the mesh of `agent` with the model `name`, or if that is empty, one that suits it. Call this in the main thread."""
    topology, result = get(agent.url, agent.api_key, "/topology"), TrialResult()
    here = get(agent.url, agent.api_key, "/node_id")
    nodes = {key: node for key, node in topology["nodes"].items() if not (node.get("paused") or node["leaving"])}
    absent = dict.fromkeys(topology.get("away", {}).values(), "away")
    absent |= {node["name"]: "paused" for key, node in topology["nodes"].items() if key not in nodes}
    result.rows += [TrialRow(laptop, "not tested", f"it is {state}") for laptop, state in absent.items()]
    model, row = trial_model(agent, nodes, name, home) if nodes else ("", None)
    result.rows += filter(None, [row])
    if not model:
        result.rows.append(
            TrialRow("all other parts", "not tested", "they need a model and a laptop that is not paused")
        )
        return result
    with sandbox() as box:
        # Other laptops would keep the model after a temporary agent has ended.
        trial = _Trial(replace(agent, is_own=agent.is_own and len(nodes) == 1), model, nodes, box, result, tell)
        with guaranteed_cleanup(trial.restore):
            trial.try_mesh()
        if len(nodes) == 1:
            trial.try_local_nodes(home, is_here=is_home_agent(agent.url, home) and here in nodes)
    return result


class _Trial:
    def __init__(
        self, agent: Agent, model: str, nodes: Nodes, box: Sandbox, result: TrialResult, tell: Callable[[str], None]
    ) -> None:
        self._model, self._nodes, self._box, self._result, self._on_progress = model, nodes, box, result, tell
        self._bench = Workbench(agent, model, self._tell)
        sizes = (each["file_bytes"] for each in self._get("/models")["models"] if each["model_id"] == model)
        self._part_seconds = 2 * PART_SECONDS + max(sizes, default=0) / _COPY_BYTES_PER_SECOND
        self._part = ""
        self._reference: tuple[Sequence[ScoredToken], str] | None = None
        """The first device's response to `_score`, and that device's name."""
        self._split: PlacementAnswer | None = None
        self._working: dict[float, PlacementAnswer] = {}
        """The placements of the devices that have passed, by the seconds that `_score` took."""
        self._told: set[str] = set()

    def try_mesh(self) -> None:
        for node in self._nodes.values():
            for fault in node.get("device_faults", ()):
                self._told.add(f"{node['name']}: {fault}")
                self._result.rows.append(TrialRow(f"{node['name']}: a device that is not in use", "failed", fault))
        for _, part, work in sorted(self._devices(), key=lambda each: not each[0]):
            self._attempt(part, work)
        if len(self._nodes) > 1:
            self._attempt("split across the laptops", self._try_split)
        if (outcome := self._outcome("speed", self._measure))[0] == "passed":
            self._attempt("prefill against the plan", partial(self._judge_speed, "prompt_tokens_per_second"))
            self._attempt("decode against the plan", partial(self._judge_speed, "generated_tokens_per_second"))
        self._result.rows.append(TrialRow("speed, with the time line of a token", *outcome))
        self._attempt("speculative decoding", self._try_drafts)
        self._attempt("second turn from the prefix cache", self._try_cache)
        if len(self._nodes) > 1:
            self._attempt("failover across the laptops", self._try_failover)

    def try_local_nodes(self, home: Path | None, *, is_here: bool) -> None:
        self._result.rows.append(TrialRow("split and failover across laptops", "not tested", "there is only one"))

        def split() -> PartResult:
            self._start_local_nodes(home)
            return self._try_split()

        if is_here:
            self._attempt("split across two local nodes", split)
            self._attempt("failover across two local nodes", self._try_failover)

    def restore(self) -> None:
        self._box.kill_all()  # ends the running part, which could otherwise load the model again
        self._bench.tell = self._on_progress
        self._bench.restore()

    # --- parts ----------------------------------------------------------------------------------

    def _devices(self) -> Iterator[tuple[bool, str, Callable[[], PartResult]]]:
        """For each engine on each device: whether that is a CPU, the part's name, and its work."""
        for node_id, node in self._nodes.items():
            for engine in node.get("engines", ()):
                devices = {"": node["accelerator"]} if engine == DEFAULT_ENGINE else {
                    each["id"]: f"{each['name']} ({each['backend']})" for each in node.get("devices", ())
                }  # fmt: skip
                for device_id, device in devices.items():
                    part = f"{node['name']}: {engine_title(engine)} on {device}"
                    is_cpu = (device_id or device).startswith(CPU_DEVICE)
                    yield is_cpu, part, partial(self._try_device, node_id, engine, device_id)

    def _try_device(self, node_id: str, engine: str, device_id: str) -> PartResult:
        plan = self._plan(nodes=[node_id], engine=engine, prompt_tokens=64, output_tokens=8)
        if plan["prediction"] and (seconds := plan["prediction"]["request_seconds"]) > PART_SECONDS / 2:
            return "not tested", f"a short response would take {format_seconds(seconds)}; try a smaller model"
        placement = placement_from_json(plan["placement"])
        if device_id:
            gpus = () if device_id == CPU_DEVICE else (DeviceLayers(device_id, placement.layer_count),)
            placement = replace(placement, seats=(replace(placement.seats[0], offload=Offload(gpus)),))
        instance = self._load(cast("PlacementAnswer", placement_to_json(placement)))
        began = time.monotonic()
        tokens, seconds = self._score(instance), time.monotonic() - began
        checked: CheckAnswer = post_and_wait(*self._agent, f"/instance/{instance['instance_id']}/check", {})
        devices = [device for node in checked["nodes"] for device in node["devices"]]
        if fault := next((each["fault"] for each in devices if each["fault"]), ""):
            return "failed", f"wrong results: {fault}"
        parts = [part for each in devices for part in each["parts"]]
        gaps = [each for each in (checked["nodes"][0]["error"], *(part["skipped"] for part in parts)) if each]
        if crash := next((each for each in gaps if each.startswith("the device ")), ""):
            return "failed", crash
        worst = max((error for part in parts for error in part["errors"].values()), default=0.0)
        layers = (
            f"some layers were not checked: {gaps[0]}"
            if gaps
            else f"its layers differ from plain CPU code by {worst:.1%}"
        )
        result, text = (
            compared(tokens, *self._reference) if self._reference else ("not tested" if gaps else "passed", "")
        )
        if result != "failed":
            self._reference = self._reference or (tokens, f"of {self._part}")
            self._working[seconds] = instance["placement"]
        return result, "; ".join(filter(None, (text, layers)))

    def _try_split(self) -> PartResult:
        nodes = list(self._nodes)
        layers = (self._plan(nodes=nodes)["placement"] or {}).get("layer_count", 0)
        cuts = [layers * index // len(nodes) for index in range(len(nodes) + 1)]
        shares = {
            node_id: end - start for node_id, (start, end) in zip(nodes, pairwise(cuts), strict=True) if end > start
        }
        wanted = [f"{node_id}={count}" for node_id, count in shares.items()]
        placement = self._plan(nodes=list(shares), layers=wanted, strategy="pipeline")["placement"]
        instance = self._load(placement)
        tokens, where = self._score(instance), self._where(instance)
        result, text = (
            compared(tokens, *self._reference) if self._reference else ("not tested", "no laptop ran it alone")
        )
        self._split = None if result == "failed" else instance["placement"]
        return result, f"{where}: {text}"

    def _measure(self) -> PartResult:
        instance, deadline = self._load(self._split), time.monotonic() + PROBE_SECONDS
        while (
            not predicted(self._bench.agent, instance["placement"], *DEFAULT_POINTS)[1] and time.monotonic() < deadline
        ):
            self._tell("waiting for the laptops to measure their speeds …")
            time.sleep(_NEWS_SECONDS)
        measurement = Measurement(self._bench, DEFAULT_POINTS, _SPEED_RUNS, secrets.randbits(32), self._tell)
        [self._result.speed] = measurement.of([instance["placement"]])
        if not (steps := self._result.speed.points[0].steps):
            return "failed", "the stages have reported no times"
        parts = {"devices": "device_seconds", "hosts": "host_seconds", "links": "hop_seconds"}
        sums = (f"{name} {1000 * sum(each[key] for each in steps['stages']):.1f} ms" for name, key in parts.items())
        return "passed", f"{self._where(instance)}: {format_list(sums)} for each token"

    def _judge_speed(self, metric: str) -> PartResult:
        assert self._result.speed is not None
        [point], nodes = self._result.speed.points, self._get("/topology")["nodes"].values()
        found = judge_speed(metric, point.measured[metric], None, point.predicted.get(metric))
        if not point.prediction_is_measured:
            return "not tested", f"{found.text}; the plan still assumes some speeds"
        if found.state == "good":
            return "passed", found.text
        if busy := [node["name"] for node in nodes if node["load"] > _BUSY_LOAD]:
            return "not tested", f"{found.text}, but other programs use the processor of {format_list(busy)}"
        return "failed", found.text

    def _try_drafts(self) -> PartResult:
        run = compare_decoding(self._bench, self._load(self._split)["placement"], {"edit": PROMPTS["edit"]}, 64, 1)
        [each] = run.prompts
        if not each.proposed:
            obstacle = run.speculation["obstacle"].replace("_", " ") if run.speculation else ""
            return "not tested", f"no tokens were drafted: {obstacle or 'the response copies nothing from the prompt'}"
        text = f"{each.accepted} of {each.proposed} draft tokens accepted, {each.speedup:.2f} times as fast"
        if each.texts_equal:
            return "passed", f"{text}, with the same text"
        return "not tested", f"{text}; the text differs, for which a near tie may be the cause"

    def _try_cache(self) -> PartResult:
        instance, salt = self._load(self._split), secrets.token_hex(8)
        prompt = post(*self._agent, "/tokenize", {"model": self._model, "prompt": PROMPTS["edit"]})["tokens"]
        self._complete(prompt[:-16], 1, cache_salt=salt)
        hit, miss = self._complete(prompt, 8, cache_salt=salt), self._complete(prompt, 8)
        self._require_undisturbed(instance)
        if not hit.cached_tokens:
            is_off = any(each["state"] != "on" for each in self._get("/cache")["nodes"])
            return ("not tested", "the cache is off") if is_off else ("failed", "the whole prompt was computed again")
        result, text = compared(hit.tokens, miss.tokens, "without the cache")
        times = f"first token in {format_seconds(hit.seconds[0])} instead of {format_seconds(miss.seconds[0])}"
        return result, f"{hit.cached_tokens} of {len(prompt)} tokens cached, {times}; {text}"

    def _try_failover(self) -> PartResult:
        if self._split is None:
            return "not tested", "it needs a working split"
        instance, here = self._load(self._split), self._get("/node_id")
        victim = next(seat["node_id"] for seat in reversed(instance["seats"]) if seat["node_id"] != here)
        self._plan(exclude=[victim])  # raises if the others lack the memory
        respond = partial(self._complete, PROMPTS["prose"], temperature=1, seed=1)
        for count in (64, 256, 960):
            expected = respond(count)
            if expected.seconds[-1] - expected.seconds[0] >= _RESPONSE_SECONDS:
                break
        self._require_undisturbed(instance)
        drops: list[Future[Any]] = []
        with ThreadPoolExecutor(1) as pool:

            def drop(tokens: int) -> None:
                if tokens >= _DROP_AT_TOKEN and not drops:
                    path = f"/instance/{instance['instance_id']}/drop/{victim}"
                    drops.append(pool.submit(post_and_wait, *self._agent, path, {}))

            found = respond(count, on_token=drop)
        name = name_of(victim, self._nodes)
        if not drops[0].result()["has_moved"]:
            return "failed", f"no other laptop took the layers of {name}"
        pause = max(later - sooner for sooner, later in pairwise(found.seconds))
        result, text = compared(found.tokens, expected.tokens, "without the loss")
        return result, f"{name} dropped its stage, and the response paused for {pause:.1f} s; {text}"

    # --- helpers --------------------------------------------------------------------------------

    @property
    def _agent(self) -> tuple[str, str]:
        return self._bench.agent.url, self._bench.agent.api_key

    def _get(self, path: str, query: dict[str, Any] | None = None) -> Any:
        return get(*self._agent, path, query)

    def _tell(self, step: str) -> None:
        self._box.require_attempt()
        self._on_progress(f"{self._part}: {step}")

    def _attempt(self, part: str, work: Callable[[], PartResult]) -> None:
        self._result.rows.append(TrialRow(part, *self._outcome(part, work)))

    def _outcome(self, part: str, work: Callable[[], PartResult]) -> PartResult:
        self._part, outcomes = part, list[PartResult]()
        self._on_progress(f"{part} …")
        try:
            self._box.attempt(lambda: outcomes.append(work()), self._part_seconds)
        except Exception as error:  # noqa: BLE001 - any failure is a result
            result, text = outcome_of(error)
            return result, "; ".join((*self._new_faults(), text)) if result == "failed" else text
        return outcomes[0]

    def _new_faults(self) -> list[str]:
        """What the nodes announce, without known faults of GPUs. An error often names only their consequence."""
        time.sleep(_NEWS_SECONDS)
        found: list[str] = []
        with suppress(MeshinferError):
            for node in (nodes := self._get("/topology")["nodes"]).values():
                faults = [f"{node['name']}: {each}" for each in gpu_faults(node)]
                found += [each for each in faults if each not in self._told]
                self._told.update(faults)
                found += [f"{node['name']}: {node['warning']}"] if node["warning"] else []
                blocked = (name_of(target, nodes) for target, link in node["links"].items() if link["blocked"])
                found += [f"{node['name']} cannot open a data channel to {target}" for target in blocked]
        return [each.removesuffix(".") for each in found]

    def _plan(self, **options: Any) -> PreviewAnswer:
        """The planner's best plan with these options. Raises NoRoom with its refusal."""
        query = {"model_id": self._model, "context": _NEED.context_tokens, "concurrency": _NEED.concurrency, **options}
        if instances_of(*self._agent, self._model):
            query["replace"] = True
        best, *_ = self._get("/instance/previews", query)["previews"]
        if best["error"]:
            raise NoRoom(best["error"], reason=best["constraint"])
        self._box.require_attempt()
        return best

    def _load(self, placement: PlacementAnswer | None) -> InstanceAnswer:
        """Load a placement, or else one that works. Raises PeerLost if a repair has replaced it meanwhile."""
        placement = placement or (self._working[min(self._working)] if self._working else self._plan()["placement"])
        instance = self._bench.ready(_NEED, placement)
        check_undisturbed(placement or {}, [instance])
        return instance

    def _require_undisturbed(self, instance: InstanceAnswer) -> None:
        check_undisturbed(instance["placement"], [instance], [self._get(f"/instance/{instance['instance_id']}")])

    def _where(self, instance: InstanceAnswer) -> str:
        engines = dict.fromkeys(seat.get("runs_on", "") for seat in instance["seats"])
        return f"{route(instance, self._nodes)} ({'; '.join(engines)})"

    def _score(self, instance: InstanceAnswer) -> list[ScoredToken]:
        """The log-probabilities of a fixed prompt, and of a few decode steps after it."""
        tokens = self._complete(f"{PROMPTS['prose']} {PROMPTS['code']}", 8, echo=True).tokens
        self._require_undisturbed(instance)
        return tokens

    def _complete(
        self, prompt: str | list[int], count: int, on_token: Callable[[int], None] = lambda _: None, **fields: Any
    ) -> ScoredResponse:
        def advance(tokens: int) -> None:
            self._box.require_attempt()
            on_token(tokens)

        self._box.require_attempt()
        return complete(
            self._bench.agent, {"model": self._model, "prompt": prompt, "max_tokens": count, **fields}, advance
        )

    def _start_local_nodes(self, home: Path | None) -> None:
        """Continue on two agents of the sandbox, which read the user's model store."""
        settings, self._split = settings_of(home), None
        options = ["--set", f"models_dir={store_of(home).root}", "--engine", settings.engine]
        options += ["--gpus", ",".join(settings.gpus)] if settings.gpus else []
        first = self._box.start_agent("first", *options)
        memory = "--memory", str(first.started["memory_usable_bytes"] // 2)
        self._box.start_agent("second", *options, *memory, "--peer", first.started["addresses"][0])
        self._bench = Workbench(Agent(first.url, "", is_own=True), self._model, self._tell)
        while len(nodes := self._get("/topology")["nodes"]) < 2 or not all(each["links"] for each in nodes.values()):
            self._tell("waiting for the nodes to meet …")
            time.sleep(0.2)
        self._nodes = nodes
