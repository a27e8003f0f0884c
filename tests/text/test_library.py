"""The text side of a model is loaded once and dropped when others are used more recently."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from meshinfer.base.errors import CorruptModel
from meshinfer.text.interface import TextSide
from meshinfer.text.library import KEPT, SAME_SECONDS, TextLibrary
from tests.tools.text import write_tiny_text


async def test_concurrent_requests_load_a_model_once(tmp_path: Path):
    directory, library, found = write_tiny_text(tmp_path / "m"), TextLibrary(), []

    async def get() -> None:
        found.append(await library.get(directory))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(get)
    assert len(set(map(id, found))) == 1


async def test_a_model_that_was_pulled_again_is_read_again(tmp_path: Path, mock_clock: trio.testing.MockClock):
    directory, library = write_tiny_text(tmp_path / "m"), TextLibrary()
    first = await library.get(directory)
    os.utime(directory / "tokenizer.json", ns=(1, 1))
    mock_clock.jump(SAME_SECONDS + 1)
    assert await library.get(directory) is not first


async def test_the_least_recently_used_model_is_dropped(tmp_path: Path):
    library = TextLibrary()
    directories = [write_tiny_text(tmp_path / str(index)) for index in range(KEPT + 1)]
    first = [await library.get(directory) for directory in directories[:KEPT]]
    assert await library.get(directories[0]) is first[0]
    await library.get(directories[KEPT])
    assert await library.get(directories[0]) is first[0]
    assert await library.get(directories[1]) is not first[1]


async def test_a_loading_tokenizer_blocks_no_other_model(tmp_path: Path):
    began, may_end = threading.Event(), threading.Event()

    def load(directory: Path) -> TextSide:
        if directory.name == "slow":
            began.set()
            may_end.wait()
        return TextSide()

    library, (loaded, slow) = TextLibrary(load), (write_tiny_text(tmp_path / name) for name in ("loaded", "slow"))
    first = await library.get(loaded)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(library.get, slow)
        await trio.to_thread.run_sync(began.wait)
        assert await library.get(loaded) is first
        may_end.set()


async def test_a_failed_load_is_tried_again(tmp_path: Path):
    library = TextLibrary()
    with pytest.raises(CorruptModel):
        await library.get(tmp_path / "m")
    write_tiny_text(tmp_path / "m")
    assert (await library.get(tmp_path / "m")).render_chat([{"role": "user", "content": "x"}])


async def test_one_model_that_nobody_asked_for_is_kept(tmp_path: Path):
    loaded: list[str] = []

    def load(directory: Path) -> TextSide:
        loaded.append(directory.name)
        return TextSide()

    library = TextLibrary(load)
    for name in ("a", "b", "b"):
        await library.load_ahead(tmp_path / name)
    await library.get(tmp_path / "b")  # from now on it is like any other
    await library.load_ahead(tmp_path / "c")
    await library.get(tmp_path / "b")
    assert loaded == ["a", "b", "c"]
    await library.get(tmp_path / "a")
    assert loaded == ["a", "b", "c", "a"]
    for name in ("d", "e"):
        await library.get(tmp_path / name)
    await library.load_ahead(tmp_path / "f")  # as many as are kept were asked for
    assert loaded == ["a", "b", "c", "a", "d", "e"]


async def test_cancelled_requests_share_one_load(tmp_path: Path):
    directory, may_end, loaded = write_tiny_text(tmp_path / "m"), threading.Event(), list[TextSide]()

    def load(_: Path) -> TextSide:
        loaded.append(TextSide())
        may_end.wait()
        return loaded[-1]

    library = TextLibrary(load)
    for _ in range(5):
        with trio.move_on_after(0.02):
            await library.get(directory)
    may_end.set()
    assert [await library.get(directory)] == loaded
