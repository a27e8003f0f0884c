"""The routes of OpenAI's Files and Batches APIs, and of Anthropic's Files API.

Any node serves them. `jobs.ownership` says who sees which files and batches.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from typing import Annotated, Literal

import msgspec
from pydantic import Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.budget import RequestAccount, account_of
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import shown, validated
from meshinfer.api.naming.model_lookup import known_model, names_in
from meshinfer.api.parameters.request_fields import Int, Tolerant, allows_storing, without_nulls
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import Forbidden, MeshinferError, NoRoom, NotFound, PeerLost, QueueFull, Refused
from meshinfer.base.ids import SessionId
from meshinfer.extras.batches.api.files import FILE_ID, UploadedFiles, copy_seconds, unknown_object
from meshinfer.extras.batches.api.job import READ_PARTS, WINDOW_SECONDS, BatchHead, lines_in, models_in
from meshinfer.extras.batches.api.lines import ENDPOINTS, LineParser, endpoint_of
from meshinfer.extras.batches.api.objects import (
    LIFE_SECONDS,
    BatchObject,
    FileObject,
    anthropic_file,
    batch_as_seen,
    batch_object,
    file_object,
)
from meshinfer.extras.batches.api.paging import ListPages, PageQuery
from meshinfer.extras.batches.api.upload import Upload
from meshinfer.jobs.journal import Value
from meshinfer.jobs.ownership import DataRights
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.wire.detached import BATCH, FILE, RequestHeader, RequestSummary, SummariesRequest
from meshinfer.wire.model_records import PRIVATE

_MAX_RUNNING = 32
"""Maximum number of running batches on a node, of which a client's key may have half. Each holds 40 requests in memory."""
_MAX_OF_KEY = 1000
"""Maximum number of a client's files and batches on a node. The store holds ten times as many."""
_LEAST_LIFE_SECONDS = 3600

_RUNNING = "validating", "in_progress", "cancelling"
_BATCH_ID = re.compile(r"batch_([0-9a-f]{32})")
_BATCH_HANDLE = re.compile(r"batch_([0-9a-f]{16})")


class _Expiry(Tolerant):
    seconds: Annotated[Int, Field(ge=_LEAST_LIFE_SECONDS)] = LIFE_SECONDS


class _BatchBody(Tolerant):
    input_file_id: str
    endpoint: str
    completion_window: Literal["24h"] = "24h"
    metadata: (
        Annotated[
            dict[Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=512)]], Field(max_length=16)
        ]
        | None
    ) = None
    output_expires_after: _Expiry = _Expiry()


class _ListQuery(PageQuery):
    purpose: str = ""


class _BatchListQuery(_ListQuery):
    max_ended: Annotated[int, Field(ge=0)] | None = None
    """List only this many of the batches that have ended, the newest ones."""
    others: bool = False
    """For a laptop's owner: also list the running batches of others, with handles in place of their ids."""


class BatchesApi(Endpoints):
    """The routes of files and batches. `requests` needs a `BatchWorker`."""

    def __init__(self, backend: Backend, requests: DetachedRequests) -> None:
        self._backend, self._requests = backend, requests
        self._files, self._pages = UploadedFiles(requests), ListPages()

    # --- files ----------------------------------------------------------------------------------

    @route("POST", FILE, answer=FileObject)
    async def _upload(self, request: Request) -> Response:
        """Upload the input of a batch or a document, as a multipart form with `file` and `purpose`."""
        self._require_storing(request)
        key_id = client_key_id(request)
        header = RequestHeader(SessionId(request.state.request_id), FILE, key_id, "", 0.0)
        with self._requests.uploading(header) as holder:
            await (upload := Upload(holder)).read(request, self._requests, key_id)
            purpose = upload.text("purpose") or "user_data" * _is_anthropic(request)
            if purpose not in ("batch", "user_data", "assistants", "vision"):
                raise BadParameter("purpose", f"'purpose' is {shown(purpose)}", expected="'batch' or 'user_data'")
            seconds = upload.text("expires_after[seconds]") or upload.text("expires_in_seconds")
            expiry = (
                {"seconds": int(seconds) if seconds.isdecimal() and len(seconds) < 16 else seconds} if seconds else {}
            )
            life = min(validated(_Expiry, expiry, "expires_after").seconds, LIFE_SECONDS)
            header = replace(header, life_seconds=life)
            made = file_object(
                f"file-{header.request_id}", upload.size_bytes, int(time.time()), upload.filename or "", purpose, life
            )
            self._requests.require_storing()  # the cache may have been switched off during the upload
            self._requests.keep(header, {"content": [tuple(upload.parts)]}, is_copied=True, event=to_json(made))
        await self._secure(header)
        return JSONResponse(anthropic_file(made) if _is_anthropic(request) else made)

    @route("GET", FILE, query=_ListQuery)
    async def _list_files(self, request: Request) -> Response:
        """The caller's uploaded files, and the result files of its batches."""
        query, key_id = validated(_ListQuery, dict(request.query_params)), client_key_id(request)
        summaries = await self._requests.listed(key_id, DataRights.LISTED)
        files = [
            file for each in summaries for file in self._files.listed_in(each) if query.purpose in ("", file["purpose"])
        ]
        if not _is_anthropic(request):
            return JSONResponse(self._pages.page(files, query, 10_000, key_id))
        given = request.query_params
        if ids := {each for key in ("ids", "ids[]") for listed in given.getlist(key) for each in listed.split(",")}:
            files = [file for file in files if file["id"] in ids]
        query.after = given.get("page", "").removeprefix("page_") or given.get("after_id", query.after)
        page = self._pages.page(files, query, len(ids) or 20, key_id, given.get("before_id", ""))
        next_page = f"page_{page['last_id']}" if page["has_more"] else None
        return JSONResponse({**page, "data": [*map(anthropic_file, page["data"])], "next_page": next_page})

    @route("GET", FILE + "/{file_id}", answer=FileObject)
    async def _show_file(self, request: Request) -> Response:
        """A file's name, size and expiry."""
        file, _ = await self._files.find(request.path_params["file_id"], client_key_id(request))
        return JSONResponse(anthropic_file(file) if _is_anthropic(request) else file)

    @route("GET", FILE + "/{file_id}/content", media_types=("application/jsonl",))
    async def _download(self, request: Request) -> Response:
        """A file's content. A node without a copy gets one first."""
        file, content = await self._files.content(request.path_params["file_id"], client_key_id(request))
        await account_of(request).reserve(2 * sum(part.size_bytes for part in content[:READ_PARTS]))

        async def pieces() -> AsyncGenerator[bytes]:
            for at in range(0, len(content), READ_PARTS):
                yield b"".join(await self._requests.data_of(content[at : at + READ_PARTS]))

        return StreamingResponse(
            pieces(), headers={"content-length": str(file["bytes"])}, media_type="application/jsonl"
        )

    @route("DELETE", FILE + "/{file_id}")
    async def _delete_file(self, request: Request) -> Response:
        """Delete a file on all nodes."""
        file_id, key_id = request.path_params["file_id"], client_key_id(request)
        try:
            _, summary = await self._files.find(file_id, key_id)
        except NotFound, PeerLost:
            if (match := FILE_ID.fullmatch(file_id)) and not match[2]:
                await self._requests.delete_unseen(match[1], key_id, LIFE_SECONDS)
            raise
        with _deleting():
            if summary.header.kind == BATCH:  # a result file is only a part of its batch's journal
                await self._requests.delete_unseen(file_id, None, LIFE_SECONDS)
            else:
                await self._requests.delete_all([summary.header])
        return JSONResponse({"id": file_id, "object": "file", "deleted": True, "type": "file_deleted"})

    # --- batches --------------------------------------------------------------------------------

    @route("POST", BATCH, body=_BatchBody, answer=BatchObject)
    async def _create(self, request: Request) -> Response:
        """Run the requests of a file at the lowest priority, within 24 hours."""
        body = validated(_BatchBody, without_nulls(await read_json_object(request, 64 * 1024)))
        if (endpoint := endpoint_of(body.endpoint)) not in ENDPOINTS:
            raise BadParameter(
                "endpoint", f"'endpoint' is {shown(body.endpoint)}", expected=f"one of {', '.join(ENDPOINTS)}"
            )
        self._require_storing(request)
        key_id = client_key_id(request)
        file, content = await self._files.content(body.input_file_id, key_id)
        if file["purpose"] != "batch":
            raise BadParameter(
                "input_file_id",
                f"'input_file_id' names a file with the purpose {file['purpose']!r}",
                expected="one that was uploaded for 'batch'",
            )
        head = BatchHead(
            endpoint,
            file["id"],
            int(time.time()),
            body.metadata,
            *await self._first_model(endpoint, content, account_of(request)),
        )
        needs_sender = await self._names_private_model(content, account_of(request))
        running = self._requests.store.running()
        if len(running) >= _MAX_RUNNING or (
            key_id and sum(each.header.client_key_id == key_id for each in running) >= _MAX_RUNNING // 2
        ):
            raise QueueFull("this node has too many running batches", do="wait for one to end, or cancel one")
        if self._requests.held(file["id"].removeprefix("file-"), key_id) is None:  # deleted meanwhile, with its parts
            raise unknown_object("file", file["id"])

        life = min(body.output_expires_after.seconds, LIFE_SECONDS)
        # A batch needs no reader. It expires by its own window, which is shorter.
        header = RequestHeader(
            SessionId(request.state.request_id), BATCH, key_id, "", life, WINDOW_SECONDS + LIFE_SECONDS
        )
        header = replace(header, needs_sender=needs_sender)
        self._requests.start(header, {"input": [content]}, None, is_copied=True, event=msgspec.msgpack.encode(head))
        await self._secure(header)
        return JSONResponse(batch_object(await self._batch(f"batch_{header.request_id}", key_id)))

    async def _names_private_model(self, content: Value, account: RequestAccount) -> bool:
        names = names_in(self._backend)

        def is_private(name: str) -> bool:
            with suppress(MeshinferError):
                return bool((model := names.resolve(name)) and model.is_private)
            return False

        if any(each.kind == PRIVATE for each in names.own_models()):
            async with aclosing(lines_in(self._requests, content, account)) as groups:
                async for lines in groups:
                    if await account.in_thread(any, map(is_private, {*await account.in_thread(models_in, lines)})):
                        return True
        return False

    async def _first_model(self, endpoint: str, content: Value, account: RequestAccount) -> tuple[str, str]:
        """The name and the id of the first line's model. The id is empty if the mesh lacks it."""
        async with aclosing(lines_in(self._requests, content, account)) as groups:
            while (lines := await anext(groups, None)) == []:
                pass
            name = (await account.in_thread(LineParser(endpoint).parse, *lines[0])).model[:256] if lines else ""
            del lines  # free the lines before their reservation is released
        with suppress(MeshinferError):
            if name and (model := await known_model(self._backend, name)):
                return name, model.model_id
        return name, ""

    @route("GET", BATCH, query=_BatchListQuery)
    async def _list_batches(self, request: Request) -> Response:
        """The caller's batches, the newest first."""
        query, key_id = validated(_BatchListQuery, dict(request.query_params)), client_key_id(request)
        batches = list[BatchObject]()
        for summary in await self._requests.listed(key_id, DataRights.PROGRESS):
            if summary.header.kind == BATCH:
                batch = batch_as_seen(summary, rights := self._requests.rights(summary.header, key_id))
                if rights >= DataRights.LISTED or (query.others and batch["status"] in _RUNNING):
                    batches.append(batch)
        batches.sort(key=lambda each: (each["created_at"], each["id"]), reverse=True)
        ended = [each for each in batches if each["status"] not in _RUNNING][: query.max_ended]
        running = [each for each in batches if each["status"] in _RUNNING]
        return JSONResponse(self._pages.page(running + ended, query, 20, key_id))

    @route("GET", BATCH + "/{batch_id}", answer=BatchObject)
    async def _show_batch(self, request: Request) -> Response:
        """A batch's status and progress."""
        return JSONResponse(await self._named_batch(request, cancels=False))

    @route("POST", BATCH + "/{batch_id}/cancel", answer=BatchObject)
    async def _cancel_batch(self, request: Request) -> Response:
        """Cancel a batch. Its results so far stay, and its other requests get an error."""
        return JSONResponse(await self._named_batch(request, cancels=True))

    @route("DELETE", BATCH + "/{batch_id}")
    async def _delete_batch(self, request: Request) -> Response:
        """Stop a batch, and delete it with its result files on all nodes. Its input file stays."""
        batch_id, key_id = request.path_params["batch_id"], client_key_id(request)
        if _BATCH_HANDLE.fullmatch(batch_id):
            raise Forbidden("only its sender can delete a batch", do=f"`meshinfer batch cancel {batch_id}` stops it")
        try:
            with _deleting():
                await self._requests.delete_all([(await self._batch(batch_id, key_id)).header])
        except NotFound, PeerLost:
            if match := _BATCH_ID.fullmatch(batch_id):
                await self._requests.delete_unseen(match[1], key_id, WINDOW_SECONDS + 2 * LIFE_SECONDS)
            raise
        return JSONResponse({"id": batch_id, "object": "batch", "deleted": True})

    async def _named_batch(self, request: Request, *, cancels: bool) -> BatchObject:
        """Show or cancel the batch whose id or handle is in the path."""
        named, key_id = request.path_params["batch_id"], client_key_id(request)
        if not (match := _BATCH_HANDLE.fullmatch(named)):
            return batch_object(await self._batch(named, key_id, cancels=cancels))
        for each in await self._requests.listed(key_id, DataRights.PROGRESS, is_brief=True):
            if each.header.handle == match[1]:
                with suppress(NotFound):  # that error has the id
                    summary = await self._batch(f"batch_{each.header.request_id}", None, cancels=cancels)
                    return batch_as_seen(summary, self._requests.rights(summary.header, key_id))
        raise unknown_object("batch", named)

    async def _batch(self, batch_id: str, key_id: str | None, *, cancels: bool = False) -> RequestSummary:
        match = _BATCH_ID.fullmatch(batch_id)
        for summary in await self._requests.summaries(SummariesRequest(key_id, match[1], cancels)) if match else ():
            if summary.header.kind == BATCH:
                return summary
        raise unknown_object("batch", batch_id)

    # --- both -----------------------------------------------------------------------------------

    def _require_storing(self, request: Request) -> None:
        if not allows_storing({}, request.headers.getlist("cache-control")):
            raise Refused("files and batches are stored on disk", do="leave out `Cache-Control: no-store`")
        self._requests.require_storing()
        key_id = client_key_id(request)
        if key_id and sum(each.header.client_key_id == key_id for each in self._requests.store) >= _MAX_OF_KEY:
            raise Refused(f"this key has {_MAX_OF_KEY} files and batches", do="delete some")

    async def _secure(self, header: RequestHeader) -> None:
        """Wait until a new file or batch is on this disk and on a second laptop's."""
        if (copy := self._requests.held(header.request_id, None)) is None:
            raise Refused("the key was removed while the request arrived", do="ask for a new key")
        try:
            await self._requests.save()
        except MeshinferError:
            with suppress(NoRoom):
                await self._requests.delete(copy)
            raise
        await self._requests.until_copied(copy, copy_seconds(copy.size_bytes))


@contextmanager
def _deleting() -> Generator[None]:
    try:
        yield
    except NoRoom as error:
        what = f"it is deleted, but its bytes stay on this laptop's disk until that can be written ({error.what})"
        raise NoRoom(what, do=error.do, reason="disk") from error


def _is_anthropic(request: Request) -> bool:
    """Whether the client speaks Anthropic's API. OpenAI's has the same paths, so only this header tells them apart."""
    return "anthropic-version" in request.headers
