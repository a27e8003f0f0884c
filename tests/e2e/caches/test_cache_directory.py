"""A real agent and its runner share the prefix cache in the home, and a start with it off deletes it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from meshinfer.prefix_cache.store import BlockStore, cache_directory
from meshinfer.transport.mesh_key import new_join_code
from tests.e2e.mesh import FRANCE, ask, local_mesh, wait_until
from tests.prefix_cache.store_kit import block_files

OPTIONS = ("--memory", "1GiB", "--no-discovery")
PROMPT = "Paris is large. " * 40 + FRANCE
BLOCKS = 3
"""A full one, and two partial ones: up to the end of the response, and up to shortly before its start."""


@pytest.mark.slow
def test_blocks_outlive_the_agent_until_the_cache_is_off(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = new_join_code()
    monkeypatch.setattr("tests.e2e.mesh.new_join_code", lambda: code)  # another mesh would hide the blocks
    directory = cache_directory(tmp_path / "solo")
    with local_mesh(tmp_path, model_store, ("solo",), *OPTIONS, "--disk-cache-size", "64MiB") as mesh:
        expected = ask(mesh.url("solo"), PROMPT, 8)
        wait_until(lambda: len(list(directory.rglob("*.kv"))) >= BLOCKS, 30, "all blocks are written")
    with closing(BlockStore(directory)) as store:
        assert (store.max_bytes, store.usage()[0].blocks) == (64 * 1024**2, BLOCKS)
    damaged = block_files(directory)
    for path in damaged:
        path.write_bytes(path.read_bytes()[:4096].ljust(path.stat().st_size, b"\x3c"))  # the header stays intact

    with local_mesh(tmp_path, model_store, ("solo",), *OPTIONS) as mesh:
        assert ask(mesh.url("solo"), PROMPT, 8) == expected
        wait_until(lambda: not damaged[0].exists(), 30, "the runner has found the first block damaged")

    with local_mesh(tmp_path, model_store, ("solo",), *OPTIONS, "--no-disk-cache") as mesh:
        assert ask(mesh.url("solo"), PROMPT, 8) == expected
    assert sorted(path.name for path in directory.iterdir()) == ["CACHEDIR.TAG", "lock", "store.json"]
