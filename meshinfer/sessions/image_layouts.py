"""Queries a model's vision encoder for the token layouts of images, which are needed to build a prompt.

A query obtains its instance in the same way as a request (`answering`): it places the model, waits for repairs and
retries.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass

from meshinfer.base.ids import NodeId, SessionId, digest_hex
from meshinfer.node.instances import Instance
from meshinfer.sessions.answering import Answering, AttemptOutcome
from meshinfer.wire.images import ImageLayout
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.records import AskLayout, LayoutReply, SessionRecord

MOST_TOKENS = 2**19
"""Capacity of the image layout cache in tokens. That is about 20 MB, or over a hundred of the largest layouts."""

ImageSize = tuple[int, int]
"""Width and height."""


def version_of(info: ModelInfo) -> str:
    """Return a model digest that, unlike the model card's, also covers the image processor's config."""
    return digest_hex(repr((info.card.model_id, info.card.digest, info.files)).encode())


class LayoutCache:
    """An LRU cache of image token layouts, keyed by model version (`version_of`) and image size. Pure."""

    def __init__(self) -> None:
        self._layouts: OrderedDict[tuple[str, ImageSize], ImageLayout] = OrderedDict()
        """The cached layouts, least recently used first."""

    def find(self, version: str, sizes: Iterable[ImageSize]) -> dict[ImageSize, ImageLayout]:
        """Return the cached layouts for `sizes`, omitting the sizes that are not cached."""
        found = {size: self._layouts[version, size] for size in sizes if (version, size) in self._layouts}
        for size in found:
            self._layouts.move_to_end((version, size))
        return found

    def clear(self) -> None:
        self._layouts.clear()

    def add(self, version: str, size: ImageSize, layout: ImageLayout) -> None:
        self._layouts[version, size] = layout
        tokens = sum(len(each.token_ids) for each in self._layouts.values())
        while tokens > MOST_TOKENS:
            tokens -= len(self._layouts.popitem(last=False)[1].token_ids)


@dataclass(kw_only=True)
class LayoutQuery(Answering):
    """A request without a prompt that asks the vision encoder for each image size's token layout, and caches it."""

    sizes: tuple[ImageSize, ...]
    found: dict[ImageSize, ImageLayout]
    cache: LayoutCache
    version: str
    _reply: ImageLayout | None = None

    async def _run_on(self, instance: Instance) -> AttemptOutcome:
        channels = await self.channels.get(instance)
        # Query one size at a time: each may take half a second, and the first stage runs other sessions' steps in
        # between.
        for size in self.sizes:
            if size not in self.found:
                # Each size has its own session id, because the reply to an earlier attempt may still arrive.
                session_id = SessionId(f"{self.request.session_id} {size[0]}x{size[1]}")
                try:
                    await self._relay(channels.ask(AskLayout(session_id, *size)), channels)
                finally:
                    channels.end(session_id, cancel=False)
                assert self._reply is not None
                self.found[size] = self._reply
                self.cache.add(self.version, size, self._reply)
        return AttemptOutcome.STOP

    async def _take(self, node: NodeId, record: SessionRecord) -> AttemptOutcome | None:
        if not isinstance(record, LayoutReply):
            return await super()._take(node, record)
        self._reply = record.layout
        return AttemptOutcome.STOP
