"""Runs one batch, at the node that received it or at one that has taken it over.

Each line goes through this node's own routes, at the lowest priority. Results are appended to the journal in groups:

    event 0       `BatchHead`
    values        `input`, and `results N` for event N: its lines of the output file and of the error file
    event N       `BatchProgress`, with the numbers of those lines

The event comes after its values, and commits them. A new origin runs the lines that no event names, so each line has
exactly one result.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import msgspec
import trio

from meshinfer.api.errors import SchemaViolation
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.api.obstacles import CONTEXT_CUT, MESH_TOO_SMALL
from meshinfer.base.backoff import Backoff
from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import NoRoom, UnknownModel
from meshinfer.base.ids import digest_hex
from meshinfer.base.units import MIB
from meshinfer.extras.batches.api.lines import BatchLine, LineParser, LineSplitter, result_line
from meshinfer.jobs.journal import RequestOutcome, Value, value_of
from meshinfer.jobs.requests import DetachedRequests, JournalWriter
from meshinfer.wire.detached import RequestHeader
from meshinfer.wire.requests import Waiting

_MAX_LINES = 50_000
WINDOW_SECONDS = 24 * 3600
LINES_AT_ONCE = 40
"""Maximum number of one batch's requests in flight. A long line counts as one more request for each MiB.

The limit exceeds the number of requests that an instance can run at once, because the mesh adds instances only when
requests are queued.
"""
_BATTERY_SECONDS = 300
"""A batch runs on battery power only this long after its creation, which lets a small one finish."""
READ_PARTS = 16
_COMMIT_SECONDS = 1.0
"""The least interval between two groups of results. It grows to a thousandth of the batch's age, to keep the journal small."""
_COMMIT_LINES, _COMMIT_BYTES = 1000, 4 * MIB
_RETRIES = Backoff(1.0, 60.0)
"""The pauses before a request is repeated."""
_TRIES = 3
"""How many failures that are a line's own fault end it."""
_WAIT_CODES = frozenset(("queue_full", "peer_lost", "node_leaving", "refused"))
"""Errors that a line outwaits, until the batch expires."""
_WATCH_SECONDS = 0.5
"""The interval at which a batch checks whether it has expired, and updates its note of what it is waiting for."""
_BLOCKING_REASONS = frozenset(("node_away", "node_paused", "pinned", "other_programs", "load_options", "faulty_gpu"))
"""The `no_room` reasons for which a line waits instead of failing. Longer lines for the same model wait too."""
_BLOCKED_SHARE, _CUT_FACTOR = 1 / 6, 10
"""The retry delays of a blocked line and of a truncated response, as multiples of `_RETRIES.longest_seconds`.

Retrying a blocked line is cheap, whereas retrying a truncated response generates all its tokens again.
"""
_MOST_MODELS = 16
"""Maximum number of model names in a batch's events.

Every progress event repeats all names, because a summary of the batch includes only the latest such event.
"""

_BatchStatus = Literal["validating", "in_progress", "completed", "failed", "expired", "cancelled"]
_SendLine = Callable[[RequestHeader, str, str, bytes], Awaitable[tuple[int, bytes]]]
"""Sends a request for a batch, with its id, route and body. Returns the status and the body of the response."""


@dataclass(frozen=True, slots=True)
class BatchHead:
    endpoint: str
    input_file_id: str
    created_at: int
    metadata: dict[str, str] | None = None
    model: str = ""
    """The model of the first line."""
    model_id: str = ""
    """The id of that model, if the mesh had it at the start. Its lines then wait for a laptop that has it."""


@dataclass(frozen=True, slots=True)
class BatchProgress:
    status: _BatchStatus = "validating"
    total: int = 0
    completed: int = 0
    failed: int = 0
    output_bytes: int = 0
    error_bytes: int = 0
    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    reasoning_tokens: int = 0
    started_at: int | None = None
    ended_at: int | None = None
    error: tuple[str, str] | None = None
    """The code and the message, if the whole batch has failed."""
    lines: tuple[int, ...] = ()
    """The lines whose results this event commits."""
    models: tuple[tuple[str, str], ...] = ()
    """Pairs of a model name that the lines use and its model id. Empty in events that release 0.8.0 wrote."""


class _NamedModel(msgspec.Struct):
    model: str = ""


class _NamingLine(msgspec.Struct):
    body: _NamedModel


class _Reply(msgspec.Struct):
    """The fields of a response that a batch reads. Decoding skips the others, such as vectors."""

    usage: dict[str, Any] | None = None
    error: dict[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class _Setback:
    """Why a line's request is repeated."""

    cause: str
    """The text for `waiting_for`, if any."""
    is_fault: bool = False
    """Whether this is a server error, which may be the line's own fault."""
    lacks_memory: bool = False
    blocks: bool = False
    """Whether the longer lines of the same model would meet the same obstacle."""
    was_cut: bool = False
    is_own_fault: bool = False
    """Whether the line is known to be at fault, so that waiting for the mesh would not help."""


@dataclass
class _Results:
    output: list[bytes] = field(default_factory=list[bytes])
    errors: list[bytes] = field(default_factory=list[bytes])
    lines: list[int] = field(default_factory=list[int])
    size_bytes: int = 0


async def lines_in(
    requests: DetachedRequests, content: Value, account: RequestAccount = NO_ACCOUNT
) -> AsyncGenerator[list[tuple[int, bytes]]]:
    """Yield a file's numbered lines in groups of about 1 MB. `account` is charged for the current group."""
    splitter, held = LineSplitter(), 0
    try:
        for at in range(0, len(content), READ_PARTS):
            parts = content[at : at + READ_PARTS]
            await account.reserve(size_bytes := sum(part.size_bytes for part in parts))
            held += size_bytes
            data, is_last = b"".join(await requests.data_of(parts)), at + READ_PARTS >= len(content)
            yield await account.in_thread(list, splitter.push(data, is_last=is_last))
            account.release(ended := max(0, held - splitter.pending_bytes))
            held -= ended
    finally:
        account.release(held)


class BatchJob:
    """Runs a batch on its origin, the node that sends the batch's requests.

    Args:
        on_battery: returns the name of a laptop that a model needs and that is on battery power, or an empty string.
        is_displaced: returns whether a model's requests wait because other models have its memory.
        is_ready: returns whether a model has an instance that can take requests.
        account: is charged for the memory of the lines that are being read or are in flight.
        identify: resolves a model name to its id; empty if the mesh lacks the model.
        absent_for: returns the names of the absent laptops that a model's requests are waiting for.
    """

    def __init__(
        self,
        requests: DetachedRequests,
        writer: JournalWriter,
        send: _SendLine,
        on_battery: Callable[[str], str],
        is_displaced: Callable[[str], bool],
        is_ready: Callable[[str], bool],
        account: RequestAccount = NO_ACCOUNT,
        identify: Callable[[str], Awaitable[str]] | None = None,
        absent_for: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._absent_for = absent_for
        self._is_displaced, self._is_ready, self._account, self._identify = is_displaced, is_ready, account, identify
        self._free, self._unblocked, self._is_closing = trio.Semaphore(LINES_AT_ONCE), ChangeSignal(), False
        self._started: dict[int, str] = {}
        """The lines in flight by number, with the ids of their models."""
        self._blocked: dict[str, BatchLine] = {}
        """For each model name, the one line that keeps retrying while a laptop, memory or mains power is missing.

        It is the smallest line that had to wait, because that is the first one to fit.
        """
        self._longest_blocked: dict[str, int] = {}
        """For each model name in `_blocked`, the size of the longest line that had to wait.

        Longer lines are still tried, because they may exceed a permanent limit and fail at once.
        """
        self._deferred: dict[int, str] = {}
        """The numbers of the lines whose responses were cut short, oldest first, each with the cause."""
        self._probes: set[int] = set()
        """Deferred lines that are being retried. When one of them gets a result, all deferred lines may run again."""
        self._causes: dict[int, str] = {}
        """Why the last attempt failed, by the number of each line in flight."""
        self._requests, self._writer, self._send, self._on_battery = requests, writer, send, on_battery
        journal = writer.journal
        self._head = msgspec.msgpack.decode(journal.event(0), type=BatchHead)
        self._progress, self._done = BatchProgress(), set[int]()
        self._results, self._committing = _Results(), trio.Lock()
        self._model_ids = {self._head.model: self._head.model_id} if self._head.model_id else dict[str, str]()

    async def run(self) -> None:
        journal = self._writer.journal
        for index in range(1, journal.events):
            self._progress = msgspec.msgpack.decode(journal.event(index), type=BatchProgress)
            self._done.update(self._progress.lines)
            self._model_ids.update(self._progress.models)
            await trio.lowlevel.checkpoint()
        self._writer.skip_replay()
        if self._progress.status == "validating" and (error := await self._validate()):
            self._progress = replace(self._progress, error=error)
            return self._end("failed", "failed")
        with self._writer.cancellation:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._commit_regularly)
                nursery.start_soon(self._probe_deferred)
                nursery.start_soon(self._watch, nursery.cancel_scope)
                await self._run_lines()
                nursery.cancel_scope.cancel()
        self._is_closing = True
        if len(self._done) == self._progress.total:
            status, outcome = "completed", "complete"
        else:
            # With the outcome "failed", an expired batch would lose against the older copy of a returning laptop.
            status, outcome = "cancelled" if self._writer.cancellation.cancel_called else "expired", "cancelled"
            async with aclosing(self._open_lines()) as lines:
                async for line in lines:
                    error = f"batch_{status}", f"the batch was {status} before line {line.number} had a result"
                    await self._add(replace(line, error=line.error or error))
        await self._commit()
        return self._end(status, outcome)

    async def _validate(self) -> tuple[str, str] | None:
        total, names = 0, dict[str, None]()
        async with aclosing(lines_in(self._requests, self._input, self._account)) as groups:
            async for lines in groups:
                total += len(lines)
                if len(names) < _MOST_MODELS:
                    names |= dict.fromkeys(await self._account.in_thread(models_in, lines))
        if total > _MAX_LINES:
            return "too_many_requests", f"the file has {total} requests, and a batch has at most {_MAX_LINES}"
        if not total:
            return "empty_file", "the file has no requests"
        for name in [*names][:_MOST_MODELS]:
            await self._identified(name)
        self._progress = BatchProgress("in_progress", total, started_at=int(time.time()))
        self._add_event()
        return None

    def _add_event(self, lines: Sequence[int] = ()) -> None:
        models = tuple(self._model_ids.items())[:_MOST_MODELS]
        self._writer.add_event(msgspec.msgpack.encode(replace(self._progress, lines=tuple(lines), models=models)))

    @property
    def _input(self) -> Value:
        return self._writer.journal.values["input"][0]

    async def _open_lines(self) -> AsyncGenerator[BatchLine]:
        """The lines without a result. The others are parsed too, so that a repeated id is found after a takeover."""
        parser = LineParser(self._head.endpoint)

        def parse(lines: Sequence[tuple[int, bytes]]) -> list[BatchLine]:
            return [parser.parse(*each) for each in lines]

        async with aclosing(lines_in(self._requests, self._input, self._account)) as groups:
            async for lines in groups:
                for line in await self._account.in_thread(parse, lines):
                    if line.number not in self._done:
                        yield line

    async def _run_lines(self) -> None:
        """Make passes over the unfinished lines until each has a result."""
        async with trio.open_nursery() as nursery:
            while len(self._done) < self._progress.total:
                unblocked = self._unblocked.watch()
                if not await self._run_pass(nursery):
                    await unblocked.changed()
                for _ in range(LINES_AT_ONCE):
                    await self._free.acquire()
                self._release(LINES_AT_ONCE)

    async def _run_pass(self, nursery: trio.Nursery) -> bool:
        """Start the unfinished lines of all loaded models, and of at most one other. Returns whether any was started.

        This avoids reloading models that do not fit into memory together. A line is skipped while it is deferred, or
        while its length lies between the shortest and the longest blocked line of its model.
        """
        chosen_id, has_started = "", False
        async with aclosing(self._open_lines()) as lines:
            async for line in lines:
                if self._is_behind_blocked(line) or line.number in self._started or line.number in self._deferred:
                    continue
                model_id = await self._identified(line.model)
                chosen_id = chosen_id or model_id
                if model_id not in ("", chosen_id) and not self._is_ready(model_id):
                    continue
                for _ in range(places := min(1 + len(line.body) // MIB, LINES_AT_ONCE)):
                    await self._free.acquire()
                await self._account.reserve(len(line.body))
                self._started[line.number], has_started = model_id, True
                nursery.start_soon(self._run_line, line, places)
        return has_started

    async def _run_line(self, line: BatchLine, places: int) -> None:
        """Run a line and store its result, or leave it to a later pass.

        `places` is the line's share of `LINES_AT_ONCE`. It is released early if the line is blocked.
        """

        def release() -> None:
            nonlocal places
            self._release(places)
            places = 0

        if response := (0, b"") if line.error else await self._outcome(line, release):
            await self._add(line, *response)
            if line.number in self._probes:
                self._deferred.clear()
                self._probes.clear()
        if self._blocked.get(line.model) is line:
            del self._blocked[line.model], self._longest_blocked[line.model]
        del self._started[line.number]
        self._causes.pop(line.number, None)
        self._account.release(len(line.body))
        self._unblocked.notify()
        release()

    async def _probe_deferred(self) -> None:
        """Periodically release the oldest deferred line for a retry, to find out whether its obstacle is gone."""
        while True:
            await trio.sleep(_RETRIES.longest_seconds * _CUT_FACTOR)
            if self._deferred:
                self._probes.add(number := next(iter(self._deferred)))
                del self._deferred[number]
                self._unblocked.notify()

    def _release(self, places: int) -> None:
        for _ in range(places):
            self._free.release()

    def _is_behind_blocked(self, line: BatchLine) -> bool:
        blocked = self._blocked.get(line.model)
        if blocked is None or blocked is line:
            return False
        return len(blocked.body) <= len(line.body) <= self._longest_blocked[line.model]

    async def _identified(self, name: str) -> str:
        """The id of the model with this name. Empty if the mesh has not had it during this batch."""
        if name and name not in self._model_ids and self._identify and (model_id := await self._identify(name)):
            self._model_ids[name] = model_id
        return self._model_ids.get(name, "")

    async def _outcome(self, line: BatchLine, release: Callable[[], None]) -> tuple[int, bytes] | None:
        """Send a line's request, retrying temporary failures, and return the final status and body.

        Returns None if the line is deferred, or a shorter line for the same model is blocked. A server error counts
        towards `_TRIES` if other lines have succeeded meanwhile. It also counts once the back-off has reached its cap,
        unless the model is still waiting for memory.
        """
        steps, tries, model_id = 0, 0, self._started[line.number]
        while not self._is_behind_blocked(line):
            completed = self._progress.completed
            if name := self._awaited_battery(model_id):
                setback = _Setback(f"{name} is on battery power. Plug it in.", blocks=True)
            else:
                response = await self._send(self._writer.header, self._request_id(line), self._head.endpoint, line.body)
                if (setback := self._judge(line, *response)) is None or (setback.is_fault and tries + 1 >= _TRIES):
                    return response
            if setback.was_cut:
                self._deferred[line.number] = setback.cause
                break
            if setback.blocks:
                self._longest_blocked[line.model] = max(len(line.body), self._longest_blocked.get(line.model, 0))
                if self._is_behind_blocked(line):
                    break
                self._blocked[line.model] = line
                release()
            self._causes[line.number] = setback.cause
            longest = _RETRIES.longest_seconds * (_BLOCKED_SHARE if setback.blocks else 1)
            await trio.sleep(pause := min(_RETRIES.seconds(steps), longest))
            # Stop growing the back-off at its cap, so that later errors still get short pauses after a long block.
            steps += pause < longest
            has_waited = pause == longest and (not setback.lacks_memory or self._is_ready(model_id))
            tries += setback.is_fault and (self._progress.completed > completed or has_waited or setback.is_own_fault)
        return None

    def _awaited_battery(self, model_id: str) -> str:
        """The name of a laptop on battery power for which the batch waits, or an empty string."""
        is_new = time.time() < self._head.created_at + _BATTERY_SECONDS
        return "" if is_new else self._on_battery(model_id)

    def _judge(self, line: BatchLine, status: int, body: bytes) -> _Setback | None:
        """Find the reason to repeat a request. None if the response is the line's result."""
        error = {} if status == 200 else _read(body).error or {}
        code, reason, cause = error.get("code"), error.get("reason"), str(error.get("message", ""))
        if code in _WAIT_CODES or (code == NoRoom.code and reason == "busy"):
            # "busy" and "refused" are brief, so their cause is not shown to the user.
            return _Setback("" if reason == "busy" or code == "refused" else cause)
        if code == NoRoom.code and reason == CONTEXT_CUT:
            return _Setback(cause, was_cut=True)
        if code == SchemaViolation.code:  # another sample may keep the schema
            return _Setback("", is_fault=True, is_own_fault=True)
        is_away = code == UnknownModel.code and line.model in self._model_ids
        if is_away or (code == NoRoom.code and reason in _BLOCKING_REASONS):
            return _Setback(cause, blocks=True)
        return _Setback(cause, True, code == NoRoom.code) if status >= 500 and reason != MESH_TOO_SMALL else None

    def _request_id(self, line: BatchLine) -> str:
        """It differs between epochs, because an earlier origin's session may still be open."""
        return digest_hex(f"{self._writer.header.request_id} {self._writer.epoch} {line.number}".encode())

    async def _add(self, line: BatchLine, status: int = 0, body: bytes = b"") -> None:
        result = result_line(self._request_id(line), line, status, body)
        await self._await_room(len(result))
        results, progress = self._results, self._progress
        if status == 200:
            results.output.append(result)
            progress = replace(
                progress, completed=progress.completed + 1, output_bytes=progress.output_bytes + len(result)
            )
            self._progress = _with_usage(progress, _read(body).usage or {})
        else:
            results.errors.append(result)
            self._progress = replace(
                progress, failed=progress.failed + 1, error_bytes=progress.error_bytes + len(result)
            )
        results.lines.append(line.number)
        results.size_bytes += len(result)
        self._done.add(line.number)
        if len(results.lines) >= _COMMIT_LINES or results.size_bytes >= _COMMIT_BYTES:
            await self._commit()

    async def _watch(self, work: trio.CancelScope) -> None:
        """Publish what the batch is waiting for, and cancel `work` when the batch expires."""
        noted = 0, ""
        while time.time() < self._head.created_at + WINDOW_SECONDS:
            cause = self._cause()
            # Each new journal event clears the waiting note, so the note must then be set again.
            if (now := (self._writer.journal.events, cause)) != noted and (cause or noted[1]):
                self._writer.note(Waiting("queued", 0.0, cause[:1024]) if cause else None)
            noted = now
            await trio.sleep(_WATCH_SECONDS)
        work.cancel()

    def _cause(self) -> str:
        """Describe what the unfinished lines wait for, between retries or during a request.

        Empty if that is unknown.
        """
        if cause := next(filter(None, self._causes.values()), ""):
            return cause
        for model_id in sorted({*self._started.values()} - {""}):
            if names := self._absent_for(model_id):
                return f"{model_id} is waiting for {names}"
            if self._is_displaced(model_id):
                return "other requests need the memory of its model"
        return next(iter(self._deferred.values()), "")

    async def _commit_regularly(self) -> None:
        while True:
            await trio.sleep(max(_COMMIT_SECONDS, (time.time() - self._head.created_at) / 1000))
            await self._commit()

    async def _commit(self) -> None:
        """Append the new results to the journal, once the previous ones are saved."""
        async with self._committing:
            with suppress(NoRoom):  # `_await_room` reports a full disk
                await self._requests.save()
            results, self._results = self._results, _Results()
            if results.lines:
                # No checkpoint follows, so a cancellation cannot lose these results. Hashing takes 2 ms a megabyte.
                values = [value_of(b"".join(each)) for each in (results.output, results.errors)]
                self._writer.put(f"results {self._writer.journal.events}", values, is_kept=True)
                self._add_event(results.lines)

    async def _await_room(self, size_bytes: int) -> None:
        """Wait until the store has room for a result.

        The result's line stays in flight, so no new line starts in its place.
        """
        while not self._is_closing:
            try:
                return self._writer.reserve(size_bytes)
            except NoRoom as error:
                self._writer.note(Waiting("queued", 0.0, str(error)[:1024]))
            await trio.sleep(_RETRIES.longest_seconds / 6)
        return None

    def _end(self, status: _BatchStatus, outcome: RequestOutcome) -> None:
        last = replace(self._progress, status=status, ended_at=int(time.time()), lines=())
        self._writer.end(outcome, msgspec.msgpack.encode(last))


def models_in(lines: Sequence[tuple[int, bytes]]) -> list[str]:
    names: list[str] = []
    for _, line in lines:
        # Skip a malformed line here. Its error is reported when the line runs.
        with suppress(msgspec.MsgspecError, RecursionError, UnicodeError):
            names.append(msgspec.json.decode(line, type=_NamingLine).body.model[:256])
    return names


def _read(body: bytes) -> _Reply:
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(body, type=_Reply)
    return _Reply()


def _with_usage(progress: BatchProgress, usage: dict[str, Any]) -> BatchProgress:
    """Add a response's usage, which Responses and the older routes name differently."""
    given, made = ("input", "output") if "input_tokens" in usage else ("prompt", "completion")
    cached = usage.get(f"{given}_tokens_details", {}).get("cached_tokens", 0)
    reasoning = usage.get(f"{made}_tokens_details", {}).get("reasoning_tokens", 0)
    return replace(
        progress,
        input_tokens=progress.input_tokens + usage.get(f"{given}_tokens", 0),
        cached_tokens=progress.cached_tokens + cached,
        output_tokens=progress.output_tokens + usage.get(f"{made}_tokens", 0),
        reasoning_tokens=progress.reasoning_tokens + reasoning,
    )
