"""What each part costs at a usual size and at ten times that.

    python -m scripts.bench.growth

Times are CPU time, the least of three runs. A cost that follows the work grows up to tenfold. A cost that must not depend on
the history stays level. `scripts.bench.long_answer` measures the page in a browser.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
import socket
import sqlite3
import tempfile
import time
import timeit
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil

from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.announcement import check, sign
from meshinfer.models.sources.other_stores import find_model
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockNames, CacheKind, KvBlock
from meshinfer.prefix_cache.index import BlockIndex, create_tables
from meshinfer.system.processes import MessageSocket
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.process import GrammarFollower, vocabulary_of
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.model import TextModel
from meshinfer.text.text_process import TextProcess
from meshinfer.topology.card import HeldModel, ModelVersion, NodeCard
from meshinfer.wire.grammar_process import GRAMMAR_ANSWERS, Advance, Allowed, Follow
from meshinfer.wire.records import MAX_RECORD_BYTES
from scripts.bench import assets
from scripts.bench.tables import header, row
from tests.tools.real_templates import real_template, real_text_model
from tests.tools.tiny_model import write_tiny_model


def cpu_ms(work: Callable[[], object]) -> float:
    return 1000 * min(timeit.repeat(work, timer=time.process_time, repeat=3, number=1))


def tokenizer_mib(prompts: int) -> float:
    with tempfile.TemporaryDirectory() as directory:
        weights = shutil.ignore_patterns("*.gguf", "*.safetensors", "meshinfer.json")
        shutil.copytree(assets.pulled(), directory, ignore=weights, dirs_exist_ok=True)
        others = set(psutil.Process().children())
        text = TextProcess(Path(directory))
        (child,) = set(psutil.Process().children()) - others
        for prompt in range(prompts):
            lines = (
                f"    result = compute(items[{number}], limit={prompt})  # one more line\n" for number in range(200)
            )
            text.render_chat([{"role": "user", "content": line * 40} for line in lines])
        return child.memory_info().rss / 2**20


def lookup_after(documents: int, connection: sqlite3.Connection) -> Callable[[], list[int]]:
    """Index documents of 100 tokens behind one system prompt. Returns a lookup that continues the last one."""
    create_tables(connection, 0)
    index, kind = BlockIndex(connection), CacheKind(ModelId("model"), "digest", "mlx", "format")
    names = BlockNames([0] * BLOCK_TOKENS)
    index.add(KvBlock(kind, names.name(BLOCK_TOKENS), 0, [b"x"]), 0.0)
    for document in range(documents):
        names = BlockNames([0] * BLOCK_TOKENS + [document] * BLOCK_TOKENS)
        index.add(KvBlock(kind, names.name(BLOCK_TOKENS + 100), 0, [b"x"]), 0.0)
    return partial(index.ends, kind, range(1), names, with_state=False)


def lookup_ms(documents: int) -> float:
    with closing(sqlite3.connect(":memory:")) as connection:
        return cpu_ms(lookup_after(documents, connection))


def numbered_tools(count: int) -> list[dict[str, Any]]:
    schemas = ({"type": "object", "properties": {f"path{number}": {"type": "string"}}} for number in range(count))
    return [
        {"type": "function", "function": {"name": f"read{number}", "description": "Reads.", "parameters": schema}}
        for number, schema in enumerate(schemas)
    ]


def agent_run(length: int) -> list[dict[str, Any]]:
    """One task, and then `length` messages of tool calls and results."""
    messages: list[dict[str, Any]] = [{"role": "user", "content": "Go on."}]
    for number in range(length // 2):
        function = {"name": f"read{number % 3}", "arguments": {"path0": f"{number}.py"}}
        call = {"id": f"call{number:05}", "type": "function", "function": function}
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": "pass"})
    return messages


def template_ms(name: str, length: int) -> float:
    return cpu_ms(partial(real_template(name).render, agent_run(length), tools=numbered_tools(3)))


def forced_call_ms(tools: int) -> float:
    return cpu_ms(partial(answer_grammar, real_text_model("Qwen3-Coder"), (), tools=numbered_tools(tools)))


def string_follower(model: TextModel, max_length: int) -> Callable[[str, str], bool]:
    """A function that resumes a JSON string after one text, and returns whether the grammar allows a second one."""
    vocabulary = vocabulary_of(model, model.vocab_size)
    grammar = grammar_of("json_schema", json.dumps({"type": "string", "maxLength": max_length}))

    def allows(emitted: str, text: str) -> bool:
        near, far = (MessageSocket(end, MAX_RECORD_BYTES) for end in socket.socketpair())
        with closing(near), closing(far):
            follower, start = GrammarFollower(vocabulary, far), tuple(model.encode_answer(f'"{emitted}'))
            tokens = enumerate(model.encode_answer(text), len(start))
            for order in (Follow(1, grammar, start, ()), *(Advance(1, at, (each,)) for at, each in tokens)):
                follower.obey(order)
                if not isinstance(GRAMMAR_ANSWERS.decode(near.recv_bytes(), MAX_RECORD_BYTES), Allowed):
                    return False
        return True

    return allows


def limited_string_ms(characters: int) -> float:
    allows, began = string_follower(TextModel.load(assets.pulled()), 65536), time.process_time()
    if not allows("", " word" * (characters // 5)):
        raise SystemExit("the grammar has ended a valid string")
    return 1000 * (time.process_time() - began)


def card_with_models(count: int) -> NodeCard:
    """A card whose digests, like real ones, cannot be compressed."""
    models, versions = list[HeldModel](), list[ModelVersion]()
    for number in range(count):
        digits = hashlib.sha512(str(number).encode()).hexdigest()
        model_id, varied = ModelId(f"mlx-community/Model-{number:04}-Instruct-4bit"), int(digits[-8:], 16)
        models.append(HeldModel(model_id, digits[:64], varied))
        versions.append(ModelVersion(model_id, digits[:16], digits[64:80], varied))
    return node_card("a", models=tuple(models), versions=tuple(versions))


def announcement_ms(models: int) -> float:
    card = card_with_models(models)
    return cpu_ms(lambda: check(sign(card, (), lambda _: bytes(64)).signed, lambda *_: True))


def fill_hub_cache(cache: Path, repositories: int) -> None:
    model = write_tiny_model(cache / "original")
    for number in range(repositories):
        shutil.copytree(model, cache / f"models--owner--m{number:04}" / "snapshots" / "main", copy_function=os.link)


def unknown_name_ms(repositories: int) -> float:
    with tempfile.TemporaryDirectory() as cache, patch.dict(os.environ, HF_HUB_CACHE=cache):
        fill_hub_cache(Path(cache), repositories)
        return cpu_ms(partial(find_model, "gpt-4o"))


PARTS: list[tuple[str, int, str, Callable[[int], float]]] = [
    ("the tokenizer's process, MiB", 1, "prompt of 150,000 tokens", tokenizer_mib),
    ("a lookup in the prefix cache, ms", 3000, "documents", lookup_ms),
    ("gpt-oss's template, ms", 200, "messages", partial(template_ms, "openai-gpt-oss-120b")),
    ("DeepSeek V3.2's template, ms", 200, "messages", partial(template_ms, "deepseek-ai-DeepSeek-V3.2")),
    ("Cohere's template, ms", 200, "messages", partial(template_ms, "Cohere2MoE")),
    ("the masks of a string with `maxLength`, ms", 6000, "characters", limited_string_ms),
    ("the grammar of a forced call, ms", 30, "tools", forced_call_ms),
    ("encoding and decoding an announcement, ms", 50, "models", announcement_ms),
    ("an unknown model name, ms", 50, "hub repositories", unknown_name_ms),
]
"""Each row's title, its usual size, the unit of that size, and the function that measures a size."""


def main() -> None:
    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    header("part", "usual size", "cost", "at ten times the size")
    for title, size, unit, measure in PARTS:
        row(title, f"{size:,} {unit}", f"{measure(size):.1f}", f"{measure(10 * size):.1f}")


if __name__ == "__main__":
    main()
