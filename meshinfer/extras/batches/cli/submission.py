"""Turns a job into batches: one request for each row, whose `custom_id` is the row's index."""

from __future__ import annotations

import json
from collections.abc import Container, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from meshinfer.base.errors import BadInput, MeshinferError, NotFound
from meshinfer.cli import agent_client
from meshinfer.extras.batches.cli.jobs import TableJob
from meshinfer.extras.documents.cli.attachments import text_part
from meshinfer.system.files import remove

if TYPE_CHECKING:
    import httpx

_MOST_ROWS = 50_000
_MOST_BYTES = 200_000_000
"""OpenAI's limits for one batch, which the agent enforces too."""
_ENDPOINT = "/v1/chat/completions"
_ENDED = ("completed", "failed", "expired", "cancelled")

BatchFacts = dict[str, Any]


def has_ended(batch: BatchFacts) -> bool:
    return batch["status"] in _ENDED


@dataclass(frozen=True)
class BatchApi:
    """The Files and Batches API of one agent. All calls raise the errors of `agent_client.get`."""

    url: str
    api_key: str

    def create(self, requests: Path, name: str) -> str:
        """Upload a file of requests, and return the id of its batch."""
        with self._patient_client() as client, requests.open("rb") as file:
            response = client.post("/v1/files", data={"purpose": "batch"}, files={"file": (requests.name, file)})
        file_id = agent_client.answer_of(response, self.url)["id"]
        body = {"input_file_id": file_id, "endpoint": _ENDPOINT, "completion_window": "24h"}
        try:
            named = body | {"metadata": {"name": name}}
            return agent_client.post_and_wait(self.url, self.api_key, "/v1/batches", named)["id"]
        except BaseException:
            with suppress(MeshinferError):
                agent_client.delete(self.url, self.api_key, f"/v1/files/{file_id}")
            raise

    def get(self, batch_id: str) -> BatchFacts:
        return agent_client.get(self.url, self.api_key, _path(batch_id))

    def all(self) -> list[BatchFacts]:
        """The caller's batches and others' running ones, the newest first."""
        batches: list[BatchFacts] = []
        while True:
            after = {"after": batches[-1]["id"]} if batches else {}
            page = agent_client.get(self.url, self.api_key, "/v1/batches", {"limit": 100, "others": True, **after})
            batches += page["data"]
            if not (page["data"] and page["has_more"]):
                return batches

    def find(self, batch_ids: Sequence[str]) -> list[BatchFacts]:
        """Those of these batches that exist. Unlike `all`, this also finds what another laptop has sent."""
        found: list[BatchFacts] = []
        for batch_id in batch_ids:
            with suppress(NotFound):
                found.append(self.get(batch_id))
        return found

    def delete(self, batch: BatchFacts, *, with_input: bool) -> None:
        """Stop a batch, and delete it with its results."""
        agent_client.delete(self.url, self.api_key, _path(batch["id"]))
        if with_input:
            with suppress(NotFound):  # it expires before the results
                agent_client.delete(self.url, self.api_key, f"/v1/files/{batch['input_file_id']}")

    def cancel(self, batch_id: str) -> BatchFacts:
        return agent_client.post(self.url, self.api_key, f"{_path(batch_id)}/cancel", {})

    def content(self, file_id: str) -> Iterator[bytes]:
        with self._patient_client() as client, client.stream("GET", f"/v1/files/{file_id}/content") as response:
            if response.is_error:
                response.read()
                agent_client.answer_of(response, self.url)
            yield from response.iter_bytes()

    @contextmanager
    def _patient_client(self) -> Generator[httpx.Client]:
        """A client without a read timeout. The agent may first copy the file to or from another laptop, for minutes."""
        with agent_client.explained_errors(self.url), agent_client.http_client(self.url, self.api_key) as client:
            client.timeout.read = None
            yield client

    def discard(self, batch_ids: Sequence[str]) -> None:
        """Stop batches, and delete them with their files. What a failure leaves behind expires by itself."""
        for batch_id in batch_ids:
            with suppress(MeshinferError):
                self.delete(self.get(batch_id), with_input=True)


def _path(batch_id: str) -> str:
    return f"/v1/batches/{quote(batch_id, safe='')}"


def submit(api: BatchApi, job: TableJob, rows: Container[int] | None = None) -> TableJob:
    """Start batches for all rows or for these, and store the job with them. After a failure or Ctrl-C, none runs."""
    batch_ids: list[str] = []
    path, lines = Path(job.directory, "requests.jsonl"), _request_lines(job, rows)
    try:
        line = next(lines, None)
        while line is not None:
            with path.open("wb") as file:
                count = 0
                while line is not None and count < _MOST_ROWS and file.tell() + len(line) <= _MOST_BYTES:
                    file.write(line)
                    count, line = count + 1, next(lines, None)
            batch_ids.append(api.create(path, job.name))
        remove(path)
        job = replace(job, batch_ids=tuple(batch_ids), earlier_ids=(*job.earlier_ids, *job.batch_ids))
        job.save()
    except BaseException:
        api.discard(batch_ids)
        raise
    return job


def request_body(job: TableJob, content: str | list[dict[str, Any]]) -> dict[str, Any]:
    """The chat request for a row's prompt."""
    if job.preface:
        content = job.preface + content if isinstance(content, str) else [text_part(job.preface), *content]
    return {**job.request, "messages": [*job.request["messages"], {"role": "user", "content": content}]}


def _request_lines(job: TableJob, rows: Container[int] | None) -> Iterator[bytes]:
    for index, prompt in enumerate(job.prompts()):
        if (content := prompt.content) is None or (rows is not None and index not in rows):
            continue
        request = {"custom_id": str(index), "method": "POST", "url": _ENDPOINT, "body": request_body(job, content)}
        line = json.dumps(request, ensure_ascii=False).encode(errors="replace") + b"\n"
        if len(line) > _MOST_BYTES:
            raise BadInput(f"row {index + 1} of {job.name} is larger than a whole batch may be", do="shorten it")
        yield line
