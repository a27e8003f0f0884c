"""The API's objects for files and batches, made from the summaries of their journals. Pure."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Literal, TypedDict

import msgspec

from meshinfer.extras.batches.api.job import WINDOW_SECONDS, BatchHead, BatchProgress
from meshinfer.jobs.ownership import DataRights
from meshinfer.wire.detached import BATCH, FILE, RESULT_FILES, RequestSummary, result_file_ids

LIFE_SECONDS = 7 * 24 * 3600
"""How long a file and the results of a batch are kept, as long as the prefix cache by default."""


class FileObject(TypedDict):
    id: str
    object: Literal["file"]
    bytes: int
    created_at: int
    expires_at: int
    filename: str
    purpose: str
    status: Literal["processed"]


class BatchObject(TypedDict):
    """OpenAI's batch. `waiting_for` says why a running one makes no progress, and `model_ids` which models it needs."""

    id: str
    object: Literal["batch"]
    endpoint: str
    model: str | None
    status: str
    waiting_for: str | None
    model_ids: list[str]
    completion_window: str
    input_file_id: str
    output_file_id: str | None
    error_file_id: str | None
    errors: dict[str, Any] | None
    request_counts: dict[str, int]
    usage: dict[str, Any]
    metadata: dict[str, str] | None
    created_at: int
    expires_at: int
    in_progress_at: int | None
    finalizing_at: int | None
    completed_at: int | None
    failed_at: int | None
    expired_at: int | None
    cancelling_at: int | None
    cancelled_at: int | None


def file_object(file_id: str, size_bytes: int, at: int, name: str, purpose: str, life_seconds: float) -> FileObject:
    return {
        "id": file_id,
        "object": "file",
        "bytes": size_bytes,
        "created_at": at,
        "expires_at": at + int(life_seconds),
        "filename": name,
        "purpose": purpose,
        "status": "processed",
    }


_MEDIA_TYPES = {
    **{extension: f"application/{extension}" for extension in ("pdf", "json")},
    **{extension: f"text/{extension}" for extension in ("csv", "html")},
    **{extension: f"image/{extension}" for extension in ("png", "jpeg", "gif", "webp")},
    "txt": "text/plain",
    "md": "text/markdown",
    "jpg": "image/jpeg",
}
"""Media types by file extension. The system's table is not used, because it differs between laptops."""


def anthropic_file(file: FileObject) -> dict[str, Any]:
    """A file object in Anthropic's format. It keeps OpenAI's fields too, but its timestamps are ISO 8601 strings."""
    times = {key: datetime.fromtimestamp(file[key], UTC).isoformat() for key in ("created_at", "expires_at")}
    media_type = _MEDIA_TYPES.get(file["filename"].rpartition(".")[2].lower(), "application/octet-stream")
    return {**file, **times, "type": "file", "size_bytes": file["bytes"], "mime_type": media_type, "downloadable": True}


def files_in(summary: RequestSummary) -> list[FileObject]:
    """An uploaded file, or the result files of a batch that has ended. An empty one does not exist, as at OpenAI."""
    if summary.header.kind == FILE:
        return [msgspec.json.decode(summary.first)]
    progress, header = _progress_in(summary), summary.header
    ended_at = progress.started_at if summary.error else progress.ended_at  # an aborted batch has recorded no end
    if ended_at is None:
        return []
    sizes = progress.output_bytes, progress.error_bytes
    return [
        file_object(
            file_id,
            size,
            ended_at,
            f"batch_{header.request_id}_{name}.jsonl",
            "batch_output",
            header.life_seconds,
        )
        for name, file_id, size in zip(RESULT_FILES, result_file_ids(header.request_id), sizes, strict=True)
        if size
    ]


def batch_object(summary: RequestSummary) -> BatchObject:
    head, progress = msgspec.msgpack.decode(summary.first, type=BatchHead), _progress_in(summary)
    error = ("server_error", summary.error) if summary.error else progress.error
    is_running = progress.ended_at is None and not error
    status = "failed" if error else "cancelling" if is_running and summary.is_cancelled else progress.status
    files = {each["id"].rpartition("-")[2]: each["id"] for each in files_in(summary)}

    def at(wanted: str) -> int | None:
        return progress.ended_at if status == wanted else None

    return {
        "id": f"batch_{summary.header.request_id}",
        "object": "batch",
        "endpoint": head.endpoint,
        "model": head.model or None,
        "status": status,
        "waiting_for": (is_running and summary.waits_for) or None,
        "model_ids": sorted({*models_needed_by(summary).values()}),
        "completion_window": "24h",
        "input_file_id": head.input_file_id,
        "output_file_id": files.get("output"),
        "error_file_id": files.get("errors"),
        "errors": error
        and {"object": "list", "data": [{"code": error[0], "message": error[1], "line": None, "param": None}]},
        "request_counts": {"total": progress.total, "completed": progress.completed, "failed": progress.failed},
        "usage": {
            "input_tokens": progress.input_tokens,
            "input_tokens_details": {"cached_tokens": progress.cached_tokens},
            "output_tokens": progress.output_tokens,
            "output_tokens_details": {"reasoning_tokens": progress.reasoning_tokens},
            "total_tokens": progress.input_tokens + progress.output_tokens,
        },
        "metadata": head.metadata,
        "created_at": head.created_at,
        "expires_at": head.created_at + WINDOW_SECONDS,
        "in_progress_at": progress.started_at,
        "finalizing_at": at("completed"),
        "completed_at": at("completed"),
        "failed_at": at("failed"),
        "expired_at": at("expired"),
        "cancelling_at": at("cancelled"),
        "cancelled_at": at("cancelled"),
    }


def batch_as_seen(summary: RequestSummary, rights: DataRights) -> BatchObject:
    """A batch for a caller who has not given its id. Others get only its handle, weights, size and progress."""
    batch = batch_object(summary)
    if rights >= DataRights.LISTED:
        return batch
    return {
        **batch,
        "id": f"batch_{summary.header.handle}",
        # The sender's name for the model may be private, and a cause or an error may repeat it.
        "model": next(iter(batch["model_ids"]), None),
        "waiting_for": batch["waiting_for"] and "the reason is shown to its sender",
        "errors": None,
        "input_file_id": "",
        "output_file_id": None,
        "error_file_id": None,
        "metadata": None,
    }


def models_needed_by(summary: RequestSummary) -> dict[str, str]:
    """The ids of a running batch's models, by name. Empty for a file, and for a failed, cancelled or finished batch."""
    if summary.header.kind != BATCH or summary.error or summary.is_cancelled:
        return {}
    head, progress = msgspec.msgpack.decode(summary.first, type=BatchHead), _progress_in(summary)
    models = ((head.model, head.model_id), *progress.models) if progress.ended_at is None else ()
    return {name: model_id for name, model_id in models if model_id}


def _progress_in(summary: RequestSummary) -> BatchProgress:
    return msgspec.msgpack.decode(summary.last, type=BatchProgress) if summary.events > 1 else BatchProgress()
