"""Finds the stored models that can serve as draft models for a target model.

The draft and the target need the same vocabulary. Their tokenizers are compared once, in the background, as soon as
both models are stored. The comparison is skipped if the tokenizer files are identical, or if the catalogue pairs the
two models.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.models.catalogue import companion_of
from meshinfer.models.formats.filenames import GGUF_VOCABULARY, TOKENIZER
from meshinfer.models.manifest import has_code
from meshinfer.node.reachability import within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.companions.auto_draft import suitable_drafts
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.wire.messages import ModelInfo

log = logging.getLogger(__name__)

CARDS_SECONDS = 0.5
"""How long a model load waits for peers to send the model cards of possible drafts. A reply takes milliseconds."""
COMPARE_SECONDS = 3.0
"""How long a load waits for draft and target vocabularies to be compared, from the start. That takes 1 to 2 s."""
RETRY_SECONDS = 300.0


@dataclass(slots=True)
class _Comparison:
    began_at: float
    done: trio.Event = field(default_factory=trio.Event)
    is_same: bool | None = None
    """Whether the two vocabularies are equal. None while the comparison runs, or if it has failed."""


class StoredDrafts:
    """Finds stored draft models for speculative decoding. Their vocabularies are compared by tasks in `nursery`."""

    def __init__(self, this_node: ThisNode, nursery: trio.Nursery) -> None:
        self._node, self._nursery = this_node, nursery
        self._comparisons: dict[tuple[frozenset[str], frozenset[str]], _Comparison] = {}
        self._comparing = trio.Lock()  # run one comparison at a time, because each starts a process of up to 500 MB

    async def of(self, card: ModelCard) -> list[ModelCard]:
        """Return the suitable draft models and separately stored draft heads for `card`, best first.

        A candidate is omitted if its lookup or vocabulary comparison times out.
        """
        infos = await self._infos(card)
        drafts = suitable_drafts(card, (each.card for each in infos.values() if not has_code(each)))
        own, companion = infos.get(card.model_id), companion_of(card.model_id)
        deadline = trio.current_time() + COMPARE_SECONDS
        return [
            each
            for each in drafts
            if each.is_separate_head
            or each.model_id == companion
            or (own and await self._has_same_vocabulary(own, infos[each.model_id], deadline))
        ]

    async def _infos(self, card: ModelCard) -> dict[ModelId, ModelInfo]:
        """Fetch the descriptions of the target model and its draft candidates.

        A candidate is less than half the target's size, and is stored completely on a reachable node.
        """
        size_bytes = card.weight_bytes(0, card.layer_count, Arithmetic.FLOAT32_OVER_STORED)
        reached = within_reach(self._node) - self._node.mesh.doubtful()
        held = (each for node in self._node.mesh.topology().nodes if node.node_id in reached for each in node.models)
        found: dict[ModelId, ModelInfo] = {}

        async def get(model_id: ModelId) -> None:
            with suppress(MeshinferError, OSError):
                found[model_id] = await self._node.model_cards.get(model_id)

        with trio.move_on_after(CARDS_SECONDS):
            async with trio.open_nursery() as nursery:
                for model_id in sorted(
                    {card.model_id, *(it.model_id for it in held if it.file_bytes < size_bytes / 2)}
                ):
                    nursery.start_soon(get, model_id)
        return found

    async def _has_same_vocabulary(self, model: ModelInfo, draft: ModelInfo, deadline: float) -> bool:
        key, now = (_tokenizer_digests(model), _tokenizer_digests(draft)), trio.current_time()
        if key[0] == key[1]:
            return True
        known = self._comparisons.get(key)
        if known is None or (known.done.is_set() and known.is_same is None and now > known.began_at + RETRY_SECONDS):
            known = self._comparisons[key] = _Comparison(now)
            self._nursery.start_soon(self._compare, model.card.model_id, draft.card.model_id, known)
        with trio.move_on_at(min(deadline, known.began_at + COMPARE_SECONDS)):
            await known.done.wait()
        return bool(known.is_same)

    async def _compare(self, model_id: ModelId, draft_id: ModelId, comparison: _Comparison) -> None:
        try:
            async with self._comparing:
                compare = self._node.has_same_vocabulary
                comparison.is_same = compare is not None and await compare(model_id, draft_id)
        except (MeshinferError, OSError, RuntimeError) as error:  # RuntimeError covers other failures of the process
            log.info("the vocabularies of %s and %s cannot be compared: %s", model_id, draft_id, error)
        comparison.done.set()


def _tokenizer_digests(info: ModelInfo) -> frozenset[str]:
    digests = [file.sha256 for file in info.files if file.name in {TOKENIZER, GGUF_VOCABULARY}]
    return frozenset(digests or [info.card.digest])
