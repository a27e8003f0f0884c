"""Cards of GGUF models have the sizes that llama.cpp really allocates, and files that it cannot serve get one sentence."""

# pyright: basic

from __future__ import annotations

import re
import struct
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB, MIB
from meshinfer.engine.llama.layer_range import LayerRange, load_range
from meshinfer.engine.llama.library import lc, logged_lines
from meshinfer.engine.llama.loading import describe as describing
from meshinfer.engine.llama.loading.describe import card_of, describe
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.gguf_architectures import LLAMA_ARCHITECTURES
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST, UNUSED
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.codec import decode, encode
from tests.engine.llama.architectures import POPULAR
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.llama.tiny_recipes import RECIPES, VOCABULARY, WIDTH, WINDOW

MODEL = ModelId("tiny/model")
USUAL = ("llama", "gemma4+e4b", "gpt-oss", "deepseek2", "qwen35+mtp", "nemotron_h_moe", "lfm2", "deepseek4")
ALL = [
    pytest.param(name, marks=() if name in USUAL else pytest.mark.slow)
    for name in RECIPES
    if name.partition("+")[0] in LLAMA_ARCHITECTURES
]


def stored(name: str, directory: Path, **options: Any) -> Path:
    return tiny_model(name, directory, **options).replace(directory / "model.gguf")


def card_for(name: str, directory: Path, **options: Any) -> ModelCard:
    return describe(stored(name, directory, **options).parent, MODEL, "digest")[0]


def context_params(tokens: int, sequences: int) -> Any:
    params = lc.llama_context_default_params()
    params.n_ctx, params.n_seq_max, params.n_batch, params.n_ubatch = tokens, sequences, 512, 512
    params.kv_unified, params.swa_full, params.n_threads, params.n_threads_batch = True, False, 1, 1
    return params


def allocated(layers: LayerRange, tokens: int, sequences: int) -> int:
    """Bytes of llama.cpp's caches in 16 bits, with chunks of 512 tokens."""
    with logged_lines() as lines:
        RangeContext(layers, context_params(tokens, sequences)).close()
    sizes = (re.search(r"(KV|RS|state) buffer size = +([\d.]+) MiB", line) for line in lines)
    return round(sum(float(size[2]) for size in sizes if size) * MIB)


def counted(card: ModelCard, layers: Iterable[int], tokens: int, sequences: int) -> int:
    """The same, from the card."""
    total, copies = 0, sequences if card.engines[0].cache_per_sequence else 1
    for layer in map(card.layers.__getitem__, layers):
        window = -(-(layer.kv_tokens_limit * sequences + 512) // 256) * 256
        cells = min(tokens, window) if layer.kv_tokens_limit else tokens
        total += 2 * layer.kv_elements_per_token * cells * copies + 4 * layer.state_elements * sequences
    return total


@pytest.mark.ci
@pytest.mark.parametrize("name", ALL)
def test_a_card_has_the_sizes_that_llama_cpp_allocates(name: str, tmp_path: Path) -> None:
    file = stored(name, tmp_path, weight_type="Q8_0")
    card, uses = describe(tmp_path, MODEL, "digest")
    parts = (card.embedding, card.head, card.every_stage, *(layer.weights for layer in card.layers))
    weights = sum(part.packed_bytes + part.float_bytes for part in parts)
    unused = sum(
        each.size_bytes for each in read_header(file).tensors.values() if uses[file.name, each.name].layer == UNUSED
    )
    with closing(load_range(tmp_path, 0, card.layer_count)) as layers:
        assert weights + sum(layer.mapped_bytes for layer in card.layers) + unused == lc.llama_model_size(layers.model)
        for size in ((16384, 2), (1024, 32)):  # mostly KV cache, and mostly states
            rounding = (
                0.02 if name.startswith("deepseek4") else 0.003
            )  # a further block of compressed tokens is counted
            expected = pytest.approx(allocated(layers, *size), rel=rounding, abs=0.02 * MIB)
            assert counted(card, range(card.layer_count), *size) == expected, size
    assert card.vocab_size == VOCABULARY
    assert all(layer.flops_per_token for layer in card.layers)
    assert decode(ModelCard, encode(card)) == card


@pytest.mark.slow
@pytest.mark.parametrize("name", POPULAR)
def test_no_stage_allocates_more_caches_than_the_card_says(name: str, tmp_path: Path) -> None:
    card = card_for(name, tmp_path)
    points, further = card.cut_points, card.engines[0].placeholders or [()] * card.layer_count
    stages = {*pairwise(points), *((0, cut) for cut in points), *((cut, card.layer_count) for cut in points)}
    for start, end in sorted(stages):
        with closing(load_range(tmp_path, start, end)) as layers:
            most = counted(card, [*range(start, end), *further[start]], 4096, 2)
            assert allocated(layers, 4096, 2) <= 1.003 * most + 0.02 * MIB, (start, end)


def test_a_card_names_the_placeholders_of_a_stage(tmp_path: Path) -> None:
    assert card_for("llama", tmp_path).engines[0].placeholders == ()
    assert [len(each) for each in card_for("inkling2", tmp_path).engines[0].placeholders] == [0, 1, 2, 3, 4, 5]


def test_a_card_counts_the_work_of_the_chosen_experts(tmp_path: Path) -> None:
    card = card_for("qwen3moe", tmp_path, weight_type="Q4_0")
    layer, expert = card.layers[0], 3 * WIDTH * 32
    attention, router = 2 * WIDTH * WIDTH + 2 * WIDTH * 32, 4 * WIDTH
    assert (layer.experts, layer.experts_per_token, layer.expert.packed_bytes) == (4, 2, expert // 32 * 18)
    assert layer.flops_per_token == 2 * (attention + router + 2 * expert)
    assert layer.attention_flops_per_pair == 2 * 2 * (32 + 32)
    assert (card.intermediate_size, card.weight_kind, card.head_kind) == (64, "q4_0", "q4_0")
    assert (card.extra, card.engine_names, card.max_context_tokens) == ("llama", ("llama",), 4096)


@pytest.mark.parametrize(
    ("name", "recurrences"),
    [("qwen35", {"delta", ""}), ("nemotron_h", {"ssm", ""}), ("lfm2", {"conv", ""}), ("mamba", {"scan"})],
)
def test_a_card_names_the_recurrence(name: str, recurrences: set[str], tmp_path: Path) -> None:
    assert {layer.recurrence for layer in card_for(name, tmp_path).layers} == recurrences


def test_a_window_counts_only_where_llama_cpp_applies_it(tmp_path: Path) -> None:
    assert [layer.kv_tokens_limit for layer in card_for("gpt-oss", tmp_path).layers] == [WINDOW, 0] * 4
    assert not card_for("phi3", tmp_path, keys={"attention.sliding_window": WINDOW}).needs_snapshots


def test_each_tensor_belongs_to_the_stages_that_read_it(tmp_path: Path) -> None:
    def uses_of(name: str) -> dict[str, int]:
        uses = describe(stored(name, tmp_path).parent, MODEL, "digest")[1]
        assert uses.keys() == {("model.gguf", tensor) for tensor in read_header(tmp_path / "model.gguf").shapes}
        return {tensor: use.layer for (_, tensor), use in uses.items()}

    tied, separate = uses_of("llama+3"), uses_of("qwen35+mtp")
    assert (tied["token_embd.weight"], tied["rope_freqs.weight"], tied["blk.2.ffn_up.weight"]) == (ENDS, EVERY, 2)
    assert (separate["token_embd.weight"], separate["output.weight"]) == (FIRST, LAST)
    assert separate["blk.8.ffn_up.weight"] == UNUSED


def test_an_ngram_table_stays_on_the_disk(tmp_path: Path) -> None:
    header = read_header(stored("qwen4exp", tmp_path))
    large = replace(header, shapes={**header.shapes, "per_layer_token_embd.weight": (2**27, 16)})
    card = card_of(large, MODEL, "digest")
    assert [layer.mapped_bytes for layer in card.layers[:3]] == [0, 8 * GIB, 0]
    assert card.weight_bytes(0, card.layer_count, False) < GIB


@pytest.mark.parametrize(("verdict", "reason"), [("untested", "no test has shown"), ("differs", "other results")])
def test_a_model_is_split_only_if_a_test_has_shown_equal_logits(
    verdict: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    card = card_for("llama", tmp_path)
    assert (card.cut_points, card.engines[0].why_whole, card.activation_elements_per_token) == ((1, 2, 3), "", WIDTH)
    monkeypatch.setattr(describing, "VERDICTS", {"llama": verdict})
    card = card_for("llama", tmp_path)
    assert card.cut_points == card.engines[0].cut_points == ()
    assert reason in card.engines[0].why_whole


def test_a_node_without_the_extra_describes_a_model(tmp_path: Path) -> None:
    stored("qwen35", tmp_path)
    code = (
        "import sys, pathlib; sys.modules.update(llama_cpp=None, gguf=None, mlx=None); "
        "from meshinfer.engine.llama.loading.describe import describe; "
        "print(describe(pathlib.Path(sys.argv[1]), 'a/b', 'digest')[0].layer_count)"
    )
    assert subprocess.check_output([sys.executable, "-c", code, str(tmp_path)], text=True) == "8\n"


def write_header(directory: Path, architecture: str, metadata: dict[str, Any]) -> Path:
    writer = gguf.GGUFWriter(directory / "model.gguf", architecture)
    for key, value in metadata.items():
        writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    for name in ("token_embd.weight", metadata.get("layer", "blk.0.ffn_up.weight")):
        writer.add_tensor(name, np.zeros((4, 8), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return directory


SIZES = {"llama.block_count": 1, "llama.embedding_length": 8, "llama.context_length": 64}


@pytest.mark.parametrize(
    ("architecture", "metadata", "sentence"),
    [
        ("llama9", {}, "tiny/model has the architecture 'llama9', which needs a newer llama.cpp than meshinfer has"),
        ("gptj", {}, "which this version of llama.cpp cannot run"),
        ("", {}, "names no architecture"),
        ("t5", {}, "tiny/model is an encoder-decoder model, and meshinfer serves only"),
        ("bert", {"layer": "cls.output.weight"}, "is a BERT reranker whose pooler was dropped"),
        ("modern-bert", {"layer": "cls.output.weight"}, "is a classifier"),
        ("qwen3", {"qwen3.pooling_type": 4}, "is a reranker without its classification head"),
        ("lfm3", {"lfm3.attention.causal": False}, "is a text encoder"),
        ("llada", {}, "is a diffusion language model"),
        ("qwen3tts", {}, "is a speech model"),
        ("clip", {}, "projector (mmproj)"),
        ("flux", {}, "is an image or video model"),
        ("llama", {"general.type": "adapter"}, "is a LoRA adapter"),
        ("qwen35", {"layer": "blk.8.nextn.eh_proj.weight"}, "is the draft head of another model"),
        ("llama", {}, "tiny/model has no llama.block_count"),
        ("llama", SIZES | {"llama.block_count": 100_000}, "has 100000 blocks"),
        ("llama", SIZES | {"llama.attention.head_count": "two"}, "llama.attention.head_count is 'two'"),
        ("llama", SIZES | {"llama.block_count": [1]}, "has invalid metadata"),
    ],
)
def test_a_file_that_cannot_be_served_gets_one_sentence(
    architecture: str, metadata: dict[str, Any], sentence: str, tmp_path: Path
) -> None:
    with pytest.raises((BadInput, CorruptModel), match=re.escape(sentence)):
        describe(write_header(tmp_path, architecture, metadata), MODEL, "digest")


def test_an_unknown_quantisation_is_named(tmp_path: Path) -> None:
    file = write_header(tmp_path, "llama", SIZES) / "model.gguf"
    entry = b"ffn_up.weight" + struct.pack("<IQQ", 2, 8, 4)
    file.write_bytes(file.read_bytes().replace(entry + struct.pack("<I", 0), entry + struct.pack("<I", 137)))
    with pytest.raises(BadInput, match=r"quantisation that llama.cpp does not know \(type 137 in blk.0.ffn_up"):
        describe(tmp_path, MODEL, "digest")
