"""A pipeline whose stages all run in this process, with greedy sampling."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.generate import BatchGenerator
from mlx_lm.models.cache import KVCache, RotatingKVCache

from meshinfer.engine.mlx.loading.loader import LoadedSeat
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.stepping import MlxStage, as_tensors
from meshinfer.pipeline.scheduling.batching import Forward, MicroBatches
from meshinfer.wire.steps import StepControl
from tests.engine.mlx.tiny_models import VOCABULARY, make_model

EARLY = ([5, 6, 7], list(range(1, 24)), [90], list(range(40, 10, -1)))
LATE = ([3] * 11, [8, 1])
ROWS, CHUNK = 4, 8


def steppers(name: str, cuts: Sequence[int], make: Callable[[str], nn.Module] = make_model) -> list[MlxStage]:
    layer_count = Structure.probe(make(name)).layer_count
    edges = itertools.pairwise([0, *cuts, layer_count])
    return [stepper_of(LoadedSeat(Stage(make(name), start, end), name, VOCABULARY, 0)) for start, end in edges]


def stepper_of(seat: LoadedSeat) -> MlxStage:
    return MlxStage(seat, max_rows=ROWS, max_tokens=ROWS * CHUNK, context_tokens=512)


class LockstepBatch(MicroBatches):
    """One micro-batch without a scheduler. `run` computes a forward pass, and returns the tokens that it has sampled."""

    def __init__(self, run: Callable[[Forward], Sequence[int]], *, prompts_at_once: int, chunk_tokens: int) -> None:
        super().__init__(1, prompts_at_once=prompts_at_once)
        self.run, self.at_once, self.chunk_tokens = run, prompts_at_once, chunk_tokens
        self.turns: list[int] = []

    def advance(self) -> None:
        """A token for each running sequence, then a chunk of the prompt whose turn it is."""
        self.regroup()
        for sessions in self.ready()[:1]:
            for session, token in zip(sessions, self._compute(self.decode(sessions)), strict=True):
                self.sampled(session, token)
        prompts = list(self.prompts())[: self.at_once]
        self.turns = [session for session in dict.fromkeys(self.turns + prompts) if session in prompts]
        if self.turns:
            self.turns.append(self.turns.pop(0))
            self._compute(self.prefill(self.turns[-1], self.chunk_tokens))

    def _compute(self, forward: Forward) -> Sequence[int]:
        return self.run(replace(forward, tokens=mx.array([list(row) for row in forward.tokens], mx.int32)))


class LocalPipeline:
    """All stages in one process, with greedy sampling."""

    def __init__(self, stages: list[MlxStage]) -> None:
        self.stages = stages
        self.tokens: list[int] = []
        self.log: list[StepControl] = []
        self.max_rows = stages[0].max_rows
        only_attends = all(isinstance(cache, KVCache | RotatingKVCache) for cache in stages[0].stage.make_cache())
        at_once = min(2, self.max_rows) if only_attends else 1
        self.batcher = LockstepBatch(self._forward, prompts_at_once=at_once, chunk_tokens=CHUNK)
        self.answers: dict[int, list[int]] = {}

    def _forward(self, forward: Forward) -> list[int]:
        control = StepControl(self.batcher.take_operations(), forward.cache, forward.rows, forward.samples)
        self.log.append(control)
        outputs: Any = ()
        for stage in self.stages:
            tensors = as_tensors([forward.tokens, *outputs])
            outputs = stage.run(control, *stage.accept(control, tensors))
            stage.build_ahead()
        if forward.samples:
            found: Any = mx.argmax(outputs, axis=-1).tolist()
            self.tokens = found
            for (session, _, _), token in zip(forward.rows, found, strict=True):
                self.answers.setdefault(session, []).append(token)
        return self.tokens

    def run(self, count: int) -> dict[int, list[int]]:
        waiting = list(enumerate(EARLY, 1))
        late = list(enumerate(LATE, len(EARLY) + 1))
        running: set[int] = set()
        for turn in itertools.count():
            if turn == 4:
                waiting += late
                late = []
            while waiting and len(running) < self.max_rows:
                session, prompt = waiting.pop(0)
                self.batcher.insert(session, prompt)
                running.add(session)
            self.batcher.advance()
            done = [session for session in running if len(self.answers.get(session, ())) >= count]
            self.batcher.remove(done)
            running -= set(done)
            if not (running or waiting or late):
                return {session: tokens[:count] for session, tokens in self.answers.items()}
        raise AssertionError


def whole(name: str, prompt: Sequence[int], count: int) -> list[int]:
    generator = BatchGenerator(make_model(name), max_tokens=count, prefill_step_size=CHUNK)
    generator.insert([list(prompt)])
    tokens: list[int] = []
    while len(tokens) < count:
        tokens += [response.token for response in generator.next()[1]]
    generator.close()
    return tokens
