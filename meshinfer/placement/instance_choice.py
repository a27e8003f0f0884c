"""Finds an instance that can serve a request: one that is ready, has the prompt cached, or is least busy.

`request_routing` then compares the ready ones by their predicted times.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.node.instances import Instance, is_copy_of
from meshinfer.node.this_node import ThisNode
from meshinfer.topology.placement import Placement


@dataclass(frozen=True, slots=True)
class Begun:
    """The requirements for resuming a response on an instance."""

    model_digest: str
    """The digest of the weights that began the response. Other weights cannot continue it."""
    least_tokens: int
    """The KV pool size that the response needs. A smaller pool has to grow first."""
    instance: Instance | None = None
    """The instance on which the response last ran. If that instance was deleted, the response ends."""

    def fits(self, instance: Instance) -> bool:
        return instance.placement.pool_tokens >= self.least_tokens


class InstanceChoice:
    """Chooses an instance for each of this node's requests, and counts the requests at each instance.

    Args:
        is_deleted: whether an instance was deleted, even if it is still in the view.
    """

    def __init__(self, this_node: ThisNode, is_deleted: Callable[[Instance], bool]) -> None:
        self._this_node = this_node
        self._is_deleted = is_deleted
        self._requests: Counter[InstanceId] = Counter()
        """Number of this node's requests that are running or queued at each instance."""
        self._tokens: Counter[InstanceId] = Counter()
        """Total KV pool tokens that this node's requests need at each instance."""

    @contextmanager
    def used(self, instance: Instance, tokens: int = 0) -> Generator[None]:
        """Record that a request is using `instance` and `tokens` of its KV pool while this context is open."""
        self._requests[instance.instance_id] += 1
        self._tokens[instance.instance_id] += tokens
        try:
            yield
        finally:
            self._requests[instance.instance_id] -= 1
            self._tokens[instance.instance_id] -= tokens

    def pool_wanted(self, instance: Instance, tokens: int, interleaved_tokens: int) -> int:
        """Return the KV pool size needed to admit a new session of `tokens`.

        If a slot is free, the session would run alongside this node's other sessions, so their tokens are added.
        Autoscaled slots do not count, because they are freed later and a grown pool is not. The pool should also
        hold the `interleaved_tokens` of conversations that take turns with this one, or each would evict the next.
        """
        has_slot = self._requests[instance.instance_id] < instance.placement.concurrency
        return tokens + max(self._tokens[instance.instance_id] * has_slot, interleaved_tokens)

    def _load(self, instance: Instance) -> float:
        """Return the instance's load: its running and queued sessions per slot.

        The gossiped session count can be seconds old, so this node's own request count is used if it is higher.
        """
        return max(instance.sessions, self._requests[instance.instance_id]) / instance.placement.slots

    def has_place_elsewhere(self, instance: Instance, *, images: bool = False) -> bool:
        """Whether this instance has a queue while another instance of the model has a free slot.

        With `images`, the other instance must also have a vision encoder.
        """
        placement = instance.placement
        known = {each.instance_id: each for each in self._this_node.instances_of(placement.model_id)}
        here = known.pop(instance.instance_id, None)
        return (
            here is not None
            and self._load(here) > 1
            and any(
                each.state == "ready"
                and each.placement.serves(placement.pool_tokens, images=images)
                and self._load(each) < 1
                for each in known.values()
            )
        )

    def best(
        self,
        model_id: ModelId,
        tokens: int,
        begun: Begun | None,
        warm: InstanceId | None,
        *,
        images: bool = False,
        avoid: frozenset[NodeId] = frozenset(),
    ) -> Instance | None:
        """Return the best known instance of a model, or None if there is none.

        The first criterion is capability: a large enough KV pool and, for `images`, a vision encoder. It outranks the
        state, because a broken instance can be repaired. States rank in the order ready, loading, placing, broken. Ties
        go to the `warm` instance, which has the prompt cached, and then to the least busy instance. An instance counts
        as broken if one of its nodes is unresponsive or in `avoid`.
        """
        order = {"ready": 0, "loading": 1, "placing": 2, "broken": 3}
        known = self._this_node.instances_of(model_id)
        if begun is None:
            known = [each for each in known if not self._this_node.is_outdated(each)]
        known = [each for each in known if not self._is_deleted(each)]
        usable = [each.placement for each in known if self._this_node.is_usable(each, avoid)]

        def is_lost_copy(placement: Placement) -> bool:
            return placement not in usable and any(is_copy_of(placement, each) for each in usable)

        def state_of(instance: Instance) -> str:
            if instance.placement not in usable:
                return "broken"
            # While an instance is only resizing its KV pool, treat it as ready for the responses that it was running.
            # Otherwise those responses would all move to other instances.
            is_resizing = instance.epoch > 1 and all(each and each.progress == 1 for each in instance.reports)
            has_run_here = begun and begun.instance and begun.instance.instance_id == instance.instance_id
            return "ready" if is_resizing and has_run_here else instance.state

        return min(
            (each for each in known if not is_lost_copy(each.placement)),
            key=lambda instance: (
                begun is not None and instance.placement.model_digest != begun.model_digest,
                images and not instance.placement.vision,
                instance.placement.pool_tokens < tokens or (begun is not None and not begun.fits(instance)),
                order[state_of(instance)],
                # Prefer the instance on which the response began: it may still hold the KV cache.
                begun is None or begun.instance is None or instance.instance_id != begun.instance.instance_id,
                instance.instance_id != warm or self._load(instance) >= 1,
                self._load(instance),
                instance.instance_id,
            ),
            default=None,
        )


BLOCK_TOKENS = 64
"""Granularity, in tokens, at which cache-aware routing tracks prompt prefixes."""
MOST_BLOCKS = 16384
"""Maximum number of tracked prefix blocks: a million tokens, in about 2 MB.

All instances' prefix caches together rarely hold more.
"""
TAKING_TURNS = 16
TURN_SECONDS = 600.0
"""A KV pool grows for at most so many conversations that take turns, if each continues within this time.

Raising either lets a batch or an abandoned chat grow the pool.
"""


@dataclass(frozen=True, slots=True)
class _Conversation:
    prefix: int
    """The digest of its latest prompt without the last whole block, which the next turn may render differently."""
    tokens: int
    instance_id: InstanceId
    asked_at: float


class WarmInstances:
    """Tracks which instance has prefilled each prompt prefix, so that the next turn of a chat hits its prefix cache.

    Pure.

    Only this node's own requests are tracked, because a client usually sends its next request to the same node.
    """

    def __init__(self) -> None:
        self._instances: OrderedDict[int, tuple[InstanceId, ...]] = OrderedDict()
        """The instances that have prefilled each prompt prefix, the most recent last.

        Keyed by the prefix's digest, in LRU order.
        """
        self._conversations: list[_Conversation] = []
        """The latest conversations, the least recently used first."""

    def take_turn(
        self, model_id: ModelId, prompt: Sequence[int], instance_id: InstanceId, salt: str, now: float
    ) -> int:
        """Record a request, and return the tokens of the other conversations since its previous turn arrived.

        That is its reuse distance on the instance, which is 0 for a new conversation.
        """
        if not (prefixes := [*_prefixes(model_id, prompt, salt)])[1:]:
            return 0
        known = set(prefixes)
        recent = [each for each in self._conversations if now < each.asked_at + TURN_SECONDS]
        since = [*takewhile(lambda each: each.prefix not in known, reversed(recent))]
        others = [each for each in recent if each.prefix not in known]
        self._conversations = [*others, _Conversation(prefixes[-2], len(prompt), instance_id, now)][-TAKING_TURNS:]
        return sum(each.tokens for each in since if each.instance_id == instance_id) if others != recent else 0

    def remember(self, model_id: ModelId, token_ids: Sequence[int], instance_id: InstanceId, salt: str = "") -> None:
        """Record that `instance_id` has prefilled `token_ids`, and so probably has them in its prefix cache."""
        for prefix in _prefixes(model_id, token_ids, salt):
            others = (each for each in self._instances.get(prefix, ()) if each != instance_id)
            self._instances[prefix] = (*others, instance_id)
            self._instances.move_to_end(prefix)
        while len(self._instances) > MOST_BLOCKS:
            self._instances.popitem(last=False)

    def find(self, model_id: ModelId, token_ids: Sequence[int], salt: str = "") -> InstanceId | None:
        """The instance that has prefilled the longest prefix of these tokens."""
        found = None
        for prefix in _prefixes(model_id, token_ids, salt):
            if prefix not in self._instances:
                break
            found = self._instances[prefix][-1]
        return found

    def cached_tokens(
        self, model_id: ModelId, token_ids: Sequence[int], instance_id: InstanceId | None = None, salt: str = ""
    ) -> int:
        """Return the prefix length, in whole blocks, that `instance_id` (None: any instance) has prefilled."""
        holders = (self._instances.get(prefix, ()) for prefix in _prefixes(model_id, token_ids, salt))
        held = (instance_id in each if instance_id else bool(each) for each in holders)
        return BLOCK_TOKENS * sum(takewhile(bool, held))


def _prefixes(model_id: ModelId, token_ids: Sequence[int], salt: str) -> Iterator[int]:
    """A digest of each prefix that consists of whole blocks, the shortest first."""
    digest = hash((model_id, salt))
    for start in range(0, len(token_ids) - BLOCK_TOKENS + 1, BLOCK_TOKENS):
        digest = hash((digest, *token_ids[start : start + BLOCK_TOKENS]))
        yield digest
