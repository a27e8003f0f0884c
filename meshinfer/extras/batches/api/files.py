"""Finds uploaded files and the result files of batches, on this node or another."""

from __future__ import annotations

import re

import trio

from meshinfer.base.errors import NotFound, PeerLost
from meshinfer.extras.batches.api.objects import FileObject, files_in
from meshinfer.jobs.journal import Value
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.wire.detached import FILE, RESULT_FILES, RequestSummary, SummariesRequest

FILE_ID = re.compile(rf"file-([0-9a-f]{{32}})(?:-({'|'.join(RESULT_FILES)}))?")
_COPY_SECONDS = 5.0
_COPY_BYTES_PER_SECOND = 1e6
"""A new file or batch waits for its second copy for `_COPY_SECONDS`, and as long as it takes at this rate."""


class UploadedFiles:
    """Finds the files that a caller may read by their ids (`jobs.ownership`)."""

    def __init__(self, requests: DetachedRequests) -> None:
        self._requests = requests

    def listed_in(self, summary: RequestSummary) -> list[FileObject]:
        return [each for each in files_in(summary) if not self._requests.is_deleted(each["id"])]

    async def find(self, file_id: str, key_id: str) -> tuple[FileObject, RequestSummary]:
        match = FILE_ID.fullmatch(file_id)
        for summary in await self._requests.summaries(SummariesRequest(key_id, match[1])) if match else ():
            for file in self.listed_in(summary):
                if file["id"] == file_id:
                    return file, summary
        raise unknown_object("file", file_id)

    async def content(self, file_id: str, key_id: str) -> tuple[FileObject, Value]:
        file, summary = await self.find(file_id, key_id)
        if self._requests.held(summary.header.request_id, key_id) is None:  # fetching it stores it here
            self._requests.require_storing()
        copy = await self._requests.find(summary.header.request_id, key_id)
        if copy:  # this node's copy may be behind that of the origin
            await self._requests.await_end(copy, copy_seconds(file["bytes"]))
        if copy is None or not copy.journal.is_ended:
            raise PeerLost("the node that has the file does not send it", do="try again, or ask another node")
        values = copy.journal.values
        if summary.header.kind == FILE:
            return file, values["content"][0]
        index = RESULT_FILES.index(file_id.rpartition("-")[2])
        commits = range(1, copy.journal.events - (not copy.journal.abort))  # the last event of a regular end has none
        groups = (values.get(f"results {event}") for event in commits)
        content = tuple(part for group in groups if group for part in group[index])
        return {**file, "bytes": sum(part.size_bytes for part in content)}, content

    async def name_and_size(self, file_id: str, key_id: str) -> tuple[str, int]:
        """Return the name and size of a file that a message refers to. This also copies the file to this node."""
        file, _ = await self.content(file_id, key_id)
        return file["filename"], file["bytes"]

    async def named_content(self, file_id: str, key_id: str) -> tuple[str, bytes]:
        """The name and the bytes of a file that a message refers to."""
        file, content = await self.content(file_id, key_id)
        return file["filename"], await trio.to_thread.run_sync(b"".join, await self._requests.data_of(content))


def copy_seconds(size_bytes: int) -> float:
    return _COPY_SECONDS + size_bytes / _COPY_BYTES_PER_SECOND


def unknown_object(kind: str, named: str) -> NotFound:
    return NotFound(
        f"the mesh has no {kind} {named[:80]!r}", expected="one of the last 7 days, on a laptop that is present"
    )
