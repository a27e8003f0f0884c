"""A seat with experts on the disk computes what a resident one does, and reads no more than it must."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.experts import expert_cache, expert_reads
from meshinfer.engine.mlx.experts.expert_cache import ExpertCounts
from meshinfer.engine.mlx.gguf.layers import BlockEmbedding, BlockLayer
from meshinfer.engine.mlx.loading import describe, tensor_uses
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat
from meshinfer.engine.mlx.loading.structure import layers_of
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.migrations.model_cards import renew_all, renew_parts
from meshinfer.models import engine_jobs
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard, reads_experts_from_disk
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.placement import EXPERT_READ_BUFFERS
from scripts.bench.gguf_shapes import HYBRID_MOE, write_gguf
from tests import slow_except
from tests.engine.mlx import every_model, vlm_models
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.cpu.test_narrow_prefill import in_bits
from tests.engine.mlx.gguf.stored_kit import tiny_stored, with_config
from tests.engine.mlx.gpu_path_kit import on_a_cpu, path
from tests.engine.mlx.loading.test_adapters import pulled, write_base, write_peft
from tests.engine.mlx.loading.test_rank_files import stored, take
from tests.engine.mlx.makers.checkpoints import recorded, write_checkpoint
from tests.engine.mlx.tiny_models import write_model
from tests.pipeline.local_pipeline import LocalPipeline, stepper_of

PLATFORM = prepare_process()
WITH_KERNELS: dict[str, Any] = {"computes_float32": PLATFORM.computes_float32, "keeps_weights": PLATFORM.keeps_weights}
FOUR_BITS: dict[str, Any] = {"quantization": {"group_size": 32, "bits": 4}, "moe_intermediate_size": 32}
MANY: dict[str, Any] = {"num_experts": 32, "num_experts_per_tok": 4, "num_hidden_layers": 2}


def maker(family: str) -> Callable[[Path], Any]:
    return lambda directory: write_checkpoint(directory, recorded()[family]["config"], recorded()[family]["tensors"])


def write_gpt_oss(directory: Path) -> None:
    """As OpenAI publishes it: blocks of MXFP4 and biases, in which rows of gate and up alternate."""
    write_model(directory, "gpt_oss", mx.float32)
    (file,) = directory.glob("*.safetensors")
    tensors: Any = mx.load(str(file))
    for prefix in {name.rpartition("experts.")[0] + "experts" for name in tensors if ".experts." in name}:
        for kind in ("weight", "bias"):
            gate, up, down = (tensors.pop(f"{prefix}.{name}_proj.{kind}") for name in ("gate", "up", "down"))
            for name, array in (("gate_up", mx.stack([gate, up], axis=2).flatten(1, 2)), ("down", down)):
                if kind == "bias":
                    tensors[f"{prefix}.{name}_proj_bias"] = array
                    continue
                blocks, tensors[f"{prefix}.{name}_proj_scales"], *_ = mx.quantize(array, 32, 4, mode="mxfp4")
                tensors[f"{prefix}.{name}_proj_blocks"] = mx.unflatten(blocks.view(mx.uint8), -1, (-1, 16))
    save_only(directory, tensors, quantization_config={"quant_method": "mxfp4"})


def write_fp8(directory: Path) -> None:
    """As DeepSeek publishes it: each expert has 8-bit floats, and a scale for each block."""
    maker("deepseek_v3")(directory)
    tensors: Any = {name: array for file in directory.glob("*.safetensors") for name, array in mx.load(file).items()}  # pyright: ignore
    for name in [name for name in tensors if ".experts." in name]:
        tensors[name], tensors[f"{name}_scale_inv"] = mx.to_fp8(tensors[name]), mx.ones((1, 1))
    save_only(directory, tensors, quantization_config={"quant_method": "fp8"})
    (directory / "tokenizer.json").write_text("{}")


def save_only(directory: Path, tensors: dict[str, mx.array], **settings: Any) -> None:
    mx.eval(tensors)
    for file in directory.glob("model*"):
        file.unlink()
    mx.save_safetensors(str(directory / "model.safetensors"), tensors)
    write_json(directory / CONFIG, read_json(directory / CONFIG) | settings)


LAYOUTS: dict[str, Callable[[Path], Any]] = {
    "fused": maker("granitemoe"),
    "one tensor each": maker("qwen3_moe"),
    "transposed": maker("qwen3_vl_moe"),
    "interleaved": write_gpt_oss,
    "quantised": lambda directory: every_model.write_weights(directory, "qwen3_moe", **FOUR_BITS),
    "fused gguf": lambda directory: tiny_stored("qwen35moe+mtp", directory),
    "gguf with biases": lambda directory: tiny_stored("gpt-oss", directory),
    "SwitchMLP": lambda directory: every_model.write_weights(directory, "phixtral"),
    "with router weights": lambda directory: every_model.write_weights(directory, "deepseek_v41"),
    **{family: maker(family) for family in ("qwen3_5_moe", "llama4", "mistral4", "deepseek_v3", "mixtral")},
    **{
        f"mlx-vlm {name}": lambda directory, name=name: vlm_models.write_model(directory, name)
        for name in ("qwen4_moe", "glm5_next", "deepseek_v4", "deepseek_v41", "mistral5")
    },
}
USUAL = ("fused", "one tensor each", "transposed", "interleaved", "quantised", "fused gguf", "with router weights")


@pytest.fixture
def many(tmp_path: Path) -> Path:
    """Two layers of 32 experts, of which a token uses 4."""
    every_model.write_weights(tmp_path / "many", "qwen3_moe", **MANY)
    return tmp_path / "many"


def load(directory: Path, slots: int = 0, start: int = 0, end: int | None = None, **options: Any) -> LoadedSeat:
    return load_seat(directory, start, end, expert_slots=slots, **(WITH_KERNELS | options))


def card_of(directory: Path) -> ModelCard:
    return describe_model(directory, ModelId("tests/tiny"))


def counts(seat: LoadedSeat) -> ExpertCounts:
    assert seat.experts is not None
    return seat.experts.counts


def logits(seat: LoadedSeat, lengths: tuple[int, ...] = (40, 1, 1, 3, 1)) -> Any:
    """Of steps with these numbers of tokens."""
    cache, random = seat.stage.make_cache(), np.random.default_rng(0)
    steps: Any = [seat.stage(mx.array(random.integers(3, 60, (1, each), np.int32)), (), cache) for each in lengths]
    return np.array(mx.concatenate(steps, axis=1).astype(mx.float32))


def assert_same(found: Any, expected: Any) -> None:
    """A GPU chooses its kernels by the size of a wave."""
    np.testing.assert_allclose(found, expected, rtol=0, atol=0 if PLATFORM.keeps_weights else 0.1, equal_nan=False)


@pytest.mark.ci
@pytest.mark.parametrize("layout", slow_except(LAYOUTS, USUAL))
def test_the_fewest_slots_give_the_resident_logits(layout: str, tmp_path: Path) -> None:
    LAYOUTS[layout](tmp_path)
    card, resident = card_of(tmp_path), load(tmp_path)
    assert reads_experts_from_disk(card)
    slots = max(layer.experts_per_token for layer in card.layers)
    seat = load(tmp_path, slots)
    assert counts(seat) == ExpertCounts(0, 0, 0), "a load reads no expert"
    assert_same(logits(seat), logits(resident))
    assert (
        counts(seat).read_bytes
        == counts(seat).misses * card.layers[-1].expert.resident(Arithmetic.FLOAT32_OVER_STORED)
        > 0
    )
    assert stepper_of(seat).block_format == stepper_of(resident).block_format


@pytest.mark.skipif(not PLATFORM.keeps_weights, reason="needs the CPU kernels")
@pytest.mark.parametrize("bits", slow_except([0, 16], [16]))
@pytest.mark.ci
def test_slots_in_the_files_order_give_the_logits_of_interleaved_k_quants(bits: int, tmp_path: Path) -> None:
    shape = replace(HYBRID_MOE, layers=4, hidden=256, inner=256, heads=2, experts=32, routes_evenly=True)
    write_gguf(tmp_path / "model.gguf", shape)
    resident, seat = load(with_config(tmp_path)), load(tmp_path, 8)
    blocks = [each for each in resident.stage.model.modules() if isinstance(each, BlockLayer)]
    assert [type(each) for each in blocks if not each.is_interleaved] == [BlockEmbedding]
    assert_same(in_bits(bits, lambda: logits(seat)), in_bits(bits, lambda: logits(resident)))


@pytest.mark.ci
@on_a_cpu
@pytest.mark.parametrize(
    ("layout", "arithmetic", "shares_memory"),
    [
        ("fused", Arithmetic.FLOAT32, True),
        ("quantised", Arithmetic.AS_STORED, False),
        ("blocks", Arithmetic.AS_STORED, True),
        ("blocks", Arithmetic.AS_STORED, False),
        ("blocks", Arithmetic.FLOAT32_OVER_STORED, True),
    ],
)
def test_each_device_gets_the_logits_and_the_memory_of_its_plan(
    layout: str, arithmetic: Arithmetic, shares_memory: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expert_cache, "shares_memory", lambda: shares_memory)  # CUDA does not
    LAYOUTS.get(layout, lambda directory: tiny_stored("qwen3moe", directory, weight_type="Q4_0"))(tmp_path)
    options = {"computes_float32": arithmetic != Arithmetic.AS_STORED}
    options["keeps_weights"] = arithmetic.has_kernels and PLATFORM.keeps_weights
    seat, resident = load(tmp_path, 2, **options), load(tmp_path, **options)
    assert counts(seat).read_bytes == 0
    assert_same(logits(seat), logits(resident))
    if options["keeps_weights"] == arithmetic.has_kernels:
        saved = sum((layer.experts - 2) * layer.expert.resident(arithmetic) for layer in card_of(tmp_path).layers)
        assert seat.weight_bytes == resident.weight_bytes - saved


@pytest.mark.ci
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("bounds", [((0, 2),), ((0, 1), (1, 2))])
def test_batches_of_sessions_get_the_resident_tokens(gpu: bool, bounds: Any, many: Path) -> None:
    with path(gpu=gpu):
        on_disk, resident = ([stepper_of(load(many, slots, *each)) for each in bounds] for slots in (6, 0))
    assert LocalPipeline(on_disk).run(8) == LocalPipeline(resident).run(8)


def experts_in(seat: LoadedSeat, layer: int = 0) -> Any:
    return layers_of(seat.stage.model)[layer]["mlp"]["switch_mlp"]


def converting_seat(directory: Path, layer: int, slots: int, experts: int = 64) -> LoadedSeat:
    """One layer of a file in Q4_K_M, as a GPU holds it. Even layers have a matrix in Q6_K, which takes more memory to convert."""
    if not (directory / CONFIG).exists():
        shape = replace(HYBRID_MOE, layers=4, hidden=256, inner=256, heads=2, experts=experts)
        write_gguf(directory / "model.gguf", shape)
        with_config(directory)
    with path(gpu=True):
        return load(directory, slots, layer, layer + 1, computes_float32=False, keeps_weights=False)


@on_a_cpu
@pytest.mark.parametrize(
    ("layer", "stacks", "shares_memory"),
    [
        (1, 1, True),
        (0, 2, False),
        *(pytest.param(*each, marks=pytest.mark.slow) for each in [(1, 1, False), (0, 2, True)]),
    ],
)
@pytest.mark.ci
def test_a_layers_misses_take_one_wait_as_far_as_the_read_buffers_hold_them(
    layer: int, stacks: int, shares_memory: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expert_cache, "shares_memory", lambda: shares_memory)
    module, resident = (experts_in(converting_seat(tmp_path, layer, slots), layer) for slots in (60, 0))
    x, chosen = mx.random.normal((1, 1, 256), mx.bfloat16), mx.arange(50, 2, -8)[None, None]
    waits: list[object] = []
    mx.synchronize()
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    with monkeypatch.context() as counting:
        for name, wait in (("eval", mx.eval), ("synchronize", mx.synchronize)):
            counting.setattr(mx, name, lambda *given, wait=wait: waits.append(wait(*given)))
        result = module(x, chosen)
    assert len(waits) == 1 + stacks, "the first is for the router"
    mx.eval(result)
    expert_bytes = card_of(tmp_path).layers[layer].expert.resident(Arithmetic.AS_STORED)
    assert mx.get_peak_memory() - before <= EXPERT_READ_BUFFERS * expert_bytes
    assert mx.array_equal(result, resident(x, chosen))


@pytest.mark.ci
@pytest.mark.parametrize("is_converted", [False, True])
def test_waves_on_a_gpu_have_the_rows_of_its_batched_kernel(
    is_converted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slots, rows, product = 64, list[int](), mx.gather_qmm
    if is_converted:
        seat, resident = (converting_seat(tmp_path, 0, count, 128) for count in (slots, 0))
    else:
        every_model.write_weights(tmp_path, "qwen3_moe", **(MANY | FOUR_BITS | {"num_experts": 128}))
        with path(gpu=True):
            seat, resident = (load(tmp_path, count, 0, 1) for count in (slots, 0))

    def recorded_product(*arguments: Any, **options: Any) -> mx.array:
        rows.append(options["rhs_indices"].size)
        return product(*arguments, **options)

    x = mx.random.normal((1, 256, card_of(tmp_path).hidden_size))
    chosen = mx.argsort(mx.random.uniform(shape=(1, 256, 128), key=mx.random.key(0)))[..., :8]
    expected = experts_in(resident)(x, chosen)
    monkeypatch.setattr(mx, "gather_qmm", recorded_product)
    for _ in range(2):  # the second chunk begins with hits
        rows.clear()
        assert_same(experts_in(seat)(x, chosen), expected)
        assert min(rows[:-3]) >= 4 * slots, "all but the three products of the last wave"
    assert (counts(seat).hits, counts(seat).misses) == (slots, 2 * 128 - slots)


@pytest.mark.ci
def test_waves_of_mlx_vlm_qualify_for_metals_batched_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slots, experts, product, rows = 64, 256, mx.gather_qmm, list[tuple[int, bool]]()
    vlm_models.write_model(tmp_path, "qwen4_moe", bits=4, num_experts=experts, num_experts_per_tok=8)
    with path(gpu=True):
        seat, resident = (load(tmp_path, count, 0, 1) for count in (slots, 0))
    module, whole = (
        next(each for each in layers_of(one.stage.model)[0].modules() if "switch_mlp" in each).switch_mlp
        for one in (seat, resident)
    )

    def recorded_product(*arguments: Any, **options: Any) -> mx.array:
        rows.append((options["rhs_indices"].size, options["sorted_indices"]))
        return product(*arguments, **options)

    x = mx.random.normal((1, 512, card_of(tmp_path).hidden_size))
    chosen = mx.argsort(mx.random.uniform(shape=(1, 512, experts), key=mx.random.key(0)))[..., :8]
    expected = whole(x, chosen)
    monkeypatch.setattr(mx, "gather_qmm", recorded_product)
    assert_same(module(x, chosen), expected)
    batched = sum(count for count, is_sorted in rows if is_sorted and count >= 4 * slots)
    assert counts(seat).misses > slots
    assert batched > 0.9 * sum(count for count, _ in rows)


def test_no_two_threads_read_from_one_handle_on_windows(many: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    all_reading, used, read = threading.Barrier(6, timeout=60), set[int](), expert_reads.read_into_at

    def read_together(descriptor: int, offset: int, buffer: memoryview) -> bool:
        used.add(descriptor)
        all_reading.wait()
        return read(descriptor, offset, buffer)

    monkeypatch.setattr(expert_reads, "serialises_reads", lambda: True)
    monkeypatch.setattr(expert_reads, "read_into_at", read_together)
    experts_in(load(many, 4))(mx.ones((1, 1, card_of(many).hidden_size)), mx.array([[[0, 1]]]))
    assert len(used) == all_reading.parties, "two experts of three matrices"


@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("slots", [4, 16, 31])
def test_a_chunk_reads_each_expert_once(slots: int, gpu: bool, many: Path) -> None:
    with path(gpu=gpu):
        seat = load(many, slots)
    assert_same(logits(seat, (300,)), logits(load(many), (300,)))
    first = counts(seat)
    assert first.hits == 0
    assert 2 * slots <= first.misses <= 2 * 32
    logits(seat, (300,))
    assert (counts(seat).hits, counts(seat).misses) == (2 * slots, 2 * first.misses - 2 * slots)


@pytest.mark.parametrize(("gpu", "last"), [pytest.param(False, 2, marks=on_a_cpu), (True, 1)])
def test_a_chunk_leaves_the_experts_of_its_last_tokens(gpu: bool, last: int, many: Path) -> None:
    with path(gpu=gpu):
        seat, tokens = load(many, 16), mx.arange(3, 90)[None]
    for _ in range(2):  # the second chunk begins with hits
        cache = seat.stage.make_cache()
        mx.eval(seat.stage(tokens, (), cache))
        before = counts(seat)
        for each in cache:
            each.trim(last)
        mx.eval(seat.stage(tokens[:, -last:], (), cache))
        assert counts(seat).misses == before.misses


def test_the_least_recently_used_experts_are_evicted(tmp_path: Path) -> None:
    every_model.write_weights(tmp_path, "qwen3_moe", **MANY)
    seat = load(tmp_path, 3, 0, 1)
    module = experts_in(seat)
    x, missed = mx.ones((1, 1, card_of(tmp_path).hidden_size)), []
    for expert in (0, 1, 2, 0, 3, 0, 2, 1):
        before = counts(seat).misses
        module(x, mx.array([[[expert]]]))
        missed.append(counts(seat).misses - before)
    assert missed == [1, 1, 1, 0, 1, 0, 0, 1]


# --- files that change ------------------------------------------------------------------------------


@pytest.mark.parametrize("lengths", [(1,), (40,)])
def test_a_truncated_file_is_named(lengths: tuple[int, ...], many: Path) -> None:
    seat = load(many, 4)
    os.truncate(many / "model.safetensors", 1000)
    with pytest.raises(CorruptModel, match=r"model\.safetensors: it is truncated"):
        logits(seat, lengths)


def test_a_file_that_is_overwritten_gives_no_logits(many: Path) -> None:
    seat, file = load(many, 4), many / "model.safetensors"
    file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(CorruptModel, match="it was changed"):
        logits(seat)


def test_a_failed_read_leaves_no_wrong_expert(many: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_descriptor: int, _offset: int, buffer: memoryview) -> bool:
        buffer[:] = bytes(len(buffer))
        raise OSError(errno.EIO, "Input/output error")

    seat = load(many, 8)
    expected = logits(seat)
    with monkeypatch.context() as failing:
        failing.setattr(expert_reads, "read_into_at", fail)
        with pytest.raises(CorruptModel, match="Input/output error"):
            logits(seat)
    assert_same(logits(seat), expected)


@pytest.mark.posix("Windows replaces no open file")
def test_a_replaced_or_deleted_model_goes_on_in_its_loaded_version(many: Path, tmp_path: Path) -> None:
    seat, expected = load(many, 4), logits(load(many))
    (tmp_path / "new").write_bytes(bytes((many / "model.safetensors").stat().st_size))
    (tmp_path / "new").replace(many / "model.safetensors")
    assert_same(logits(seat), expected)
    shutil.rmtree(many)
    assert_same(logits(seat), expected)


@pytest.mark.ci
@pytest.mark.parametrize("is_grouped", [False, True])
def test_a_part_waits_for_its_experts_and_reads_no_hole(
    is_grouped: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(describe, "_LEAST_PART_BYTES", 1)
    write_model(directory := tmp_path / "whole", "deepseek_v3", mx.float32)
    part = stored(directory, tmp_path / "home", for_rank=is_grouped)
    take(part, directory, 0, 2)  # a half of each expert
    with pytest.raises(CorruptModel, match="no data yet"):
        load(part.files, 2)

    def fetch_the_rest(_seconds: float) -> None:
        take(part, directory, 0, 1)

    monkeypatch.setattr(tensor_uses, "pause", fetch_the_rest)
    seat = load(part.files, 2, still_come=lambda: True)
    assert_same(logits(seat), logits(load(directory)))
    assert counts(seat).read_bytes <= 2 * counts(seat).misses * card_of(directory).layers[-1].expert.float_bytes
    assert part.free([2])
    with pytest.raises(CorruptModel, match="they were removed"):
        logits(seat)


# --- models that must stay in memory ------------------------------------------------------------------


def test_only_an_adapter_on_the_experts_keeps_them_in_memory(tmp_path: Path) -> None:
    factors = {"self_attn.q_proj": ((4, 32), (32, 4)), "mlp.switch_mlp.up_proj": ((4, 32, 4), (4, 4, 16))}
    for number, (module, shapes) in enumerate(factors.items()):
        write_base(tmp_path / str(number) / "base", "qwen3_moe")
        names = (f"model.layers.1.{module}.lora_{each}.weight" for each in "AB")
        adapter = write_peft(tmp_path / str(number), dict(zip(names, map(mx.random.normal, shapes), strict=True)))
        directory = pulled(adapter)
        assert reads_experts_from_disk(card_of(directory)) == (number == 0)
        if number == 0:
            assert_same(logits(load(directory, 2)), logits(load(directory)))
        else:
            with pytest.raises(BadInput, match="adapter"):
                load(directory, 2)


@pytest.mark.ci
def test_an_earlier_card_of_an_fp8_checkpoint_is_corrected(tmp_path: Path) -> None:
    def earlier(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
        return replace(engine_jobs.describe(directory, model_id, watch), revision=2, has_resident_experts=False)

    store, fp8 = ModelStore(tmp_path / "store"), ModelId("tests/fp8")
    write_fp8(tmp_path / "fp8")
    LAYOUTS["quantised"](tmp_path / "quantised")
    (tmp_path / "quantised" / "tokenizer.json").write_text("{}")
    for name in ("fp8", "quantised"):
        pull(str(tmp_path / name), store, lambda _: None, f"tests/{name}", describe=earlier)
    assert renew_all(store, ProgressObserver()) == (fp8,)
    assert (info := store.info(fp8)) is not None
    assert not reads_experts_from_disk(info.card)
    with pytest.raises(BadInput, match="computed from their tensors"):
        load(store.path(fp8), 2)


def test_an_earlier_card_of_a_part_is_corrected_by_its_config(tmp_path: Path) -> None:
    for name, write in (("fp8", write_fp8), ("interleaved", write_gpt_oss)):
        write(tmp_path / name)
        part = stored(tmp_path / name, tmp_path / f"{name}-home", for_rank=False)
        take(part, tmp_path / name, 0, 1)
        parts = PartStore(tmp_path / f"{name}-home")
        parts.replace_card(part, replace(part.info.card, revision=2, has_resident_experts=False))
        renew_parts(parts)
        assert [reads_experts_from_disk(each.info.card) for each in parts.all()] == [name != "fp8"]


def test_a_dense_model_has_no_experts_to_read(tmp_path: Path) -> None:
    write_model(tmp_path)
    assert not reads_experts_from_disk(card_of(tmp_path))
    assert load(tmp_path, 2).experts is None
