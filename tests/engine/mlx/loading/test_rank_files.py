"""A rank of a tensor group loads its part of the layers from a store that has nothing else of them."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading import describe
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.models.divided_tensors import read_range
from meshinfer.models.formats.runnable import model_files
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.pieces import MAX_ROW_PARTS, FilePieces, Piece, PieceIndex, make_index, with_checksums
from meshinfer.models.progress import ProgressObserver
from meshinfer.wire.messages import ModelFile, ModelInfo
from tests import slow_except
from tests.engine.llama.stage_kit import llama_greedy
from tests.engine.mlx.every_model import model_types, write_weights
from tests.engine.mlx.gguf.stored_kit import tiny_stored
from tests.engine.mlx.rank_threads import Meeting, load_rank, on_all_ranks
from tests.pipeline.pipeline_kit import plain_greedy

PROMPT = [5, 17, 3, 42, 8, 1, 90, 11]
TOKENS = 6
EXPERTS = 4
"""Of the tiny models."""


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide the matrices of tiny models too."""
    monkeypatch.setattr(describe, "_LEAST_PART_BYTES", 1)


def stored(
    directory: Path, home: Path, *, for_rank: bool = True, make: Callable[..., PieceIndex] = make_index
) -> ModelPart:
    """An empty part of the model in `directory`."""
    (directory / "tokenizer.json").write_text("{}")
    card, uses = describe.describe_with_uses(directory, ModelId("tests/tiny"))
    files = tuple(ModelFile(path.name, path.stat().st_size, "0" * 64) for path in model_files(directory))
    index = make(directory, files, uses, ProgressObserver())
    return PartStore(home).begin(ModelInfo(card, files), index, for_rank=for_rank)


def take(part: ModelPart, directory: Path, rank: int, ranks: int) -> tuple[Piece, ...]:
    """Store what this rank needs of all layers."""
    layer_count = part.info.card.layer_count
    needed = part.index.needed_by(0, layer_count, layer_count, rank, ranks)
    for piece in needed:
        data = memoryview(bytearray(piece.length))
        read_range(directory / piece.file, piece.offset, data, piece.divided)
        assert part.write(piece, [data])
    part.list_ranges()
    return needed


def assert_ranks_agree(
    directory: Path,
    homes: Path,
    ranks: int,
    make: Callable[..., PieceIndex] = make_index,
    greedy: Callable[..., list[int]] = plain_greedy,
) -> list[ModelPart]:
    # The last node has run whole layers before, so its files are not grouped.
    parts = [stored(directory, homes / str(rank), for_rank=rank < ranks - 1, make=make) for rank in range(ranks)]
    for rank, part in enumerate(parts):
        take(part, directory, rank, ranks)

    expected = greedy(directory, PROMPT, TOKENS)

    def work(rank: int, meeting: Meeting) -> list[int]:
        """The tokens that this rank would choose. Only the first one has the LM head."""
        stage = load_rank(parts[rank].files, 0, None, rank, meeting).stage
        cache, chosen = stage.make_cache(), list[int]()
        for tokens in (PROMPT, *([token] for token in expected[:-1])):
            outputs: Any = stage(mx.array([tokens], mx.int32), None, cache)
            mx.eval(outputs, stage.state_arrays(cache))
            chosen.append(int(mx.argmax(outputs[0, -1]).item()))
        return chosen

    assert on_all_ranks(ranks, work)[0] == expected
    return parts


def layer_bytes(part: ModelPart, *, held: bool) -> int:
    return sum(
        piece.length for piece in part.index.pieces if piece.use >= 0 and (piece.number in part.held or not held)
    )


@pytest.mark.parametrize("bits", slow_except([0, 4], [4]))
def test_each_of_two_ranks_needs_half_of_the_layers(tmp_path: Path, bits: int) -> None:
    quantization = {"group_size": 32, "bits": bits} if bits else None
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_key_value_heads": 4, "head_dim": 32}
    write_weights(tmp_path / "model", "llama", quantization=quantization, **sizes)
    for part in assert_ranks_agree(tmp_path / "model", tmp_path, 2):
        assert layer_bytes(part, held=True) < 0.51 * layer_bytes(part, held=False)


def test_experts_are_divided_too(tmp_path: Path) -> None:
    write_weights(tmp_path / "model", "qwen3_moe")
    for part in assert_ranks_agree(tmp_path / "model", tmp_path, 2):
        assert layer_bytes(part, held=True) < 0.6 * layer_bytes(part, held=False)


@pytest.mark.parametrize("name", ["llama+3", pytest.param("gpt-oss", marks=pytest.mark.slow)])
def test_ranks_read_their_parts_of_a_gguf_file_in_place(tmp_path: Path, name: str) -> None:
    keys = {
        "embedding_length": 128,
        "attention.head_count": 4,
        "attention.head_count_kv": 2,
        "feed_forward_length": 128,
    }
    model = tiny_stored(name, tmp_path / "model", keys=keys, weight_type="Q8_0")
    for part in assert_ranks_agree(model, tmp_path, 2, greedy=llama_greedy):
        assert layer_bytes(part, held=True) < 0.7 * layer_bytes(part, held=False)


def undivided(directory: Path, file: FilePieces) -> FilePieces:
    """Pieces as nodes may have them since an earlier version: columns are not divided, and the rows of each expert are in place."""
    spans: list[tuple[int, int, int]] = []
    for tensor, pieces in groupby(PieceIndex((file,)).pieces, key=lambda piece: piece.divided):
        if tensor is None:
            spans += [(piece.length, piece.use, piece.rows) for piece in pieces]
            continue
        length, use = tensor.end - tensor.begin, next(pieces).use
        own = [
            (length // tensor.blocks // tensor.parts, use, MAX_ROW_PARTS * tensor.parts + part)
            for part in range(tensor.parts)
        ]
        spans += own * EXPERTS if tensor.blocks == EXPERTS else [(length, use, 0)]
    lengths, uses, rows = zip(*spans, strict=True)
    return with_checksums(directory, FilePieces(file.name, lengths, uses, b"", rows), ProgressObserver())


def test_parts_that_an_earlier_version_stored_are_read(tmp_path: Path) -> None:
    def make_undivided(directory: Path, *others: Any) -> PieceIndex:
        return PieceIndex(tuple(undivided(directory, file) for file in make_index(directory, *others).files))

    write_weights(tmp_path / "model", "qwen3_moe")
    for part in assert_ranks_agree(tmp_path / "model", tmp_path, 2, make_undivided):
        assert part.files.name == "files"
        assert layer_bytes(part, held=True) < 0.8 * layer_bytes(part, held=False)


def test_a_rank_does_not_read_the_rows_of_another_one(tmp_path: Path) -> None:
    write_weights(tmp_path / "model", "llama")
    part = stored(tmp_path / "model", tmp_path)
    take(part, tmp_path / "model", 0, 2)
    for rank, ranks in ((1, 2), (0, 1)):
        with pytest.raises(CorruptModel, match="has no data yet for"):
            load_seat(part.files, 0, None, computes_float32=True, rank=rank, ranks=ranks)
    load_seat(part.files, 0, None, computes_float32=True, rank=0, ranks=2)


@pytest.mark.slow
@pytest.mark.parametrize("model_type", model_types())
def test_every_shardable_model_loads_from_the_files_of_its_ranks(tmp_path: Path, model_type: str) -> None:
    try:
        if not hasattr(importlib.import_module(f"mlx_lm.models.{model_type}").Model, "shard"):
            pytest.skip("mlx-lm cannot shard it")
        write_weights(tmp_path / "model", model_type, vocab_size=96)
        card, _ = describe.describe_with_uses(tmp_path / "model", ModelId("tests/tiny"))
    except (Exception, SystemExit) as error:  # noqa: BLE001 - test_every_model says which models load
        pytest.skip(f"does not load: {error}")
    if 2 not in card.tensor_degrees:
        pytest.skip(f"can be sharded over {card.tensor_degrees} ranks")
    assert_ranks_agree(tmp_path / "model", tmp_path, 2)
