"""Loads and caches the tokenizers and chat templates of the models in use."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import trio

from meshinfer.base.errors import DeadlineExceeded
from meshinfer.base.shared_work import SharedWork
from meshinfer.text.files import tokenizer_time
from meshinfer.text.interface import TextSide

KEPT = 4
"""Number of models whose tokenizers stay loaded.

One with 256,000 tokens takes 300 MB, and few nodes use more models at a time.
"""

LOAD_SECONDS = 60.0
"""Time limit for loading a tokenizer. The largest took 1.5 s to read; a busy old laptop may take ten times as long."""

SAME_SECONDS = 1.0
"""Minimum interval between checks whether a tokenizer's file has changed."""


class TextLibrary:
    """Loads text models on demand and drops the least recently used ones."""

    def __init__(self, load: Callable[[Path], TextSide] | None = None) -> None:
        """Create an empty cache. `load` reads a model's directory, and is called in a thread.

        It defaults to `TextModel.load`, which holds the GIL.
        """
        self._load = load or _load_here
        self._models: OrderedDict[tuple[Path, int], TextSide] = OrderedDict()
        """The LRU cache of at most `KEPT` models, newest last, keyed by directory and tokenizer modification time."""
        self._checked: dict[Path, tuple[float, int]] = {}
        """For each model directory: when its tokenizer was last checked, and its modification time in ns."""
        self._preloaded: Path | None = None
        """The directory of the preloaded model, until it is requested."""
        self._loading = trio.Lock()
        """One load at a time, so that two models do not double the peak memory."""
        self._loads = SharedWork[tuple[Path, int]]()

    async def get(self, directory: Path) -> TextSide:
        """The tokenizer and chat template of the model in `directory`.

        Raises:
            CorruptModel: see `TextModel.load`.
            DeadlineExceeded: the disk did not deliver the files in time.
        """
        if directory == self._preloaded:
            self._preloaded = None
        return await self._loaded(directory)

    async def load_ahead(self, directory: Path) -> None:
        """Preload the model in `directory`. Raises the same errors as `get`.

        It replaces an earlier preloaded model that was never requested. No other model is evicted for it.
        """
        known = {path for path, _ in self._models}
        if directory in known or len(known - {self._preloaded}) >= KEPT:
            return
        for key in [key for key in self._models if key[0] == self._preloaded]:
            self._drop(key)
        self._preloaded = directory
        await self._loaded(directory)

    def keep_only(self, directories: Collection[Path]) -> None:
        """Drop all other models. The process of a dropped tokenizer ends with the last request that uses it."""
        for key in [key for key in self._models if key[0] not in directories]:
            self._drop(key)

    async def _loaded(self, directory: Path) -> TextSide:
        checked_at, written_ns = self._checked.get(directory, (-math.inf, 0))
        if trio.current_time() > checked_at + SAME_SECONDS:
            with _in_time(directory):
                written_ns = await trio.to_thread.run_sync(tokenizer_time, directory)
            self._checked[directory] = trio.current_time(), written_ns
        if (key := (directory, written_ns)) not in self._models:
            return await self._loads.result(key, partial(self._read, key))
        self._models.move_to_end(key)
        return self._models[key]

    async def _read(self, key: tuple[Path, int]) -> TextSide:
        with _in_time(key[0]):
            async with self._loading:
                model = self._models[key] = await trio.to_thread.run_sync(self._load, key[0], abandon_on_cancel=True)
        while len(self._models) > KEPT:
            self._drop(next(iter(self._models)))
        return model

    def _drop(self, key: tuple[Path, int]) -> None:
        del self._models[key]
        self._checked.pop(key[0], None)


@contextmanager
def _in_time(directory: Path) -> Generator[None]:
    with trio.move_on_after(LOAD_SECONDS) as limit:
        yield
    if limit.cancelled_caught:
        what = f"the tokenizer in {directory} was not read within {LOAD_SECONDS:.0f} s"
        raise DeadlineExceeded(what, do="check the disk")


def _load_here(directory: Path) -> TextSide:
    from meshinfer.text.model import TextModel  # noqa: PLC0415 - takes 0.1 s, and an agent never needs it

    return TextModel.load(directory)
