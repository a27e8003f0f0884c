"""Model card: sizes of layer ranges add up, and embeddings are counted on the stages that hold them."""

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.planning.model_card import CACHE_BLOCK_TOKENS, LayerCard, ModelCard, TensorBytes
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.wire.codec import decode, encode
from tests.planning.planning_cases import models


@given(models(), st.booleans(), st.data())
def test_weights_of_stages_add_up_to_the_model(card, computes_float32, data):
    whole = card.weight_bytes(0, card.layer_count, computes_float32)
    cuts = sorted(data.draw(st.sets(st.integers(1, max(1, card.layer_count - 1)), max_size=4)) - {card.layer_count})
    parts = sum(
        card.weight_bytes(start, end, computes_float32)
        for start, end in zip([0, *cuts], [*cuts, card.layer_count], strict=True)
    )
    second_copy = card.embedding.resident(computes_float32) if cuts and card.tied_embeddings else 0
    every_stage = len(cuts) * card.every_stage.resident(computes_float32)
    assert parts == whole + second_copy + every_stage


@given(models(), st.integers(1, 9000), st.integers(1, 8), st.booleans(), st.data())
def test_caches_add_up_over_layers_and_sessions(card, context, sessions, computes_float32, data):
    middle = data.draw(st.integers(0, card.layer_count))

    def cache(start, end, count=sessions):
        return card.cache_bytes(start, end, context, count, computes_float32)

    assert cache(0, card.layer_count) == cache(0, middle) + cache(middle, card.layer_count)
    assert cache(0, card.layer_count) == sessions * cache(0, card.layer_count, 1)
    assert cache(0, card.layer_count) <= card.cache_bytes(0, card.layer_count, context + 1, sessions, computes_float32)


@given(models())
def test_card_survives_encoding(card):
    assert decode(ModelCard, encode(card)) == card


def test_float32_engines_hold_floats_in_four_bytes():
    assert TensorBytes(100, 10, 20).resident(False) == 120
    assert TensorBytes(100, 10, 20).resident(True) == 140


def test_blocks_of_gguf_files_are_converted_where_there_are_no_kernels():
    sizes = TensorBytes(100, 10, 20, converted_bytes=33)
    assert [sizes.resident(arithmetic) for arithmetic in Arithmetic] == [153, 173, 120]


def test_tied_embedding_is_held_by_first_and_last_stage_and_once_by_a_single_node():
    card = model_card([MIB] * 4, embedding_bytes=7 * MIB, tied_embeddings=True)
    assert card.weight_bytes(0, 2, False) == 9 * MIB
    assert card.weight_bytes(2, 4, False) == 9 * MIB
    assert card.weight_bytes(1, 3, False) == 2 * MIB
    assert card.weight_bytes(0, 4, False) == 11 * MIB


def test_untied_lm_head_is_held_by_the_last_stage():
    card = model_card([MIB] * 4, embedding_bytes=7 * MIB, head_bytes=5 * MIB)
    assert [card.weight_bytes(a, b, False) // MIB for a, b in ((0, 2), (2, 4), (0, 4))] == [9, 7, 16]


def test_caches_grow_in_blocks_up_to_the_window_and_include_fixed_state():
    grown = LayerCard(TensorBytes(), kv_elements_per_token=10)
    window = LayerCard(TensorBytes(), kv_elements_per_token=10, kv_tokens_limit=100)
    state = LayerCard(TensorBytes(), kv_elements_per_token=0, state_elements=77)
    card = model_card([0, 0, 0])
    card = ModelCard(**{**{f: getattr(card, f) for f in ModelCard.__slots__}, "layers": (grown, window, state)})
    assert card.cache_bytes(0, 1, 1, 1, False) == 10 * CACHE_BLOCK_TOKENS * 2
    assert card.cache_bytes(0, 1, 257, 1, True) == 10 * 2 * CACHE_BLOCK_TOKENS * 4
    assert card.cache_bytes(1, 2, 5000, 3, False) == 10 * 100 * 3 * 2
    assert card.cache_bytes(2, 3, 5000, 2, False) == 77 * 2 * 4
