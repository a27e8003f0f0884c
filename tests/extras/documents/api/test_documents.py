"""Documents reach the model from every protocol, through the protocols' own clients."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import anthropic
import openai
import pytest

from meshinfer.extras.batches.api.files import UploadedFiles
from meshinfer.extras.documents.api import reader
from meshinfer.extras.documents.process import DocumentProcess
from meshinfer.extras.documents.reading import read
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.wire.images import FIRST_IMAGE_ID
from tests.api.api_server import MODEL, Server, running
from tests.api.images.pictures import flag, saved
from tests.api.openai.test_background import room
from tests.extras.documents.handmade import at, merged, pdf, scan
from tests.tools.backend import FakeBackend
from tests.tools.text import tiny_tokenizer

LEASE = pdf(at(50, 700, "The rent is 950."))
QUOTED = "lease.pdf:\n```\nThe rent is 950.\n```\n\nHow much?"


@pytest.fixture(autouse=True)
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names that were read. That happens in this process, which saves each test the start of another one."""
    names: list[str] = []

    def read_here(_: DocumentProcess, file: bytes | str, name: str, *, client_key_id: str, **options: Any):
        names.append(name)
        return read(file, name, **options)

    monkeypatch.setattr(DocumentProcess, "read", read_here)
    return names


def encoded(file: bytes) -> str:
    return base64.b64encode(file).decode()


def question(file: bytes = LEASE) -> Any:
    part = {"filename": "lease.pdf", "file_data": f"data:application/pdf;base64,{encoded(file)}"}
    return {"role": "user", "content": [{"type": "file", "file": part}, {"type": "text", "text": "How much?"}]}


def prompt(server: Server) -> str:
    return tiny_tokenizer().decode([each for each in server.backend.requests[-1].prompt_ids if each < FIRST_IMAGE_ID])


async def chat(server: Server, *messages: Any, **more: Any) -> Any:
    return await server.http("POST", "/v1/chat/completions", json={"model": MODEL, "messages": messages, **more})


async def test_all_protocols_give_the_same_prompt(tmp_path: Path):
    async with running(tmp_path) as server:
        await server.openai(lambda client: client.chat.completions.create(model=MODEL, messages=[question()]))
        assert QUOTED in prompt(server)
        expected = server.backend.requests[-1].prompt_ids
        file = {"type": "input_file", "filename": "lease.pdf", "file_data": encoded(LEASE)}
        asked: Any = [{"role": "user", "content": [file, {"type": "input_text", "text": "How much?"}]}]
        await server.openai(lambda client: client.responses.create(model=MODEL, input=asked))
        source = {"type": "base64", "media_type": "application/pdf", "data": encoded(LEASE)}
        blocks = [{"type": "document", "title": "lease.pdf", "source": source}, {"type": "text", "text": "How much?"}]
        messages: Any = [{"role": "user", "content": blocks}]
        await server.anthropic(lambda client: client.messages.create(model=MODEL, max_tokens=9, messages=messages))
        assert [each.prompt_ids for each in server.backend.requests] == [expected] * 3
        counted = await server.anthropic(lambda client: client.messages.count_tokens(model=MODEL, messages=messages))
        tokens = await server.http("POST", "/tokenize", json={"model": MODEL, "messages": [question()]})
        assert (counted.input_tokens, tokens.json()["tokens"]) == (len(expected), [*expected])


async def test_a_document_is_read_once_and_later_turns_extend_its_prompt(tmp_path: Path, reads: list[str]):
    async with running(tmp_path) as server:
        await chat(server, question())
        await chat(server, question(), {"role": "assistant", "content": "950"}, {"role": "user", "content": "When?"})
        first, second = (each.prompt_ids for each in server.backend.requests)
        assert (second[: len(first)], reads) == (first, ["lease.pdf"])


async def test_a_file_in_every_turn_is_loaded_once(tmp_path: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch):
    loads, load = list[str](), UploadedFiles.named_content
    monkeypatch.setattr(UploadedFiles, "named_content", lambda *given: loads.append(given[1]) or load(*given))
    backend = FakeBackend(tmp_path)
    vars(backend)["batches"] = DetachedRequests()
    async with running(tmp_path, backend=backend) as server:
        file = await server.openai(lambda client: client.files.create(file=("lease.pdf", LEASE), purpose="user_data"))
        asked = {"role": "user", "content": [{"type": "file", "file": {"file_id": file.id}}]}
        messages = [asked, {"role": "assistant", "content": "950"}] * 2 + [asked]
        counted = await server.http("POST", "/tokenize", json={"model": MODEL, "messages": messages})
        assert (counted.status_code, len(loads)) == (200, 1), "this route does not use the cache"
        for _ in range(2):
            await chat(server, *messages)
        assert (prompt(server).count("The rent is 950."), loads, reads) == (3, [file.id] * 2, ["lease.pdf"] * 2)
        await server.openai(lambda client: client.files.delete(file.id))
        assert "has no file" in (await chat(server, asked)).json()["error"]["message"]


async def test_anthropic_s_client_uploads_lists_and_deletes_files(tmp_path: Path):
    backend = FakeBackend(tmp_path)
    vars(backend)["batches"] = DetachedRequests()
    backend.take_images()
    async with running(tmp_path, backend=backend) as server:
        lease = await server.anthropic(lambda client: client.beta.files.upload(file=("lease.pdf", LEASE)))
        assert (lease.type, lease.mime_type, lease.size_bytes) == ("file", "application/pdf", len(LEASE))
        image = ("a.png", saved(flag(), "PNG"))
        photo = await server.openai(lambda client: client.files.create(file=image, purpose="vision"))
        blocks = [
            {"type": kind, "source": {"type": "file", "file_id": file.id}}
            for kind, file in (("document", lease), ("image", photo))
        ]
        messages: Any = [{"role": "user", "content": blocks}]
        await server.anthropic(lambda client: client.messages.create(model=MODEL, max_tokens=9, messages=messages))
        assert ("The rent is 950." in prompt(server), "a.png" in prompt(server)) == (True, False)
        assert max(backend.requests[-1].prompt_ids) >= FIRST_IMAGE_ID
        listed = await server.anthropic(lambda client: [*client.files.list(limit=1)])
        assert ({each.id for each in listed}, lease.created_at.tzinfo is None) == ({lease.id, photo.id}, False)
        assert await server.anthropic(lambda client: [each.id for each in client.files.list(ids=[photo.id])]) == [
            photo.id
        ]
        assert (await server.anthropic(lambda client: client.files.delete(lease.id))).type == "file_deleted"
        with pytest.raises(anthropic.NotFoundError, match="has no file"):
            await server.anthropic(lambda client: client.files.retrieve_metadata(lease.id))
        with pytest.raises(anthropic.NotFoundError, match="does not support Anthropic's Message Batches"):
            await server.anthropic(lambda client: client.messages.batches.list())
        assert "base URL" not in (await server.http("POST", "/v1/conversations")).text


@pytest.mark.parametrize(
    ("limit", "value", "cause"),
    [
        ("MAX_CHARACTERS", 80, "documents have more than 80 characters"),
        ("_MOST_DOCUMENTS", 2, "has more than 2 documents"),
        ("_MOST_FILE_BYTES", 5 * len(LEASE) // 2, "documents have more than"),
    ],
)
async def test_the_documents_of_a_request_are_limited_together(
    tmp_path: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch, limit: str, value: int, cause: str
):
    monkeypatch.setattr(reader, limit, value)
    questions = [question(pdf(at(50, 700, f"The rent is {rent}."))) for rent in range(950, 956)]
    async with running(tmp_path) as server:
        assert cause in (await chat(server, *questions)).json()["error"]["message"]
        reads.clear()
        response = await chat(server, *questions, truncation="auto")
        assert cause in response.headers["x-meshinfer-warning"]
        assert [f"is {rent}." in prompt(server) for rent in range(950, 956)] == [False] * 4 + [True] * 2
        assert len(reads) <= 3, "documents beyond the limit are not read"
        together = {"role": "user", "content": [each["content"][0] for each in questions]}
        error = (await chat(server, together)).json()["error"]
        assert (error["param"], cause in error["message"]) == ("messages.0.content.2", True)


@pytest.mark.ci
async def test_an_upload_is_read_by_its_id_at_another_node(tmp_path: Path):
    async with room(tmp_path) as nodes:
        first, second = nodes.servers[:2]
        file = await first.openai(lambda client: client.files.create(file=("lease.pdf", LEASE), purpose="user_data"))
        content = [{"type": "input_file", "file_id": file.id}, {"type": "input_text", "text": "How much?"}]
        asked: Any = [{"role": "user", "content": content}]

        def ask(client: openai.OpenAI, asked: Any = asked) -> Any:
            return client.responses.create(model=MODEL, input=asked, max_output_tokens=16).usage.input_tokens

        assert await second.openai(ask) == await second.openai(lambda client: ask(client, QUOTED))
        await first.openai(lambda client: client.files.delete(file.id))
        with pytest.raises(openai.BadRequestError, match="has no file"):
            await first.openai(ask)


async def test_scanned_pages_are_images_or_a_warning(tmp_path: Path):
    asked = question(merged(LEASE, scan(2)))
    async with running(tmp_path) as server:
        assert "pages 2 and 3" in (await chat(server, asked)).headers["x-meshinfer-warning"]
        server.backend.take_images()
        assert "x-meshinfer-warning" not in (await chat(server, asked)).headers
        assert len(server.backend.requests[-1].image_files) == 2
        fax = {"type": "image_url", "image_url": {"url": f"data:image/tiff;base64,{encoded(scan(3, 'TIFF'))}"}}
        await chat(server, {"role": "user", "content": [fax]})
        assert len(server.backend.requests[-1].image_files) == 3


@pytest.mark.parametrize(
    ("file", "cause"),
    [
        ({"filename": "a.pdf", "file_data": encoded(LEASE[:60])}, "a.pdf is damaged"),
        ({"file_data": "https://example.com/a.pdf"}, "fetch no documents"),
        ({"file_data": "./lease.pdf"}, "not valid base64"),
        ({"filename": "lease.pdf"}, "has no file"),
    ],
)
async def test_a_bad_document_fails_its_question_but_not_later_turns(tmp_path: Path, file: Any, cause: str):
    asked = {"role": "user", "content": [{"type": "file", "file": file}]}
    async with running(tmp_path) as server:
        error = (refused := await chat(server, asked)).json()["error"]
        assert (refused.status_code, error["param"]) == (400, "messages.0.content.0")
        assert cause in error["message"]
        later = await chat(server, asked, {"role": "assistant", "content": "?"}, {"role": "user", "content": "Go on"})
        assert cause in later.headers["x-meshinfer-warning"]
        assert "[a document, which you cannot read]" in prompt(server)


async def test_the_pages_route_returns_text_images_and_refusals(tmp_path: Path):
    async with running(tmp_path) as server:
        found = (await server.http("POST", "/documents?name=a.pdf&images=true", content=merged(LEASE, scan()))).json()
        assert "The rent is 950." in found["text"]
        assert [(each["label"], each["url"][:15]) for each in found["images"]] == [("page 2", "data:image/jpeg")]
        refused = await server.http("POST", "/documents?name=a.pdf", content=scan())
        assert (refused.status_code, "vision" in refused.json()["error"]["message"]) == (400, True)
