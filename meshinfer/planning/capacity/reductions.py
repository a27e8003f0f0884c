"""What a placement has given up for lack of memory (`fallbacks`), and in which order it takes that back. Pure.

A placement is *reduced* if it has less than its `Placement.wanted`. A restoration must raise its `Merits` and lower none,
except that experts in memory and the KV cache's bits outrank the rest. So restorations can never form a cycle.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from operator import ge
from typing import NamedTuple, get_args

from meshinfer.planning.capacity.pool_sizes import pool_sizes, with_pool
from meshinfer.planning.workload import Workload
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT, KvFormat
from meshinfer.topology.placement import Placement

_IN_USE_SECONDS_PER_TOKEN, _LONGEST_IN_USE_SECONDS = 0.25, 3600.0
"""How long an idle conversation counts as in use: ten minutes at 2,400 tokens, and at most an hour, from 14,400.

Higher values delay the switch from an 8-bit KV cache back to 16 bits. Lower values make a coding agent prefill again
after a break.
"""
_BITS = dict(zip(get_args(KvFormat), (32, 16, 8), strict=True))


class Merits(NamedTuple):
    """A placement's score for each feature that scarce memory can reduce, capped at what the user asked for."""

    experts: bool
    kv_cache: int
    slots: int
    context: int
    drafts: bool

    @classmethod
    def of(cls, placement: Placement) -> Merits:
        wanted = placement.asked
        return cls(
            experts=wanted.disk_experts or not placement.has_disk_experts,
            kv_cache=min(_BITS[placement.kv_format], _BITS[wanted.kv_cache or DEFAULT_KV_FORMAT]),
            slots=min(placement.concurrency, wanted.concurrency),
            context=min(placement.pool_tokens, wanted.pool_tokens),
            drafts=bool(placement.draft) if wanted.draft else placement.has_drafts or not wanted.has_drafts,
        )

    @property
    def major(self) -> tuple[bool, int]:
        """The two scores that outrank the others: experts in memory, and the KV cache's bits."""
        return self.experts, self.kv_cache

    def has_all_of(self, other: Merits) -> bool:
        return all(map(ge, self, other, strict=False))

    def improves_on(self, old: Merits) -> bool:
        if self.major != old.major:
            return all(map(ge, self.major, old.major, strict=False))
        return self != old and self.has_all_of(old)


def reductions(placement: Placement) -> dict[str, str]:
    """Describe each feature that the placement gave up for lack of memory, keyed by the field names of `Merits`."""
    if placement.embedder:
        return {}
    wanted, has = placement.asked, Merits.of(placement)
    bits = _BITS[wanted.kv_cache or DEFAULT_KV_FORMAT]
    rows = (
        ("experts", not (has.experts or placement.stands_in_for), "experts on the disk"),
        ("kv_cache", has.kv_cache < bits, f"{has.kv_cache}-bit KV cache"),
        ("slots", has.slots < wanted.concurrency, f"{has.slots} of {wanted.concurrency} slots"),
        ("context", has.context < wanted.pool_tokens, f"KV cache for {has.context:,} of {wanted.pool_tokens:,} tokens"),
        ("drafts", not has.drafts, f"no {wanted.draft or 'draft model or MTP head'}"),
    )
    return {name: text for name, is_lacking, text in rows if is_lacking}


def in_use_seconds(tokens: int) -> float:
    """How long a conversation counts as in use after its last token. A longer one costs more to prefill again."""
    return min(tokens * _IN_USE_SECONDS_PER_TOKEN, _LONGEST_IN_USE_SECONDS)


def fuller_variants(running: Placement, limit: int, *, is_in_use: bool) -> Iterator[Placement]:
    """Yield variants of `running` that regain KV precision, pool size or a draft model, the most complete first.

    Their seats are those of `running`, and may not fit. `limit` is the model's context limit. A conversation that
    `is_in_use` keeps its format and its pool. Otherwise a grown pool may shrink, since it grows again on demand.
    """
    wanted, old = running.asked, Merits.of(running)
    least_tokens = running.pool_tokens if is_in_use else min(running.pool_tokens, wanted.context_tokens)
    full = Workload(wanted.context_tokens, wanted.concurrency)
    present = Workload(running.context_tokens, running.concurrency)
    sizes = [*pool_sizes(with_pool(full, max(least_tokens, full.pool_tokens), limit), least_tokens, limit), present]
    may_get_bits = "kv_cache" in reductions(running) and not is_in_use
    for kv_cache in (wanted.kv_cache, running.kv_cache) if may_get_bits else (running.kv_cache,):
        for size in dict.fromkeys(sizes):
            for draft in dict.fromkeys((running.draft if is_in_use else wanted.draft or running.draft, running.draft)):
                variant = replace(
                    running,
                    kv_cache=kv_cache,
                    context_tokens=size.context_tokens,
                    concurrency=size.concurrency,
                    max_concurrency=running.max_concurrency if running.max_concurrency > size.concurrency else 0,
                    draft=draft,
                    extra_slots=0,
                )
                at_best = Merits.of(variant)._replace(experts=True, drafts=old.drafts or not is_in_use)
                if at_best.improves_on(old):
                    yield variant
