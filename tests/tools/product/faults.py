"""What the world does to the laptops. Every fault ends by itself."""

from __future__ import annotations

import random
import shutil
import sqlite3
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import trio

from meshinfer.base.units import MIB
from meshinfer.jobs.database import DIRECTORIES
from tests.tools.product.history import RunHistory, action
from tests.tools.product.laptops import MODELS, SimHousehold
from tests.tools.product.promises import check_error, reduced_instances

_SECONDS = (0.5, 3, 12, 30)
"""How long a fault lasts. The longest exceeds the time for which a request waits for a laptop."""
_LONG_PROMPT_TOKENS, _BYTES_FOR_8_BITS = 700, 23 * MIB


@action("world")
async def _kill(history: RunHistory, rng: random.Random) -> None:
    with history.taking(rng, "kill") as laptop:
        if laptop:
            history.household.crash(laptop)
            await trio.sleep(rng.choice(_SECONDS))
            await history.household.boot(laptop)


@action("world")
async def _power_cut(history: RunHistory, rng: random.Random) -> None:
    """All agents die, and start again one by one."""
    async with trio.open_nursery() as nursery:
        for _ in history.household.members:
            nursery.start_soon(_kill, history, random.Random(rng.random()))


@action("world")
async def _restore_backup(history: RunHistory, rng: random.Random) -> None:
    """All agents die. One laptop returns last, from a backup of its home, which lacks the stored copies."""
    with history.taking(rng, "kill") as laptop:
        if laptop:
            history.household.crash(laptop)
            await laptop.node.ended.wait()
            history.lost_disks += 1
            for each in DIRECTORIES:
                shutil.rmtree(laptop.node.home / each, ignore_errors=True)
            await _power_cut(history, rng)
            await history.household.boot(laptop)


@action("world")
async def _close_lid(history: RunHistory, rng: random.Random) -> None:
    with history.taking(rng, "close the lid") as laptop:
        if laptop:
            laptop.disconnect()
            history.household.stop(laptop.node)
            await trio.sleep(rng.choice(_SECONDS))
            history.household.resume(laptop.node)
            laptop.is_up = True


@action("world")
async def _partition(history: RunHistory, rng: random.Random) -> None:
    """A laptop loses the network, but still serves its own clients."""
    household = history.household
    with history.taking(rng, "partition") as laptop:
        if laptop:
            others = [each.node.node_id for each in household.laptops if each is not laptop]
            household.network.cut([laptop.node.node_id], others)
            await trio.sleep(rng.choice(_SECONDS))
            household.network.heal()


@action("world")
async def _battery(history: RunHistory, rng: random.Random) -> None:
    with history.taking(rng, "battery") as laptop:
        if laptop:
            laptop.node.services.this_node.announce(on_battery=True)
            await trio.sleep(rng.choice(_SECONDS))
            laptop.node.services.this_node.announce(on_battery=False)


@action("world")
async def _other_program(history: RunHistory, rng: random.Random) -> None:
    """Another program takes most of a laptop's free memory."""
    with history.taking(rng, "another program") as laptop:
        if laptop:
            this_node = laptop.node.services.this_node
            card = this_node.own_card()
            usable = max(card.memory_promised_bytes, card.memory_usable_bytes // 4)
            this_node.announce(memory_usable_bytes=usable, memory_ceiling_bytes=card.memory_usable_bytes)
            await trio.sleep(rng.choice(_SECONDS))
            this_node.announce(memory_usable_bytes=card.memory_usable_bytes)


@action("world")
async def _short_memory(history: RunHistory, rng: random.Random) -> None:
    """Other programs leave one laptop just enough for a long prompt in 8 bits, and the others nothing."""
    free = [each.node.services.this_node for each in history.household.members if each.is_up and not each.is_taken]
    with ExitStack() as undo:
        for index in range(len(free)):
            if laptop := undo.enter_context(history.taking(rng, "another program")):
                this_node = laptop.node.services.this_node
                card = this_node.own_card()
                usable = max(card.memory_promised_bytes, 0 if index else _BYTES_FOR_8_BITS)
                this_node.announce(memory_usable_bytes=usable, memory_ceiling_bytes=card.memory_usable_bytes)
                undo.callback(this_node.announce, memory_usable_bytes=card.memory_usable_bytes)
        await trio.sleep(1)
        model, body = MODELS[2].model_id, {"prompt": "x" * _LONG_PROMPT_TOKENS, "max_tokens": 3}
        with history.demanding(model, 0, "") as demand:
            reply = await history.entry(rng).call("POST", "/v1/completions", {"model": model, **body})
        check_error(history, demand, reply.code, reply)
        history.outcomes += [f"reduced {name}" for each in await reduced_instances(history) for name in each["reduced"]]


@action("world")
async def _full_disk(history: RunHistory, rng: random.Random) -> None:
    with history.taking(rng, "full disk") as laptop:
        if laptop:
            laptop.is_disk_full = True
            await trio.sleep(rng.choice(_SECONDS))
            laptop.is_disk_full = False


@action("world")
async def _clock_jump(history: RunHistory, rng: random.Random) -> None:
    """A laptop's wall clock is wrong by an hour for a while."""
    with history.taking(rng, "clock") as laptop:
        if laptop:
            laptop.node.clocks.wall_ahead_seconds = rng.choice((-3600, 3600))
            await trio.sleep(rng.choice(_SECONDS))
            laptop.node.clocks.wall_ahead_seconds = 0


@contextmanager
def limited_disks(household: SimHousehold) -> Generator[None]:
    """Keep the databases on a full disk from growing, so that SQLite raises its own error."""
    connect = sqlite3.connect

    def limited(path: Any, *arguments: Any, **options: Any) -> sqlite3.Connection:
        database = connect(path, *arguments, **options)
        if any(each.is_disk_full and Path(path).is_relative_to(each.node.home) for each in household.laptops):
            database.execute("PRAGMA max_page_count = 1")  # SQLite raises this to the present size
        return database

    with mock.patch.object(sqlite3, "connect", limited):
        yield
