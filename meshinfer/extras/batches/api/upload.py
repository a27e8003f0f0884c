"""Reads a multipart upload into the store as it arrives, so that memory does not grow with the file."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass, field

import trio
from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header
from starlette.requests import ClientDisconnect, Request

from meshinfer.api.errors import BadParameter, BodyTooLarge
from meshinfer.api.http.body import READ_SECONDS, reserve_unread
from meshinfer.base.errors import BadInput, DeadlineExceeded, Refused
from meshinfer.base.units import MIB, format_bytes
from meshinfer.jobs.journal import Journal, ValuePart, value_of
from meshinfer.jobs.requests import DetachedRequests

_MAX_FILE_BYTES = 200 * MIB
_MAX_OTHER_BYTES = 64 * 1024
"""Size limit for the form's headers and other fields."""
_STEP_BYTES = MIB
"""The file is saved in steps of this size, which must be a multiple of a part's."""


@dataclass
class Upload:
    """A form with the field `file`. `holder` keeps the file's parts in the store until the caller closes it."""

    holder: Journal
    fields: dict[str, bytearray] = field(default_factory=dict[str, bytearray])
    filename: str | None = None
    parts: list[ValuePart] = field(default_factory=list[ValuePart])
    size_bytes: int = 0

    def __post_init__(self) -> None:
        self._unsaved, self._headers, self._target = bytearray(), bytearray(), bytearray()
        self._other_bytes, self._is_complete = 0, False

    def text(self, name: str) -> str:
        return self.fields.get(name, b"").decode(errors="replace").strip()

    async def read(self, request: Request, requests: DetachedRequests, client_key_id: str) -> None:
        """Read the multipart form, and save its file in the store.

        Raises:
            BadInput, BodyTooLarge, DeadlineExceeded: the form is invalid, too large, or arrives too slowly.
            NoRoom, Refused: the store cannot take the file.
        """
        kind, options = parse_options_header(request.headers.get("content-type", ""))
        if kind != b"multipart/form-data" or not options.get(b"boundary"):
            raise BadInput("the body is not a form", expected="multipart/form-data with 'file' and 'purpose'")
        # Reserve three blocks of the upload: one that is arriving, and one that is being saved, with its copy.
        await reserve_unread(request, 3 * _STEP_BYTES)
        try:
            parser = self._parser(options[b"boundary"])
            with trio.fail_after(READ_SECONDS) as scope:
                async with aclosing(request.stream()) as chunks:
                    async for chunk in chunks:
                        parser.write(chunk)
                        while len(self._unsaved) >= _STEP_BYTES:
                            await self._save(requests, client_key_id)
                        scope.relative_deadline = READ_SECONDS
        except FormParserError as error:
            raise BadInput(f"the form is malformed: {error}") from None
        except ClientDisconnect:
            raise BadInput("the client disconnected before the file was complete") from None
        except trio.TooSlowError:
            raise DeadlineExceeded(f"the upload stalled for {READ_SECONDS:.0f} s") from None
        if self.filename is None or not self._is_complete:
            raise BadParameter("file", "the form has no complete 'file'", do="add it")
        await self._save(requests, client_key_id)

    async def _save(self, requests: DetachedRequests, client_key_id: str) -> None:
        data = self._unsaved[:_STEP_BYTES]
        del self._unsaved[:_STEP_BYTES]
        self.size_bytes += len(data)
        if self.size_bytes > _MAX_FILE_BYTES:
            raise BodyTooLarge(f"the file has more than {format_bytes(_MAX_FILE_BYTES)}", do="split it")
        value = await trio.to_thread.run_sync(value_of, data)
        self._require_holder()
        if not requests.store.admits(len(data), client_key_id):  # the upload's earlier chunks already count as stored
            raise requests.no_room(client_key_id)
        self.holder.put("", [value])
        self.parts += self.holder.values[""][0]
        await requests.save()
        self._require_holder()

    def _require_holder(self) -> None:
        if self.holder.is_closed:
            raise Refused("the cache was cleared, or the key removed, while the file arrived", do="send it again")

    def _parser(self, boundary: bytes) -> MultipartParser:
        def header(data: bytes, start: int, end: int) -> None:
            self._add(self._headers, data[start:end])

        return MultipartParser(
            boundary,
            {
                "on_header_value": header,
                "on_header_end": lambda: self._add(self._headers, b"\n"),
                "on_headers_finished": self._begin_field,
                "on_part_data": lambda data, start, end: self._add(self._target, data[start:end]),
                "on_end": lambda: setattr(self, "_is_complete", True),
            },
        )

    def _begin_field(self) -> None:
        values = (parse_options_header(bytes(each)) for each in self._headers.split(b"\n") if each)
        options = next((options for kind, options in values if kind == b"form-data"), {})
        name, self._headers = options.get(b"name", b"").decode(errors="replace"), bytearray()
        if name == "file" and self.filename is None:
            self.filename, self._target = (
                options.get(b"filename", b"upload").decode(errors="replace")[:255],
                self._unsaved,
            )
        else:
            self._target = self.fields[name] = bytearray()

    def _add(self, target: bytearray, data: bytes) -> None:
        if target is not self._unsaved:
            self._other_bytes += len(data)
            if self._other_bytes > _MAX_OTHER_BYTES:
                raise BadInput("the form has large fields besides one 'file'")
        target += data
