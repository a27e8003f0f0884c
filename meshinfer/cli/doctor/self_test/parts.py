"""The parts of the self-test, each with a time limit. After a failed part, the test continues with new agents.

confinement     a test program in a parser's place tries each forbidden action
llama.cpp       if it is installed: each of its devices runs tiny models, and the GPUs are compared with the CPU
device, model   finds the compute device, then writes and imports a random model of a suitable size
speed           the model on one agent, measured as by `meshinfer bench`; then mlx-lm's own generation
unsplit         greedy and seeded requests: alone, then two at once that fill the KV cache; the runner's peak memory
after idling    on a GPU: a long prompt after a pause, in which macOS would unwire the weights
tensor          the requests of `unsplit`, with tensor parallelism over two agents
pipeline        the requests of `unsplit`, on two agents with half of the layers each
failover        the second agent is killed in the middle of a seeded response
logits          mlx-lm scores the tokens of all responses
buffers         on Metal: a mixture of experts decodes with our command buffer limits, and with MLX's defaults
"""

from __future__ import annotations

import json
import os
import platform
import random
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from itertools import pairwise
from typing import Any, Literal

import msgspec

from meshinfer import __version__
from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import GIB, format_bytes
from meshinfer.cli.agent_client import delete, events_in, get, open_stream
from meshinfer.cli.bench.agent import Agent, wait_for_speeds
from meshinfer.cli.bench.figures import MeasuredAnswer, Summary, figures_of, summarise
from meshinfer.cli.bench.measuring import WARM_UP_TOKENS, Measurement
from meshinfer.cli.bench.placing import Need, Workbench
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.report import Measured
from meshinfer.cli.doctor import confinement, machine
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.self_test.report import SelfTestReport, make_report
from meshinfer.cli.doctor.self_test.sandbox import Sandbox, sandbox
from meshinfer.cli.doctor.self_test.verdicts import (
    TIE_IN_16_BITS,
    TIE_IN_FLOAT32,
    Request,
    RunnerMemory,
    SampledTokens,
    check_undisturbed,
    judge_buffer_limits,
    judge_memory,
    judge_speed,
    judge_tokens,
)
from meshinfer.machine.device_choice import DeviceRules, choose_devices
from meshinfer.machine.facts import ENGINE_ANSWER_SECONDS
from meshinfer.machine.speed_process import ENGINE_VARIABLES
from meshinfer.models.engine_jobs import engine_command
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.models.random_model import LlamaShape, token_ids, write_random_model
from meshinfer.system.agent_process import RunningAgent
from meshinfer.system.hardware.cpu import usable_cores
from meshinfer.system.hardware.memory import available_bytes, total_bytes
from meshinfer.system.hardware.nvidia import CPU, choose_gpus, cuda_build
from meshinfer.system.host import gpu_api
from meshinfer.system.processes import module_command
from meshinfer.system.redaction import private_texts
from meshinfer.system.signals import kill_trees
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.wire.found_devices import FoundDevice

MODEL = "self-test"
PART_SECONDS = 180.0
"""Time limit for one part of the self-test, which usually takes 5 to 20 s. Raising it prolongs a hung test."""
SPEED_RUNS = 5
_FIRST, _SECOND = "first", "second"
_SESSIONS = 2
_KILL_AT_TOKEN = 4
_PLAN_SECONDS = 20.0
"""Time limit for getting a plan. The agents must first discover each other and report recently freed memory."""
_HEARTBEAT_SECONDS = 0.6
"""The wait for two runner heartbeats, which report the runner's peak memory."""
_POLL_SECONDS = 0.2
_IDLE_SECONDS = 15.0
"""Length of the idle pause. It must exceed `pipeline.scheduling.step_timeout.COLD_SECONDS`."""


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a self-test: the model's shape, and the context and response lengths."""

    shape: LlamaShape
    context_tokens: int
    response_tokens: int


def size_for(device: dict[str, Any], free_bytes: int) -> Size:
    """Choose a test size that takes a minute or two.

    `device` is the engine's device report, and `free_bytes` the available main memory.
    """
    if not device["computes_float32"]:
        # Use the shape of Llama 3.2 1B, reduced if memory is tight: a runner and mlx-lm hold the model at the same
        # time.
        is_tight = min(free_bytes, device["device_memory_bytes"] or free_bytes) < 5 * GIB
        return Size(LlamaShape(8 if is_tight else 16, 2048, 8192, 32, 8, 32_768 if is_tight else 128_256), 1024, 96)
    if device["keeps_weights"]:
        return Size(LlamaShape(8, 1024, 2816, 16, 4, 32_768), 512, 48)
    # Use a tiny model, because MLX's own CPU operations are slow.
    return Size(LlamaShape(4, 256, 512, 4, 2, 2048), 256, 32)


def run_self_test(tell: Callable[[str], None], gpus: Sequence[str] = (), secrets: Sequence[str] = ()) -> SelfTestReport:
    """Run all parts.

    Args:
        tell: called with the progress.
        gpus: the value of the `gpus` setting. The first usable GPU is tested.
        secrets: strings to redact from the report.
    """
    with sandbox() as box:
        test = SelfTest(box, tell, gpus)
        test.run()
        private = private_texts(box.directory, (box.join_code, *secrets))
        return make_report(test.machine, test.findings, test.logs, private)


class SelfTest:
    """Runs the parts, and collects their results."""

    def __init__(self, box: Sandbox, tell: Callable[[str], None], gpus: Sequence[str]) -> None:
        self.machine = _machine()
        self.findings = [found] if (found := machine.versions()).state != "good" else []
        self.logs: dict[str, str] = {}
        """The logs of the parts that failed."""
        self._box, self._on_progress, self._gpus = box, tell, gpus
        self._part_logs: dict[str, dict[str, str]] = {}
        self._device: dict[str, Any] = {}
        self._llama_devices: Sequence[EngineDevice] = ()
        self._agents: dict[str, RunningAgent] = {}
        self._loaded: tuple[tuple[str, list[int]], Any] | None = None
        """How the model is currently loaded, as ((parallelism, agent process ids), planner's preview), or None."""
        self._speed: Measured | None = None
        self._mlx_lm_speed: dict[str, Summary] = {}
        self._completions: dict[str, list[SampledTokens]] = {}
        self._margins: dict[SampledTokens, list[float]] = {}
        self._memory: list[tuple[str, RunnerMemory]] = []
        self._failover_pause: float | None = None

    def run(self) -> None:
        began = time.monotonic()
        parts: list[tuple[str, str, Callable[[], None]]] = [
            ("confinement", "testing the confinement of parsers", self._test_confinement),
            ("llama.cpp", "listing the devices of llama.cpp", self._list_llama_devices),
            ("device", "starting the engine; the first time this takes half a minute", self._find_device),
            ("model", "writing a model with random weights", self._make_model),
            ("speed", "measuring speed", self._measure_speed),
            ("mlx-lm speed", "measuring mlx-lm's speed", self._measure_mlx_lm),
            ("unsplit", "generating on one node", partial(self._generate, "unsplit")),
            ("after idling", "generating after a pause", self._generate_after_idling),
            ("tensor", "generating with tensor parallelism", partial(self._generate, "tensor")),
            ("pipeline", "generating with pipeline parallelism", partial(self._generate, "pipeline")),
            ("failover", "killing a node in the middle of a response", self._fail_over),
            ("mlx-lm logits", "checking all tokens with mlx-lm", self._score),
            ("buffers", "comparing limits of command buffers", self._compare_buffer_limits),
        ]
        for number, (name, step, work) in enumerate(parts, 1):
            self._on_progress(f"{number}/{len(parts)} {step} …")
            if not self._attempt(name, work) and name in {"device", "model"}:
                self.findings.append(Finding("other parts", f"not run: they need the {name}", state="notice"))
                break
        for device in self._llama_devices:
            self._on_progress(f"testing llama.cpp on {device.name} …")
            self._attempt(f"llama.cpp {device.device_id}", partial(self._try_llama, device))
        self._judge()
        self.machine["duration"] = f"{time.monotonic() - began:.0f} s"

    def _test_confinement(self) -> None:
        self.findings.append(confinement.parsers())
        self.findings += confinement.forbidden_actions()

    def _attempt(self, name: str, work: Callable[[], None]) -> bool:
        try:
            self._box.attempt(work, ENGINE_ANSWER_SECONDS if name == "device" else PART_SECONDS)
        except Exception as error:  # noqa: BLE001 - any failure is a result
            self._part_logs[name] = self._box.logs()
            if not isinstance(error, MeshinferError):
                self._part_logs[name]["self-test"] = "".join(traceback.format_exception(error))
            text = error.what if isinstance(error, MeshinferError) else f"{type(error).__name__}: {error}"
            self._add(name, Finding(name, text, state="bad"))
            return False
        self._part_logs[name] = self._box.logs()
        return True

    def _add(self, part: str, finding: Finding) -> None:
        self.findings.append(finding)
        if finding.state == "bad":
            self.logs |= {f"{part}: {process}": log for process, log in self._part_logs[part].items()}

    def _judge(self) -> None:
        for part, completions in self._completions.items():
            unsplit = [] if part == "unsplit" else self._completions.get("unsplit", [])
            tie = TIE_IN_FLOAT32 if self._kind == "cpu" else TIE_IN_16_BITS
            found = judge_tokens(part, completions, unsplit, self._margins, tie)
            if part == "failover" and self._failover_pause is not None:
                found = replace(found, text=f"{found.text}; paused for {self._failover_pause:.1f} s")
            elif part == "failover" and found.state != "bad":
                found = Finding(part, "not tested: the response ended before its node was lost", state="notice")
            self._add(part, found)
        for part, runner in self._memory:
            self._add(part, judge_memory(runner, self._kind))
        if speed := self._speed:
            for about, metric in (("prefill", "prompt_tokens_per_second"), ("decode", "generated_tokens_per_second")):
                predicted = speed.predicted.get(metric) if speed.prediction_is_measured else None
                self._add(
                    "speed", judge_speed(about, speed.measured[metric], self._mlx_lm_speed.get(metric), predicted)
                )

    # --- parts ----------------------------------------------------------------------------------

    def _list_llama_devices(self) -> None:
        if LLAMA in installed_extras():
            found = msgspec.convert(self._run_llama("devices"), list[FoundDevice])
            self._llama_devices = choose_devices(found, DeviceRules(uses_gpus=CPU not in self._gpus))

    def _try_llama(self, device: EngineDevice) -> None:
        self._box.use_device("")  # as when the devices were listed
        self._run_llama("trial", device.device_id)
        result = "gives finite logits" if device.is_cpu else "gives the CPU's logits"
        text = f"{device.name} ({device.backend}) {result} for two tiny models"
        self.findings.append(Finding(f"llama.cpp {device.device_id}", text))

    def _find_device(self) -> None:
        gpus = choose_gpus(self._gpus)
        self.findings += [Finding("gpu", f"{each.text}; {each.do}", state="notice") for each in gpus.unused if each.do]
        if gpus.used:
            gpu = gpus.used[0]
            self.machine["gpu"] = f"{gpu}, driver {gpu.driver:g}, {format_bytes(gpu.total_bytes)}"
            self._box.use_device(gpu.uuid)
        elif CPU in self._gpus or cuda_build():  # otherwise MLX chooses: on a Mac, the GPU
            self._box.use_device(CPU)
        self._device = device = self._box.run_job("engine", engine_command("accelerator"))
        self._size = size_for(device, available_bytes())
        limit = device["device_memory_bytes"]
        details = device["blas"] if self._kind == "cpu" else f"{format_bytes(limit or 0)} for MLX"
        self.machine["device"] = f"{device['accelerator']}, {details}"
        if device["slow_because"]:
            self.findings.append(Finding("device", device["slow_because"], state="notice"))

    def _make_model(self) -> None:
        shape, directory = self._size.shape, self._box.directory
        source = write_random_model(directory / "model", shape)
        self.machine["model"] = (
            f"Llama, {shape.layers} layers, {shape.weight_count / 1e6:.0f} million random 4-bit weights, "
            f"activations in {'float32' if self._kind == 'cpu' else 'bfloat16'}"
        )
        pull = ("models", "pull", str(source), "--as", MODEL, "--home", str(directory / _FIRST))
        self._box.run_job("pull", module_command("meshinfer.cli", *pull))

    def _measure_speed(self) -> None:
        first = self._agent(_FIRST)
        wait_for_speeds(first.url, "")
        bench, plan = self._load("unsplit")
        [report] = Measurement(bench, (self._point,), SPEED_RUNS, 0, lambda _: None).of([plan["placement"]])
        [self._speed] = report.points
        self.machine["speed runs"] = f"{SPEED_RUNS} of {self._point.label} tokens; shown as median (lowest to highest)"

    def _measure_mlx_lm(self) -> None:
        length = self._point.prompt_tokens
        counts = [WARM_UP_TOKENS, *[self._point.output_tokens] * SPEED_RUNS]
        runs = [{"prompt": self._prompt(length, seed), "count": count} for seed, count in enumerate(counts)]
        _, *times = self._ask_mlx_lm({"runs": runs})
        self._mlx_lm_speed = summarise([figures_of([MeasuredAnswer(length, 0, tuple(each))]) for each in times])

    def _generate(self, form: str) -> None:
        bench, plan = self._load(form)
        complete, before = partial(_complete, bench.agent.url), get(bench.agent.url, "", "/instance")["instances"]
        greedy, seeded, *together = self._requests()
        completions = [complete(greedy), complete(seeded)]
        with ThreadPoolExecutor() as pool:
            completions += pool.map(complete, together)
        time.sleep(_HEARTBEAT_SECONDS)
        check_undisturbed(plan["placement"], before, get(bench.agent.url, "", "/instance")["instances"])
        self._completions[form] = completions
        agents = {agent.node_id: agent for agent in self._agents.values()}
        for number, terms in enumerate(plan["memory"], 1):
            [runner] = get(agents[terms["node_id"]].url, "", "/state")["runners"]
            name = {"tensor": f"tensor rank {number}", "pipeline": f"pipeline stage {number}"}.get(form, form)
            promised = terms["need_bytes"], terms["need_bytes"] - terms["overhead_bytes"]
            peaks = runner["peak_engine_bytes"], runner["peak_process_bytes"]
            self._memory.append((form, RunnerMemory(name, *promised, *peaks)))

    def _generate_after_idling(self) -> None:
        if self._kind == "cpu":
            return
        bench, plan = self._load("unsplit")
        url, seconds = bench.agent.url, list[float]()
        before = get(url, "", "/instance")["instances"]
        for seed, pause_seconds in enumerate((0.0, _IDLE_SECONDS), 100):
            time.sleep(pause_seconds)
            began = time.monotonic()
            _complete(url, Request("greedy", self._prompt(self._size.context_tokens - 8, seed), 1))
            seconds.append(time.monotonic() - began)
        check_undisturbed(plan["placement"], before, get(url, "", "/instance")["instances"])
        self.machine["after idling"] = f"first token in {seconds[1]:.2f} s; {seconds[0]:.2f} s without a pause"

    def _fail_over(self) -> None:
        url, victim = self._load("pipeline")[0].agent.url, self._agents[_SECOND]
        times: list[float] = []

        def count_token() -> None:
            times.append(time.monotonic())
            if len(times) == _KILL_AT_TOKEN:
                kill_trees(victim.process)

        self._completions["failover"] = [_complete(url, self._requests()[1], count_token)]
        [instance] = get(url, "", "/instance")["instances"]
        if instance["state"] == "ready" and all(seat["node_id"] != victim.node_id for seat in instance["seats"]):
            self._failover_pause = max(later - sooner for sooner, later in pairwise(times))

    def _score(self) -> None:
        kill_trees(*(agent.process for agent in self._agents.values()))  # free the agents' memory for mlx-lm
        distinct = list(dict.fromkeys(each for part in self._completions.values() for each in part if each.tokens))
        asked = [{"prompt": each.request.prompt, "tokens": each.tokens, "seed": each.request.seed} for each in distinct]
        self._margins = dict(zip(distinct, self._ask_mlx_lm({"completions": asked}), strict=True))

    def _compare_buffer_limits(self) -> None:
        if self._kind == "metal":
            result = self._box.run_job("buffers", engine_command("buffers"))
            rates = summarise(result["rounds"])
            found = judge_buffer_limits(rates["lifted"], rates["default"], same_tokens=result["same_tokens"])
            self.findings.append(found)

    # --- helpers --------------------------------------------------------------------------------

    @property
    def _kind(self) -> Literal["cpu", "metal", "cuda"]:
        return "cpu" if self._device["computes_float32"] else gpu_api()

    @property
    def _point(self) -> Point:
        return Point(self._size.context_tokens // 2, self._size.response_tokens)

    def _prompt(self, length: int, seed: int) -> tuple[int, ...]:
        return tuple(random.Random(seed).choices(range(self._size.shape.vocabulary), k=length))  # noqa: S311

    def _requests(self) -> list[Request]:
        count = self._size.response_tokens
        longest = self._size.context_tokens - count
        return [
            Request("greedy", self._prompt(40, 1), count),
            Request("seeded", self._prompt(24, 2), 2 * count, seed=1),  # long enough for a failover on a fast GPU
            Request("batched greedy", self._prompt(longest, 3), count),
            # This prompt is shorter, so that its row in the batch is padded.
            Request("batched seeded", self._prompt(longest - 19, 4), count, seed=2),
        ]

    def _run_llama(self, *arguments: str) -> Any:
        return self._box.run_job("llama.cpp", engine_command(*arguments, "--engine", LLAMA_ENGINE))

    def _ask_mlx_lm(self, question: dict[str, Any]) -> list[list[float]]:
        file = self._box.directory / "question.json"
        file.write_text(json.dumps(question), encoding="utf-8")
        return self._box.run_job("mlx-lm", engine_command("reference", str(self._box.directory / "model"), str(file)))

    def _agent(self, name: str) -> RunningAgent:
        """Return the agent called `name`, starting it if needed. The second agent fetches its layers from the first."""
        if name not in self._agents or not self._agents[name].is_alive:
            options = ("--set", "spare_runner=false")  # starting a spare runner would disturb the measurement
            if name == _SECOND:
                first = self._agent(_FIRST).started
                # A fixed --memory keeps the second agent from probing how much memory it can get.
                options = ("--peer", first["addresses"][0], "--memory", str(first["memory_usable_bytes"]))
            self._agents[name] = started = self._box.start_agent(name, *options)
            if (used := started.started["accelerator"]) != self._device["accelerator"][: len(used)]:
                raise MeshinferError(f"the agent computes on {used} instead of {self._device['accelerator']}")
            self.machine.setdefault("offered", f"{format_bytes(started.started['memory_usable_bytes'])} for models")
        return self._agents[name]

    def _load(self, form: str) -> tuple[Workbench, Any]:
        """Load the model as `unsplit`, `tensor` or `pipeline` if necessary.

        Returns the workbench and the plan preview.
        """
        nodes = [self._agent(name) for name in ((_FIRST,) if form == "unsplit" else (_FIRST, _SECOND))]
        url, need = nodes[0].url, Need(self._size.context_tokens, _SESSIONS)
        bench = Workbench(Agent(url, "", is_own=True), MODEL, lambda _: None)
        if self._loaded is None or self._loaded[0] != (form, [node.process.pid for node in nodes]):
            # Unload everything to get fresh runners, because a runner's peak memory covers its whole lifetime.
            for instance in get(url, "", "/instance")["instances"]:
                delete(url, "", f"/instance/{instance['instance_id']}")
            query: dict[str, Any] = {"model_id": MODEL, "context": need.context_tokens, "concurrency": need.concurrency}
            query["nodes"] = [node.node_id for node in nodes]
            query["strategy"] = "tensor" if form == "tensor" else "pipeline"
            if form == "pipeline":
                query["layers"] = [f"{node.node_id}={self._size.shape.layers // 2}" for node in nodes]
            self._loaded = (form, [node.process.pid for node in nodes]), _plan(url, query)
        _, plan = self._loaded
        check_undisturbed(plan["placement"], [bench.ready(need, plan["placement"])])
        return bench, plan


def _plan(url: str, query: dict[str, Any]) -> Any:
    """Poll for the best plan that uses all of the query's nodes. Raises the planner's refusal on timeout."""
    deadline = time.monotonic() + _PLAN_SECONDS
    while True:
        try:
            previews = get(url, "", "/instance/previews", query)["previews"]
            is_free = not get(url, "", "/instance")["instances"]
            for each in previews:
                if is_free and not each["error"] and set(each["nodes"]) == set(query["nodes"]):
                    return each
            refusal = MeshinferError(next((each["error"] for each in previews if each["error"]), "cannot be placed"))
        except MeshinferError as error:  # the agent has not discovered one of the nodes yet
            refusal = error
        if time.monotonic() > deadline:
            raise refusal
        time.sleep(_POLL_SECONDS)


def _complete(url: str, request: Request, on_token: Callable[[], None] = lambda: None) -> SampledTokens:
    sampling = {"temperature": 0} if request.seed is None else {"temperature": 1, "seed": request.seed}
    body = {"model": MODEL, "prompt": request.prompt, "max_tokens": request.count, "stream": True, **sampling}
    text = ""
    with open_stream(url, "", "POST", "/v1/completions", body) as lines:
        for event in events_in(lines):
            text += event["choices"][0]["text"]
            on_token()
    return SampledTokens(request, tuple(token_ids(text)))


def _machine() -> dict[str, str]:
    """The machine details for the report that are available without starting the engine."""
    backends = {
        f"{each.name} {each.version}" for each in metadata.distributions() if (each.name or "").startswith("mlx")
    }
    settings = " ".join(
        f"{name}={value}"
        for name, value in sorted(os.environ.items())
        if name in {*ENGINE_VARIABLES, "MESHINFER_WIRED_MEMORY", "CUDA_VISIBLE_DEVICES"} or name.startswith("MLX_")
    )
    return {
        "versions": ", ".join((f"meshinfer {__version__}", f"Python {platform.python_version()}", *sorted(backends))),
        "system": f"{platform.platform()}, {usable_cores()} cores",
        "memory": f"{format_bytes(available_bytes())} of {format_bytes(total_bytes())} available",
        **({"variables": settings} if settings else {}),
    }
