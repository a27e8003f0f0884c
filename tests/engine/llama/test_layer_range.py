"""Loading and running a range of layers. `test_architectures.py` tests every legal cut of every architecture."""

# pyright: basic

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest

from meshinfer.base.errors import BadInput, CorruptModel, ProtocolError
from meshinfer.engine.llama import layer_range
from meshinfer.engine.llama.graphs import graph_cut
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading import cuts, slices
from meshinfer.engine.llama.range_context import CacheFull, Logits, RangeContext
from meshinfer.models.formats.gguf import read_header, read_model_header, stored_gguf, stored_gguf_names
from meshinfer.models.stored_pieces import StoredRanges
from meshinfer.topology.placement import NO_OFFLOAD, Offload
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.llama.tiny_recipes import VOCABULARY

TOKENS = np.random.default_rng(0).integers(0, VOCABULARY, (3, 44), np.int32)


def stored(name: str, directory: Path, **options: Any) -> Path:
    tiny_model(name, directory, **options).rename(directory / "model.gguf")
    return directory


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Four layers in Q4_0, which CPUs repack."""
    return stored("llama", tmp_path_factory.mktemp("llama"), weight_type="Q4_0")


def context_parameters(**changes: Any) -> Any:
    parameters = lc.llama_context_default_params()
    settings = {"n_ctx": 1024, "n_ubatch": 32, "n_seq_max": 4, "n_threads": 1, "n_threads_batch": 1, "kv_unified": True}
    for name, value in (settings | changes).items():
        setattr(parameters, name, value)
    return parameters


def logits_of(
    directory: Path,
    cut_points: Sequence[int] = (),
    offload: Offload = NO_OFFLOAD,
    logits: Logits = "all",
    settings: dict[str, Any] | None = None,
    **loading: Any,
) -> np.ndarray:
    """Of a prompt that is longer than a micro-batch and a decode step, for three sequences that are not in order."""
    count = cuts.layer_count(read_model_header(stored_gguf(directory)))
    prompt = step = None
    for start, end in itertools.pairwise((0, *cut_points, count)):
        with (
            closing(load_range(directory, start, end, offload, **loading)) as layers,
            closing(RangeContext(layers, context_parameters(**settings or {}))) as context,
        ):
            prompt = context.run([3, 0, 1], [0, 0, 0], TOKENS[:, :-1], prompt, logits)
            step = context.run([3, 0, 1], [43, 43, 43], TOKENS[:, -1:], step, logits)
    assert prompt is not None
    assert step is not None
    return np.concatenate([prompt.reshape(3, -1, VOCABULARY), step.reshape(3, -1, VOCABULARY)], axis=1)


def assert_same(one: np.ndarray, other: np.ndarray) -> None:
    assert one.std() > 0.01
    np.testing.assert_array_equal(one, other)


# --- batches --------------------------------------------------------------------------------------


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "is_unified"), [("llama", True), ("llama", False), ("mamba2", True), ("deepseek4", True)]
)
def test_rows_keep_their_order_however_they_are_batched(name: str, is_unified: bool, tmp_path: Path) -> None:
    directory = stored(name, tmp_path)
    split = logits_of(directory, [3], settings={"kv_unified": is_unified})
    with closing(load_range(directory, 0, cuts.layer_count(read_header(directory / "model.gguf")))) as layers:
        for row in range(3):
            with closing(RangeContext(layers, context_parameters(n_ubatch=64))) as context:
                alone = context.run([0], [0], TOKENS[row : row + 1], logits="all")
            assert np.median(np.abs(split[row] - alone)) < 0.01 * alone.std()


def test_the_last_stage_returns_only_the_logits_that_are_asked_for(llama: Path) -> None:
    np.testing.assert_allclose(logits_of(llama, [2], logits="last"), logits_of(llama, [2])[:, -2:], atol=0.05)
    with closing(load_range(llama, 0, 4)) as layers, closing(RangeContext(layers, context_parameters())) as context:
        assert context.run([0], [0], TOKENS[:1], logits="none").shape == (0, VOCABULARY)


def test_decode_steps_run_no_python_inside_llama_cpp(llama: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    graphs: list[object] = []
    cut = graph_cut.GraphCut.cut
    monkeypatch.setattr(graph_cut.GraphCut, "cut", lambda self, graph: graphs.append(graph) or cut(self, graph))
    with closing(load_range(llama, 1, 3)) as layers, closing(RangeContext(layers, context_parameters())) as context:
        graphs.clear()
        for position in range(20):
            context.run([0], [position], TOKENS[:1, :1], np.ones((1, 1, layers.input_width), np.float32))
    assert len(graphs) == 1


def test_bad_inputs_and_a_full_cache_are_errors_and_no_abort(llama: Path) -> None:
    with (
        closing(load_range(llama, 0, 2)) as layers,
        closing(RangeContext(layers, context_parameters(n_ctx=256))) as context,
    ):
        with pytest.raises(ProtocolError, match="outside the vocabulary"):
            context.run([0], [0], np.array([[VOCABULARY]], np.int32))
        with pytest.raises(ProtocolError, match="hidden states of shape"):
            context.run([0], [0], TOKENS[:1], np.zeros((1, 44, 64), np.float32))
        with pytest.raises(CacheFull):
            context.run([0], [0], np.zeros((1, 300), np.int32))


# --- files ----------------------------------------------------------------------------------------


def test_a_model_in_several_files_is_split_alike(llama: Path, tmp_path: Path) -> None:
    reader = gguf.GGUFReader(llama / "model.gguf")
    writer = gguf.GGUFWriter(tmp_path / "model.gguf", "llama", split_max_tensors=16)
    for key, field in reader.fields.items():
        if not key.startswith(("GGUF.", "general.architecture")):
            writer.add_key_value(key, field.contents(), field.types[0], field.types[-1] if field.types[1:] else None)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    assert [file.name for file in stored_gguf(tmp_path)] == list(stored_gguf_names(3))
    assert_same(logits_of(tmp_path, [1, 3]), logits_of(llama))
    assert_same(logits_of(tmp_path), logits_of(llama))


def test_a_slice_is_loaded_without_a_copy_on_the_disk(
    llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    written: list[int] = []

    def look(*_: int) -> None:
        written.append(sum(path.stat().st_size for path in tmp_path.glob("meshinfer-slice-*")))

    assert_same(logits_of(llama, [1, 3], progress=look), logits_of(llama))
    assert max(written) < 4096, "Windows needs the header in a file"
    assert [*llama.iterdir(), *tmp_path.iterdir()] == [llama / "model.gguf"]


def test_a_stage_waits_for_its_pieces_and_reports_progress(
    llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    header, data = read_header(llama / "model.gguf"), (llama / "model.gguf").read_bytes()
    coming = [each for name, each in header.tensors.items() if name.startswith(("blk.2.", "blk.3.", "output"))]
    part, ranges = bytearray(data[: header.header_bytes].ljust(len(data), b"\0")), [(0, header.header_bytes)]

    def store() -> None:
        (tmp_path / "model.gguf").write_bytes(part)
        StoredRanges({"model.gguf": sorted(ranges)}).write(tmp_path, tmp_path / "new")

    def fetch_one(_seconds: float) -> None:
        tensor = coming.pop()
        part[tensor.offset : tensor.end] = data[tensor.offset : tensor.end]
        ranges.append((tensor.offset, tensor.end))
        store()

    store()
    with pytest.raises(CorruptModel, match="has no data yet"):
        load_range(tmp_path, 2, 4)
    monkeypatch.setattr(layer_range, "pause", fetch_one)
    total, reports = sum(each.size_bytes for each in coming), list[tuple[int, int, int]]()
    with ExitStack() as stack:
        arrived = load_range(
            tmp_path, 2, 4, progress=lambda *each: reports.append(each), files_pending=lambda: bool(coming)
        )
        results = [
            stack.enter_context(closing(RangeContext(stack.enter_context(closing(each)), context_parameters()))).run(
                [0], [0], TOKENS[:1], np.ones((1, 44, 64), np.float32)
            )
            for each in (arrived, load_range(llama, 2, 4))
        ]
    assert_same(*results)
    loaded = [each for each, _, _ in reports]
    assert loaded == sorted(loaded)
    assert len(set(loaded)) > 20
    assert reports[-1] == (total, total, 0)


@pytest.mark.parametrize("cut_points", [[], [2]], ids=["whole", "slice"])
def test_an_error_of_the_observer_ends_loading(llama: Path, cut_points: list[int]) -> None:
    def interrupt(loaded: int, total: int, _next: int) -> None:
        if total // 2 < loaded < total:
            raise TimeoutError

    with pytest.raises(TimeoutError):
        logits_of(llama, cut_points, progress=interrupt)


def test_a_stage_holds_only_its_own_weights(tmp_path: Path) -> None:
    header = read_header(stored("llama", tmp_path, tied=True) / "model.gguf")
    sizes: list[int] = []
    for start, end in ((0, 1), (1, 3), (3, 4)):
        with closing(load_range(tmp_path, start, end)) as layers:
            sizes.append(layers.weight_bytes)
    embedding = header.tensors[cuts.EMBEDDING].size_bytes
    assert sum(sizes) == header.tensor_bytes() + embedding
    assert_same(logits_of(tmp_path, [1, 3]), logits_of(tmp_path))


@pytest.mark.parametrize("cut_points", [[], [2]], ids=["whole", "slice"])
def test_experts_on_disk_are_read_from_the_stored_file(cut_points: list[int], tmp_path: Path) -> None:
    directory, on_disk = stored("qwen3moe", tmp_path, weight_type="Q8_0"), Offload(disk_expert_layers=2)
    assert_same(logits_of(directory, cut_points, on_disk), logits_of(directory))
    experts = read_header(directory / "model.gguf").tensors["blk.1.ffn_down_exps.weight"]
    end = cut_points[0] if cut_points else 4
    with closing(load_range(directory, 0, end, on_disk)) as layers, closing(load_range(directory, 0, end)) as in_ram:
        assert in_ram.weight_bytes - layers.weight_bytes == 2 * 3 * experts.size_bytes
        with closing(RangeContext(layers, context_parameters())) as context:
            before = context.run([0], [0], TOKENS[:1])
            with experts.file.open("r+b") as file:
                file.seek(experts.offset)
                file.write(bytes(experts.size_bytes))
            assert not np.allclose(context.run([1], [0], TOKENS[:1]), before, atol=0.01)


# --- the metadata of real models ------------------------------------------------------------------


def test_an_illegal_cut_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="layers 0 to 2 of this smollm3 model cannot be a stage"):
        load_range(stored("smollm3", tmp_path), 0, 3)


@pytest.mark.parametrize("cut_points", [[], [2]], ids=["whole", "slice"])
def test_long_rope_does_not_depend_on_the_size_of_the_pool(cut_points: list[int], tmp_path: Path) -> None:
    directory = stored("phi3+long", tmp_path, keys={"rope.scaling.original_context_length": 512})
    assert_same(logits_of(directory, cut_points, settings={"n_ctx": 256}), logits_of(directory))


@pytest.mark.slow
def test_gemma_27b_keeps_its_attention_scale_or_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = stored("gemma3", tmp_path, layers=62, keys={"attention.key_length": 64, "attention.value_length": 64})
    assert_same(logits_of(directory, [30]), logits_of(directory))
    monkeypatch.setattr(layer_range, "slice_of", lambda *each: replace(slices.slice_of(*each), rescaled=None))
    with pytest.raises(BadInput, match="gemma3 model differently in a stage of layers 30 to 61"):
        load_range(directory, 30, 62)


@pytest.mark.parametrize(
    ("name", "start", "end"), [("smollm3", 2, 6), ("talkie", 2, 4), ("rwkv7", 1, 3), ("beam", 2, 6)]
)
def test_a_cut_that_a_wrong_rule_allows_is_noticed_before_loading(
    name: str, start: int, end: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "legal_cuts", lambda _header: (start, end))
    with pytest.raises((BadInput, CorruptModel), match=r"differently in a stage|cannot load this model"):
        load_range(stored(name, tmp_path), start, end)


@pytest.mark.slow
def test_deepseek_v41_flash_can_be_cut_inside_the_layers_that_share_a_cache(tmp_path: Path) -> None:
    keys = {
        "attention.compress_ratios": [0, 0] + [2] * 18 + [1] * 20,
        "attention.kv_source_layers": [2, 8, 14, 20],
        "attention.indexer.source_layers": [2, 8, 14, 20, 24, 28, 32, 36],
        "attention.indexer.candidate_source_layer": np.int32(20),
        "ple.layers": [1, 14],
    }
    directory = stored("deepseek41", tmp_path, layers=40, keys=keys)
    header = read_header(directory / "model.gguf")
    assert cuts.legal_cuts(header) == tuple(range(1, 40))
    assert [cuts.shadows(header, cut) for cut in (8, 10, 24, 30)] == [[], [8], [20], [20, 28]]
    assert_same(logits_of(directory, [5, 10, 14, 17, 22, 24, 27, 30, 31, 38]), logits_of(directory))


def test_a_decode_step_is_computed_in_parts_of_the_seats_limit(llama: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, compute = [], RangeContext._submit
    monkeypatch.setattr(
        RangeContext, "_submit", lambda self, batch: sizes.append(batch.n_tokens) or compute(self, batch)
    )
    steps = []
    with closing(load_range(llama, 0, 4)) as layers:
        for limit, expected in ((0, [12, 3]), (2, [12, 2, 1])):
            with closing(RangeContext(replace(layers, max_decode_rows=limit), context_parameters())) as context:
                sizes.clear()
                context.run([3, 0, 1], [0, 0, 0], TOKENS[:, :4], None, "none")
                steps.append(context.run([3, 0, 1], [4, 4, 4], TOKENS[:, 4:5], None, "last"))
                assert sizes == expected
    np.testing.assert_allclose(*steps, atol=0.05 * steps[0].std())
