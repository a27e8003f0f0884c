"""A real node of the last release and one of today's code serve a model together."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import platformdirs
import pytest

from meshinfer.serving.records.files import read_records
from meshinfer.system.files import write_atomically
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE
from tests.e2e.mesh import FRANCE, SETTLE_SECONDS, STORY_TIE_AT, RunningAnswer, ask, assert_same_text
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, agent_group, get, instances, wait_for
from tests.tools.real_agents.machines import OneMachine

pytestmark = pytest.mark.timeout(600)

LAST_RELEASE = "378394f46a778e50d2dc59eeb41b32a13b21649a"
WITHOUT_ROSTER = "3ad14132e91730f4fa6f93c245f915c756131dba"
"""The last release that cannot follow a change of the mesh key."""
ROOT = Path(__file__).parents[2]
BUNDLED = ("meshinfer/_vendor", "meshinfer/api/web/vendor")
"""Git lacks these libraries, so the release gets today's."""
STORY = "Write a story about a laptop."


def git(*arguments: str) -> bytes:
    environment = os.environ | {"GIT_TERMINAL_PROMPT": "0"}
    return subprocess.check_output(["git", *arguments], cwd=ROOT, env=environment, timeout=120)


def archive_of_release(commit: str) -> bytes:
    """Its package as a zip file, made once per machine. A shallow clone fetches the commit."""
    cached = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / f"{commit}.zip"
    if not cached.exists():
        try:
            if git("rev-parse", "--is-shallow-repository").strip() == b"true":
                git("fetch", "--quiet", "--depth=1", "origin", commit)
            archive = git("archive", "--format=zip", commit, "meshinfer")
        except (OSError, subprocess.SubprocessError) as error:
            pytest.skip(f"it needs a clone with that release: {error}")
        cached.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(cached, archive)
    return cached.read_bytes()


def unpack_release(commit: str, directory: Path) -> None:
    """Make `directory` a path from which Python imports that release."""
    with zipfile.ZipFile(io.BytesIO(archive_of_release(commit))) as archive:
        archive.extractall(directory)
    for path in BUNDLED:
        shutil.copytree(ROOT / path, directory / path)


class OneOldNode(OneMachine):
    """n1 runs a release, and has to fetch its layers.

    It has no CPU kernels. Each copy of a release would compile its own, for six minutes beside other tests.
    """

    release = LAST_RELEASE
    join_code = ""
    """For n1, in place of the group's."""
    rounds_alike = False
    """Whether all nodes run without CPU kernels. Their texts are then equal, but the CPU time more than doubles."""

    def _furnish(self, name: str) -> None:
        if name == "n1":
            (self.directory / name / "models").mkdir()
            unpack_release(self.release, self.directory / "release")

    def prefix(self, name: str) -> tuple[str, ...]:
        path = f"PYTHONPATH={self.directory / 'release'}:{os.environ['PYTHONPATH']}"
        code = [f"{JOIN_CODE_VARIABLE}={self.join_code}"] if self.join_code else []
        without_kernels = ("env", "-u", "PYTHONDONTWRITEBYTECODE", "MESHINFER_KERNELS=off")
        if name == "n1":
            return (*without_kernels, "PYTHONSAFEPATH=1", path, *code)
        return without_kernels if self.rounds_alike else ()


def stages(group: AgentGroup[OneOldNode]) -> list[str]:
    (instance,) = instances(group.agents["n0"])
    return [seat["node_id"] for seat in instance["seats"]]


@pytest.mark.ci
@pytest.mark.posix("it starts the old node with env")
@pytest.mark.parametrize(
    ("release", "rounds_alike"),
    [
        (LAST_RELEASE, False),
        *(pytest.param(release, True, marks=pytest.mark.slow) for release in (LAST_RELEASE, WITHOUT_ROSTER)),
    ],
)
def test_both_versions_split_a_model_in_either_order_and_the_new_one_takes_over(
    model_store: Path, release: str, rounds_alike: bool
) -> None:
    with agent_group(OneOldNode, model_store, 0) as group:
        group.machines.release, group.machines.rounds_alike = release, rounds_alike
        group.options = ()  # the release lacks newer settings
        new, old = group.start("n0"), group.start("n1")
        group.wait_settled()
        for order in ([old.node_id, new.node_id], [new.node_id, old.node_id]):
            group.place(order)
            assert "Paris" in ask(old.url, FRANCE) == ask(new.url, FRANCE)
            assert stages(group) == order
        imported = {path.name.partition(".")[0] for path in (group.machines.directory / "release").rglob("*.pyc")}
        assert {"agent", "seat_loop"} <= imported, "the agent and its runner are those of the release"

        story = ask(old.url, STORY, 48)
        running = RunningAnswer(new.url, STORY, 48)
        assert running.started.wait(120), "no first tokens"
        group.kill("n1")
        answer = running.answer()
        if rounds_alike:
            assert_same_text(answer, story, tie_at=STORY_TIE_AT)
        else:  # the two nodes round differently, so near ties may fall either way
            assert answer[:STORY_TIE_AT] == story[:STORY_TIE_AT]
        assert len(answer) > 0.7 * len(story)
        assert set(stages(group)) == {new.node_id}


@pytest.mark.slow
@pytest.mark.posix("it starts the old node with env")
def test_the_old_version_is_named_before_a_removal_and_joins_with_the_new_code(model_store: Path) -> None:
    with agent_group(OneOldNode, model_store, 0) as group:
        group.machines.release = WITHOUT_ROSTER
        group.options = ("--set", "spare_runner=false")
        new, _, _ = map(group.start, ("n0", "n1", "n2"))
        group.wait_settled()
        group.kill("n2")
        assert get(new, "/members/n2")["need_code"] == ["n1"]
        assert HTTP.delete(f"{new.url}/members/n2").json()["need_code"] == ["n1"]
        wait_for("n1 is out", SETTLE_SECONDS, lambda: len(get(new, "/topology")["nodes"]) == 1)
        group.kill("n1")
        group.machines.join_code = HTTP.post(f"{new.url}/invitation").json()["join_code"]
        group.start("n1")
        group.wait_settled()


@pytest.mark.slow
@pytest.mark.posix("it starts the old node with env")
def test_the_last_release_follows_a_name_and_a_removal(model_store: Path) -> None:
    with agent_group(OneOldNode, model_store, 0) as group:
        group.options = ("--set", "spare_runner=false")
        new, old, _ = map(group.start, ("n0", "n1", "n2"))
        group.wait_settled()
        HTTP.put(f"{new.url}/name", json={"name": "team"}).raise_for_status()
        wait_for(
            "n1 stores the mesh's name unchanged",
            SETTLE_SECONDS,
            lambda: read_records(old.home) == read_records(new.home) != [],
        )
        group.kill("n2")
        assert HTTP.delete(f"{new.url}/members/n2").json()["need_code"] == []
        wait_for("n1 has the new roster", SETTLE_SECONDS, lambda: len(get(old, "/members")["members"]) == 2)
        assert len({HTTP.post(f"{each.url}/invitation").json()["join_code"] for each in (new, old)}) == 1
        group.wait_settled()
