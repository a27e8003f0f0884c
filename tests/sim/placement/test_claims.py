"""Priority holds across models that do not fit into memory together. All times are virtual."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import groupby

import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId, SessionId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_embedder import embedder_card, exact_vectors
from meshinfer.wire.embeddings import EmbedderInput, EmbedRequest
from meshinfer.wire.records import BATCH_PRIORITY
from tests.sim.whole_agents import simulate

A, B = map(ModelId, "ab")
CHAT, ORDINARY, FLEX = -100, 0, 100
TURN_SECONDS = 20
SPEED = FakeSpeed(start_seconds=0.2, load_seconds=0.3, step_seconds=0.5)
EMBEDDER = embedder_card()


class Household(Cluster):
    """Nodes that together hold one of two language models."""

    def __init__(self, count: int, memory_bytes: int = 0, **settings: object) -> None:
        first, second = (
            model_card((8 * MIB,) * 4 * count, model_id=name, digest=f"0{name}" * 24, kv_elements_per_token=512)
            for name in (A, B)
        )
        given = {"model": first, "others": (second, EMBEDDER), "speed": SPEED, "settings": settings}
        super().__init__(random.Random(1), memory_bytes=memory_bytes or 40 * MIB, **given)
        self.tokens: list[tuple[ModelId, float]] = []
        """The model and the time of each token."""
        self.workload = WORKLOAD

    async def answer(self, node: int, model_id: ModelId, priority: int, tokens: int, key: str = "") -> float:
        """Check the text of a response, and return how long it took."""
        began, request = trio.current_time(), self.request((1, 2), tokens, model_id=model_id, deadline_seconds=0)
        request = replace(request, priority=priority, cache_salt=key, workload=self.workload)
        text = await self.ask(self.nodes[node], request, lambda _: self.tokens.append((model_id, trio.current_time())))
        assert text == exact_answer((1, 2), 7, tokens)
        return trio.current_time() - began

    async def keep_asking(self, node: int, model_id: ModelId, priority: int, key: str = "") -> None:
        while True:
            await self.answer(node, model_id, priority, 4, key)

    @property
    def turns(self) -> list[ModelId]:
        return [model_id for model_id, _ in groupby(model_id for model_id, _ in self.tokens)]


def play(household: Household, scenario: Callable[[trio.Nursery], Awaitable[None]], count: int = 1) -> None:
    async def main(_: Cluster) -> None:
        await trio.sleep(0.1)
        with trio.fail_after(1000):
            async with trio.open_nursery() as nursery:
                await scenario(nursery)
        await household.until(lambda: not any(card.claims for card in household.nodes[0].mesh.topology().nodes))

    simulate(household, main, count)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("running", "running_key", "arriving", "key", "overtakes"),
    [
        (FLEX, "", CHAT, "", True),
        (BATCH_PRIORITY, "", FLEX, "", True),
        (ORDINARY, "guest", CHAT, "", True),
        (FLEX, "", ORDINARY, "guest", True),
        (ORDINARY, "", CHAT, "guest", False),
        (ORDINARY, "", ORDINARY, "", False),
        (ORDINARY, "", FLEX, "", False),
    ],
)
def test_only_more_urgent_work_interrupts_a_response(
    running: int, running_key: str, arriving: int, key: str, *, overtakes: bool
) -> None:
    async def scenario(nursery: trio.Nursery) -> None:
        nursery.start_soon(household.answer, 0, A, running, 40, running_key)
        await household.until(lambda: len(household.tokens) > 2)
        assert (await household.answer(0, B, arriving, 2, key) < 5) == overtakes

    play(household := Household(1), scenario)
    assert household.turns == ([A, B, A] if overtakes else [A, B])


@pytest.mark.ci
def test_a_chat_at_another_node_keeps_its_model_between_its_messages() -> None:
    async def scenario(nursery: trio.Nursery) -> None:
        nursery.start_soon(household.answer, 0, A, FLEX, 8)
        await household.until(lambda: len(household.tokens) > 2)
        for _ in range(2):
            assert await household.answer(1, B, CHAT, 2) < 8
            await trio.sleep(TURN_SECONDS - 5)

    play(household := Household(2), scenario, 2)
    assert household.turns == [A, B, A]


@pytest.mark.ci
def test_equal_priorities_take_turns() -> None:
    async def scenario(nursery: trio.Nursery) -> None:
        for model_id in (A, B):
            nursery.start_soon(household.keep_asking, 0, model_id, ORDINARY)
        await trio.sleep(4 * TURN_SECONDS)
        nursery.cancel_scope.cancel()

    play(household := Household(1), scenario)
    assert 4 <= len(household.turns) <= 6, "each client has sent about 15 requests"


@pytest.mark.ci
@pytest.mark.parametrize(("busy", "waited_turns"), [(ORDINARY, 6), (CHAT, 12)])
def test_a_batch_does_not_starve(busy: int, waited_turns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    turn_seconds = 96 / waited_turns  # ordinary responses must end within a quarter of a turn
    monkeypatch.setattr("meshinfer.placement.claims._TURN_SECONDS", (turn_seconds, turn_seconds))

    async def scenario(nursery: trio.Nursery) -> None:
        for _ in range(2):
            nursery.start_soon(household.keep_asking, 0, A, busy)
            await trio.sleep(1)
        assert 0 <= await household.answer(0, B, BATCH_PRIORITY, 2) - waited_turns * turn_seconds < turn_seconds
        await household.until(lambda: household.turns[-1] == A)
        nursery.cancel_scope.cancel()

    play(household := Household(1), scenario)


@pytest.mark.ci
def test_a_batch_that_waits_for_a_long_response_holds_others_back_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    turn_seconds = 4
    monkeypatch.setattr("meshinfer.placement.claims._TURN_SECONDS", (turn_seconds, turn_seconds))

    async def scenario(nursery: trio.Nursery) -> None:
        nursery.start_soon(household.answer, 0, A, ORDINARY, 200)
        await household.until(lambda: len(household.tokens) > 2)
        nursery.start_soon(household.answer, 0, B, BATCH_PRIORITY, 2, "guest")
        for priority in (ORDINARY, CHAT):
            await trio.sleep(7 * turn_seconds)
            assert await household.answer(0, A, priority, 1) < turn_seconds
        nursery.cancel_scope.cancel()

    household = Household(1)
    household.workload = replace(WORKLOAD, concurrency=2)
    play(household, scenario)
    assert household.turns == [A]


def test_a_chat_does_not_evict_a_pinned_model() -> None:
    async def scenario(nursery: trio.Nursery) -> None:
        nursery.start_soon(household.answer, 0, A, FLEX, 20)
        await household.until(lambda: len(household.tokens) > 2)
        with pytest.raises(NoRoom) as caught:
            await household.answer(0, B, CHAT, 2)
        assert caught.value.reason == "pinned"

    play(household := Household(1, pinned_models=(A,)), scenario)
    assert household.turns == [A]


def test_embeddings_give_way_and_keep_their_vectors() -> None:
    inputs = tuple(EmbedderInput((number,) * 100) for number in range(200))
    done: list[str] = []

    async def index() -> None:
        request = EmbedRequest(SessionId("e" * 32), EMBEDDER.model_id, inputs, priority=FLEX)
        assert await household.nodes[0].services.sessions.embed(request) == exact_vectors(inputs)
        done.append("index")

    async def scenario(nursery: trio.Nursery) -> None:
        nursery.start_soon(index)
        await trio.sleep(4)
        assert await household.answer(0, A, ORDINARY, 2) < 5
        assert [each.placement.model_id for each in household.nodes[0].instances()] == [A]
        done.append("chat")

    play(household := Household(1, 36 * MIB), scenario)
    assert done == ["chat", "index"]
