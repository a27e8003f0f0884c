"""A pipeline in one process that can lose stages. The stages are real, channels are function calls."""

from __future__ import annotations

import atexit
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_map

from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.engine.mlx.loading import loader
from meshinfer.engine.mlx.loading.loader import open_model
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.stepping import MlxStage, as_tensors
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import Frame
from meshinfer.wire.records import OpenSession, PromptScores, RunnerRecord, Sampling, Token
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepAnswer, StepControl
from tests.engine.mlx import vlm_models
from tests.engine.mlx.every_model import tiny_config
from tests.engine.mlx.tiny_models import CONFIGS, VOCABULARY, make_model, model_of

INSTANCE = InstanceId("0123456789abcdef")
CHUNK, CONCURRENCY, CONTEXT, SNAPSHOTS = 8, 4, 256, 10


@functools.cache
def _vlm_directory(name: str) -> TemporaryDirectory[str]:
    """It stays until the process ends, because n-gram tables are read from their file."""
    pytest.importorskip("mlx_vlm")
    directory = TemporaryDirectory(ignore_cleanup_errors=True)
    atexit.register(directory.cleanup)
    vlm_models.write_model(Path(directory.name), name)
    return directory


def sharp_model(name: str) -> nn.Module:
    """`make_model` with larger matrices, so that a single wrong key changes tokens. There is a test for this."""
    if name in vlm_models.ROLLED_BACK:
        return open_model(Path(_vlm_directory(name).name))[0]
    model = make_model(name) if name in CONFIGS else model_of(tiny_config(name))
    larger: Any = tree_map(lambda w: 3 * w if w.ndim > 1 else w, model.parameters())
    model.update(larger)
    mx.eval(model.parameters())
    return model


@dataclass(frozen=True)
class Loss:
    """The loss of seat `victim` in a step (counted from 1 over all epochs), after `reach` seats have run the step."""

    step: int
    victim: int
    reach: int


def wanted(number: int, prompt: Sequence[int], count: int, sampling: Sampling) -> OpenSession:
    return OpenSession(SessionId(f"{number:032x}"), INSTANCE, 1, tuple(prompt), 0, count, (), sampling)


class Origin:
    """Opens and reopens sessions. Also stands in for its channel to the first stage."""

    peer = "origin"

    def __init__(self, records: Sequence[OpenSession]) -> None:
        self.records = {record.session_id: record for record in records}
        self.emitted: dict[str, list[int]] = {record.session_id: [] for record in records}
        self.cached: dict[str, int] = {}
        """Tokens of each prompt that no stage had to compute."""
        self.ended: set[str] = set()
        self.scores: dict[str, list[float]] = {record.session_id: [] for record in records}

    def send(self, _frame: Frame) -> bool:
        return True

    def hear(self, _origin: str, record: RunnerRecord) -> bool:
        if isinstance(record, PromptScores):
            assert record.position == len(self.scores[record.session_id]) + 1
            self.scores[record.session_id] += [logprob for logprob, _ in record.scores]
        if isinstance(record, Token):
            emitted = self.emitted[record.session_id]
            if record.index < len(emitted):
                assert emitted[record.index] == record.token_id, "a token has changed"
            else:
                assert record.index == len(emitted), "a token is missing"
                self.cached.setdefault(record.session_id, record.cached_tokens)
                emitted.append(record.token_id)
            if record.finish:
                self.ended.add(record.session_id)
        return True

    def unfinished(self, epoch: int) -> list[OpenSession]:
        """The unfinished sessions, as the origin opens them in `epoch`."""
        return [
            replace(
                record,
                epoch=epoch,
                token_ids=(*record.token_ids, *self.emitted[key]),
                emitted=len(self.emitted[key]),
                max_new_tokens=record.max_new_tokens - len(self.emitted[key]),
                resumed=record.resumed or epoch > record.epoch,
                scores_from=0 if self.emitted[key] else record.scores_from + len(self.scores[key]),
            )
            for key, record in self.records.items()
            if key not in self.ended
        ]


class FragilePipeline:
    """A tiny model on three seats, or whole, in one process."""

    def __init__(self, name: str, losses: Sequence[Loss] = (), *, is_whole: bool = False) -> None:
        self.name = name
        self.structure = structure = Structure.probe(sharp_model(name))
        cuts = () if is_whole else (structure.cut_points[0], structure.cut_points[-1])
        self.edges = [0, *cuts, structure.layer_count]
        self.losses = {loss.step: loss for loss in losses}
        seats = tuple(Seat(NodeId(f"node{i}"), a, b) for i, (a, b) in enumerate(itertools.pairwise(self.edges)))
        placement = Placement(
            ModelId("tiny"), "digest", structure.layer_count, "pipeline", "libp2p", CONTEXT, CONCURRENCY, seats
        )
        self.load = LoadSeat("", INSTANCE, 1, placement, 0, "127.0.0.1", CHUNK, 0)
        self.steps = 0
        self.log: list[StepControl] = []
        self.keeps = True
        """False: stages forget everything when the pipeline breaks."""
        self.meddle: Callable[[StepControl], StepControl] = lambda control: control
        """Changes the control part of a step on its way to the next stage."""
        self.stages = [self.new_stage(seat) for seat in range(len(seats))]

    def new_stage(self, seat: int) -> MlxStage:
        start, end = self.edges[seat : seat + 2]
        stepper = MlxStage(
            self.load_layers(start, end),
            max_rows=CONCURRENCY,
            max_tokens=max_step_tokens(self.load),
            context_tokens=CONTEXT,
        )
        stepper.set_limits(
            max_rows=CONCURRENCY, max_tokens=max_step_tokens(self.load), context_tokens=CONTEXT, snapshots=SNAPSHOTS
        )
        stepper.set_stage(seat, len(self.edges) - 1)
        return stepper

    def load_layers(self, start: int, end: int) -> loader.LoadedSeat:
        return loader.LoadedSeat(Stage(sharp_model(self.name), start, end, self.structure), self.name, VOCABULARY, 0)

    def run(self, records: Sequence[OpenSession]) -> list[list[int]]:
        """The answers to `records`. Lost stages are replaced."""
        self.origin = origin = Origin(records)
        while True:
            lost = self._epoch(origin)
            if lost is None:
                return [origin.emitted[record.session_id] for record in records]
            self.repair(lost)

    def repair(self, lost: int) -> None:
        """Replace a seat and begin the next epoch."""
        for seat, stepper in enumerate(self.stages):
            if seat == lost:
                self.stages[seat] = self.new_stage(seat)
            elif self.keeps:
                stepper.keep_sessions()
            else:
                stepper.clear()
        self.load = replace(self.load, epoch=self.load.epoch + 1)

    def _epoch(self, origin: Origin) -> int | None:
        """Run until all sessions have ended (None) or a seat is lost (its index)."""
        self._link(origin)
        for record in origin.unfinished(self.load.epoch):
            self.head.open(record, cast("Channel", origin))
        try:
            while self.head.has_work:
                self.head.turn()
        except PipelineBroken as broken:
            return broken.seat
        return None

    def clock(self) -> float:
        """Each step takes a millisecond, so that the order of steps is the same in every run."""
        return 1000 + self.steps / 1000

    def _link(self, origin: Origin) -> None:
        self.tail = LastStage(origin.hear, self.stages[-1].vocab_size, CONCURRENCY, self.stages[-1].sampler)
        self.head = FirstStage(self.load, self.stages[0], self._run_step, lambda _seconds: False, self.clock)
        for stepper in self.stages:
            stepper.sessions.count_down(0.0)

    def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
        self.steps += 1
        self.log.append(control)
        loss = self.losses.get(self.steps)
        ids = () if tokens is None else as_tensors([tokens])
        outputs: Any = ()
        carried: Any = ()
        for seat, stepper in enumerate(self.stages):
            if loss is not None and seat == loss.reach:
                raise PipelineBroken("activations", loss.victim, "lost")
            if seat > 0:
                control = decode(StepControl, encode(self.meddle(control)), 1 << 20)
                tokens, carried = stepper.accept(control, (*ids, *as_tensors(outputs)))
            control, outputs = stepper.step(control, tokens, carried)
        given: Any = [] if tokens is None else tokens.tolist()
        answer = self.tail.finish_step(control, given, outputs)
        if loss is not None:
            raise PipelineBroken("samples", loss.victim, "lost")
        self.head.answered(step, decode(StepAnswer, encode(answer), 1 << 20))

    def assert_free(self) -> None:
        """Check that no memory is used for running sessions, and that kept caches need no more than is reserved."""
        for stepper in self.stages:
            sessions = stepper.sessions
            assert (stepper.caches.count, stepper.caches.size_bytes, sessions.positions()) == (0, 0, {})
            reserved_bytes = CONCURRENCY * (CONTEXT * sessions.token_bytes + sessions.fixed_bytes)
            assert sessions.size_bytes <= reserved_bytes + sessions.snapshot_bytes
