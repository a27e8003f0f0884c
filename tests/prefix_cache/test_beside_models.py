"""The prefix cache gives way to models, and is deleted with them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import NoRoom
from meshinfer.cli.app import app
from meshinfer.models.disk import directory_name, free_for_models, require_free
from meshinfer.models.store import ModelStore
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from tests.prefix_cache.store_kit import BLOCK_BYTES, KIND, block_files, conversation, leave_free, put_chain, reach


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "home"


@pytest.fixture
def cache(home: Path) -> Iterator[BlockStore]:
    with closing(BlockStore(cache_directory(home))) as store:
        put_chain(store, conversation(1, 8))
        yield store


@pytest.mark.parametrize("models", ["home/models", "elsewhere"])
def test_a_download_takes_the_space_of_the_cache_if_that_is_enough(
    cache: BlockStore, home: Path, monkeypatch: pytest.MonkeyPatch, models: str
) -> None:
    root = home.parent / models
    ModelStore(root, home).directory.create()
    leave_free(monkeypatch, 1000)
    assert free_for_models(root) == 1000 + 8 * BLOCK_BYTES
    with pytest.raises(NoRoom):
        require_free(root / ".locks", 1001 + 8 * BLOCK_BYTES, "downloading")
    assert reach(cache, conversation(1)) == 8
    require_free(root / ".locks", 1000 + 3 * BLOCK_BYTES, "downloading")
    assert reach(cache, conversation(1)) == 5


@pytest.mark.parametrize("files", ["{}", ".parts/{}@0123456789abcdef", "another-model"])
def test_removing_a_model_without_an_agent_deletes_its_blocks(cache: BlockStore, home: Path, files: str) -> None:
    (home / "models" / files.format(directory_name(KIND.model_id))).mkdir(parents=True)
    result = CliRunner().invoke(app, ["models", "rm", KIND.model_id, "--home", str(home)])
    assert result.exit_code == 0, result.output
    assert (cache.usage(), block_files(home)) == ([], [])
