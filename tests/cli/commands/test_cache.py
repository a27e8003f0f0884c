"""`meshinfer cache`, with an agent and without one."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import trio
from typer.testing import CliRunner

from meshinfer.base.errors import DeadlineExceeded
from meshinfer.base.ids import ModelId
from meshinfer.cli.app import app
from meshinfer.cli.commands.cache import replica_lines
from meshinfer.cli.commands.status import pauses
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.jobs.database import BATCHES, CopyDatabase
from meshinfer.node.records.files import store_mesh_id
from meshinfer.prefix_cache.blocks import BlockNames, CacheKind, KvBlock
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.privacy import CachePrivacy
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from meshinfer.transport.mesh_key import join, new_join_code
from tests.api.api_server import running
from tests.tools.backend import NODE_IDS


def cache(*words: str | Path, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, ["cache", *map(str, words)])
    assert result.exit_code == exit_code, result.output
    return result.output


def put(home: Path, model: str) -> bool:
    block = KvBlock(CacheKind(ModelId(model), model, "mlx", "f16"), BlockNames([1]).name(1), 0, [bytes(4096)])
    with closing(BlockStore(cache_directory(home))) as store:
        return store.put(block)


def test_without_an_agent_a_model_is_cleared_here_and_later_on_the_mesh(tmp_path: Path) -> None:
    assert put(tmp_path, "owner/first")
    assert put(tmp_path, "owner/second")
    assert "owner/first" in cache("--home", tmp_path)
    assert "no cache of a model" in cache("clear", "third", "--home", tmp_path, exit_code=1)
    assert "belongs after" in cache("--home", tmp_path, "clear", exit_code=2)
    assert "freed" in cache("clear", "first", "--home", tmp_path)
    (node,) = json.loads(cache("--json", "--home", tmp_path))["nodes"]
    assert [model["model_id"] for model in node["models"]] == ["owner/second"]
    assert dict(CachePrivacy(BlockStore(None), tmp_path, CacheLimits()).rules.clears).keys() == {"owner/first"}


def test_without_an_agent_both_switches_persist(tmp_path: Path) -> None:
    assert put(tmp_path, "owner/first")
    cache("off", "--home", tmp_path)
    assert not settings_of(tmp_path).disk_cache
    assert not list(tmp_path.rglob("*.kv"))
    cache("off", "--mesh", "--home", tmp_path)
    assert "still off for the mesh" in cache("on", "--home", tmp_path)
    assert not put(tmp_path, "owner/first")
    cache("on", "--mesh", "--home", tmp_path)
    assert put(tmp_path, "owner/first")


def test_after_a_join_no_rule_is_written_for_the_last_mesh(tmp_path: Path) -> None:
    store_mesh_id(tmp_path, join(tmp_path, new_join_code().reveal()).key.mesh_id)
    assert "follow" in cache("on", "--mesh", "--home", tmp_path)
    rules = CachePrivacy(BlockStore(None), tmp_path, CacheLimits()).rules
    assert put(tmp_path, "owner/first")
    join(tmp_path, new_join_code().reveal())
    assert "meshinfer up" in cache("off", "--mesh", "--home", tmp_path, exit_code=1)
    assert "no other laptop is cleared" in cache("clear", "--home", tmp_path)
    assert not list(tmp_path.rglob("*.kv"))
    assert CachePrivacy(BlockStore(None), tmp_path, CacheLimits()).rules == rules


def test_only_a_confirmed_wipe_deletes_the_files_of_a_home(tmp_path: Path) -> None:
    wipe = ["leave", "--wipe", "--home", str(tmp_path)]
    assert put(tmp_path, "owner/first")
    assert CliRunner().invoke(app, wipe).exit_code == 0, "a cache needs no confirmation"
    assert not list(tmp_path.rglob("*.kv"))
    (database := CopyDatabase(tmp_path / BATCHES)).write([], {b"digest": b"text"}, [], [])
    for words in (["clear"], ["off"], ["off", "--mesh"]):
        cache(*words, "--home", tmp_path)
    refused = CliRunner().invoke(app, wipe)
    assert (refused.exit_code, "batches and responses" in refused.output, database.path.exists()) == (1, True, True)
    assert (CliRunner().invoke(app, [*wipe, "--yes"]).exit_code, database.path.exists()) == (0, False)


def test_a_join_keeps_the_code_that_leads_back_to_the_files(tmp_path: Path) -> None:
    join(tmp_path, code := new_join_code().reveal())
    CopyDatabase(tmp_path / BATCHES).write([], {b"digest": b"text"}, [], [])
    said = CliRunner().invoke(app, ["join", new_join_code().reveal(), "--home", str(tmp_path)]).output
    (kept,) = tmp_path.glob("other-meshes/*/join-code")
    assert (kept.read_text().strip(), str(kept) in said, code in said) == (code, True, False)


async def test_a_clear_names_the_nodes_that_it_did_not_reach(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        server.backend.cache.fill(NODE_IDS[1])
        server.backend.cache.failures[NODE_IDS[2]] = DeadlineExceeded("late")
        assert "fake/tiny" in await trio.to_thread.run_sync(cache, "--api", server.url)
        output = await trio.to_thread.run_sync(cache, "clear", "tiny", "--api", server.url)
    assert "Cleared the prefix cache of fake/tiny on 2 nodes, and freed 1.0 MiB." in output
    assert "laptop-2 was not reached" in output


def test_replicas_and_pauses_are_told_in_names() -> None:
    nodes = {"a": {"node_id": "a", "name": "anna"}, "b": {"node_id": "b", "name": "ben"}}
    both = {"model_id": "tiny", "node_id": "a"}
    replica = both | {"start": 0, "end": 3, "replica_node_id": "b", "tokens": 2000, "behind_tokens": 1280}
    answer = {"mesh_enabled": True, "nodes": nodes.values(), "unreached": [], "replicas": [replica]}
    assert list(replica_lines(answer)) == ["tiny, layers 0 to 2 of anna: on ben, 1,280 tokens behind"]
    for tokens, state in ((2000, "up to date"), (0, "empty")):
        replica.update(tokens=tokens, behind_tokens=0)
        assert list(replica_lines(answer)) == [f"tiny, layers 0 to 2 of anna: on ben, {state}"]
    seats = [{"backup_node_id": "b", "has_replica": True, "behind_tokens": 0, "standby": "ready"}]
    assert list(pauses([both | {"pause_seconds": seconds, "seats": seats} for seconds in (1.8, None)], nodes)) == [
        "without anna, tiny pauses for about 2 s: ben is on standby and has a replica of its cache"
    ]
