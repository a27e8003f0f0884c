"""Reads request bodies, with limits for size, time and nesting. A body stays unread until it fits into the `budget`."""

from __future__ import annotations

import json
import math
import re
from typing import Any

import trio
from pydantic_core import from_json
from starlette.requests import ClientDisconnect, Request

from meshinfer.api.errors import BodyTooLarge, setting_remedy
from meshinfer.api.http.budget import account_of
from meshinfer.api.http.key_turns import KeyTurns
from meshinfer.api.http.large_json import MAX_VALUES, TooManyValues, parse_in_steps
from meshinfer.api.http.validation import shown
from meshinfer.base.errors import BadInput, DeadlineExceeded
from meshinfer.base.units import MIB, format_bytes

READ_SECONDS = 60.0
# The read deadline is extended for as long as the body arrives at this rate or faster, because photos take minutes on a
# slow uplink of 5 Mbit/s.
_SLOWEST_BYTES_PER_SECOND = 500_000

# How long to read and discard the rest of an oversized body. Closing the connection while the client is still sending
# would give it a TCP reset instead of the error response.
DRAIN_SECONDS = 10.0

# Bodies above either limit are parsed in a thread. That is ten times slower, so the limits admit a conversation of 200,000
# tokens, which blocks the event loop for about 5 ms.
SMALL_BYTES = MIB
FEW_VALUES = 40_000
# Large bodies are parsed one at a time, because each parsing thread delays the event loop by a few milliseconds.
_large_bodies = KeyTurns()

# Estimated memory of one parsed JSON value, which may take as little as two bytes in the body.
_VALUE_BYTES = 64
# A larger body is assumed to have `MAX_VALUES` values: counting its commas would block the event loop for over 10 ms.
_COUNTED_BYTES = 16 * MIB
# The minimum charge for a request with a body. It is about the memory of its connection and its tasks.
_LEAST_BYTES = 64 * 1024

# Matches surrogates, escaped or as raw bytes. Such bodies need `parse_in_steps`, which replaces lone surrogates.
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]|\xed[\xa0-\xbf]")


async def read_json_object(request: Request, limit_bytes: int) -> dict[str, Any]:
    """Read the JSON object in the body.

    Raises:
        BodyTooLarge: it is larger than `limit_bytes`.
        BadInput: it is not JSON, nested more than 200 levels deep, or not an object.
        DeadlineExceeded: the client did not send it in time.
        QueueFull: other requests hold the memory that it needs.
    """
    data, account = await read_body(request, limit_bytes), account_of(request)
    values = min(data.count(b","), MAX_VALUES) if len(data) <= _COUNTED_BYTES else MAX_VALUES
    await account.reserve(values * _VALUE_BYTES)
    codec = json.detect_encoding(data)  # Windows editors write a byte order mark, and PowerShell writes UTF-16
    try:
        is_small = len(data) <= SMALL_BYTES and values + data.count(b"[") + data.count(b"{") <= FEW_VALUES
        if codec != "utf-8" or not is_small or _SURROGATE.search(data):
            async with _large_bodies.turn(account.client_key_id):
                if codec != "utf-8":
                    data = await trio.to_thread.run_sync(_as_utf8, data, codec)
                value = await trio.to_thread.run_sync(parse_in_steps, data)
        else:
            # Unlike `json.loads`, pydantic's parser limits the nesting depth and can reject NaN.
            value = from_json(data, allow_inf_nan=False)
    except TooManyValues as error:
        raise BadInput(f"the body has {error}", do="send a smaller request") from error
    except ValueError as error:
        raise BadInput(f"the body is not valid JSON: {error}", expected="a JSON object in UTF-8") from error
    if not isinstance(value, dict):
        raise BadInput(f"the body is {shown(value)}", expected="a JSON object")
    return value


def _as_utf8(data: bytearray, codec: str) -> bytes:
    return data.decode(codec, "replace").encode()


async def read_body(request: Request, limit_bytes: int) -> bytearray:
    """Read the body's bytes. Raises as `read_json_object` does."""
    declared = int(length) if (length := request.headers.get("content-length", "")).isdecimal() else 0
    data, too_large = bytearray(), declared > limit_bytes
    reserved = 0 if too_large else await reserve_unread(request, max(declared, _LEAST_BYTES))
    try:
        with trio.fail_after(DRAIN_SECONDS if too_large else READ_SECONDS) as scope:
            async for chunk in request.stream():
                if too_large:
                    continue
                if (missing := len(data) + len(chunk) - reserved) > 0:  # a chunked body declares no length
                    seconds_left, scope.deadline = scope.relative_deadline, math.inf
                    reserved += await reserve_unread(request, missing)
                    scope.relative_deadline = seconds_left
                data += chunk
                scope.deadline += len(chunk) / _SLOWEST_BYTES_PER_SECOND
                if len(data) > limit_bytes:
                    too_large = True
                    data.clear()
                    scope.deadline = min(scope.deadline, trio.current_time() + DRAIN_SECONDS)
    except ClientDisconnect:
        raise BadInput("the client disconnected before the body was complete") from None
    except trio.TooSlowError:
        if not too_large:
            raise DeadlineExceeded(f"the body was not complete after {READ_SECONDS:.0f} s") from None
    if too_large:
        raise BodyTooLarge(
            f"the body has more than {format_bytes(limit_bytes)}",
            expected=f"at most {limit_bytes} bytes",
            do=f"send a shorter conversation or smaller images, or {setting_remedy('api_body_limit_bytes', 'SIZE')}",
        )
    return data


async def reserve_unread(request: Request, size_bytes: int) -> int:
    """Reserve memory for reading more of the body, and return `size_bytes`. Raises as `RequestAccount.reserve` does."""
    # Do not wait under HTTP/2: a stream that stays unread would block the connection's other requests.
    if request.scope.get("http_version") == "2":
        account_of(request).charge(size_bytes)
    else:
        await account_of(request).reserve(size_bytes)
    return size_bytes
