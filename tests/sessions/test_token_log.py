"""The token log of a request takes each token once and in order, whichever epoch sent it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.sessions.attempts import TokenLog
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.records import Token
from meshinfer.wire.requests import GenerationFailed


def token(index: int) -> Token:
    return Token(SessionId("s"), index, 100 + index, "")


def placed_with(version: str) -> Placement:
    seats = (Seat(NodeId("ada"), 0, 4),)
    return Placement(ModelId("tiny"), version * 64, 4, "pipeline", "libp2p", 256, 1, seats)


@given(st.lists(st.integers(0, 8), max_size=60))
def test_repeated_tokens_are_dropped_and_a_gap_is_an_error(indices: list[int]) -> None:
    log = TokenLog()
    for index in indices:
        before = len(log.emitted)
        if index > before:
            with pytest.raises(PeerLost, match=f"token {before} of the response is missing: token {index} came"):
                log.accept(token(index))
        else:
            assert log.accept(token(index)) == (index == before)
        assert log.emitted == [100 + position for position in range(len(log.emitted))]


def test_late_tokens_of_an_old_epoch_change_nothing() -> None:
    """The token was computed again and sent to the client meanwhile; the late one may even differ."""
    log = TokenLog()
    for index in range(3):
        assert log.accept(token(index))
    assert not log.accept(Token(SessionId("s"), 1, 999, ""))
    assert log.emitted == [100, 101, 102]


def test_an_answer_does_not_continue_with_other_weights() -> None:
    log = TokenLog()
    log.continue_on(placed_with("a"))
    log.continue_on(placed_with("b"))  # allowed, because no token was generated yet
    assert log.accept(token(0))
    log.continue_on(placed_with("b"))
    with pytest.raises(GenerationFailed, match=r"version bbbbbbbbbbbb of the model, and .* version aaaaaaaaaaaa"):
        log.continue_on(placed_with("a"))
