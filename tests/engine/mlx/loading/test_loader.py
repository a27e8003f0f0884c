"""`engine.mlx.loading.loader`: seats read only their own parameters, and damaged files are reported before MLX reads them."""

from __future__ import annotations

import gc
import json
import struct
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_flatten

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.mlx.loading import tensor_uses
from meshinfer.engine.mlx.loading.loader import check_runs, load_seat, open_model, parameters_of
from meshinfer.engine.mlx.loading.structure import NotSplittable
from meshinfer.models.formats import safetensors as tensors
from meshinfer.models.formats.filenames import WEIGHTS_INDEX
from meshinfer.models.stored_pieces import StoredRanges
from tests.engine.mlx.tiny_models import CONFIGS, VOCABULARY, config_of, make_model, write_model

FILES = 3
SLACK_BYTES = 4096
"""Memory for rotary tables and similar arrays."""


@pytest.fixture
def model_directory(tmp_path: Path) -> Path:
    write_model(tmp_path / "model", files=FILES)
    gc.collect()
    mx.clear_cache()
    return tmp_path / "model"


def float32_bytes(module: nn.Module) -> int:
    flat: Any = tree_flatten(module.parameters())
    return sum(array.size * 4 for _, array in flat)


def logits_of(directory: Path, bounds: list[tuple[int, int]], tokens: mx.array) -> mx.array:
    carried: Any = None
    for start, end in bounds:
        stage = load_seat(directory, start, end, computes_float32=True).stage
        carried = stage(tokens, carried, stage.make_cache())
        mx.eval(carried)
    return carried


def test_opening_a_model_reads_no_tensor(model_directory: Path) -> None:
    before = mx.get_active_memory()
    open_model(model_directory)
    assert mx.get_active_memory() - before <= SLACK_BYTES


@pytest.mark.parametrize("bounds", [(0, 2), (2, 3), (1, 4), (3, 5), (0, 5)])
def test_seat_holds_only_its_own_parameters(model_directory: Path, bounds: tuple[int, int]) -> None:
    whole = make_model("llama")
    start, end = bounds
    expected = sum(float32_bytes(layer) for layer in whole.layers[start:end])
    expected += float32_bytes(whole.model.embed_tokens) if start == 0 else 0
    expected += float32_bytes(whole.model.norm) + float32_bytes(whole.lm_head) if end == 5 else 0
    del whole
    gc.collect()
    before = mx.get_active_memory()
    seat = load_seat(model_directory, start, end, computes_float32=True)
    assert seat.weight_bytes == expected
    assert expected <= mx.get_active_memory() - before <= expected + SLACK_BYTES
    assert seat.vocab_size == VOCABULARY
    # Another step reads no further parameters.
    stage, active = seat.stage, mx.get_active_memory()
    carried = [mx.zeros(spec.shape) for spec in stage.carried_shapes(1, 3)]
    mx.eval(stage(mx.zeros((1, 3), mx.int32), carried, stage.make_cache()))
    mx.clear_cache()
    assert mx.get_active_memory() <= active + SLACK_BYTES


def test_last_seat_of_a_tied_model_holds_the_embedding(tmp_path: Path) -> None:
    write_model(tmp_path, "llama-tied")
    whole = make_model("llama-tied")
    seat = load_seat(tmp_path, 3, 5, computes_float32=True)
    inner = whole.model
    assert seat.weight_bytes == sum(map(float32_bytes, [*whole.layers[3:], inner.norm, inner.embed_tokens]))


@pytest.mark.ci
@pytest.mark.parametrize("name", CONFIGS)
def test_split_seats_give_the_same_logits_as_one_seat(name: str, tmp_path: Path) -> None:
    whole = write_model(tmp_path, name, dtype=mx.float32)
    count = len(whole.layers)
    seat = load_seat(tmp_path, 0, None, computes_float32=True)
    tokens = mx.array([[3, 1, 4, 1, 5]])
    cuts = seat.stage.structure.cut_points
    bounds = [(0, cuts[0]), (cuts[0], count)] if cuts else [(0, count)]
    split = logits_of(tmp_path, bounds, tokens)
    assert mx.array_equal(split, seat.stage(tokens, None, seat.stage.make_cache())).item()


def test_floats_are_converted_only_on_request(model_directory: Path) -> None:
    for wide, dtype in ((True, mx.float32), (False, mx.bfloat16)):
        seat = load_seat(model_directory, 1, 3, computes_float32=wide)
        dtypes = {array.dtype for layer in seat.stage.model.layers[1:3] for array in parameters_of(layer).values()}
        assert dtypes == {dtype}
        assert seat.stage.carried_shapes(1, 1)[0].dtype == str(dtype).removeprefix("mlx.core.")


def test_quantisation_scales_are_converted_too(tmp_path: Path) -> None:
    quantization = {"group_size": 32, "bits": 4}
    write_model(tmp_path, "llama", quantization=quantization, tie_word_embeddings=False)
    seat = load_seat(tmp_path, 1, 3, computes_float32=True)
    projection = seat.stage.model.layers[1].self_attn.q_proj
    assert isinstance(projection, nn.QuantizedLinear)
    assert (projection.weight.dtype, projection.scales.dtype) == (mx.uint32, mx.float32)


class Arriving:
    """The weight files of a model, of which one more is here each time that the loader looks."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.waiting = {path: path.read_bytes() for path in sorted(directory.glob("*.safetensors"))}
        self.ranges: dict[str, list[tuple[int, int]]] = {}
        for path, content in self.waiting.items():
            header = 8 + int.from_bytes(content[:8], "little")
            path.write_bytes(content[:header].ljust(len(content), b"\0"))
            self.ranges[path.name] = [(0, header)]
        self.list()

    def list(self) -> None:
        StoredRanges(self.ranges).write(self.directory, self.directory / "new")

    def still_come(self) -> bool:
        if self.waiting:
            path, content = self.waiting.popitem()
            path.write_bytes(content)
            self.ranges[path.name] = [(0, len(content))]
            self.list()
        return bool(self.waiting)


def test_each_layer_is_read_when_it_has_arrived(model_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_uses, "LOOK_SECONDS", 0.0)
    tokens = mx.array([[1, 2, 3]])
    expected = logits_of(model_directory, [(0, 5)], tokens)
    arriving, seen = Arriving(model_directory), list[int]()
    seat = load_seat(
        model_directory,
        0,
        None,
        computes_float32=True,
        progress=lambda done, _total, _next: seen.append(done),
        still_come=arriving.still_come,
    )
    assert mx.array_equal(seat.stage(tokens, None, seat.stage.make_cache()), expected)
    assert seen == sorted(seen)


def test_layers_that_never_arrive_are_not_read(model_directory: Path) -> None:
    Arriving(model_directory)
    with pytest.raises(CorruptModel, match="has no data yet for"):
        load_seat(model_directory, 0, None, computes_float32=True)


def test_progress_rises_to_the_total(model_directory: Path) -> None:
    seen: list[tuple[int, int, int]] = []
    seat = load_seat(model_directory, 1, 4, computes_float32=True, progress=lambda *said: seen.append(said))
    assert seen[0][0] == 0
    assert seen[-1] == (seat.weight_bytes, seat.weight_bytes, 0)
    for (done, _, following), (then, _, _) in pairwise(seen):
        assert then == done + following > done, "it says how much is read next"
    assert len(seen) == 4, "at the start and after each of three layers"


# --- damaged files --------------------------------------------------------------------------------


def cut_in_half(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def cut_by_a_byte(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def append_a_byte(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"x")


def no_header(path: Path) -> None:
    path.write_bytes(b"\x01\x02")


def endless_header(path: Path) -> None:
    path.write_bytes(struct.pack("<Q", 2**62) + path.read_bytes()[8:])


def not_json(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:8] + b"!" + data[9:])


def change_header(change: Callable[[dict[str, Any]], None]) -> Callable[[Path], None]:
    def apply(path: Path) -> None:
        data = path.read_bytes()
        length = int.from_bytes(data[:8], "little")
        header = json.loads(data[8 : 8 + length])
        header.pop("__metadata__", None)
        change(header)
        text = json.dumps(header).encode()
        path.write_bytes(struct.pack("<Q", len(text)) + text + data[8 + length :])

    return apply


def first_of(header: dict[str, Any]) -> dict[str, Any]:
    return min(header.values(), key=lambda entry: entry["data_offsets"])


BREAKAGES: dict[str, tuple[Callable[[Path], None], str]] = {
    "cut in half": (cut_in_half, "cut short"),
    "cut by a byte": (cut_by_a_byte, "cut short"),
    "a byte more": (append_a_byte, "bytes of data"),
    "two bytes long": (no_header, "header alone"),
    "endless header": (endless_header, "header alone"),
    "header is not JSON": (not_json, "unreadable header"),
    "offset beyond the file": (
        change_header(lambda h: first_of(h)["data_offsets"].__setitem__(1, 10**15)),
        "bytes for",
    ),
    "negative offset": (change_header(lambda h: first_of(h)["data_offsets"].__setitem__(0, -8)), "described by"),
    "shape is too large": (change_header(lambda h: first_of(h)["shape"].__setitem__(0, 10**9)), "bytes for"),
    "shape is not numbers": (change_header(lambda h: first_of(h).__setitem__("shape", ["a"])), "described by"),
    "unknown type": (change_header(lambda h: first_of(h).__setitem__("dtype", "F3")), "described by"),
    "tensor is a text": (change_header(lambda h: h.__setitem__("x", "y")), "described by"),
    "tensors overlap": (change_header(lambda h: h.__setitem__("x", dict(first_of(h)))), "overlap"),
    "gap": (change_header(lambda h: h.pop(next(n for n, e in h.items() if e is first_of(h)))), "gap at byte 0"),
}


@pytest.mark.parametrize("breakage", BREAKAGES)
def test_damaged_file_is_reported_before_mlx_reads_it(breakage: str, model_directory: Path) -> None:
    file = model_directory / f"model-00002-of-{FILES:05}.safetensors"
    damage, reason = BREAKAGES[breakage]
    damage(file)
    with pytest.raises(CorruptModel, match=reason) as caught:
        load_seat(model_directory, 0, None, computes_float32=True)
    assert file.name in caught.value.what


@pytest.mark.parametrize("dtype", [*tensors._BYTES, "F64", "F8_E5M2", "F4"])
def test_store_accepts_the_same_types_as_mlx(dtype: str, tmp_path: Path) -> None:
    size = tensors._BYTES.get(dtype, 8)
    header = json.dumps({"a": {"dtype": dtype, "shape": [1], "data_offsets": [0, size]}}).encode()
    path = tmp_path / "model.safetensors"
    path.write_bytes(struct.pack("<Q", len(header)) + header + bytes(size))
    if dtype in tensors._BYTES:
        assert [tensor.dtype for tensor in tensors.read_tensor_headers(path)] == [dtype]
        assert mx.load(str(path))["a"].nbytes == size
    else:
        with pytest.raises(CorruptModel, match="described by"):
            tensors.read_tensor_headers(path)
        with pytest.raises(RuntimeError):
            mx.load(str(path))


def test_missing_file_is_reported(model_directory: Path) -> None:
    (model_directory / f"model-00001-of-{FILES:05}.safetensors").unlink()
    with pytest.raises(CorruptModel, match=f"model-00001-of-{FILES:05}.safetensors is missing"):
        load_seat(model_directory, 0, None, computes_float32=True)


def test_weights_that_only_an_outdated_index_leaves_out_are_loaded(model_directory: Path) -> None:
    """As mlx-lm does: a file beside those of the index is needed here."""
    whole = parameters_of(open_model(model_directory)[0])
    mx.eval(whole)
    shard = f"model-00001-of-{FILES:05}.safetensors"
    (model_directory / shard).rename(model_directory / "model-more.safetensors")
    index = json.loads((model_directory / WEIGHTS_INDEX).read_text())
    index["weight_map"] = {tensor: name for tensor, name in index["weight_map"].items() if name != shard}
    (model_directory / WEIGHTS_INDEX).write_text(json.dumps(index))
    load_seat(model_directory, 0, None, computes_float32=True)
    found = parameters_of(open_model(model_directory)[0])
    assert all(mx.array_equal(found[name], array).item() for name, array in whole.items())


def test_leftover_weights_are_never_loaded(model_directory: Path) -> None:
    whole = parameters_of(open_model(model_directory)[0])
    for name in ("model.safetensors", "model-00001-of-00009.safetensors", "model-zzz.safetensors"):
        mx.save_safetensors(str(model_directory / name), {key: mx.zeros_like(array) for key, array in whole.items()})
    with_leftovers = parameters_of(open_model(model_directory)[0])
    assert all(mx.array_equal(array, with_leftovers[key]) for key, array in whole.items())


def test_a_gpt2_that_transformers_has_saved_is_loaded(tmp_path: Path) -> None:
    """It writes a prefix that mlx-lm's class does not expect, and the matrices the other way round."""
    whole = write_model(tmp_path / "own", "gpt2", dtype=mx.float32)
    saved = {
        f"transformer.{name.removeprefix('model.')}": array.T if ".c_" in name and array.ndim == 2 else array
        for name, array in parameters_of(whole).items()
    }
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "config.json").write_text((tmp_path / "own" / "config.json").read_text())
    mx.save_safetensors(str(tmp_path / "saved" / "model.safetensors"), saved)
    loaded = parameters_of(open_model(tmp_path / "saved")[0])
    assert all(mx.array_equal(array, loaded[name]) for name, array in parameters_of(whole).items())


def test_empty_directory_is_not_a_model(tmp_path: Path) -> None:
    with pytest.raises(CorruptModel, match=r"config.json is missing"):
        open_model(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    with pytest.raises(CorruptModel, match="holds no tensors"):
        open_model(tmp_path)


@pytest.mark.parametrize("kind", ["no_such_model", "cache", "../llama", "base", "", 7, None])
def test_unknown_model_type_is_reported(model_directory: Path, kind: Any) -> None:
    change_config(model_directory, model_type=kind)
    with pytest.raises(CorruptModel, match="names the model type"):
        open_model(model_directory)


def test_a_config_alone_tells_that_a_model_cannot_run_here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "hf_olmo", None)  # mlx-lm's olmo needs it, and does not install it
    config = {"model_type": "olmo", "d_model": 32, "n_layers": 2, "mlp_hidden_size": 64, "n_heads": 4}
    (tmp_path / "config.json").write_text(json.dumps({**config, "vocab_size": 64, "embedding_size": 64}))
    with pytest.raises(BadInput, match="olmo"):
        check_runs(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(config_of("llama")))
    check_runs(tmp_path)


def test_code_that_nobody_trusted_is_not_run(model_directory: Path) -> None:
    (model_directory / "evil.py").write_text("raise SystemExit('it ran')")
    change_config(model_directory, model_file="evil.py")
    with pytest.raises(BadInput, match="its own code"):
        open_model(model_directory)


@pytest.mark.parametrize(
    "settings",
    [{"num_hidden_layers": 9}, {"num_hidden_layers": 2}, {"hidden_size": 40}, {"num_attention_heads": 0},
     {"intermediate_size": "wide"}],
)  # fmt: skip
def test_config_that_does_not_match_the_tensors_is_reported(model_directory: Path, settings: dict[str, Any]) -> None:
    change_config(model_directory, **settings)
    with pytest.raises(CorruptModel, match="cannot be built"):
        load_seat(model_directory, 0, None, computes_float32=True)


@pytest.mark.parametrize("text", ["", "[1]", "{", "\x00", "[" * 100_000])
def test_config_that_is_not_a_json_object_is_reported(model_directory: Path, text: str) -> None:
    (model_directory / "config.json").write_text(text)
    with pytest.raises(CorruptModel, match=r"config.json is not"):
        open_model(model_directory)


def test_invalid_layer_range_is_refused(model_directory: Path) -> None:
    with pytest.raises(NotSplittable):
        load_seat(model_directory, 2, 9, computes_float32=True)


def change_config(directory: Path, **settings: Any) -> None:
    path = directory / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))
