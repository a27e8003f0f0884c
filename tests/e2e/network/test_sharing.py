"""Real agents share their mesh: keys for clients over HTTPS, a pause, and the removal of a laptop."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.system.agent_process import end
from meshinfer.system.network.local_network import NO_PATH
from meshinfer.transport.libp2p.transport import Libp2pSettings, Libp2pTransport
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, MeshKey, key_of
from meshinfer.transport.shared_port import greet
from tests.api.http.test_https import trusting, write_certificate
from tests.e2e.command import meshinfer
from tests.e2e.mesh import (
    FRANCE,
    HTTP,
    IS_EXACT,
    MODEL,
    PLACE_SECONDS,
    SETTLE_SECONDS,
    LocalMesh,
    RunningAnswer,
    ask,
    get,
    instances,
    local_mesh,
    wait_until,
)

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.posix("an agent sleeps by SIGSTOP"),
    pytest.mark.timeout(600),
]

STORY = "Write a long story about a laptop."


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> Iterator[LocalMesh]:
    directory = tmp_path_factory.mktemp("mesh")
    certificate, key = write_certificate(directory)
    options = ("--set", "spare_runner=false", "--set", "standby=false", f"--tls-cert={certificate}", f"--tls-key={key}")
    with local_mesh(directory, model_store, ("ada", "ben", "cleo"), *options) as started:
        yield started


def run(mesh: LocalMesh, name: str, *arguments: str) -> str:
    done = meshinfer(*arguments, home=mesh.directory / name)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_a_key_works_at_another_node_over_https_with_its_own_cache(mesh: LocalMesh) -> None:
    key = json.loads(run(mesh, "ada", "keys", "add", "phone", "--json"))["key"]
    assert "phone" in run(mesh, "cleo", "keys", "list")
    assert not any(key.encode() in path.read_bytes() for path in mesh.directory.glob("*/model-names/*"))
    url, body = mesh.agents["ben"].started["https_url"], {"model": MODEL, "prompt": "one two " * 40, "max_tokens": 1}
    with httpx.Client(base_url=url, verify=trusting(mesh.directory / "node.crt"), timeout=PLACE_SECONDS) as client:

        def has_hit(sent: str) -> bool:
            usage = client.post("/v1/completions", json=body, headers={"x-api-key": sent}).json()["usage"]
            return usage.get("prompt_tokens_details", {}).get("cached_tokens", 0) > 0

        assert [has_hit(each) for each in ("none", key, key, "none")] == [False, False, True, True]
        assert client.post("/invitation", headers={"x-api-key": key}).status_code == 403
        for command in (["list"], ["ps"], ["connect", "claude"]):
            assert MODEL in run(mesh, "ben", *command, "--api-key", key)
        (listed,) = json.loads(run(mesh, "ada", "keys", "list", "--json"))["keys"]
        assert listed["models"][MODEL]["requests"] == listed["generated_tokens"] > 0, "ben has served them"
        run(mesh, "cleo", "keys", "renew", "phone", "--expires", "now")
        assert "expired" in client.get("/v1/models", headers={"x-api-key": key}).json()["error"]["message"]
        run(mesh, "ada", "keys", "renew", "phone", "--expires", "30d")
        assert f"  {MODEL} " in run(mesh, "ben", "keys", "list", "--api-key", key)
        run(mesh, "cleo", "keys", "remove", "phone")
        assert client.get("/v1/models", headers={"x-api-key": key}).status_code == 401
    mesh.delete_all("ada")


def test_a_paused_laptop_has_no_runner_and_still_asks(mesh: LocalMesh) -> None:
    mesh.place("ada", 2, layers={"ada": 15, "ben": 15})
    (runner,) = mesh.runners("ada")
    assert "Paused for 60 min" in run(mesh, "ada", "pause", "1h")
    wait_until(lambda: not psutil.pid_exists(runner["pid"]), SETTLE_SECONDS, "its runner has ended")
    assert mesh.runners("ada") == []
    assert "Paris" in ask(mesh.url("ada"), FRANCE)
    assert all(seat["node_id"] != mesh.node_id("ada") for each in instances(mesh.url("ada")) for seat in each["seats"])
    assert "ada paused" in run(mesh, "ben", "status")
    run(mesh, "ada", "resume")
    wait_until(lambda: "paused" not in run(mesh, "ben", "status"), SETTLE_SECONDS, "ada has resumed")
    mesh.delete_all("ada")


async def assert_refused(home: Path, key: MeshKey, node_id: str, address: str) -> None:
    """Gossip, files, blocks and relays all need this connection, and a channel begins with this greeting."""
    transport = Libp2pTransport(Libp2pSettings(home, key, "127.0.0.1"))
    async with trio.open_nursery() as nursery:
        await nursery.start(transport.run)
        with pytest.raises(MeshinferError, match="has removed this node" if home.name == "same" else "another mesh"):
            await transport.dial(address, None, 30)
        nursery.cancel_scope.cancel()
    host, _, port = address.partition(":")
    with pytest.raises(MeshinferError, match="not answered"):
        await greet(await trio.open_tcp_stream(host, int(port)), key.mac(b"port", node_id.encode()))


def test_a_laptop_is_removed_during_a_response_while_another_sleeps(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_code, sleeper = os.environ[JOIN_CODE_VARIABLE], mesh.agents["cleo"]
    mesh.place("ada", 2, layers={"ada": 15, "ben": 15})
    story = ask(mesh.url("ada"), STORY, 200)
    sleeper.signal(signal.SIGSTOP)
    try:
        wait_until(lambda: mesh.sees("ada") == {"ada", "ben"}, SETTLE_SECONDS, "cleo is lost")
        running = RunningAnswer(mesh.url("ada"), STORY, 200)
        assert running.started.wait(120), "no first tokens"
        removal = HTTP.delete(f"{mesh.url('ada')}/members/ben", timeout=PLACE_SECONDS).json()
        assert (removal["updated"], removal["away"]) == (["ada"], ["cleo"])
        assert running.answer()[: None if IS_EXACT else 20] == story[: None if IS_EXACT else 20]
    finally:
        sleeper.signal(signal.SIGCONT)
    mesh.wait_settled("ada", "cleo")
    mesh.wait_settled("ben")
    wait_until(lambda: "was removed" in run(mesh, "ben", "status"), SETTLE_SECONDS, "ben knows")
    assert "This code is outdated" in run(mesh, "ben", "invite")
    codes = {name: HTTP.post(f"{mesh.url(name)}/invitation").json()["join_code"] for name in mesh.agents}
    assert codes["ada"] == codes["cleo"] != codes["ben"] == old_code
    invitation = run(mesh, "ada", "invite")
    assert codes["ada"] in invitation
    assert "outdated" not in invitation
    assert all(codes["ada"] not in each.log() for each in mesh.agents.values())

    (tmp_path / "same").mkdir()
    shutil.copy(mesh.directory / "ben" / "identity.key", tmp_path / "same")
    for name in ("ada", "cleo"):
        address = next(each for each in mesh.agents[name].started["addresses"] if each.startswith("127."))
        for identity in ("same", "new"):
            trio.run(assert_refused, tmp_path / identity, key_of(old_code), mesh.node_id(name), address)

    sleeper.kill()
    mesh.start("cleo")  # its environment still has the old code
    mesh.wait_settled("ada", "cleo")
    assert "Paris" in ask(mesh.url("cleo"), FRANCE)
    assert [each["name"] for each in get(mesh.url("cleo"), "/members")["members"]].count("ben") == 0
    assert [line for each in mesh.agents.values() for line in each.log().splitlines() if NO_PATH in line] == []
    assert "--yes" in meshinfer("remove", "cleo", home=mesh.directory / "ada").stderr
    assert "Removed cleo." in run(mesh, "ada", "remove", "cleo", "--now", "--yes")
    mesh.wait_settled("ada")

    assert "cannot remove others" in meshinfer("remove", "ada", "--yes", home=mesh.directory / "ben").stderr
    old_ids = {mesh.node_id(name) for name in ("ben", "cleo")}
    monkeypatch.setenv(JOIN_CODE_VARIABLE, HTTP.post(f"{mesh.url('ada')}/invitation").json()["join_code"])
    for name in ("ben", "cleo"):
        mesh.agents[name].kill()
    (mesh.directory / "cleo" / "removed.json").unlink(missing_ok=True)  # as in a backup from before the removal
    for name in ("ben", "cleo"):
        mesh.start(name)
    wait_until(lambda: mesh.sees("ada") == {*mesh.agents}, PLACE_SECONDS, "both have joined again")
    assert old_ids.isdisjoint(each["node_id"] for each in get(mesh.url("ada"), "/members")["members"])
    assert "Paris" in ask(mesh.url("cleo"), FRANCE)
    end(mesh.agents["cleo"].process)
    assert mesh.agents["cleo"].process.returncode == 0
