"""A model that follows a script, in the format of a real chat template, split over two simulated nodes.

Only the choice of tokens is scripted. The text layer, planner, scheduler, prefix cache and snapshots are the product's own.
The vocabulary is SmolLM2's with Qwen's markers, so prompts have about their real length.
"""

from __future__ import annotations

import json
import random
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio
from tokenizers import Tokenizer

from meshinfer.agent.backend import AgentBackend
from meshinfer.base.ids import ModelId, SessionId
from meshinfer.base.units import GIB
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.engine import FakeSpeed, Step
from meshinfer.models.catalogue import SMOLLM2_ID
from meshinfer.wire.records import Sampling
from meshinfer.wire.requests import GenerateRequest
from tests.tools.real_templates import real_template
from tests.tools.small_model import small_model_store

Call = tuple[str, Mapping[str, Any]]
"""A tool's name and its arguments."""

_END, _ASSISTANT = "<|im_end|>", "<|im_start|>assistant\n"


@dataclass(slots=True)
class ScriptedTurn:
    """A request that the script has answered."""

    request: GenerateRequest
    prompt: str
    cached_tokens: int
    """The tokens before the first one that a stage computed."""


class ScriptedModel:
    """Gives each request with tools the next completion of `script`. Other requests, as for a title, get a short text."""

    waits_for_device = False

    def __init__(self, directory: Path, template: str, context_tokens: int, *, is_hybrid: bool) -> None:
        """`template` names one with ChatML's roles. A hybrid model's KV cache goes back only to a snapshot."""
        self.script: list[str] = []
        self.respond: Callable[[str], str | None] = lambda _: None
        """Gives the completion for a prompt whose time no script can know, such as a sub-agent's."""
        self.most_new_tokens = context_tokens
        """Lowers the output limit of all requests, so that a test reaches it quickly."""
        self.turns: dict[SessionId, ScriptedTurn] = {}
        self._completions: list[list[int]] = []
        """By the seed, which is all that a sampler knows of a request."""
        self._template = real_template(template)
        self._directory = directory
        directory.mkdir()
        self._tokenizer = Tokenizer.from_file(str(small_model_store() / SMOLLM2_ID / "tokenizer.json"))
        self._tokenizer.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>"])
        self._tokenizer.save(str(directory / "tokenizer.json"))
        for name, content in {
            "config.json": {"max_position_embeddings": context_tokens},
            "tokenizer_config.json": {"eos_token": _END, "chat_template": self._template.source},
        }.items():
            (directory / name).write_text(json.dumps(content), encoding="utf-8")
        vocab_size = self._tokenizer.get_vocab_size()
        card = model_card(
            (GIB,) * 4, kv_elements_per_token=64, max_context_tokens=context_tokens, vocab_size=vocab_size
        )
        self._card = replace(card, layers=tuple(replace(each, state_elements=16 * is_hybrid) for each in card.layers))

    def completion(self, text: str, *calls: Call) -> str:
        """A response as the template writes it, with reasoning if the template has that."""
        question = {"role": "user", "content": "?"}
        response: dict[str, Any] = {"role": "assistant", "content": text, "reasoning_content": "One step at a time."}
        response["tool_calls"] = [{"function": {"name": name, "arguments": arguments}} for name, arguments in calls]
        written = self._template.render([question, response]).split(_ASSISTANT)[1].rpartition(_END)[0]
        return written.removeprefix(self._template.render([question]).split(_ASSISTANT)[1])

    @asynccontextmanager
    async def serving(self, prefill_seconds: float = 0.0) -> AsyncGenerator[AgentBackend]:
        """The backend of one node, in real time. The first turn's prefill takes at least `prefill_seconds`."""
        speed = FakeSpeed(start_seconds=0, load_seconds=0, step_seconds=0)
        cluster = Cluster(random.Random(0), memory_bytes=3 * GIB, model=self._card, speed=speed)
        cluster.fabric.sampler, cluster.fabric.witness = self, self._computed

        def scripted(request: GenerateRequest) -> GenerateRequest:
            prompt, text = self._tokenizer.decode(list(request.prompt_ids), False), self.completion("A short text.")
            response = self.respond(prompt)
            if response is not None or "<tools>" in prompt:
                if not self.turns:
                    cluster.fabric.speed = replace(
                        speed, prefill_seconds_per_token=prefill_seconds / len(request.prompt_ids)
                    )
                text = response or (self.script.pop(0) if self.script else text)
                self.turns[request.session_id] = ScriptedTurn(request, prompt, len(request.prompt_ids))
            self._completions.append(self._tokenizer.encode(text + _END).ids)
            request = replace(request, max_new_tokens=min(request.max_new_tokens, self.most_new_tokens))
            return replace(request, sampling=replace(request.sampling, seed=len(self._completions) - 1))

        class Scripted(AgentBackend):
            def generate(self, request: GenerateRequest) -> Any:
                return super().generate(scripted(request))

        async with cluster.running(2):
            yield Scripted(cluster.nodes[0].services, self._text_directory)

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None: ...

    def sample(self, logits: Array, inputs: Sequence[SampleInput], vocab_size: int, go_on: Any = None) -> list[Sample]:
        """Implements `engine.interface.sampling.Sampler`."""
        del logits, vocab_size, go_on
        return [Sample(self._completions[each.sampling.seed][: each.index + 1][-1]) for each in inputs]

    def _computed(self, step: Step) -> None:
        if turn := self.turns.get(step.session_id):
            turn.cached_tokens = min(turn.cached_tokens, step.start)

    async def _text_directory(self, _: ModelId) -> Path:
        await trio.lowlevel.checkpoint()
        return self._directory
