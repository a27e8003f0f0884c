"""Values of any size reach another process unchanged."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshinfer.system.processes import MessageSocket
from meshinfer.wire.large_values import STEP_BYTES, pack, pack_in_steps, receive_value, send_packed

VALUES = {
    "long text": "é😀\ud800" * 200_000,
    "token ids": list(range(100_000)),
    "what only JSON has": {"text": "\udc00", "numbers": [2**64, -(10**40), float("inf")]},
    "nested": [{"a": [None, True, 1.5, b"bytes"], 7: {}}, []],
    "path": Path("/models/caf\udce9"),
}


@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES.keys())
def test_a_value_arrives_unchanged(value: object) -> None:
    assert pack_in_steps(value) == pack(value)
    ours, theirs = socket.socketpair()
    with ThreadPoolExecutor(1) as pool, ours, theirs:
        pool.submit(send_packed, MessageSocket(ours, STEP_BYTES), pack(value))
        assert receive_value(MessageSocket(theirs, STEP_BYTES)) == value


def test_other_objects_are_refused() -> None:
    with pytest.raises(TypeError, match="set cannot be sent"):
        pack_in_steps([{1}])
