"""Windows agents under Wine and Linux agents in one mesh, on default time limits. `./scripts/test-windows --mixed` runs this."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.engine.llama.cpu.build import COMMON_LEVEL
from meshinfer.models.pull import pull
from meshinfer.models.random_model import LlamaShape, token_ids, write_random_model
from meshinfer.models.store import ModelStore
from meshinfer.system import agent_process
from meshinfer.system.host import is_linux
from meshinfer.system.native.llama_kernels import OPTIONS, SOURCES, library_name
from tests.e2e.commands.test_trial import ACROSS, ANYWHERE, trial
from tests.e2e.mesh import RunningAnswer, ask, client
from tests.tools.real_agents.agent_group import AgentGroup, agent_group, get, instances
from tests.tools.real_agents.machines import WindowsMachines

if not is_linux():
    pytest.skip("Linux starts these agents", allow_module_level=True)

from scripts.windows.environment import has_llama, the_environment
from scripts.windows.llama import CXX
from tests.tools.wine import windows_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LINUX, WINDOWS, THIRD = "n0", "n1", "n2"
COUNT, TOKENS = "Count from 1 to 50: 1, 2, 3, 4, 5, ...", 128
"""Without near ties, which two builds of llama.cpp may decide differently. A story differed after 360 characters."""
TINY = ModelId("tiny")
Group = AgentGroup[WindowsMachines]


@contextmanager
def mixed_group(store: Path, count: int) -> Iterator[Group]:
    environment = the_environment()
    if not environment.python.exists():
        pytest.skip("needs the environment that ./scripts/test-windows makes")
    machines = partial(WindowsMachines, environment=environment.directory, windows={WINDOWS})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHINFER_THREADS", "1")  # on busy cores, llama.cpp's threads spin while they wait for each other
        patch.setattr(agent_process, "START_SECONDS", 300.0)  # this includes booting Wine; the agents' own limits stay
        with agent_group(machines, store, count, GIB) as group:
            yield group
            group.free()
    assert {agent.process.returncode for agent in group.agents.values() if agent.name not in group.killed} == {0}


def place(group: Group, *names: str, **model: ModelId) -> None:
    group.place([group.agents[name].node_id for name in names], **model)
    assert seated(group) == list(names)


def seated(group: Group) -> list[str]:
    (instance,) = instances(next(iter(group.live().values())))
    return [group.name_of(seat["node_id"]) for seat in instance["placement"]["seats"]]


def test_windows_fetches_its_layers_of_a_tiny_model_answers_and_leaves(tmp_path: Path) -> None:
    source = write_random_model(tmp_path / "source", LlamaShape(4, 128, 256, 2, 1, 1024))
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None, TINY)
    with mixed_group(tmp_path / "store", 2) as group:

        def tokens(origin: str) -> list[int]:
            completions = client(group.agents[origin].url).completions
            return token_ids(
                completions.create(model=TINY, prompt="w1 w2 w3", temperature=0, max_tokens=8).choices[0].text
            )

        place(group, LINUX, model_id=TINY)
        unsplit = tokens(LINUX)
        assert len(unsplit) == 8
        place(group, LINUX, WINDOWS, model_id=TINY)
        assert tokens(WINDOWS) == unsplit
        assert get(group.agents[LINUX], "/topology")["nodes"][group.agents[WINDOWS].node_id]["platform"].startswith(
            "Windows"
        )


@pytest.mark.timeout(1800)
def test_the_trial_passes_on_windows_and_linux(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with mixed_group(model_store, 2) as group:
        passed, failed = trial(tmp_path, group.agents[LINUX].home, "--api", group.agents[LINUX].url)
    assert not failed
    assert {*ACROSS, *ANYWHERE} <= passed


THREAD_LOCALS = """
#include <atomic>
#include <vector>
std::atomic<int> ended;
struct alignas(64) Local {
  std::vector<int> values{42};
  ~Local() { ended += values.at(0) == 42; }
};
extern "C" __declspec(dllexport) int use() {
  static thread_local Local local;
  static thread_local int calls = 7;
  void* volatile address = &local;
  try { throw ++calls; } catch (int thrown) { return thrown + (size_t)address % 64; }
}
extern "C" __declspec(dllexport) int destroyed() { return ended; }
"""
USE_THREAD_LOCALS = """
import ctypes, sys, threading
library, seen = ctypes.CDLL(sys.argv[1]), []
threads = [threading.Thread(target=lambda: seen.append((library.use(), library.use()))) for _ in range(50)]
for each in threads: each.start()
for each in threads: each.join()
assert (seen, library.destroyed()) == ([(8, 9)] * 50, 50), (seen, library.destroyed())
"""


def test_each_thread_of_a_dll_destroys_its_own_variables(tmp_path: Path) -> None:
    if not has_llama(the_environment()):
        pytest.skip("needs the llama.cpp that ./scripts/test-windows --mixed compiles")
    library, (options, link_options) = tmp_path / "locals.dll", OPTIONS[".dll"]
    command = [CXX, *options, *link_options, "-shared", "-o", library, SOURCES / "windows_tls.cpp", "-x", "c++", "-"]
    subprocess.run(command, input=THREAD_LOCALS, text=True, check=True)
    windows_python = [sys.executable, "-m", "scripts.windows", "--python"]
    subprocess.run([*windows_python, "-c", USE_THREAD_LOCALS, windows_path(library)], check=True)


@pytest.fixture(scope="module")
def group(model_store: Path) -> Iterator[Group]:
    if not has_llama(the_environment()):
        pytest.skip("needs the llama.cpp that ./scripts/test-windows --mixed compiles")
    with mixed_group(model_store, 3) as started:
        started.engines = ("llama",)
        yield started


@pytest.fixture(scope="module")
def unsplit(group: Group) -> str:
    place(group, LINUX)
    return ask(group.agents[LINUX].url, COUNT, TOKENS)


def test_windows_computes_its_layers_with_our_kernels(group: Group, unsplit: str) -> None:
    group.restart()
    group.wait_settled()
    place(group, LINUX, WINDOWS)
    assert ask(group.agents[WINDOWS].url, COUNT, TOKENS) == unsplit
    loaded = set[str]()
    for process in psutil.Process(group.agents[WINDOWS].process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if "speed" not in process.cmdline():  # a probe loads them too
                loaded |= {Path(each.path).name for each in process.memory_maps()}
    assert library_name(COMMON_LEVEL, ".dll") in loaded


@pytest.mark.parametrize("order", [(WINDOWS, LINUX), (LINUX, WINDOWS)], ids=["windows first", "linux first"])
@pytest.mark.parametrize("victim", [LINUX, WINDOWS], ids=["linux killed", "windows killed"])
def test_a_split_gives_the_unsplit_text_also_if_a_third_node_has_to_continue(
    group: Group, unsplit: str, order: tuple[str, str], victim: str
) -> None:
    group.restart()
    group.wait_settled()
    place(group, *order)
    assert ask(group.agents[WINDOWS].url, COUNT, TOKENS) == unsplit
    assert seated(group) == list(order), "no failover so far"
    running = RunningAnswer(group.agents[THIRD].url, COUNT, TOKENS)
    assert running.started.wait(120), "no first tokens"
    group.kill(victim)
    assert running.text != unsplit, "the answer had ended"
    assert running.answer() == unsplit
    assert THIRD in seated(group)
