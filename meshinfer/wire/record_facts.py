"""The typed content of the replicated records about keys, usage, laptops and sign-outs (`model_records`). Pure."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

EARLIER = "earlier"
"""Stands for the months whose usage is known only in sum."""


@dataclass(frozen=True, slots=True)
class Tally:
    """Requests and their tokens. `cached_tokens` are among the `prompt_tokens`, and `last_used` is a Unix time."""

    requests: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    generated_tokens: int = 0
    last_used: int | None = None

    def __add__(self, other: Tally) -> Tally:
        return Tally(
            self.requests + other.requests,
            self.prompt_tokens + other.prompt_tokens,
            self.cached_tokens + other.cached_tokens,
            self.generated_tokens + other.generated_tokens,
            max(self.last_used or 0, other.last_used or 0) or None,
        )


class CountedKey(msgspec.Struct, frozen=True, tag="key"):
    """Marks a client's key whose every use was recorded. Releases up to 0.11.0 recorded none, or only some."""


class KeyExpiry(msgspec.Struct, frozen=True, tag="expiry"):
    """`at` is a Unix time, or None for never. `lifetime_seconds` is what a renewal grants by default."""

    at: int | None = None
    lifetime_seconds: float | None = None

    def has_passed(self, now: float) -> bool:
        return self.at is not None and self.at <= now

    def after(self, seconds: float | None, now: float) -> KeyExpiry:
        """The expiry in `seconds` from now. With 0 it has passed on every laptop's clock, and keeps the lifetime."""
        if seconds is None:
            return KeyExpiry()
        return KeyExpiry(round(now + seconds), seconds) if seconds else KeyExpiry(0, self.lifetime_seconds)


class KeyUsage(msgspec.Struct, frozen=True, tag="usage"):
    """What one key has used."""

    months: dict[str, dict[str, Tally]] = {}
    """By month in UTC, such as 2027-01, or `EARLIER`; and then by model."""
    called_at: int = 0
    """The Unix time of its latest call to any route."""

    def __add__(self, other: KeyUsage) -> KeyUsage:
        months = {month: dict(models) for month, models in self.months.items()}
        for month, models in other.months.items():
            for model_id, tally in models.items():
                months.setdefault(month, {})[model_id] = months.get(month, {}).get(model_id, Tally()) + tally
        return KeyUsage(months, max(self.called_at, other.called_at))

    @property
    def by_month(self) -> dict[str, Tally]:
        """The oldest first."""
        order = sorted(self.months, key=lambda month: (month != EARLIER, month))
        return {month: sum(self.months[month].values(), Tally()) for month in order}

    @property
    def by_model(self) -> dict[str, Tally]:
        return dict(sorted(self.keeping(0).months.get(EARLIER, {}).items()))

    @property
    def total(self) -> Tally:
        return sum(self.by_month.values(), Tally(last_used=self.called_at or None))

    def keeping(self, count: int) -> KeyUsage:
        """The same usage, with all but the latest `count` months added to `EARLIER`."""
        kept = sorted(self.months.keys() - {EARLIER}, reverse=True)[:count]
        older = (KeyUsage({EARLIER: models}) for month, models in self.months.items() if month not in kept)
        return sum(older, KeyUsage({month: self.months[month] for month in kept}, self.called_at))


@dataclass(frozen=True, slots=True)
class LaptopDevice:
    name: str
    backend: str
    memory_total_bytes: int


class LaptopFacts(msgspec.Struct, frozen=True, tag="laptop"):
    """The lasting fields of a node's entry in `GET /topology`."""

    version: str
    platform: str
    accelerator: str
    cpu_cores: int
    memory_total_bytes: int
    engines: tuple[str, ...]
    devices: tuple[LaptopDevice, ...]


class SignedOut(msgspec.Struct, frozen=True, tag="sign-outs"):
    """The sign-ins of one key that were revoked at one node."""

    sign_ins: dict[str, tuple[int, int]] = {}
    """When each sign-in began and ended, by its digest."""
    up_to: int = -1
    """Sign-ins that began up to this time are revoked too."""


RecordFacts = CountedKey | KeyExpiry | KeyUsage | LaptopFacts | SignedOut
