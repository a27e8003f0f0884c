"""`engine.mlx.gguf.weights`: MLX runs a stored GGUF file in place."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat, parameters_of
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import read_header, read_model_header, stored_gguf, stored_gguf_names
from meshinfer.models.formats.gguf_mlx import ROPE_FACTORS, mlx_refusal
from meshinfer.models.pieces import ENDS, EVERY
from meshinfer.models.stored_pieces import StoredRanges
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.mlx.gguf.stored_kit import rewrite, tiny_stored, with_config
from tests.engine.mlx.gguf.tiny_gguf import CONVERTED

MODEL = ModelId("tests/tiny")
TOKENS = [[5, 80, 13, 200, 7, 99]]


def load(directory: Path, start: int = 0, end: int | None = None, **options: Any) -> LoadedSeat:
    options = {"computes_float32": True, "keeps_weights": prepare_process().keeps_weights} | options
    return load_seat(directory, start, end, **options)


def logits(*seats: LoadedSeat) -> list[Any]:
    carried: Any = None
    for seat in seats:
        carried = seat.stage(mx.array(TOKENS), carried, seat.stage.make_cache())
    return carried.tolist()


def test_each_tensor_of_a_file_belongs_to_its_layer(tmp_path: Path) -> None:
    card, uses = describe_with_uses(tiny_stored("gpt-oss", tmp_path, weight_type="Q4_0"), MODEL, "digest")
    assert uses.keys() == {("model.gguf", each) for each in read_header(tmp_path / "model.gguf").tensors}
    assert all(use.layer == int(tensor.split(".")[1]) for (_, tensor), use in uses.items() if "blk." in tensor)
    assert card.mixes_engines
    assert not describe_with_uses(CONVERTED, MODEL, "digest")[0].mixes_engines


def test_a_model_in_several_files_gives_the_logits_of_one_file(tmp_path: Path) -> None:
    whole, split = tiny_stored("qwen2", tmp_path / "whole", weight_type="Q8_0"), tmp_path / "split"
    split.mkdir()
    rewrite(whole / "model.gguf", split / "model.gguf", split_max_tensors=20, small_first_shard=True)
    files = stored_gguf(with_config(split))
    assert len(files) > 2
    assert tuple(file.name for file in files) == stored_gguf_names(len(files))
    assert logits(load(split, 0, 1), load(split, 1)) == logits(load(whole))
    tensors = read_model_header(files).tensors.values()
    assert describe_with_uses(split, MODEL)[1].keys() == {(tensor.file.name, tensor.name) for tensor in tensors}


def test_a_part_is_read_as_its_tensors_arrive(tmp_path: Path) -> None:
    whole, part = tiny_stored("llama+3", tmp_path / "whole", weight_type="Q8_0"), tmp_path / "part"
    data, header = (whole / "model.gguf").read_bytes(), read_header(whole / "model.gguf")
    part.mkdir()
    (part / "model.gguf").write_bytes(data[: header.header_bytes].ljust(len(data), b"\0"))
    card, uses = describe_with_uses(with_config(part), MODEL, "digest")
    assert (card, uses) == describe_with_uses(whole, MODEL, "digest")
    assert (uses["model.gguf", ROPE_FACTORS].layer, uses["model.gguf", "token_embd.weight"].layer) == (EVERY, ENDS)
    ranges: list[tuple[int, int]] = []

    def store(*names: str) -> None:
        with (part / "model.gguf").open("r+b") as file:
            for tensor in (header.tensors[name] for name in names):
                file.seek(tensor.offset)
                file.write(data[tensor.offset : tensor.end])
                ranges.append((tensor.offset, tensor.end))
        StoredRanges({"model.gguf": sorted(ranges)}).write(part, tmp_path / "new")

    store(*(name for (_, name), use in uses.items() if use.layer == 1))
    with pytest.raises(CorruptModel, match=f"no data yet for {ROPE_FACTORS}"):
        load(part, 1, 2)

    def still_come() -> bool:
        store(ROPE_FACTORS)
        return False

    middle = load(part, 1, 2, still_come=still_come)
    assert logits(load(whole, 0, 1), middle, load(whole, 2)) == logits(load(whole))


def test_a_rank_keeps_its_part_of_each_matrix(tmp_path: Path) -> None:
    stored = tiny_stored("llama", tmp_path, weight_type="F16", keys={"attention.head_count_kv": 2})
    whole, rank = (parameters_of(seat.stage.model) for seat in (load(stored), load(stored, rank=1, ranks=2)))
    up, down = "model.layers.1.mlp.up_proj.weight", "model.layers.1.mlp.down_proj.weight"
    assert mx.array_equal(rank[up], mx.split(whole[up], 2, axis=0)[1]).item()
    assert mx.array_equal(rank[down], mx.split(whole[down], 2, axis=1)[1]).item()


def test_a_truncated_file_is_named(tmp_path: Path) -> None:
    file = tiny_stored("llama", tmp_path) / "model.gguf"
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(CorruptModel, match=r"model\.gguf is cut short"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("name", "keys", "reason"),
    [
        ("gpt2", {}, "the architecture 'gpt2'"),
        ("qwen2", {"rope.scaling.type": "longrope"}, "rotary scaling of type 'longrope'"),
        ("llama", {"attention.value_length": 64}, "llama.attention.value_length = 64"),
        ("gemma3", {"final_logit_softcapping": 30.0}, "gemma3.final_logit_softcapping = 30.0"),
        ("gemma3", {"attention.sliding_window_pattern": 3}, "gemma3.attention.sliding_window_pattern = 3"),
    ],
)
def test_a_feature_that_is_not_mapped_is_left_to_llama_cpp(
    name: str, keys: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    file = tiny_model(name, tmp_path, keys=keys).rename(tmp_path / "model.gguf")
    assert mlx_refusal(read_header(file)) == f"MLX cannot run a GGUF file with {reason}"
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(BadInput, match="--engine llama"):
        load(tmp_path)
