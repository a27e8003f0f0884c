"""Implements `engine.interface.encoders.VisionEncoder` for MLX.

mlx-vlm is imported only when the first image layout is requested, and the vision tower is loaded only for the first
image. The encoder therefore adds no start-up time for text-only use. If the tower's tensors are still being downloaded,
the first image waits for them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import cached_property
from pathlib import Path

import mlx.core as mx

from meshinfer.base.errors import CorruptModel
from meshinfer.base.threads import pause
from meshinfer.engine.interface.encoders import VisionEncoder
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, PartialFiles
from meshinfer.engine.mlx.machine.memory import reporting_out_of_memory
from meshinfer.engine.mlx.machine.platform import Platform
from meshinfer.engine.mlx.vision.processor import LIBRARY_ERRORS, ImageProcessor, reason_of
from meshinfer.engine.mlx.vision.tower import Tower
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.extras import VLM, require_extra
from meshinfer.models.formats.filenames import CONFIG, STORED_RANGES
from meshinfer.models.formats.vision import tower_tensors
from meshinfer.parsers.pixel_process import pixels_in_slices
from meshinfer.wire.images import Image, ImageLayout

_POLL_SECONDS = 0.01
"""Polling interval while the vision tower's tensors are fetched. Each wait also delays other sessions' steps."""


class MlxVisionEncoder(VisionEncoder):
    """Encodes images for the model in `directory`, which must have a `VisionCard`.

    `still_come` returns whether parts of the model are still being fetched. The methods may also raise CorruptModel or
    MissingExtra, in which case the next call tries again.
    """

    def __init__(self, directory: Path, platform: Platform, still_come: Callable[[], bool] = lambda: False) -> None:
        self._directory, self._platform, self._still_come = directory, platform, still_come
        self._config = read_json(directory / CONFIG)
        self._headers = tower_tensors(directory)
        self.weight_bytes = sum(tensor.end - tensor.begin for each in self._headers.values() for tensor in each)
        """Size of the vision tower's weights on disk."""
        self._tower: Tower | None = None

    def layout(self, width: int, height: int) -> ImageLayout:
        with reporting_out_of_memory():
            return self._processor.layout(width, height)

    def encode(self, image: Image, cache_salt: str = "") -> Generator[None, None, mx.array]:
        pixels = yield from pixels_in_slices(image, cache_salt)
        try:
            with reporting_out_of_memory():
                inputs = self._processor.inputs(image, pixels)
                yield
                tower = yield from self._loaded_tower()
                return (yield from tower.features(inputs, self._processor.token_id))
        except LIBRARY_ERRORS as error:
            raise CorruptModel(
                f"the vision encoder in {self._directory} does not match its config ({reason_of(error)})",
                do="pull the model again, or take another conversion of it",
            ) from error
        finally:
            mx.clear_cache()

    @cached_property
    def _processor(self) -> ImageProcessor:
        require_extra(VLM, "input of images")
        return ImageProcessor(self._directory, self._config)

    def _loaded_tower(self) -> Generator[None, None, Tower]:
        if self._tower is None:
            tensors = self._lazy_tensors()
            if (self._directory / STORED_RANGES).exists():
                files = PartialFiles(self._directory, tensors, [tensors.values()], self._still_come)
                while files.stored_fraction(0) < 1:
                    pause(_POLL_SECONDS)
                    yield
            weights = {name: array for (_, name), array in tensors.items()}
            # The encoding of another image may have built the tower during the wait.
            self._tower = self._tower or Tower(self._directory, self._config, weights, self._platform)
            del tensors, weights
        yield from self._tower.read()
        return self._tower

    def _lazy_tensors(self) -> dict[FileTensor, mx.array]:
        found: dict[FileTensor, mx.array] = {}
        for file, tensors in self._headers.items():
            loaded = dict[str, mx.array](mx.load(str(self._directory / file)))  # pyright: ignore
            found |= {(file, tensor.name): loaded[tensor.name] for tensor in tensors}
        return found
