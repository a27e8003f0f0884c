"""Our CPU kernels inside llama.cpp compute what its own do, and a split still changes no logit."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.context import logged_buffer_bytes
from meshinfer.engine.llama.cpu.check import TOLERANCE, TrialGraph, trial_errors
from meshinfer.engine.llama.cpu.library import loaded_kernels
from meshinfer.engine.llama.cpu.weights import KernelChoice
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc, logged_lines
from meshinfer.engine.llama.loading import cuts
from meshinfer.engine.llama.machine import tuning
from meshinfer.engine.llama.machine.random_model import TYPES
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.gguf_architectures import VERDICTS
from meshinfer.topology.placement import Offload
from meshinfer.wire.speed_probe import LayerShape
from tests import slow_except
from tests.engine.llama.architectures import context_params, run_steps
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.tiny_recipes import RECIPES

LIBRARY = loaded_kernels()
pytestmark = pytest.mark.skipif(LIBRARY is None, reason="our CPU kernels are not built for llama.cpp")
KERNELS = LIBRARY and KernelChoice(LIBRARY)
RUNNING = [name for name in RECIPES if VERDICTS[name.partition("+")[0]] in ("splits", "whole")]
WIDE = dict.fromkeys(("embedding_length", "feed_forward_length", "expert_feed_forward_length"), 256)


def logits(directory: Path, kernels: KernelChoice | None, *cut_at: int, **options: int) -> np.ndarray:
    outputs, count = None, cuts.layer_count(read_header(directory / "model.gguf"))
    for start, end in zip((0, *cut_at), (*cut_at, count), strict=True):
        params = context_params()
        for name, value in options.items():
            setattr(params, name, value)
        outputs = run_steps(directory, start, end, outputs, kernels, params)
    return np.concatenate(outputs)


def errors(found: np.ndarray, expected: np.ndarray) -> np.ndarray:
    return np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)


@pytest.mark.ci
def test_each_operation_gives_what_ggml_gives_on_any_threads() -> None:
    found = dict(trial_errors(LIBRARY, threads=1))
    assert all(error < TOLERANCE for error in found.values()), found
    assert min(found["the delta rule"], found["attention in f16"], found["experts in q4_k"]) > 0
    assert max(found["the delta rule"], found["experts in f32"]) < 1e-5
    assert dict(trial_errors(LIBRARY, threads=2)) == found


@pytest.mark.ci
@pytest.mark.parametrize(("tokens", "keys"), [(5, 34_000), (601, 64)], ids=["speculative step", "long chunk"])
def test_attention_that_exceeds_its_buffers_is_the_same_on_any_threads(tokens: int, keys: int) -> None:
    found = set()
    for threads in (1, 8):
        with closing(TrialGraph(128 << 20)) as graph:
            cache = graph.random(512, keys, type_=lc.GGML_TYPE_Q8_0)
            mask = np.where(np.arange(keys) < keys - np.arange(tokens)[:, None] % 50, 0, -np.inf)
            inputs = (
                graph.weight(lc.GGML_TYPE_F32, 512, tokens, 8),
                cache,
                cache,
                graph.constant(lc.GGML_TYPE_F16, mask),
            )
            found.add(graph.error(LIBRARY, [graph.node("flash_attn_ext", *inputs, 1.0, 0.0, 0.0)], threads))
    (error,) = found
    assert 0 < error < TOLERANCE


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(RUNNING, ("qwen35moe", "gpt-oss", "lfm2")))
def test_an_architecture_keeps_its_logits_and_splits_exactly(name: str, tmp_path: Path) -> None:
    plain = write_gguf_model(name, tmp_path / "plain")
    found = errors(logits(plain, KERNELS), logits(plain, None))
    # A near tie of a router may change single tokens. The last five rows are those of decode steps.
    assert max(np.median(found), np.median(found[-5:])) < 0.01
    assert found.any(), "the kernels have not run"
    quantised = write_gguf_model(name, tmp_path / "quantised", weight_type="Q4_0")
    if points := cuts.legal_cuts(read_header(quantised / "model.gguf")):
        assert np.array_equal(logits(quantised, KERNELS, *sorted({points[0], points[-1]})), logits(quantised, KERNELS))


@pytest.fixture(
    scope="module",
    params=[("llama", "Q6_K", True), ("qwen35moe", "Q4_K", False), ("qwen3moe", "IQ3_S", False)],
    ids=str,
)
def k_quants(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    name, kind, tied = request.param
    return write_gguf_model(name, tmp_path_factory.mktemp(name), layers=4, keys=WIDE, weight_type=kind, tied=tied)


@pytest.mark.ci
@pytest.mark.parametrize("kv_type", [lc.GGML_TYPE_F16, lc.GGML_TYPE_Q8_0])
def test_k_quants_split_exactly(k_quants: Path, kv_type: int) -> None:
    kv = {"type_k": kv_type, "type_v": kv_type}
    whole = logits(k_quants, KERNELS, **kv)
    assert 0 < np.median(errors(whole, logits(k_quants, None, **kv))) < 0.1
    assert np.array_equal(logits(k_quants, KERNELS, 1, 3, **kv), whole)


def test_a_sequence_that_shares_a_recurrent_state_leaves_it_unchanged(tmp_path: Path) -> None:
    directory = write_gguf_model("qwen35", tmp_path, layers=4)
    tokens = np.arange(12, dtype=np.int32)[None]
    with (
        closing(load_range(directory, 0, 4, kernels=KERNELS)) as layers,
        closing(RangeContext(layers, context_params())) as context,
    ):
        context.run([0], [0], tokens[:, :10])
        lc.llama_memory_seq_cp(lc.llama_get_memory(context.context), 0, 1, -1, -1)
        copy, source = ([context.run([each], [at], tokens[:, at : at + 1]) for at in (10, 11)] for each in (1, 0))
    assert np.array_equal(copy, source)


def test_weights_take_no_more_memory_and_graphs_are_reused(k_quants: Path) -> None:
    found = []
    for kernels in (None, KERNELS):
        with logged_lines() as lines:
            layers = load_range(k_quants, 0, 4, repacks=lambda _: False, kernels=kernels)
        with closing(layers), closing(RangeContext(layers, context_params())) as context:
            for at in range(6):
                context.run([0], [at], np.ones((1, 1), np.int32))
            found.append((logged_buffer_bytes(lines), lc.llama_perf_context(context.context).n_reused))
    assert found[1] == pytest.approx(found[0], rel=0.02)  # the log rounds each buffer's size
    assert min(found[1]) > 0


def test_experts_on_disk_keep_the_layout_of_their_file(k_quants: Path) -> None:
    found, tokens = [], np.arange(40, dtype=np.int32)[None]
    for offload in (Offload(), Offload(disk_expert_layers=2)):
        with (
            closing(load_range(k_quants, 0, 4, offload, kernels=KERNELS)) as layers,
            closing(RangeContext(layers, context_params())) as context,
        ):
            found.append(context.run([0], [0], tokens, logits="all"))
    assert np.median(errors(*found)) < 0.1


@pytest.mark.parametrize("kind", ["q2_k", "q4_k", "q6_k", "q5_1", "mxfp4_gguf", "iq4_xs", "iq3_s", "iq1_m"])
def test_a_weight_that_ggml_reads_gets_its_layout_back(kind: str) -> None:
    with closing(TrialGraph()) as graph:
        looked_up, viewed = (graph.weight(TYPES[kind], 512, 75) for _ in range(2))
        results = [
            graph.node("mul_mat", looked_up, graph.random(512, 3)),
            graph.node("get_rows", looked_up, graph.constant(ggml.I32, np.arange(75))),
            graph.node("mul_mat", graph.node("reshape_2d", viewed, 256, 150), graph.random(256, 3)),
        ]
        assert graph.error(LIBRARY, results, threads=1) == 0


@pytest.mark.ci
def test_each_type_of_a_file_follows_its_own_measurement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    choice = tuning.kernel_choice()
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path))
    monkeypatch.setattr(tuning, "_SHAPE", LayerShape(256, 256, heads=4, kv_heads=4))
    mixed = write_gguf_model("llama", tmp_path / "model", keys={"embedding_length": 256}, weight_type="Q4_K")
    logits(mixed, choice)
    files = sorted(tmp_path.glob(f"llama-tuning/*{LIBRARY.path.stem}*"))
    assert [each.stem.rpartition("-")[2] for each in files] == ["q4_k", "q8_0"]
    found = set()
    for verdicts in (("true", "true"), ("true", "false"), ("false", "true")):
        for file, verdict in zip(files, verdicts, strict=True):
            file.write_text(verdict, encoding="utf-8")
        found.add(logits(mixed, choice).tobytes())
    assert len(found) == 3
