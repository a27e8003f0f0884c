"""Keeps the measurements of this machine's speed, and decides what to measure next. Pure.

Measurements belong to a *fingerprint*: machine, engine versions and power source. Measurements are saved for several
fingerprints, so they need not be repeated after a laptop is unplugged or restarted. A *kind* of weights (a format such
as `q4g64`) is due for measurement

- when it is wanted and has no measurement under the present fingerprint;
- when it is wanted with a type of recurrent layer that has not been measured;
- when other programs disturbed its probe: soon after their load has dropped, at most a few times per agent run;
- when its measurement is noisy: every ten minutes while the machine is idle, at most a few times per agent run;
- when real runs have contradicted its measurement;
- after a failed probe, with a growing back-off.

Of several measurements the best is kept. A disturbed one never replaces an undisturbed one.

The speed book also records the models that have run far slower than their format predicts (`slow_models`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated

import msgspec

from meshinfer.base.bounds import at_least, finite, sized
from meshinfer.machine.throttling import GREATEST_FACTOR, NEWS_RATIO
from meshinfer.planning.files.model_form import GGUF_FORM
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import DeviceUse
from meshinfer.topology.engines import DEFAULT_ENGINE, profile_of
from meshinfer.topology.graph import quantise
from meshinfer.topology.speed import SLOW_MODELS_LIMIT, KindSpeed, NodeSpeed, Rate, SlowModel, engine_kind
from meshinfer.wire.speed_probe import GGUF_KINDS, LayerShape, MeasuredKind, SpeedReport, is_kind

KINDS_LIMIT = 16
"""Maximum number of weight formats to measure and store, equal to the number that a node's card can hold."""
FINGERPRINTS_LIMIT = 4
UNSTEADY_SPREAD = 0.1
"""A speed measurement counts as noisy above this spread, where its error is about 20 % or more.

The spread is half the interquartile range of the decode step times, divided by their median.
"""
UNSTEADY_AGAIN_SECONDS = 600.0
UNSTEADY_TRIES = 3
"""Maximum number of probes of a weight format whose results are noisy. If all are noisy, the best is kept."""
DISTURBED_LOAD = 0.1
"""A speed probe counts as disturbed if other programs used more than this share of all cores.

This is also the load above which planners reduce the node's predicted speed.
"""
IDLE_LOAD = 0.15
"""The machine counts as idle while its published CPU load is at most this.

The value allows for the published load differing from the true load by up to 0.1.
"""
DISTURBED_AGAIN_SECONDS = (20.0, 60.0, 600.0, 3600.0)
"""Successive minimum delays before repeating a probe that other programs disturbed.

When the list is exhausted, the probe is not repeated.
"""
FAILED_AGAIN_SECONDS = (60.0, 600.0, 3600.0)
"""Delays before retrying a probe after its first, second and every further consecutive failure."""
SLOW_MODEL_SECONDS = 24 * 3600.0
"""How long a model stays marked as far slower than predicted on this node, unless new steps confirm the mark.

If the mark made the planner move the model away, this node runs no more steps of it. Only this expiry then clears the
mark.
"""
USUAL_KIND = "q4g64"
"""The most common weight format of MLX models.

It is measured if no other format is needed, so that planners have a speed for every node.
"""
USUAL_GGUF_KIND = "q4_k"


def wanted_kinds(
    held: Iterable[ModelCard],
    others: Iterable[NodeCard],
    *,
    arithmetic: Arithmetic,
    engine: str = DEFAULT_ENGINE,
) -> dict[str, LayerShape]:
    """Return the weight formats that this node should measure with an engine, each with a layer shape to test.

    The formats of this node's models come first, with the shape of the largest such model. Formats that other nodes
    have measured come next. They are included because a plan compares nodes on the same format, and this node may fetch
    those nodes' models. Each shape includes the recurrent layer types from both sources.
    """
    wanted: dict[str, LayerShape] = {}
    only_gguf = profile_of(engine).form == GGUF_FORM
    usual = USUAL_GGUF_KIND if only_gguf else USUAL_KIND

    def want(kind: str, shape: LayerShape, recurrences: Iterable[str] = ()) -> None:
        if kind in GGUF_KINDS if only_gguf else is_kind(kind):
            own = kind if only_gguf else engine_kind(kind, arithmetic)
            wanted[own] = wanted.get(own, replace(shape, recurrences=())).with_recurrences(recurrences)

    runnable = (card for card in held if engine in card.engine_names)
    for card in sorted(runnable, key=lambda card: (-card.weight_bytes(0, card.layer_count, False), card.model_id)):
        shape = LayerShape.of(card)
        want(card.weight_kind, shape, shape.recurrences)
        want(card.head_kind, shape)
    sources = (device for card in others for device in card.devices_of(engine))
    published = {(each.kind, _recurrences(each.speed)) for source in sources for each in source.speeds}
    for kind, recurrences in sorted(published) or ([] if wanted else [(usual, ())]):
        want(kind, LayerShape(), recurrences)
    return dict(list(wanted.items())[:KINDS_LIMIT])


@dataclass(frozen=True, slots=True)
class KeptModel:
    """The saved record of a model that ran far slower than the speed probe of its weight format predicts."""

    digest: Annotated[str, sized(1, 128)]
    kind: Annotated[str, sized(0, 128)]
    stream_bytes_per_second: Rate
    """The effective weight read rate, derived from the model's measured step times.

    Unlike a slowdown factor, an absolute rate stays valid when the weight format is probed again.
    """
    seen_at: Annotated[float, finite(0)]
    """Unix time at which the model was last recorded as slow."""


@dataclass(frozen=True, slots=True)
class KeptSpeeds:
    """The speed measurements for one fingerprint: a machine, its engine versions and its power source."""

    fingerprint: Annotated[str, sized(1, 128)]
    kinds: Annotated[tuple[MeasuredKind, ...], sized(0, KINDS_LIMIT)] = ()
    memory_tried: bool = False
    memory_ceiling_bytes: Annotated[int, at_least(0)] = 0
    """Memory that the engine had allocated when an allocation was refused; 0 if none was refused."""
    slow_models: Annotated[tuple[KeptModel, ...], sized(0, SLOW_MODELS_LIMIT)] = ()


@dataclass(frozen=True, slots=True)
class KeptFile:
    """The content of `speed.json`."""

    format: int
    machines: Annotated[tuple[KeptSpeeds, ...], sized(0, FINGERPRINTS_LIMIT)]
    """The measurements for each machine fingerprint, newest first."""


FORMAT = 2
"""Format version of `speed.json`.

Raise it when a measurement's meaning changes: data in another format is dropped and measured again.
"""


@dataclass(slots=True)
class _Tries:
    """The probe attempts for one weight format since the agent started or the machine's fingerprint changed."""

    count: int = 0
    at: float = 0.0
    """When the latest probe ended. Before the first probe, this is when the weight format was first needed."""
    recurrences: tuple[str, ...] = ()
    """Recurrent layer types requested in the latest probe.

    An engine may not support them, so a missing result triggers no new probe.
    """


@dataclass(slots=True)
class SpeedBook:
    """This machine's speed measurements, for each recent combination of hardware, engine versions and power source."""

    fingerprint: str
    machines: dict[str, KeptSpeeds] = field(default_factory=dict[str, KeptSpeeds])
    """Speed measurements by fingerprint (hardware, engines, power source), oldest first, up to a limit."""
    _tries: dict[str, _Tries] = field(default_factory=dict[str, _Tries])
    _failures: int = 0
    _failed_until: float = 0.0
    _doubted: set[str] = field(default_factory=set[str])
    _still_doubted: set[str] = field(default_factory=set[str])
    """Weight formats that were measured again because their speed was in doubt, while other programs disturbed the probe.

    They are retried on the same schedule as any disturbed probe.
    """

    @classmethod
    def from_bytes(cls, data: bytes, fingerprint: str) -> SpeedBook:
        """Parse the content of `speed.json`. Unreadable data, or another format version, gives no measurements."""
        try:
            kept = msgspec.json.decode(data, type=KeptFile)
        except msgspec.DecodeError, UnicodeDecodeError:
            return cls(fingerprint)
        if kept.format != FORMAT:
            return cls(fingerprint)
        return cls(fingerprint, {machine.fingerprint: machine for machine in reversed(kept.machines)})

    def to_bytes(self) -> bytes:
        return msgspec.json.encode(KeptFile(FORMAT, tuple(reversed(self.machines.values()))))

    @property
    def present(self) -> KeptSpeeds:
        """The speed measurements for the current hardware, engine versions and power source."""
        return self.machines.get(self.fingerprint) or KeptSpeeds(self.fingerprint)

    @property
    def by_kind(self) -> dict[str, MeasuredKind]:
        return {measured.kind: measured for measured in self.present.kinds}

    def look(self, fingerprint: str) -> bool:
        """Set the digest of the current hardware, engine versions and power source. Returns whether it changed."""
        if fingerprint == self.fingerprint:
            return False
        self.fingerprint = fingerprint
        self._tries.clear()
        self._doubted.clear()
        self._still_doubted.clear()
        self._failures, self._failed_until = 0, 0.0
        return True

    def drop_implausible(self, is_plausible: Callable[[str, NodeSpeed], bool]) -> bool:
        """Drop all current speed measurements if `is_plausible` rejects any. Returns whether they were dropped."""
        if all(is_plausible(each.kind, each.speed) for each in self.present.kinds):
            return False
        self.machines[self.fingerprint] = replace(self.present, kinds=())
        return True

    def doubt(self) -> None:
        """Mark all weight formats for a new speed probe, whose results replace the old even if slower or noisier."""
        self._doubted = set(self.by_kind)

    def due(self, wanted: Mapping[str, LayerShape], now: float, load: float = 0.0) -> dict[str, LayerShape]:
        """Return the weight formats that are due for a probe. `load` is other programs' share of all cores."""
        if now < self._failed_until:
            return {}
        return {kind: shape for kind, shape in wanted.items() if self._is_due(kind, shape, now, load)}

    def _is_due(self, kind: str, shape: LayerShape, now: float, load: float) -> bool:
        if (known := self.by_kind.get(kind)) is None or kind in self._doubted:
            return True
        tries = self._tries.setdefault(kind, _Tries(at=now))
        if not set(shape.recurrences) <= {*_recurrences(known.speed), *tries.recurrences}:
            return True
        # Repeat a probe only if it can do better: the machine is idle, or the load has halved since the stored
        # measurement.
        if load > max(IDLE_LOAD, known.included_load / 2):
            return False
        if is_disturbed(known) or kind in self._still_doubted:
            pauses = DISTURBED_AGAIN_SECONDS[max(0, tries.count - 1) :]
            return bool(pauses) and now >= tries.at + pauses[0]
        is_unsteady = known.spread > UNSTEADY_SPREAD
        return is_unsteady and tries.count < UNSTEADY_TRIES and now >= tries.at + UNSTEADY_AGAIN_SECONDS

    def measured(
        self, report: SpeedReport, now: float, asked: Mapping[str, LayerShape] | None = None
    ) -> tuple[str, ...]:
        """Record a probe's report, and return the weight formats whose speeds have changed.

        `asked` holds the formats and layer shapes that the probe was requested to measure.
        """
        self._failures, self._failed_until = 0, 0.0
        kinds, changed = self.by_kind, list[str]()
        for new in report.kinds:
            tries = self._tries.setdefault(new.kind, _Tries())
            tries.count, tries.at = tries.count + 1, now
            tries.recurrences = (asked or {}).get(new.kind, LayerShape()).recurrences
            old = kinds.get(new.kind, new)
            is_doubted = new.kind in self._doubted | self._still_doubted
            is_spoiled = is_disturbed(new) and not is_disturbed(old)
            is_better = old is new or (is_doubted and not is_spoiled) or _quality(new) > _quality(old)
            self._doubted.discard(new.kind)
            if is_better:
                self._still_doubted.discard(new.kind)
            elif is_doubted:
                self._still_doubted.add(new.kind)
            merged = _with_recurrences_of(new, old) if is_better else _with_recurrences_of(old, new)
            if is_better or merged != old:
                # Reinsert the entry at the end, because the oldest entries are dropped beyond `KINDS_LIMIT`.
                kinds.pop(new.kind, None)
                kinds[new.kind] = merged
                changed.append(new.kind)
        present, memory = self.present, report.memory
        kept = KeptSpeeds(
            self.fingerprint,
            tuple(kinds.values())[-KINDS_LIMIT:],
            present.memory_tried or memory is not None,
            memory.usable_bytes if memory and memory.stopped_by == "refused" else present.memory_ceiling_bytes,
            present.slow_models,
        )
        self.machines.pop(self.fingerprint, None)
        self.machines[self.fingerprint] = kept
        while len(self.machines) > FINGERPRINTS_LIMIT:
            del self.machines[next(iter(self.machines))]
        return tuple(changed)

    def failed(self, now: float) -> float:
        """Record that a speed probe failed, and return the back-off in seconds until the next attempt."""
        back_off = FAILED_AGAIN_SECONDS[min(self._failures, len(FAILED_AGAIN_SECONDS) - 1)]
        self._failures += 1
        self._failed_until = now + back_off
        return back_off

    def speeds(self, applied: Callable[[str, NodeSpeed], NodeSpeed]) -> tuple[KindSpeed, ...]:
        """Return the speeds to publish on the node's card, sorted by weight format.

        `applied(kind, speed)` corrects a probed speed with measurements from real runs.
        """
        speeds = {kind: applied(kind, measured.speed) for kind, measured in sorted(self.by_kind.items())}
        return tuple(KindSpeed(kind, speed, self._slower_than(kind, speed)) for kind, speed in speeds.items())

    def slow_model(self, digest: str) -> KeptModel | None:
        return next((each for each in self.present.slow_models if each.digest == digest), None)

    def ran(self, digest: str, kind: str, factor: float, wall_time: float) -> None:
        """Record that a model takes `factor` times as long as its weight format predicts. 1 clears the record."""
        old, probed = self.slow_model(digest), self.by_kind[kind].speed
        new = KeptModel(digest, kind, probed.slower(factor).stream_bytes_per_second, wall_time)
        is_same = old is not None and (
            1 / NEWS_RATIO < new.stream_bytes_per_second / old.stream_bytes_per_second < NEWS_RATIO
            and wall_time < old.seen_at + SLOW_MODEL_SECONDS / 24
        )
        if not is_same:  # skip small changes, because each change is gossiped and saved
            others = [each for each in self.present.slow_models if each is not old]
            self._set_slow_models([*others, new] if factor > 1 else others)

    def expire_slow_models(self, wall_time: float) -> None:
        """Drop the records of slow models that no step has confirmed for `SLOW_MODEL_SECONDS`."""
        kept = self.present.slow_models
        self._set_slow_models([each for each in kept if abs(wall_time - each.seen_at) < SLOW_MODEL_SECONDS])

    def _set_slow_models(self, models: list[KeptModel]) -> None:
        if (kept := tuple(models[-SLOW_MODELS_LIMIT:])) != self.present.slow_models:
            self.machines[self.fingerprint] = replace(self.present, slow_models=kept)

    def _slower_than(self, kind: str, speed: NodeSpeed) -> tuple[SlowModel, ...]:
        own = (each for each in self.present.slow_models if each.kind == kind)
        factors = {each.digest: speed.stream_bytes_per_second / each.stream_bytes_per_second for each in own}
        return tuple(
            SlowModel(digest, quantise(min(factor, GREATEST_FACTOR)))
            for digest, factor in factors.items()
            if factor > NEWS_RATIO
        )


def is_disturbed(measured: MeasuredKind) -> bool:
    """Whether other programs were busy during any part of the probe."""
    return measured.peak_load > DISTURBED_LOAD


def without_load(measured: MeasuredKind, node: NodeCard, device: DeviceUse) -> NodeSpeed:
    """Remove other programs' load from a measured speed, because planners apply it again as `node.slowdown`.

    At most the present load is removed, so a prediction is never faster than the measurement.
    """
    if (
        not device.arithmetic.has_kernels
    ):  # without the CPU kernels, the probe measures CPU time, which excludes the load
        return measured.speed
    return measured.speed.slower(1 / replace(node, load=min(node.load, measured.included_load)).slowdown_of(device))


def _recurrences(speed: NodeSpeed) -> tuple[str, ...]:
    return tuple(each.name for each in speed.recurrences)


def _with_recurrences_of(measured: MeasuredKind, other: MeasuredKind) -> MeasuredKind:
    """Return `measured` with the recurrent layer speeds that only `other` has.

    If any are added and `other` was disturbed by other programs, the result counts as disturbed too.
    """
    speed = measured.speed
    further = tuple(each for each in other.speed.recurrences if not speed.recurrence(each.name))
    peak_load = max(measured.peak_load, other.peak_load if further else 0.0)
    return replace(measured, speed=replace(speed, recurrences=speed.recurrences + further), peak_load=peak_load)


def _quality(measured: MeasuredKind) -> tuple[bool, float, float]:
    """Rank a measurement: undisturbed is best, then the least noisy.

    Disturbed measurements are ranked by speed, because a constant load looks steady too.
    """
    speed = measured.speed
    if is_disturbed(measured):
        return False, 0.0, speed.stream_bytes_per_second * speed.flops_per_second
    return True, -measured.spread, speed.stream_bytes_per_second
