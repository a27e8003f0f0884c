"""Costs follow the work, not the history. These tests count calls and instructions; `scripts.bench.growth` measures time."""

from __future__ import annotations

import cProfile
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from jinja2.visitor import NodeTransformer

from meshinfer.api.openai.responses.store import items_in, values_of
from meshinfer.jobs.journal import Journal, PartPool
from meshinfer.models.sources.other_stores import find_model, found_models
from meshinfer.system.hardware.cpu import descendants
from meshinfer.system.processes import WorkerProcess
from meshinfer.text.grammar import compiler
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.templates import chat_template
from scripts.bench.growth import agent_run, fill_hub_cache, lookup_after, numbered_tools, string_follower
from tests.tools.real_templates import real_template, real_text_model

SEARCHING_TEMPLATES = [
    "openai-gpt-oss-120b",
    "deepseek-ai-DeepSeek-V3.2",
    "Cohere2MoE",
    "CohereForAI-c4ai-command-r7b-12-2024-tool_use",
    "google-gemma-4-31B-it",
    "muse-spark",
    "thinkingmachines-Inkling",
    "upstage-Solar-Open-100B",
]


def calls_of(work: Callable[[], object]) -> int:
    """The number of function calls in a second run of `work`."""
    work()
    with cProfile.Profile() as profile:
        work()
    return sum(each.callcount for each in profile.getstats())


@pytest.mark.ci
@pytest.mark.parametrize("name", SEARCHING_TEMPLATES)
def test_a_template_takes_linear_work_for_the_same_prompt(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    render = partial(real_template(name).render, tools=numbered_tools(3))
    assert calls_of(partial(render, agent_run(200))) < 11 * calls_of(partial(render, agent_run(20)))

    monkeypatch.setattr(chat_template, "SearchLoops", NodeTransformer)
    original = partial(real_template(name).render, tools=numbered_tools(3))
    messages = [*agent_run(6), {"role": "assistant", "content": "Done."}, *agent_run(12)]  # ids occur twice
    messages[1]["tool_calls"] += messages.pop(3)["tool_calls"]
    for message in messages:
        if "tool_calls" in message:
            message["thinking"] = "I need this file."
    for length in range(1, len(messages) + 1):
        assert render(messages[:length]) == original(messages[:length])


@pytest.mark.parametrize(("turns", "size"), [(120, 300), (60, 5000)])
def test_a_chain_of_responses_takes_room_in_proportion_to_its_turns(turns: int, size: int) -> None:
    pool, items, rooms = PartPool(), list[dict[str, str]](), list[int]()
    for turn in range(2 * turns):
        items += ({"role": role, "content": random.Random(turn).randbytes(size // 4).hex()} for role in "ab")
        items[-2]["content"] *= 1 + 70_000 * (turn == 3) // len(items[-2]["content"])  # a document
        (journal := Journal(pool)).put("items", values_of(items), is_kept=True)
        pool.size_bytes += 90 * len(journal.parts)  # the disk lists each part's key and name
        rooms.append(pool.size_bytes)
    assert items_in(b"".join(part.data for part in value) for value in journal.values["items"]) == items
    assert rooms[-1] < 2.2 * rooms[turns - 1]


def test_a_cache_lookup_does_not_read_earlier_documents() -> None:
    def instructions(documents: int) -> int:
        with closing(sqlite3.connect(":memory:")) as connection:
            lookup, counter = lookup_after(documents, connection), count()
            connection.set_progress_handler(lambda: next(counter) < 0, 1)
            assert lookup() == [128, 228]
            return next(counter)

    assert instructions(3000) < 1.2 * instructions(300)


@pytest.mark.ci
def test_a_long_string_ends_only_at_its_own_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    model = real_text_model("Qwen3-Coder")
    assert string_follower(model, 90_000)("aé日" * 25_000, "after a failover")
    monkeypatch.setattr(compiler, "MAX_LEXER_STATES", 500)
    allows = string_follower(model, 2000)
    assert allows("", "a" * 2000)
    assert not allows("", "a" * 2001)


def test_a_turn_compiles_no_known_tool_again(monkeypatch: pytest.MonkeyPatch) -> None:
    turn = partial(answer_grammar, real_text_model("Qwen3-Coder"), (), tools=numbered_tools(300))
    turn()
    monkeypatch.setattr(compiler, "closed", closed := Mock(wraps=compiler.closed))
    turn()
    closed.assert_not_called()


@pytest.mark.parametrize(("chars", "count", "is_kept"), [(100, 1024, True), (26_000, 200, False), (200_000, 1, False)])
def test_fewer_long_schemas_are_cached(chars: int, count: int, is_kept: bool) -> None:
    cached = compiler.cached_by_source(lambda _: object())
    first, *_ = (cached(str(number).ljust(chars)) for number in range(count))
    assert (cached("0".ljust(chars)) is first) == is_kept


def test_a_name_reads_only_repositories_that_can_have_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    fill_hub_cache(tmp_path, 40)
    assert find_model("Owner/M0007") == found_models()[7]
    for name, share in (("gpt-4o", 0.3), ("owner/unknown", 0.85)):
        assert calls_of(partial(find_model, name)) < share * calls_of(found_models)


def test_consecutive_requests_use_one_thread_of_a_worker() -> None:
    worker = WorkerProcess("meshinfer.text.prompt_process", "tokenize", 1024, sockets=3)
    with worker.connection() as first:
        assert set(descendants()) & set(psutil.Process().children())
    with worker.connection() as second:
        worker.end()
    assert first is second
