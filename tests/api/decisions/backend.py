"""A fake backend whose log-probabilities come from the real sampler, and from logits that tests can compute."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from string import ascii_uppercase

import numpy as np

from meshinfer.engine.cpu_sampling import sample_rows
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.wire.requests import Generated, GenerateRequest
from tests.tools.backend import FakeBackend
from tests.tools.text import tiny_tokenizer

PAIRS = tuple(map("".join, product(ascii_uppercase, repeat=2)))


class LogitsBackend(FakeBackend):
    """Its tokenizer also has a token for each of `words`."""

    def __init__(self, directory: Path, words: Sequence[str] = ("Yes", "No", *PAIRS)) -> None:
        super().__init__(directory)
        self.tokenizer = tiny_tokenizer()
        self.tokenizer.add_tokens([*words])
        self.tokenizer.save(str(self._text_directory / "tokenizer.json"))
        self.context_tokens = 4096
        self.most_running = 0

    def prompt(self, request: GenerateRequest) -> str:
        return self.tokenizer.decode([*request.prompt_ids], skip_special_tokens=False)

    def probabilities(self, asked: str, labels: Sequence[str]) -> list[float]:
        """The softmax over the labels' logits after the latest prompt that contains `asked`."""
        request = next(each for each in reversed(self.requests) if asked in self.prompt(each))
        weights = np.exp(self._logits(request)[[*map(self.tokenizer.token_to_id, labels)]].astype(float))
        return (weights / weights.sum()).tolist()

    def _logits(self, request: GenerateRequest) -> np.ndarray:
        dice = np.random.default_rng(zlib.crc32(repr(request.prompt_ids).encode()))
        return dice.normal(0, 4, self.tokenizer.get_vocab_size()).astype(np.float32)

    def _generated(self, request: GenerateRequest, index: int, token_id: int) -> Generated:
        del token_id
        self.most_running = max(self.most_running, len(self.running))
        given = SampleInput(request.sampling, index, request.prompt_ids, len(request.prompt_ids))
        (sample,) = sample_rows(self._logits(request)[None], [given])
        return Generated(index, sample.token_id, sample.logprob, sample.top_logprobs, self.script.cached_tokens)
