"""Which speeds are measured, when, and what is kept of them."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import BadInput
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.machine.speed_book import (
    DISTURBED_AGAIN_SECONDS,
    FAILED_AGAIN_SECONDS,
    FINGERPRINTS_LIMIT,
    KINDS_LIMIT,
    UNSTEADY_AGAIN_SECONDS,
    UNSTEADY_TRIES,
    USUAL_KIND,
    SpeedBook,
    wanted_kinds,
)
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import BLOCK_KINDS, KindSpeed, NodeSpeed, RecurrenceSpeed
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial, SpeedReport, is_kind, packing_of
from tests.tools.machine_cards import cpu, gguf_model, speeds, with_llama

SPEED = NodeSpeed(1e9, 1e11, 1e-4)
WANTED = {"q4g64": LayerShape(), "float32": LayerShape()}


def report(*kinds: str, spread: float = 0.01, speed: NodeSpeed = SPEED, memory: MemoryTrial | None = None):
    return SpeedReport(tuple(MeasuredKind(kind, speed, spread, 5) for kind in kinds), memory, 1.0)


# --- kinds and shapes -----------------------------------------------------------------------------


@pytest.mark.parametrize("kind", BLOCK_KINDS)
def test_kinds_of_gguf_files_are_packed_like_their_conversions(kind: str) -> None:
    packing, converted = packing_of(kind), packing_of(BLOCK_KINDS[kind])
    assert packing is not None
    assert converted is not None
    assert (packing.mode, packing.bits, packing.group_size) == (kind, converted.bits, converted.group_size)


@pytest.mark.parametrize(
    "kind", ["float32", "bfloat16", "float16", "q4g32", "q8g64", "q6g128", "mxfp4", "nvfp4", "q4_k"]
)
def test_kinds_of_the_engine_are_accepted(kind: str) -> None:
    assert is_kind(kind)
    assert (packing_of(kind) is None) == kind.startswith(("float", "bfloat"))


@given(st.text(max_size=40))
def test_any_other_kind_is_refused(text: str) -> None:
    """Names of kinds come from other nodes' cards and become command line arguments."""
    if is_kind(text):
        assert text.isascii()
        assert text.replace("_", "").isalnum()
    else:
        with pytest.raises(BadInput):
            packing_of(text)


@given(st.builds(lambda heads, ratio, width, i, v: LayerShape(heads * ratio * width, i, heads * ratio, heads, v),
                 st.integers(1, 8), st.integers(1, 8), st.integers(1, 128), st.integers(1, 99_999), st.integers(1, 10**6)))  # fmt: skip
def test_a_shape_round_trips_through_text(shape: LayerShape) -> None:
    assert LayerShape.parse(str(shape)) == shape


@pytest.mark.parametrize("text", ["", "1x2x3", "0x1x1x1x1", "10x10x3x1x10", "8x8x4x3x10", "-1x1x1x1x1", "1x1x1x1x1;rm"])
def test_a_malformed_shape_is_refused(text: str) -> None:
    with pytest.raises(BadInput):
        LayerShape.parse(text)


def test_a_model_card_gives_the_shape_of_its_layers() -> None:
    card = model_card(
        hidden_size=576, intermediate_size=1536, attention_heads=9, vocab_size=49_152, kv_elements_per_token=384
    )
    assert LayerShape.of(card) == LayerShape(576, 1536, 9, 3, 49_152)


@given(st.integers(0, 10**6), st.integers(0, 10**6), st.integers(0, 10**4), st.integers(0, 10**5))
def test_any_model_card_gives_a_valid_shape(hidden: int, inner: int, heads: int, kv: int) -> None:
    card = model_card(hidden_size=hidden, intermediate_size=inner, attention_heads=heads, kv_elements_per_token=kv)
    shape = LayerShape.of(card)
    assert shape.hidden % shape.heads == 0
    assert shape.heads % shape.kv_heads == 0


# --- what is wanted -------------------------------------------------------------------------------


def test_kinds_of_own_models_come_before_those_of_other_nodes() -> None:
    small = model_card((1000,) * 2, weight_kind="q8g64", head_kind="bfloat16")
    large = model_card((5000,) * 2, weight_kind="q4g32", head_kind="q8g32")
    other = node_card("b", speeds=(KindSpeed("mxfp4", SPEED), KindSpeed("rm -rf", SPEED)))
    assert list(wanted_kinds([small, large], [other], arithmetic=Arithmetic.AS_STORED)) == [
        "q4g32", "q8g32", "q8g64", "bfloat16", "mxfp4",
    ]  # fmt: skip


def test_float_kinds_become_float32_if_the_engine_computes_in_float32() -> None:
    cards = [model_card(weight_kind=kind, head_kind=kind) for kind in ("bfloat16", "float16", "float32")]
    assert list(wanted_kinds(cards, [], arithmetic=Arithmetic.FLOAT32)) == ["float32"]


def test_a_node_without_models_measures_the_usual_kind() -> None:
    assert list(wanted_kinds([], [], arithmetic=Arithmetic.FLOAT32)) == [USUAL_KIND]
    assert list(wanted_kinds([model_card()], [], arithmetic=Arithmetic.FLOAT32)) == [USUAL_KIND]


def test_the_number_of_wanted_kinds_is_bounded() -> None:
    others = [
        node_card("b", speeds=tuple(KindSpeed(f"q{b}g{g}", SPEED) for b in (2, 3, 4, 5, 6, 8) for g in (16, 32, 64)))
    ]
    own = model_card(weight_kind="q4g128", head_kind="q8g128")
    wanted = wanted_kinds([own], others, arithmetic=Arithmetic.AS_STORED)
    assert len(wanted) == KINDS_LIMIT
    assert list(wanted)[:2] == ["q4g128", "q8g128"]


# --- what is due ----------------------------------------------------------------------------------


def test_known_kinds_are_not_measured_again() -> None:
    book = SpeedBook("m1")
    assert book.due(WANTED, 0) == WANTED
    assert book.measured(report("q4g64"), 0) == ("q4g64",)
    assert list(book.due(WANTED, 0)) == ["float32"]
    book.measured(report("float32"), 0)
    assert book.due(WANTED, 1e9) == {}


def test_measurements_of_earlier_fingerprints_are_kept() -> None:
    book = SpeedBook("plugged in")
    book.measured(report(*WANTED), 0)
    assert book.look("on battery")
    assert not book.look("on battery")
    assert book.due(WANTED, 1) == WANTED
    assert book.speeds(lambda _kind, speed: speed) == ()
    book.measured(report(*WANTED, speed=replace(SPEED, flops_per_second=1e10)), 1)
    book.look("plugged in")
    assert book.due(WANTED, 2) == {}
    assert book.by_kind["q4g64"].speed == SPEED


def test_unsteady_kinds_are_measured_again_and_the_steadiest_number_is_kept() -> None:
    book, now, spreads = SpeedBook("m"), 0.0, [0.5, 0.3, 0.4]
    for spread in spreads:
        assert "q4g64" in book.due(WANTED, now)
        book.measured(report("q4g64", spread=spread), now)
        assert "q4g64" not in book.due(WANTED, now + UNSTEADY_AGAIN_SECONDS - 1)
        now += UNSTEADY_AGAIN_SECONDS
    assert len(spreads) == UNSTEADY_TRIES
    assert "q4g64" not in book.due(WANTED, now + 1e9)
    assert book.by_kind["q4g64"].spread == 0.3


def test_an_unsteady_number_of_an_earlier_start_is_measured_again_later() -> None:
    earlier = SpeedBook("m")
    earlier.measured(report("q4g64", spread=1.0), 0)
    book = SpeedBook.from_bytes(earlier.to_bytes(), "m")
    assert "q4g64" not in book.due(WANTED, 50)
    assert "q4g64" in book.due(WANTED, 50 + UNSTEADY_AGAIN_SECONDS)


def test_the_faster_of_two_disturbed_measurements_is_kept() -> None:
    book = SpeedBook("m")
    for rate in (4e9, 9e9, 5e9):
        book.measured(SpeedReport((MeasuredKind("q4g64", NodeSpeed(rate, 1e11, 0.0), 1.0, 3),), None, 5.0), 0)
    assert book.by_kind["q4g64"].speed.stream_bytes_per_second == 9e9


def test_a_less_steady_measurement_changes_nothing() -> None:
    book = SpeedBook("m")
    book.measured(report("q4g64", spread=0.2), 0)
    assert book.measured(report("q4g64", spread=0.9, speed=replace(SPEED, flops_per_second=1.0)), 1) == ()
    assert book.by_kind["q4g64"].speed == SPEED


def test_the_back_off_grows_with_each_failure() -> None:
    book, now = SpeedBook("m"), 0.0
    for back_off in (*FAILED_AGAIN_SECONDS, FAILED_AGAIN_SECONDS[-1]):
        assert book.failed(now) == back_off
        assert book.due(WANTED, now + back_off - 1) == {}
        now += back_off
        assert book.due(WANTED, now) == WANTED
    book.measured(report("q4g64"), now)
    assert book.failed(now) == FAILED_AGAIN_SECONDS[0]


def test_a_memory_limit_is_kept_only_if_memory_was_refused() -> None:
    book = SpeedBook("m")
    assert not book.present.memory_tried
    book.measured(report("q4g64", memory=MemoryTrial(100, 40, "pressure")), 0)
    assert (book.present.memory_tried, book.present.memory_ceiling_bytes) == (True, 0)
    book.measured(report("float32", memory=MemoryTrial(100, 60, "refused")), 0)
    book.measured(report("q8g64"), 0)
    assert book.present.memory_ceiling_bytes == 60


# --- on disk --------------------------------------------------------------------------------------

steps = st.lists(
    st.tuples(st.sampled_from("abcdef"), st.sampled_from(["q4g64", "q8g64", "float32"]), st.floats(0, 1)), max_size=20
)


@given(steps)
def test_a_book_round_trips_through_its_file(history: list[tuple[str, str, float]]) -> None:
    book = SpeedBook("a")
    for now, (fingerprint, kind, spread) in enumerate(history):
        book.look(fingerprint)
        book.measured(report(kind, spread=spread), float(now))
    read = SpeedBook.from_bytes(book.to_bytes(), book.fingerprint)
    assert read.machines == book.machines
    assert list(read.machines) == list(book.machines)
    assert len(book.machines) <= FINGERPRINTS_LIMIT


@given(st.binary(max_size=200))
def test_a_damaged_file_counts_as_empty(data: bytes) -> None:
    assert SpeedBook.from_bytes(data, "m").due(WANTED, 0) == WANTED


def test_a_file_of_another_format_counts_as_empty() -> None:
    book = SpeedBook("m")
    book.measured(report("q4g64"), 0)
    old = book.to_bytes().replace(b'"format":2', b'"format":1')
    assert SpeedBook.from_bytes(old, "m").machines == {}
    absurd = book.to_bytes().replace(b"1000000000.0", b"-1.0")
    assert SpeedBook.from_bytes(absurd, "m").machines == {}


def test_each_engine_measures_the_kinds_that_it_runs() -> None:
    held = [replace(gguf_model(4, 256, 512, engines=("llama",)), weight_kind="iq2_xxs", head_kind="q6_k")]
    other = with_llama(node_card("other", 2**30), cpu(2**30, speeds(10, 100, "q5_k")))
    assert list(wanted_kinds(held, [other], arithmetic=Arithmetic.AS_STORED, engine="llama")) == [
        "iq2_xxs",
        "q6_k",
        "q5_k",
    ]
    assert list(wanted_kinds(held, [other], arithmetic=Arithmetic.AS_STORED)) == [USUAL_KIND]


# --- disturbed probes -----------------------------------------------------------------------------

ONE = {"q4g64": LayerShape()}


def disturbed(speed: NodeSpeed = SPEED, load: float = 0.5) -> SpeedReport:
    """Its decode steps are perfectly steady."""
    return SpeedReport((MeasuredKind("q4g64", speed, 0.0, 5, load, load),), None, 1.0)


def test_a_disturbed_probe_is_repeated_soon_after_the_load_has_fallen() -> None:
    book = SpeedBook("m")
    book.measured(disturbed(load=0.9), 0)
    assert not book.due(ONE, 1e9, load=0.9)
    assert not book.due(ONE, 1, load=0.0)
    assert book.due(ONE, DISTURBED_AGAIN_SECONDS[0], load=0.0)
    assert book.due(ONE, DISTURBED_AGAIN_SECONDS[0], load=0.3)


def test_a_busy_machine_measures_an_unknown_kind() -> None:
    assert SpeedBook("m").due(ONE, 0, load=1.0)


def test_disturbed_probes_are_limited_until_the_next_start() -> None:
    book, probes = SpeedBook("m"), 0
    for now in range(0, 100_000, 10):
        if book.due(ONE, now):
            book.measured(disturbed(), now)
            probes += 1
    assert probes == len(DISTURBED_AGAIN_SECONDS) + 1
    restarted = SpeedBook.from_bytes(book.to_bytes(), "m")
    assert not restarted.due(ONE, 0)
    assert restarted.due(ONE, DISTURBED_AGAIN_SECONDS[0])


def test_an_undisturbed_number_replaces_a_steadier_disturbed_one() -> None:
    book = SpeedBook("m")
    book.measured(disturbed(SPEED.slower(2)), 0)
    book.measured(report("q4g64", spread=0.05), 30)
    assert book.by_kind["q4g64"].speed == SPEED
    assert not book.due(ONE, 1e9)


def test_a_disturbed_probe_neither_replaces_a_doubted_number_nor_ends_the_doubt() -> None:
    book = SpeedBook("m")
    book.measured(report("q4g64"), 0)
    book.doubt()
    assert book.measured(disturbed(SPEED.slower(4)), 10) == ()
    assert not book.due(ONE, 11)
    assert book.due(ONE, 1000)
    book.measured(report("q4g64", spread=0.05, speed=SPEED.slower(2)), 1000)
    assert book.by_kind["q4g64"].speed == SPEED.slower(2)
    assert not book.due(ONE, 1e9)


def test_a_disturbed_recurrence_is_measured_again() -> None:
    book = SpeedBook("m")
    book.measured(report("q4g64"), 0)
    book.measured(disturbed(replace(SPEED.slower(2), recurrences=(RecurrenceSpeed("delta", 1, 0, 1, 0),))), 10)
    assert replace(book.by_kind["q4g64"].speed, recurrences=()) == SPEED
    assert book.due(ONE, 1000)


def test_a_file_without_loads_counts_as_undisturbed() -> None:
    book = SpeedBook("m")
    book.measured(report("q4g64"), 0)
    earlier = book.to_bytes().replace(b',"peak_load":0.0,"included_load":0.0', b"")
    assert b"_load" not in earlier
    assert SpeedBook.from_bytes(earlier, "m").by_kind == book.by_kind
