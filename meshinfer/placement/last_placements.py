"""Remembers the last placement of each model, so that it gets the same layer split and context after an unload or a
restart.

Every node records what it sees, because any may be elected to plan. Placements that a user fixed are left to
`remembered_loads`. The file is only a hint: without it, plans still prefer the layers that nodes have stored.
"""

from __future__ import annotations

import logging
from functools import partial

import msgspec
import trio

from meshinfer.base.ids import ModelId
from meshinfer.node.this_node import ThisNode
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.placement import Placement

log = logging.getLogger(__name__)

FILE_NAME = "placements.json"
MOST_MODELS = 64
"""Maximum number of models remembered. It matches the limit on the models in a node's card.

The model placed longest ago is dropped first.
"""


class LastPlacements:
    """The placements in which models were last ready; `run` records them."""

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        self._path = this_node.settings.home / FILE_NAME
        self._placements = {each.model_id: each for each in self._read() if each.is_whole}

    def of(self, model_id: ModelId) -> Placement | None:
        return self._placements.get(model_id)

    async def run(self) -> None:
        watch = self._this_node.mesh.changes()
        while True:
            if changed := self._changed():
                others = [each for each in self._placements.items() if each[0] not in changed]
                self._placements = dict([*others, *changed.items()][-MOST_MODELS:])
                with trio.CancelScope(shield=True):  # finish the write even if the agent exits right after a load
                    await self._write()
            await watch.changed()

    def _changed(self) -> dict[ModelId, Placement]:
        ready = [each.placement for each in self._this_node.instances() if each.state == "ready"]
        first = {each.model_id: each for each in sorted(ready, key=lambda each: -each.copy_depth)}
        return {
            model_id: each
            for model_id, each in first.items()
            if not (each.is_fixed or each.embedder or each.stands_in_for)
            # Compare by `repr`, because `==` ignores the model's optional components and the needed context length.
            and repr(each) != repr(self.of(model_id))
        }

    def _read(self) -> list[Placement]:
        report = partial(log.info, "%s cannot be read, so models may get other cuts: %s", self._path)
        return read_state(self._path, list[Placement], on_damage=report) or []

    async def _write(self) -> None:
        content = msgspec.json.format(msgspec.json.encode([each.to_json() for each in self._placements.values()]))
        try:
            await self._this_node.in_thread(partial(write_atomically, self._path, content))
        except OSError as error:
            log.warning("%s cannot be written, so a restart may move layers: %s", self._path, error)
