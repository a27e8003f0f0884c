"""A fake backend that also has an embedding model and a reranker, with BERT's tokenizer for a few words."""

from __future__ import annotations

import json
import string
import struct
from dataclasses import replace
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

from meshinfer.api.backend import ModelEntry
from meshinfer.base.ids import ModelId
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from meshinfer.wire.embeddings import EmbedRequest
from tests.tools.backend import MODEL_ID, NODE_IDS, FakeBackend

EMBEDDER, RERANKER = ModelId("fake/embedder"), ModelId("fake/reranker")
MAX_TOKENS, DIMENSIONS = 16, 4
SPECIAL = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"]
WORDS = [*SPECIAL, "cat", "dog", "the", ":", *string.ascii_lowercase, *(f"##{one}" for one in string.ascii_lowercase)]
CLS, SEP, CAT, DOG = 2, 3, 4, 5


def wordpiece() -> Tokenizer:
    tokenizer = Tokenizer(models.WordPiece({word: index for index, word in enumerate(WORDS)}, unk_token="[UNK]"))
    tokenizer.normalizer = normalizers.BertNormalizer()
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.post_processor = processors.BertProcessing(("[SEP]", SEP), ("[CLS]", CLS))
    tokenizer.decoder = decoders.WordPiece()
    tokenizer.add_special_tokens(SPECIAL)
    return tokenizer


def write_text(directory: Path, tokenizer: Tokenizer, **files: Any) -> Path:
    """`files`: the JSON files by their names without the extension."""
    directory.mkdir(exist_ok=True)
    tokenizer.save(str(directory / "tokenizer.json"))
    for name, value in files.items():
        (directory / f"{name}.json").write_text(json.dumps(value), encoding="utf-8")
    return directory


class EmbeddingBackend(FakeBackend):
    """A vector begins with 3, 4 and the number of tokens. A logit is the number of cats minus that of dogs in the document."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self.embedded: list[EmbedRequest] = []
        self.embedding = 0
        """Running requests."""
        self.dimensions, self.filler = DIMENSIONS, 0.5
        self._embedder_directory = write_text(directory / "embedder", wordpiece())

    def models(self) -> tuple[ModelEntry, ...]:
        return (
            *(ModelEntry(each, "0" * 32, 1000, NODE_IDS[:1], "") for each in (EMBEDDER, RERANKER)),
            *super().models(),
        )

    async def model_card(self, model_id: ModelId) -> ModelCard:
        kinds = {EMBEDDER: EmbedderCard("embed", self.dimensions), RERANKER: EmbedderCard("rerank", 1)}
        if model_id not in kinds:
            return await super().model_card(model_id)
        card = replace(await super().model_card(MODEL_ID), model_id=model_id, embedder=kinds[model_id], vision=None)
        return replace(card, vocab_size=len(WORDS), max_context_tokens=MAX_TOKENS)

    async def text_directory(self, model_id: ModelId) -> Path:
        return self._embedder_directory if model_id in (EMBEDDER, RERANKER) else await super().text_directory(model_id)

    async def embed(self, request: EmbedRequest) -> bytes:
        self.embedded.append(request)
        self.embedding += 1
        try:
            if self.script.load is not None:
                await self.script.load.wait()
        finally:
            self.embedding -= 1
        if self.script.fail:
            raise self.script.fail
        if request.model_id == RERANKER:
            documents = [each.token_ids[each.second_start :] for each in request.inputs]
            return struct.pack(f"<{len(documents)}f", *(ids.count(CAT) - ids.count(DOG) for ids in documents))
        filler = struct.pack("<f", self.filler) * (self.dimensions - 3)
        return b"".join(struct.pack("<3f", 3, 4, len(each.token_ids)) + filler for each in request.inputs)
