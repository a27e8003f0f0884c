"""The cache lookup restores from the nodes' stores. The exact engine asserts that every restored cache is right."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise, product
from queue import SimpleQueue
from typing import Any

import pytest

from meshinfer.base.errors import OutOfMemory, ProtocolError
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_engine import ExactStage
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.caching.resume import MOST_READ_SECONDS, plan_restoring, plan_resuming
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.admission import LONG_PROMPT_TOKENS
from meshinfer.pipeline.scheduling.pending_steps import PendingSteps
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockNames, KvBlock
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.records import Sampling
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import DiskRestore, Kept, SessionStart, StepControl, Stored
from tests.pipeline.resume_kit import INSTANCE, FragilePipeline, Loss, wanted
from tests.tools.damaged_blocks import damage_block

SAMPLING = Sampling(seed=7)
PROMPT = tuple(range(1000, 1600))
BOTH = pytest.mark.parametrize("is_recurrent", [False, True], ids=["dense", "hybrid"])


def load_of(seats: Sequence[Seat], kind: Any = "pipeline") -> LoadSeat:
    placement = Placement(ModelId("exact/model"), "digest", 6, kind, DIRECT, 4096, 2, tuple(seats))
    return LoadSeat("", INSTANCE, 1, replace(placement, snapshots=8), 0, "127.0.0.1", 128, 0)


def stage_of(load: LoadSeat, seat: int, store: BlockStore, *, is_recurrent: bool) -> ExactStage:
    """A stage that reads from `store`. Only `put_chain` writes to it."""
    load = replace(load, seat_index=seat)
    stage = ExactStage(load, is_recurrent=is_recurrent)
    stage.use_disk(DiskCache.of_seat(store, load, stage.block_format))
    stage.set_stage(load.placement.stage_of(seat), len(load.placement.stages))
    return stage


def put_chain(stage: ExactStage, tokens: Sequence[int], *, is_plain: bool = False) -> None:
    """Store the blocks that restore all of `tokens`. With `is_plain`, as releases up to 0.9.0 did."""
    assert stage.disk is not None
    cache = stage.new_cache()
    cache.append(tokens)
    names = BlockNames(tokens)
    for name in names.chain(len(tokens), with_state=stage.needs_snapshots):
        payloads = stage.export_block(cache, len(tokens), name.end, with_state=name.with_state)
        assert payloads is not None
        if is_plain:
            disk, plain_name = stage.disk, names.secret(name).plain_name
            assert disk.store.put(KvBlock(disk.kind, plain_name, disk.layers.start, payloads))
        else:
            assert stage.disk.write(names.secret(name), list(payloads), "", 0.0)


def tamper(stage: ExactStage, end: int, change: Callable[[bytes], bytes | None] = lambda _: None) -> None:
    """Lose or damage the files of the blocks that end at `end`. The index still lists them."""
    assert stage.disk is not None
    for entry in stage.disk.store.entries("digest", stage.disk.layers):
        if entry.name.end == end:
            damage_block(stage.disk.store, entry, change)


class StoringPipeline(FragilePipeline):
    """Three stages of the exact engine, whose nodes share one store."""

    def __init__(self, *, is_recurrent: bool) -> None:
        self.is_recurrent, self.store = is_recurrent, BlockStore(None)
        self.losses, self.steps, self.log, self.keeps = {}, 0, [], True
        self.meddle = lambda control: control
        self.place((0, 2, 4, 6))

    def place(self, edges: Sequence[int]) -> None:
        """Start new stages."""
        self.load = load_of([Seat(NodeId(f"node{a}"), a, b) for a, b in pairwise(edges)])
        self.stages = [self.new_stage(seat) for seat in range(len(edges) - 1)]

    def new_stage(self, seat: int) -> Any:
        stage = stage_of(self.load, seat, self.store, is_recurrent=self.is_recurrent)
        stage.writer = None
        return stage

    def put(self, *ends_by_stage: Iterable[int], tokens: Sequence[int] = PROMPT) -> None:
        for stage, ends in zip(self.stages, ends_by_stage, strict=True):
            for end in ends:
                put_chain(stage, tokens[:end])

    def ask(self, prompt: Sequence[int] = PROMPT, count: int = 4, **options: Any) -> int:
        """Check the response. Returns the number of cached tokens."""
        record = replace(wanted(self.steps + 1, prompt, count, SAMPLING), epoch=self.load.epoch, **options)
        self.log.clear()
        assert self.run([record]) == [list(exact_answer(tuple(prompt), 7, count))]
        return self.origin.cached[record.session_id]

    def computed(self) -> list[int]:
        """Prompt tokens that each stage has computed for the latest request, without the last one."""
        chunks = [control for control in self.log if control.rows and not control.samples]
        return [sum(each.rows[0][2] for each in chunks if stage.computes(each)) for stage in self.stages]

    def _link(self, origin: Any) -> None:
        self.tail = LastStage(origin.hear, self.stages[-1].vocab_size, 2, sampler=self.stages[-1].sampler)
        self.head = FirstStage(self.load, self.stages[0], self._run_step, lambda _seconds: False, self.clock)
        for stage in self.stages:
            stage.sessions.count_down(0.0)

    def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
        self.steps += 1
        self.log.append(control)
        if loss := self.losses.get(self.steps):
            raise PipelineBroken("activations", loss.victim, "lost")
        ids, outputs = () if tokens is None else self.stages[0].to_tensors([tokens]), ()
        for seat, stage in enumerate(self.stages):
            control = decode(StepControl, encode(self.meddle(control) if seat else control), 1 << 20)
            control, outputs = stage.step(control, *stage.accept(control, (*ids, *stage.to_tensors(outputs))))
        answer = self.tail.finish_step(control, [] if tokens is None else tokens.tolist(), outputs)
        self.head.answered(step, answer)


@BOTH
def test_new_stages_with_other_cuts_continue_from_disk(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put([550], [550], [550])
    pipeline.place((0, 3, 6))
    assert pipeline.ask() == 550
    assert pipeline.computed() == [49, 49]


@pytest.mark.parametrize(("is_recurrent", "cached"), [(False, 599), (True, 590)])
def test_an_identical_prompt_is_restored_before_its_last_token(is_recurrent: bool, cached: int):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put(*[[590, 600]] * 3)
    assert pipeline.ask() == cached


def test_stages_with_different_snapshots_each_compute_the_least():
    pipeline = StoringPipeline(is_recurrent=True)
    pipeline.put([256, 512], [384, 512], [128, 384])
    assert pipeline.ask() == 256
    assert pipeline.computed() == [599 - 256, 599 - 384, 599 - 384]


@BOTH
def test_memory_is_used_if_the_disk_has_little_more(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.ask(PROMPT[:540], 1)
    pipeline.put([550], [550], [550])
    assert pipeline.ask() == 540
    assert not any(control.restore for control in pipeline.log)


@BOTH
def test_a_prompt_without_a_hit_takes_no_lookup(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put([550], [550], [550])
    assert pipeline.ask((1, *PROMPT)) == 0
    assert not any(control.recalls for control in pipeline.log)


@BOTH
@pytest.mark.parametrize("resumed", [False, True])
def test_a_session_that_shares_no_caches_reads_nothing(is_recurrent: bool, resumed: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put([550], [550], [550])
    assert pipeline.ask(shares_caches=False, resumed=resumed) == 0
    assert pipeline.computed() == [599] * 3


@BOTH
def test_a_new_first_stage_asks_the_others_about_a_long_prompt(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    assert len(PROMPT) >= LONG_PROMPT_TOKENS
    pipeline.ask(PROMPT[:550], 1)
    pipeline.repair(0)
    assert pipeline.ask() == 0, "the first stage had to compute all"
    assert pipeline.computed() == [599, 49, 49]


@BOTH
@pytest.mark.parametrize("seat", range(3))
@pytest.mark.parametrize(
    "change", [lambda _: None, lambda data: data[:-1] + bytes([data[-1] ^ 1])], ids=["gone", "bit"]
)
def test_an_unusable_block_leaves_the_prefix_before_it(is_recurrent: bool, seat: int, change: Any):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put(*[[200, 550]] * 3)
    tamper(pipeline.stages[seat], 384, change)
    assert pipeline.ask() == (200 if is_recurrent else 256)
    assert pipeline.computed()[seat + 1 :] == [49] * (2 - seat)


@BOTH
def test_plain_blocks_give_a_hit_and_are_offered_to_peers_once_that_has_encrypted_them(is_recurrent: bool):
    pipeline, other = StoringPipeline(is_recurrent=is_recurrent), (*PROMPT[:300], *range(300))
    for stage, tokens in product(pipeline.stages, (PROMPT[:550], other[:500])):
        put_chain(stage, tokens, is_plain=True)

    def listed() -> set[int]:
        return {entry.name.end for entry in pipeline.store.entries("digest", range(6))}

    assert listed() == set()
    pipeline.place((0, 3, 6))
    assert pipeline.ask() == 550
    assert listed() == {128, 256, 384, 512, 550}
    pipeline.place((0, 1, 6))
    assert pipeline.ask(other) == 500  # plain blocks that continue encrypted ones
    assert sum(entry.size_bytes for entry in pipeline.store.entries("digest", range(6))) == pipeline.store.size_bytes


@BOTH
def test_a_failed_restore_keeps_the_hit_in_memory(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.ask(PROMPT[:300], 1)
    pipeline.put([550], [550], [550])
    for stage in pipeline.stages:
        tamper(stage, BLOCK_TOKENS)
    assert pipeline.ask() == 300


@BOTH
def test_a_block_that_the_engine_refuses_is_deleted(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put(*[[200, 550]] * 3)
    disk, names = pipeline.stages[1].disk, BlockNames(PROMPT)
    assert disk is not None
    block = disk.read(names.secret(name := names.name(384)))
    assert block is not None
    disk.store.drop(disk.kind, name)
    pipeline.put([550], [], [550])
    assert disk.write(names.secret(name), list(block.payloads[::-1]), "", 0.0)
    assert pipeline.ask() == (200 if is_recurrent else 256)
    assert not disk.store.has(disk.kind, name, disk.layers)


@pytest.mark.parametrize("error", [OutOfMemory, MemoryError])
def test_without_memory_for_the_import_a_stage_computes(error: type[Exception], monkeypatch: pytest.MonkeyPatch):
    def refuse(_blocks: Any) -> None:
        raise error("no cells")

    pipeline = StoringPipeline(is_recurrent=False)
    pipeline.put([550], [550], [550])
    monkeypatch.setattr(pipeline.stages[0], "import_blocks", refuse)
    assert pipeline.ask() == 0
    assert pipeline.computed() == [599, 49, 49]


@BOTH
def test_a_stage_stops_reading_when_its_time_is_over(is_recurrent: bool):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.put([550], [550], [550])

    def hurry(control: StepControl) -> StepControl:
        if control.restore and not control.restore.collects:
            pipeline.stages[0].read_from_disk(control.restore, lambda: False)
        return control

    pipeline.meddle = hurry
    assert pipeline.ask() == (0 if is_recurrent else BLOCK_TOKENS)


def test_a_disk_that_is_slower_than_computing_is_not_read():
    pipeline = StoringPipeline(is_recurrent=False)
    pipeline.put([550], [550], [550])
    for stage in pipeline.stages:
        stage.token_seconds = 1e-9
    assert pipeline.ask() == 0
    assert not any(control.restore for control in pipeline.log)


def test_the_prefix_cache_makes_room_before_the_import(monkeypatch: pytest.MonkeyPatch):
    pipeline, long = StoringPipeline(is_recurrent=False), tuple(range(5000))
    pipeline.ask(long[::-1])
    pipeline.put([4992], [4992], [4992], tokens=long)
    stage, held = pipeline.stages[2], []
    real = stage.import_blocks

    def watch(blocks: Iterable[KvBlock]) -> Any:
        held.append(sum(len(entry.tokens) for entry in stage.sessions.entries))
        return real(blocks)

    monkeypatch.setattr(stage, "import_blocks", watch)
    assert pipeline.ask(long) == 4992
    assert held == [stage.sessions.pool_tokens - 4992]


@pytest.mark.parametrize(
    "changes", [{"session": 9}, {"positions": (550, 550)}, {"positions": (550, 600, 550)}], ids=str
)
def test_a_restore_that_was_not_offered_is_refused(changes: dict[str, Any]):
    pipeline = StoringPipeline(is_recurrent=False)
    pipeline.put([550], [550], [550])
    pipeline.meddle = lambda step: replace(step, restore=step.restore and replace(step.restore, **changes))
    with pytest.raises(ProtocolError):
        pipeline.ask()


def test_the_first_stage_waits_as_long_as_the_stages_may_read():
    pending = PendingSteps(3, 2.0)
    for _ in range(5):
        pending.timeout.observe(0, 0.01, was_idle=True)
    pending.issue(StepControl(restore=DiskRestore(1, (0, 9, 0), MOST_READ_SECONDS)), 0.0)
    assert pending.oldest_due()[2] > MOST_READ_SECONDS


# --- failover -------------------------------------------------------------------------------------


@BOTH
@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("survivors", ["keep", "have no logs", "are reloaded"])
def test_a_failover_computes_only_what_follows_the_replica(is_recurrent: bool, victim: int, survivors: str):
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    pipeline.losses, pipeline.keeps = {60: Loss(60, victim, 0)}, survivors != "are reloaded"
    repair, text = pipeline.repair, (*PROMPT, *exact_answer(PROMPT, 7, 80))

    def repair_with_replica(lost: int) -> None:
        repair(lost)
        pipeline.put(*([512] if seat == lost else [512, 640] for seat in range(3)), tokens=text)
        for stage in pipeline.stages if survivors == "have no logs" else ():
            for entry in stage.sessions.entries:
                entry.log = None

    pipeline.repair = repair_with_replica  # type: ignore[method-assign]
    pipeline.ask(count=80)
    recomputed = [stage.recomputed_tokens for stage in pipeline.stages]
    assert 128 < recomputed[victim] == max(recomputed) <= 256
    assert survivors != "keep" or sum(recomputed) == recomputed[victim]


@BOTH
def test_any_blocks_and_any_damage_give_the_same_response(is_recurrent: bool):
    rng, ends = random.Random(1), [100, 128, 256, 300, 384, 512, 599, 600]
    for _ in range(40):
        pipeline = StoringPipeline(is_recurrent=is_recurrent)
        pipeline.ask(PROMPT[: rng.choice(ends)], 1)
        pipeline.put(*(rng.sample(ends, rng.randrange(4)) for _ in range(3)))
        pipeline.repair(rng.randrange(3))
        for _ in range(rng.randrange(4)):
            tamper(rng.choice(pipeline.stages), rng.choice(ends))
        assert pipeline.ask() == 599 - max(pipeline.computed())


# --- tensor ranks ---------------------------------------------------------------------------------


def ranks_with(ends_by_rank: Sequence[Sequence[int]], *, is_recurrent: bool) -> list[ExactStage]:
    load = load_of([Seat(NodeId(f"node{rank}"), 0, 6, rank=rank, ranks=2) for rank in range(2)], "tensor")
    ranks = [stage_of(load, rank, BlockStore(None), is_recurrent=is_recurrent) for rank in range(2)]
    queues = SimpleQueue[memoryview](), SimpleQueue[memoryview]()
    for index, (rank, ends) in enumerate(zip(ranks, ends_by_rank, strict=True)):

        def exchange(data: memoryview, index: int = index) -> list[memoryview]:
            queues[1 - index].put(data)
            return [queues[index].get(timeout=10)]

        rank.set_exchange(exchange)
        for end in ends:
            put_chain(rank, PROMPT[:end])
    return ranks


START = SessionStart(1, SessionId("1" * 32), "origin", len(PROMPT), 0, 1, (), SAMPLING)
RECALL = StepControl(cache=1, rows=((1, 0, len(PROMPT)),), started=(START,), recalls=True, looks_on_disk=True)


def report_of(ranks: Sequence[ExactStage], control: StepControl) -> Kept:
    tokens = ranks[0].token_array([PROMPT]) if control.recalls else None
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda rank: rank.step(control, tokens)[0], ranks)
    (one,), (other,) = (each.restore.reports if each.restore else each.kept for each in (first, second))
    assert (one.position, one.stored and one.stored.positions) == (
        other.position,
        other.stored and other.stored.positions,
    )
    return one


@pytest.mark.parametrize(("is_recurrent", "offered", "left"), [(False, (512,), 256), (True, (200, 400), 0)])
def test_tensor_ranks_agree_on_what_they_offer_and_restore(is_recurrent: bool, offered: tuple[int, ...], left: int):
    ranks = ranks_with([[200, 300, 400, 512], [200, 400, 550]], is_recurrent=is_recurrent)
    stored = report_of(ranks, RECALL).stored
    assert stored is not None
    assert stored.positions == offered
    tamper(ranks[1], 384)
    assert report_of(ranks, StepControl(restore=DiskRestore(1, offered[-1:], 10, collects=True))).position == left


# --- the plan -------------------------------------------------------------------------------------


def random_report(rng: random.Random, tokens: int, *, is_truncatable: bool) -> Kept:
    position = rng.choice([0, rng.randint(0, tokens), tokens])
    positions = tuple(sorted(rng.sample(range(1, tokens), 1 if is_truncatable else rng.randint(1, 4))))
    stored = rng.choice([None, *(Stored(positions, is_truncatable, seconds) for seconds in (0.0, 0.1, 5.0))])
    return Kept(position, 0 if is_truncatable else position, rng.random() < 0.5, stored=stored, token_seconds=1e-3)


def seconds_of(kept: Sequence[Kept], positions: Sequence[int], tokens: int) -> float:
    """The time to read `positions`, and to compute the rest."""
    seconds, after = 0.0, list(kept)
    for index, (stage, position) in enumerate(zip(kept, positions, strict=True)):
        if position:
            assert stage.stored is not None
            assert position <= stage.stored.positions[-1]
            assert stage.stored.is_truncatable or position in stage.stored.positions
            seconds += stage.stored.seconds * position / stage.stored.positions[-1]
            after[index] = Kept(position, 0 if stage.stored.is_truncatable else position)
    plan = plan_resuming(after, len(kept), tokens, tokens)
    computed = sum((step.end - step.start) * step.parts.count("compute") for step in plan.steps)
    return seconds + 1e-3 * (computed + (tokens - plan.position) * len(kept))


def test_no_other_choice_of_positions_is_much_faster():
    """Each stage may decline a gain of less than `LEAST_SHARED_TOKENS`, which also costs the stages before it."""
    rng = random.Random(2)
    for number in range(600):
        tokens = rng.randrange(100, 3000)
        kept = [random_report(rng, tokens, is_truncatable=number % 2 == 0) for _ in range(rng.randint(1, 3))]
        seconds = seconds_of(kept, plan_restoring(kept, len(kept), tokens), tokens)
        assert seconds <= seconds_of(kept, [0] * len(kept), tokens) + 1e-9
        choices = product(*((0, *(stage.stored.positions if stage.stored else ())) for stage in kept))
        assert seconds <= min(seconds_of(kept, each, tokens) for each in choices) + 0.2


@pytest.mark.parametrize("positions", [(10,), (5, 3), (0,)])
def test_impossible_positions_on_disk_are_refused(positions: tuple[int, ...]):
    with pytest.raises(ProtocolError):
        plan_restoring([Kept(0, stored=Stored(positions, is_truncatable=False, seconds=0))], 1, 10)
