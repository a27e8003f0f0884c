"""Both MiniLM models on real agents agree with sentence-transformers, through the official clients and LangChain."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import ollama
import openai
import pytest

from meshinfer.python_api import Node
from tests.e2e.command import meshinfer
from tests.e2e.mesh import HTTP, PLACE_SECONDS, LocalMesh, client, get, local_mesh, wait_until
from tests.engine.embedding.references import EMBEDDER, RERANKER, recorded, unpacked
from tests.tools.small_model import link_store

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FOLDER = {
    "router.txt": "Hold the reset button for ten seconds to restore the router's factory password.",
    "bread.txt": "Knead the dough, let it rise for an hour, and bake it at 220 degrees.",
    "berlin.txt": "Berlin has about 3.7 million inhabitants.",
}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalMesh]:
    """Only alpha has the files at first."""
    directory = tmp_path_factory.mktemp("mesh")
    for model in (EMBEDDER, RERANKER):
        pulled = meshinfer("pull", model, home=directory / "alpha", seconds=300)
        if pulled.returncode and "cannot be reached" in pulled.stderr:
            pytest.skip(pulled.stderr)
        assert pulled.returncode == 0, pulled.stderr
    (directory / "beta" / "models").mkdir(parents=True)
    with local_mesh(directory, directory / "alpha" / "models", ("alpha", "beta")) as running:
        yield running


def _check(vectors: Any) -> None:
    """Compare with the vectors of the first recorded texts."""
    expected = unpacked(recorded()["vectors"], len(recorded()["texts"]))[: len(vectors)]
    assert np.linalg.norm(vectors, axis=1) == pytest.approx(1, abs=1e-3)
    assert min((np.array(vectors) * expected).sum(axis=1) / np.linalg.norm(expected, axis=1)) > 0.999


def test_openai_gets_the_vectors_alone_and_in_a_batch(mesh: LocalMesh):
    create, texts = client(mesh.url("beta")).embeddings.create, recorded()["texts"]
    _check([each.embedding for each in create(model=EMBEDDER, input=texts[:-1]).data])
    _check([create(model=EMBEDDER, input=text, encoding_format="float").data[0].embedding for text in texts[:-1]])
    ids = HTTP.post(f"{mesh.url('beta')}/tokenize", json={"model": EMBEDDER, "prompt": texts[0]}).json()["tokens"]
    _check([create(model=EMBEDDER, input=ids).data[0].embedding])
    with pytest.raises(openai.BadRequestError, match="maximum context length is 256 tokens"):
        create(model=EMBEDDER, input=texts[-1])


def test_ollama_truncates_as_sentence_transformers_and_unloads(mesh: LocalMesh):
    url, texts = mesh.url("alpha"), recorded()["texts"]
    with ollama.Client(url, timeout=PLACE_SECONDS) as asking:
        _check(asking.embed("all-MiniLM-L6-v2", texts).embeddings)
        _check([asking.embeddings(EMBEDDER, texts[0]).embedding])
        assert asking.show(EMBEDDER).capabilities == ["embedding"]
        assert f"{EMBEDDER}:latest" in [each.model for each in asking.ps().models]
        with pytest.raises(ollama.ResponseError, match="does not support chat"):
            asking.chat(EMBEDDER, [{"role": "user", "content": "hello"}])
        asking.generate(EMBEDDER, keep_alive=0)  # `ollama stop`
        wait_until(lambda: not get(url, "/instance")["instances"], 30, "it is unloaded")
        assert asking.embed(EMBEDDER, "").embeddings == []
        assert [each["model_id"] for each in get(url, "/instance")["instances"]] == [EMBEDDER]


def test_reranking_has_the_scores_and_the_order_of_the_cross_encoder(mesh: LocalMesh):
    scored = [(*pair, logit) for pair, logit in zip(recorded()["pairs"], recorded()["logits"], strict=True)]
    for query in dict.fromkeys(query for query, _, _ in scored):
        documents, logits = zip(*((text, logit) for asked, text, logit in scored if asked == query), strict=True)
        body = {"model": RERANKER, "query": query, "documents": documents}
        response = HTTP.post(f"{mesh.url('beta')}/v1/rerank", json=body, timeout=PLACE_SECONDS)
        assert response.status_code == 200, response.text
        results = response.json()["results"]
        found = [math.log(each["relevance_score"] / (1 - each["relevance_score"])) for each in results]
        assert found == pytest.approx([logits[each["index"]] for each in results], abs=0.002)
        assert [each["index"] for each in results] == sorted(range(len(logits)), key=lambda index: -logits[index])


def test_hundreds_of_requests_at_once_all_succeed(mesh: LocalMesh):
    """Open WebUI sends one for each chunk of a document."""
    texts = recorded()["texts"][:10]
    with client(mesh.url("beta")) as asking, ThreadPoolExecutor(200) as pool:
        create = asking.embeddings.create
        vectors = list(pool.map(lambda text: create(model=EMBEDDER, input=text).data[0].embedding, texts * 30))
    for start in range(0, len(vectors), len(texts)):
        _check(vectors[start : start + len(texts)])


def test_run_prints_the_vector(mesh: LocalMesh):
    done = meshinfer("run", "all-minilm-l6", recorded()["texts"][0], "--api", mesh.url("beta"))
    assert done.returncode == 0, done.stderr
    _check([json.loads(done.stdout)])


def test_a_python_program_embeds_and_reranks(mesh: LocalMesh):
    node = Node(mesh.url("alpha"))
    _check(node.embed(EMBEDDER, recorded()["texts"], truncate=True))
    assert node.rerank(RERANKER, "How many people live in Berlin?", list(FOLDER.values()))[0][0] == 2


def test_the_list_names_the_tasks_without_an_agent(mesh: LocalMesh, tmp_path: Path):
    link_store(tmp_path, mesh.model_store)
    rows = json.loads(meshinfer("models", "list", "--json", home=tmp_path).stdout)
    assert {row["id"]: row["capabilities"] for row in rows if row["held"]} == {
        EMBEDDER: ["embedding"],
        RERANKER: ["rerank"],
    }


@pytest.mark.parametrize("library", ["langchain_openai", "langchain_ollama"])
def test_langchain_indexes_and_queries_a_folder(mesh: LocalMesh, tmp_path: Path, library: str):
    module, url = pytest.importorskip(library, reason="needs the extra `clients`"), mesh.url("beta")
    if library == "langchain_ollama":
        embeddings = module.OllamaEmbeddings(model=EMBEDDER, base_url=url)
    else:
        options = {"base_url": f"{url}/v1", "api_key": "unused", "check_embedding_ctx_length": False}
        embeddings = module.OpenAIEmbeddings(model=EMBEDDER, **options)
    notes = {
        f"note{number}.txt": f"Meeting {number} is about the budget of team {number % 7}." for number in range(300)
    }
    for name, text in (FOLDER | notes).items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    files = sorted(tmp_path.glob("*.txt"))
    store = pytest.importorskip("langchain_core.vectorstores").InMemoryVectorStore(embeddings)
    store.add_texts([file.read_text(encoding="utf-8") for file in files], [{"name": file.name} for file in files])
    questions = ("I cannot log in to my wifi box", "How long must a loaf rest?", "population of the German capital")
    assert [store.similarity_search(question, k=1)[0].metadata["name"] for question in questions] == list(FOLDER)
