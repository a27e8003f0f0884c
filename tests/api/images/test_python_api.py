"""The Python API sends image files."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

import meshinfer
from tests.api.api_server import MODEL, running
from tests.api.images.pictures import flag, saved


async def test_images_are_given_by_path_or_content(tmp_path: Path):
    (tmp_path / "flag.png").write_bytes(saved(flag(64)))
    async with running(tmp_path) as server:
        server.backend.take_images()
        generate = partial(meshinfer.Node(server.url).generate, MODEL, "What is this?")
        await trio.to_thread.run_sync(partial(generate, images=[tmp_path / "flag.png", saved(flag(128), "JPEG")]))
        with pytest.raises(meshinfer.MeshinferError, match="cannot be read"):
            generate(images=[tmp_path / "missing.png"])
    assert [image.width for image in server.backend.requests[0].image_files] == [64, 128]
