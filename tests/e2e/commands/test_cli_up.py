"""`meshinfer up` and other commands as real processes: the first steps of a new user, and common errors."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psutil
import pytest

from meshinfer.cli.doctor.crashes import last_crash
from meshinfer.system.agent_process import START_SECONDS, STOP_SECONDS, RunningAgent, agent, ending, start
from meshinfer.system.signals import ask_to_end
from meshinfer.transport.home_lock import agent_runs, api_of, pid_of
from meshinfer.transport.mesh_key import remembered_code
from tests import slow_except
from tests.e2e.command import meshinfer
from tests.e2e.mesh import get, wait_until
from tests.tools.small_model import link_store

pytestmark = pytest.mark.ci

MODEL = "smollm2-135m"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> Iterator[RunningAgent]:
    """An agent with the small model, which measures its speed and uses all cores."""
    home = tmp_path_factory.mktemp("home")
    link_store(home, model_store)
    options = ["--name", "anna", "--no-discovery", "--memory", "2GiB", "--context", "512", "--concurrency", "1"]
    defaults = {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "MESHINFER_THREADS"}}
    started = start(home, *options, environment=defaults, ends_with_us=True)
    with ending(started.process):
        yield started


def test_up_prints_the_url_but_not_the_join_code(running: RunningAgent):
    assert httpx.get(f"{running.url}/healthz", timeout=10).status_code == 200
    code = json.loads(meshinfer("invite", "--json", home=running.home).stdout)["join_code"]
    assert code not in json.dumps(running.started) + running.log()


def test_up_logs_the_steps_of_its_start(running: RunningAgent):
    steps = [line for line in running.log().splitlines() if line.startswith("starting: ")]

    assert steps == [
        f"starting: {step} …" for step in ("loading libraries", "measuring this machine", "opening the network")
    ]


def test_status_shows_this_node(running: RunningAgent):
    result = meshinfer("status", "--api", running.url)

    assert result.returncode == 0, result.stderr
    assert "anna" in result.stdout


def test_the_speed_of_both_engines_is_measured(running: RunningAgent):
    """Before the first chat, because no probe runs beside a working runner."""

    def is_measured() -> bool:
        (node,) = get(running.url, "/topology")["nodes"].values()
        return bool(node["speeds"] and node["disk_read_gb"] and node["disk_parallel_read_gb"]) and any(
            device["speeds"] for device in node["devices"]
        )

    wait_until(is_measured, 240, "the speeds are on the card")


def test_chat_answers_and_the_model_stays_loaded(running: RunningAgent):
    asked = ["chat", MODEL, "In which city is the Eiffel Tower?", "--temperature", "0", "--json", "--api", running.url]

    answer = json.loads(meshinfer(*asked).stdout)

    assert "Paris" in answer["text"]
    assert answer["finish_reason"] == "stop"
    seats = json.loads(meshinfer("status", "--json", "--api", running.url).stdout)["instances"][0]["seats"]
    assert [(seat["start"], seat["end"], seat["state"]) for seat in seats] == [(0, 30, "ready")]


def test_model_in_use_is_not_removed(running: RunningAgent):
    meshinfer("chat", MODEL, "Hello", "--max-tokens", "1", "--api", running.url)

    result = meshinfer("models", "rm", MODEL, home=running.home)

    assert result.returncode == 1
    assert "in use" in result.stderr


def test_bench_reports_measurements_prediction_and_memory(running: RunningAgent, model_store: Path):
    asked = ["bench", MODEL, "--prompt", "40", "--output", "4", "--repeats", "2", "--json", "--api", running.url]

    result = meshinfer(*asked)

    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    (point,) = report["points"]
    assert all(len(summary["values"]) == 2 for summary in point["measured"].values())
    assert point["measured"].keys() >= point["predicted"].keys() >= {"ttft_seconds", "generated_tokens_per_second"}
    (node,) = report["nodes"]
    weights = (model_store / MODEL / "model.gguf").stat().st_size
    assert weights < node["peak_engine_bytes"] < node["peak_process_bytes"]


@pytest.mark.posix("Windows cannot send this signal to one process")
@pytest.mark.slow
def test_interrupted_bench_ends_its_own_agent(tmp_path: Path, model_store: Path):
    link_store(tmp_path, model_store)
    command = [sys.executable, "-m", "meshinfer.cli", "bench", MODEL, "--home", str(tmp_path)]
    environment = {name: value for name, value in os.environ.items() if name != "MESHINFER_API"}
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)
    with ending(process):
        wait_until(lambda: api_of(tmp_path) is not None, 2 * START_SECONDS, "its agent answers")
        process.send_signal(signal.SIGINT)

        stdout, stderr = process.communicate(timeout=STOP_SECONDS)

    # If the signal came while a dataclass was being made, Python ends itself by that signal. Shells show 130 for both.
    assert process.returncode in {130, -signal.SIGINT}
    assert stdout == ""
    assert "Traceback" not in stderr
    assert not agent_runs(tmp_path)


def test_plan_has_a_result(running: RunningAgent):
    result = meshinfer("plan", MODEL, "--context", "512", "--concurrency", "1", "--json", "--api", running.url)

    (choice, *_) = json.loads(result.stdout)["previews"]
    assert choice["error"] is None or "free" in choice["error"]


def test_plan_refuses_a_model_that_does_not_fit(running: RunningAgent):
    result = meshinfer("plan", MODEL, "--context", "2048", "--concurrency", "1000", "--api", running.url)

    assert result.returncode == 1
    assert "GiB" in result.stdout


@pytest.mark.parametrize("model", ["no-such-model", "nobody/has-this"])
def test_unknown_model_is_reported(running: RunningAgent, model: str):
    result = meshinfer("chat", model, "Hello", "--api", running.url)

    assert result.returncode == 1
    assert model in result.stderr
    assert "Traceback" not in result.stderr


def test_second_agent_in_the_same_home_is_refused(running: RunningAgent):
    second = meshinfer("up", "--api-port", "0", home=running.home)

    assert second.returncode == 1
    assert str(pid_of(running.home)) in second.stderr
    assert "Traceback" not in second.stderr
    assert httpx.get(f"{running.url}/healthz", timeout=10).status_code == 200


def test_port_in_use_is_reported(running: RunningAgent, tmp_path: Path):
    port = str(urlsplit(running.url).port)

    result = meshinfer("up", "--no-discovery", "--api-port", port, home=tmp_path / "other")

    assert result.returncode == 1
    assert port in result.stderr
    assert "Traceback" not in result.stderr
    assert not (tmp_path / "other" / "agent.pid").exists()


def test_public_api_without_a_key_is_refused(tmp_path: Path):
    result = meshinfer("up", "--no-discovery", "--api-host", "0.0.0.0", "--api-port", "0", home=tmp_path)

    assert result.returncode == 1
    assert "key" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.fixture
def sighup_enabled() -> Iterator[None]:
    """Let child processes react to SIGHUP, even if the tests run under `nohup`, which ignores it."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.posix("Windows has console events instead")
@pytest.mark.parametrize("how", slow_except(["SIGINT", "SIGTERM", "SIGHUP"], ["SIGINT"]))
def test_signals_end_the_agent_cleanly(tmp_path: Path, how: str, sighup_enabled: None):
    with agent(tmp_path, "--no-discovery") as ending:
        ending.process.send_signal(signal.Signals[how])

        assert ending.process.wait(STOP_SECONDS) == 0
        assert "Traceback" not in ending.log()
        assert not (tmp_path / "agent.pid").exists()
    assert last_crash(tmp_path) is None


def test_a_killed_agent_leaves_a_trace(tmp_path: Path):
    with agent(tmp_path, "--no-discovery") as killed:
        assert last_crash(tmp_path) is None
        killed.kill()

    assert "meshinfer ended abruptly" in meshinfer("logs", home=tmp_path).stdout


@pytest.mark.posix("Windows cannot send this signal to one process")
@pytest.mark.slow
def test_ctrl_c_during_the_start_logs_no_engine_error(tmp_path: Path):
    """A terminal sends SIGINT to its foreground process group. The agent's children are not in it."""
    command = [sys.executable, "-m", "meshinfer.cli", "up", "--no-discovery", "--api-port", "0"]
    command += ["--home", str(tmp_path)]
    with (tmp_path / "agent.log").open("w+") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, text=True, process_group=0
        )
        with ending(process):
            wait_until(lambda: bool(engines_of(process.pid)), START_SECONDS, "it asks the engine")
            asked = engines_of(process.pid)
            os.killpg(process.pid, signal.SIGINT)

            assert process.wait(STOP_SECONDS) == 0
            _, alive = psutil.wait_procs(asked, timeout=STOP_SECONDS)
            assert alive == []
        log.seek(0)
        assert "engine" not in log.read()


def engines_of(pid: int) -> list[psutil.Process]:
    """Its children that run the engine. Between fork and exec, a child still has the parent's command line."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [child for child in psutil.Process(pid).children() if "meshinfer.runner" in child.cmdline()]
    return []


def test_agent_ends_when_its_stdin_closes(tmp_path: Path):
    """Even if that program is killed, because this closes the pipe to the agent."""
    command = [sys.executable, "-m", "meshinfer.cli", "up", "--end-with-stdin", "--no-discovery", "--api-port", "0"]
    starting = subprocess.Popen([*command, "--home", str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    output, _ = starting.communicate(timeout=START_SECONDS)

    assert starting.returncode == 0
    assert not (tmp_path / "agent.pid").exists()
    # The output is not a terminal and may be a log, so it must not contain the join code.
    if (code := remembered_code(tmp_path)) is not None:
        assert code.reveal() not in output.decode()


def test_failed_start_creates_no_mesh(tmp_path: Path):
    meshinfer("up", "--no-discovery", "--api-host", "0.0.0.0", "--api-port", "0", home=tmp_path)

    assert remembered_code(tmp_path) is None


@pytest.mark.slow
def test_leaving_node_ends_long_answers_with_an_error(tmp_path: Path, model_store: Path):
    link_store(tmp_path, model_store)
    options = ["--no-discovery", "--memory", "2GiB", "--context", "8192", "--concurrency", "2"]
    # The stop tokens are excluded, so that the answer takes much longer than the 15 s that a leaving node waits.
    body = {"model": MODEL, "messages": [{"role": "user", "content": "Count."}], "logit_bias": {"0": -100, "2": -100}}
    with agent(tmp_path, *options) as ending, ThreadPoolExecutor(1) as pool:
        url = f"{ending.url}/v1/chat/completions"
        with httpx.stream("POST", url, json={**body, "stream": True}, timeout=60) as streamed:
            lines = streamed.iter_lines()
            assert next(lines)
            whole = pool.submit(httpx.post, url, json=body, timeout=60)
            wait_until(lambda: sessions(ending) == 2, 30, "both are being answered")
            ask_to_end(pid_of(tmp_path))
            *_, last = [line.removeprefix("data: ") for line in lines if line]
        error = json.loads(last)["error"]
        assert error["code"] == "node_leaving"
        assert "Try again at another node." in error["message"]
        assert (whole.result().status_code, whole.result().json()) == (503, {"error": error})
        assert ending.process.wait(STOP_SECONDS) == 0


def sessions(agent: RunningAgent) -> int:
    runners = httpx.get(f"{agent.url}/state", timeout=10).json()["runners"]
    return sum(runner["sessions"] for runner in runners)


@pytest.mark.slow
def test_second_node_joins_with_the_code_and_answers(tmp_path: Path, model_store: Path):
    """The quickstart of the README on one machine. The second node has no model, but it can answer."""
    options = ["--loopback", "--memory", "1GiB", "--context", "512", "--concurrency", "1"]
    (tmp_path / "first").mkdir()
    link_store(tmp_path / "first", model_store)
    with agent(tmp_path / "first", "--name", "anna", *options) as first:
        assert first.started["key_source"] == "made"
        code = json.loads(meshinfer("invite", "--json", home=first.home).stdout)["join_code"]
        joined = meshinfer("join", code, home=tmp_path / "second")
        assert joined.returncode == 0, joined.stderr

        with agent(tmp_path / "second", "--name", "ben", *options) as second:
            deadline = time.monotonic() + 30
            names: set[str] = set()
            while names != {"anna", "ben"} and time.monotonic() < deadline:
                nodes = json.loads(meshinfer("status", "--json", "--api", second.url).stdout)["topology"]["nodes"]
                names = {node["name"] for node in nodes.values()}
            assert names == {"anna", "ben"}

            question = ["chat", MODEL, "In which city is the Eiffel Tower?", "--temperature", "0", "--api", second.url]
            answer = meshinfer(*question)
            assert answer.returncode == 0, answer.stderr
            assert "Paris" in answer.stdout


@pytest.mark.posix("Windows cannot send this signal to one process")
@pytest.mark.slow
def test_second_ctrl_c_does_not_wait_for_answers(running: RunningAgent):
    """This must be the last test, because it ends the shared agent."""
    body = {"model": MODEL, "messages": [{"role": "user", "content": "Write a long story."}], "temperature": 0}
    body |= {"stream": True, "max_tokens": 400}
    with httpx.stream("POST", f"{running.url}/v1/chat/completions", json=body, timeout=60) as answer:
        lines = answer.iter_lines()
        assert next(lines)
        runners = running.runners()
        running.process.send_signal(signal.SIGINT)
        wait_until(lambda: httpx.get(f"{running.url}/readyz", timeout=10).status_code == 503, 10, "it is leaving")
        running.process.send_signal(signal.SIGINT)
        assert running.process.wait(STOP_SECONDS) == 128 + signal.SIGINT
        with contextlib.suppress(httpx.TransportError):  # the connection is closed or reset
            assert "data: [DONE]" not in list(lines)
    _, alive = psutil.wait_procs(runners, timeout=STOP_SECONDS)
    assert alive == []
    assert "Traceback" not in running.log()
    assert last_crash(running.home) is None
