"""Asks a model's vision encoder for the tokens of images, which a prompt needs before it can be sent.

A query gets its instance as a request does (`answering`), so it places the model, waits for repairs and retries in the same way.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.serving.instances import Instance
from meshinfer.serving.sessions.answering import Answering
from meshinfer.wire.images import ImageLayout
from meshinfer.wire.records import AskLayouts, Layout, SessionRecord
from meshinfer.wire.requests import Finished

MOST_TOKENS = 2**19
"""In all cached layouts: some 20 MB, and over a hundred sizes of the largest images."""

Size = tuple[int, int]
"""Width and height."""


class LayoutCache:
    """The layouts that this origin has learnt, by the model's digest and the image's size. Pure."""

    def __init__(self) -> None:
        self._layouts: OrderedDict[tuple[str, Size], ImageLayout] = OrderedDict()
        """The least recently used first."""

    def find(self, digest: str, sizes: Iterable[Size]) -> dict[Size, ImageLayout]:
        """The layouts of those sizes that are known."""
        found = {size: self._layouts[digest, size] for size in sizes if (digest, size) in self._layouts}
        for size in found:
            self._layouts.move_to_end((digest, size))
        return found

    def add(self, digest: str, layouts: Mapping[Size, ImageLayout]) -> None:
        self._layouts.update({(digest, size): layout for size, layout in layouts.items()})
        tokens = sum(len(layout.token_ids) for layout in self._layouts.values())
        while tokens > MOST_TOKENS:
            tokens -= len(self._layouts.popitem(last=False)[1].token_ids)


@dataclass(kw_only=True)
class LayoutQuery(Answering):
    """Adds the layouts of `sizes` to `found` and to the `cache`. Its request has no prompt."""

    sizes: tuple[Size, ...]
    found: dict[Size, ImageLayout]
    cache: LayoutCache
    _missing: set[Size] = field(default_factory=set[Size])

    async def _run_on(self, instance: Instance) -> bool:
        session_id, self._missing = self.request.session_id, set(self.sizes)
        channels = await self.channels.get(instance)
        try:
            await self._relay(channels.ask_layouts(AskLayouts(session_id, self.sizes)), channels)
        finally:
            channels.end(session_id, cancel=False)
        self.cache.add(instance.placement.model_digest, {size: self.found[size] for size in self.sizes})
        await self.events.send(Finished("stop", instance.placement.node_ids))
        return True

    async def _take(self, node: NodeId, record: SessionRecord) -> Literal["", "stop", "length"]:
        if not isinstance(record, Layout):
            return await super()._take(node, record)
        self.found[record.width, record.height] = record.layout
        self._missing.discard((record.width, record.height))
        return "" if self._missing else "stop"
