"""Features of the README on two shared agents with tiny models. Only alpha has the files; beta fetches what it needs.

The slow tests of this directory repeat them with real models, more nodes and more failures.
"""

from __future__ import annotations

import base64
import csv
import json
import random
import shutil
import string
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import ollama
import openai
import pytest
from safetensors.numpy import load_file, save_file
from tokenizers import Tokenizer, pre_tokenizers
from typer.testing import CliRunner

from meshinfer.base.build import build_version
from meshinfer.cli.app import app
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.placing import Need, workbench
from meshinfer.cli.chat.repl import Conversation
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.report import trial
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.node.records.files import read_records
from meshinfer.system.agent_process import end
from meshinfer.wire.model_records import LAPTOP
from tests import slow_except
from tests.cli.document_files import letter, write_files
from tests.e2e.mesh import HTTP, PLACE_SECONDS, SETTLE_SECONDS, LocalMesh, get, instances, local_mesh, wait_until
from tests.e2e.vision_mesh import picture, question_about
from tests.engine.embedding.references import TINY_INPUTS, random_tensor, write_json, write_tiny
from tests.engine.embedding.test_mlx import cosines, expected
from tests.engine.llama.stage_kit import write_predicting_gguf
from tests.engine.mlx.every_model import write_weights
from tests.engine.mlx.gguf.stored_kit import k_quant_stored
from tests.engine.mlx.mtp_kit import add_tokenizer, write_checkpoint
from tests.engine.mlx.vision_models import write_model
from tests.prefix_cache.store_kit import plain_share
from tests.real_ollama import run_with_torch
from tests.tools.small_model import small_model_store
from tests.tools.stored_copies import has_rows, is_committed
from tests.tools.text import THINKING_TEMPLATE, write_tiny_text

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

LAYERS = {"alpha": 3, "beta": 2}


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalMesh]:
    directory = tmp_path_factory.mktemp("mesh")
    for name in LAYERS:
        (directory / name / "models").mkdir(parents=True)
    options = ("--set", "spare_runner=false", "--set", "standby=false")  # each would load MLX again in every test
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_CACHE", str(directory / "hub"))
        patch.setenv("TEST_IS_PATIENT", "1")  # on a busy machine, a second of silence would start a failover
        with local_mesh(directory, directory / "alpha" / "models", tuple(LAYERS), *options) as started:
            yield started


@pytest.fixture
def mesh(agents: LocalMesh) -> Iterator[LocalMesh]:
    yield agents
    agents.free()


def add(mesh: LocalMesh, source: Path) -> str:
    """Returns the model's name, which is that of its directory."""
    pull(str(source), ModelStore(mesh.model_store), lambda _: None, source.name)

    def is_known() -> bool:
        return source.name in {each["id"] for each in get(mesh.url("beta"), "/v1/models")["data"]}

    wait_until(is_known, SETTLE_SECONDS, f"beta knows {source.name}")
    return source.name


def language_model(directory: Path, family: str = "llama", **text: Any) -> Path:
    write_weights(write_tiny_text(directory, **text), family, vocab_size=272, max_position_embeddings=4096)
    return directory


def split(mesh: LocalMesh, model: str, layers: dict[str, int] = LAYERS, **options: str) -> Any:
    placement = mesh.place("alpha", 2, 512, layers, model_id=model, **options)["placement"]
    assert {seat["node_id"] for seat in placement["seats"]} == mesh.names_by_id().keys()
    return placement


def post(mesh: LocalMesh, path: str, **body: Any) -> Any:
    response = HTTP.post(mesh.url("beta") + path, json=body, timeout=PLACE_SECONDS)
    assert response.status_code == 200, response.text
    return response.json()


def chat(mesh: LocalMesh, model: str, *messages: Any, **more: Any) -> Any:
    body = {"temperature": 0, "max_tokens": 12, **more}
    return post(mesh, "/v1/chat/completions", model=model, messages=messages, **body)


def logprobs(mesh: LocalMesh, model: str, message: Any) -> list[float]:
    return [each["logprob"] for each in chat(mesh, model, message, logprobs=True)["choices"][0]["logprobs"]["content"]]


def question(tokens: int) -> dict[str, str]:
    """Each digit is a token."""
    return {"role": "user", "content": "".join(random.Random(tokens).choices("0123456789", k=tokens))}


def test_a_tensor_group_computes_what_one_node_does(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "sharded"))
    alone = logprobs(mesh, model, question(20))
    mesh.delete_all("alpha")
    group = split(mesh, model, {}, strategy="tensor")
    assert {(seat["start"], seat["end"]) for seat in group["seats"]} == {(0, 5)}
    assert logprobs(mesh, model, question(20)) == pytest.approx(alone, abs=0.01)


@pytest.mark.parametrize(("engine", "recipe"), [("mlx", "llama"), ("llama", "qwen3next+mtp")])
def test_a_split_model_scores_a_prompt_as_it_generates(
    mesh: LocalMesh, tmp_path: Path, engine: str, recipe: str
) -> None:
    file = write_predicting_gguf(tmp_path / "gguf", recipe) / "model.gguf"
    model = add(mesh, file.rename(tmp_path / f"scoring-{engine}.gguf"))
    split(mesh, model, engine=engine)
    ids = random.Random(1).choices(range(40, 90), k=150)
    asked = {"model": model, "logprobs": 2, "temperature": 0}

    def complete(**body: Any) -> list[Any]:
        return [each["logprobs"] for each in post(mesh, "/v1/completions", **asked, **body)["choices"]]

    lengths = (1, 30, 64, 65, 149)
    # This also warms the prefix cache.
    generated = complete(prompt=[ids[:length] for length in lengths], max_tokens=1, echo=True)
    whole, single = complete(prompt=[ids, ids[:1]], max_tokens=0, echo=True)
    assert (len(whole["tokens"]), single["token_logprobs"], single["top_logprobs"]) == (150, [None], [None])
    for length, each in zip(lengths, generated, strict=True):
        assert each["token_logprobs"][:-1] == pytest.approx(whole["token_logprobs"][:length], abs=0.02)
        assert each["token_logprobs"][-1] == pytest.approx(whole["top_logprobs"][length][each["tokens"][-1]], abs=0.02)
    with openai.OpenAI(base_url=mesh.url("alpha") + "/v1", api_key="none") as alpha:
        chunks = list(alpha.completions.create(**asked, prompt=ids, max_tokens=0, echo=True, stream=True))
    streamed = [value for each in chunks[:-1] for value in each.choices[0].logprobs.token_logprobs]
    assert streamed == pytest.approx(whole["token_logprobs"], abs=0.02)


def pool_after(mesh: LocalMesh, model: str, tokens: int) -> int:
    assert chat(mesh, model, question(tokens))["usage"]["prompt_tokens"] > tokens
    (instance,) = instances(mesh.url("beta"))
    return instance["placement"]["context_tokens"] * instance["placement"]["concurrency"]


def test_the_pool_grows_for_a_long_prompt_and_is_remembered(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "growing"))
    assert pool_after(mesh, model, 20) < 1500 < pool_after(mesh, model, 1500)
    mesh.free()
    assert pool_after(mesh, model, 20) > 1500


@pytest.mark.parametrize("engine", slow_except(["mlx", "llama"], ["llama"]))
def test_a_split_model_grows_in_the_same_runners(mesh: LocalMesh, tmp_path: Path, engine: str) -> None:
    file = write_predicting_gguf(tmp_path / "gguf", "llama") / "model.gguf"
    model = add(mesh, file.rename(tmp_path / f"growing-{engine}.gguf"))
    mesh.place("alpha", 2, 64, LAYERS, model_id=model, engine=engine)

    def runners() -> list[int]:
        return [each["pid"] for name in LAYERS for each in mesh.runners(name)]

    before = runners()
    assert pool_after(mesh, model, 150) > 150
    assert runners() == before


@pytest.mark.parametrize("engine", slow_except(["mlx", "llama"], ["mlx"]))
def test_a_crowd_gets_more_slots_in_the_same_runners_and_its_own_texts(
    mesh: LocalMesh, tmp_path: Path, engine: str
) -> None:
    file = write_predicting_gguf(tmp_path / "gguf", "qwen35") / "model.gguf"
    model = add(mesh, file.rename(tmp_path / f"crowded-{engine}.gguf"))
    options = {"engine": engine, "max_concurrency": "4", "kv_cache": "f32"}  # 16 bits could turn a near tie
    mesh.place("alpha", 2, 512, LAYERS, model_id=model, **options)

    def runners() -> list[int]:
        return [each["pid"] for name in LAYERS for each in mesh.runners(name)]

    def complete(seed: int) -> str:
        body = {"prompt": list(range(9, 12 + seed)), "max_tokens": 24, "temperature": 0, "ignore_eos": True}
        return post(mesh, "/v1/completions", model=model, **body)["choices"][0]["text"]

    before, expected, deadline = runners(), [complete(seed) for seed in range(6)], time.monotonic() + PLACE_SECONDS

    def ask_until_grown(seed: int) -> None:
        has_grown = False
        while not has_grown:
            has_grown = "extra_slots" in instances(mesh.url("beta"))[0]["placement"]
            assert complete(seed) == expected[seed]
            assert time.monotonic() < deadline

    with ThreadPoolExecutor(len(expected)) as clients:
        list(clients.map(ask_until_grown, range(len(expected))))
    assert runners() == before


@pytest.mark.skipif(sys.platform != "linux", reason="the CPU kernels exist only for Linux")
def test_k_quants_continue_a_response_with_the_same_logprobs_after_a_new_prefill(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    file = k_quant_stored("qwen35moe", tmp_path / "gguf") / "model.gguf"
    model = add(mesh, file.rename(tmp_path / "k-quants.gguf"))
    split(mesh, model, engine="mlx")
    asked = {"model": model, "logprobs": 1, "temperature": 0, "structured_outputs": {"regex": "[0-9]{99}"}}
    prompt = question(40)["content"]
    (whole,) = post(mesh, "/v1/completions", **asked, prompt=prompt, max_tokens=60)["choices"]
    resumed = post(mesh, "/v1/completions", **asked, prompt=prompt + whole["text"][:50], max_tokens=10)
    assert resumed["usage"].get("prompt_tokens_details", {}).get("cached_tokens", 0) <= len(prompt)
    assert resumed["choices"][0]["logprobs"]["token_logprobs"] == whole["logprobs"]["token_logprobs"][50:]


def test_prompt_lookup_and_a_draft_model_change_no_token(mesh: LocalMesh, tmp_path: Path) -> None:
    file = language_model(tmp_path / "draft") / "model.safetensors"
    save_file({name: 1.01 * weights for name, weights in load_file(file).items()}, file)
    model, draft = add(mesh, language_model(tmp_path / "target")), add(mesh, file.parent)
    repeating = chat(mesh, model, question(20), max_tokens=100, logit_bias={"65": 100})
    assert repeating["choices"][0]["message"]["content"] == "b" * 100
    assert repeating["draft_tokens"]["accepted"] > 0
    sampled = {"max_tokens": 100, "temperature": 1, "seed": 1, "ignore_eos": True}
    plain = chat(mesh, model, question(30), **sampled)
    letters = {"max_tokens": 100, "temperature": 1, "seed": 1, "structured_outputs": {"regex": "[b-y]{80}"}}
    letters["logit_bias"] = {str(65 + n): 100 for n in range(25)}  # b to z, since drafts ignore the grammar
    constrained = chat(mesh, model, question(30), **letters)
    mesh.delete_all("alpha")
    split(mesh, model, draft=draft)
    drafted = chat(mesh, model, question(30), **sampled)
    assert drafted["choices"] == plain["choices"]
    assert drafted["draft_tokens"]["accepted"] > plain.get("draft_tokens", {}).get("accepted", 0)
    mesh.delete_all("alpha")  # a draft model as large as its model has paused by now
    split(mesh, model, draft=draft)
    with_grammar = chat(mesh, model, question(30), **letters)
    assert with_grammar["choices"] == constrained["choices"]
    assert with_grammar["draft_tokens"]["accepted"] > 0


def test_a_small_stored_model_drafts_without_a_flag_until_it_is_removed(mesh: LocalMesh, tmp_path: Path) -> None:
    write_weights(write_tiny_text(tmp_path / "large"), "llama", vocab_size=272, intermediate_size=512)
    write_weights(write_tiny_text(tmp_path / "small"), "llama", vocab_size=272, num_hidden_layers=1)
    with (tmp_path / "small" / "tokenizer.json").open("a", encoding="utf-8") as file:
        file.write("\n")  # equal files would need no comparison
    small, model = add(mesh, tmp_path / "small"), add(mesh, tmp_path / "large")

    def is_planned() -> bool:
        previews = (get(mesh.url(name), "/instance/previews", model_id=model)["previews"] for name in LAYERS)
        return all(each[0]["placement"].get("draft") == small for each in previews)

    wait_until(is_planned, PLACE_SECONDS, "both nodes plan with the small model")
    placement = mesh.place("alpha", 1, 512, {"beta": 5}, model_id=model)["placement"]
    assert (placement["draft"], placement["auto_draft"]) == (small, True)
    sampled = {"max_tokens": 60, "temperature": 1, "seed": 1, "ignore_eos": True}
    drafted, (runner,) = chat(mesh, model, question(30), **sampled), mesh.runners("beta")
    assert drafted["draft_tokens"]["proposed"] > 0
    assert HTTP.delete(f"{mesh.url('alpha')}/models/{small}", timeout=PLACE_SECONDS).status_code == 200
    # If alpha has not yet heard of beta's new copy, beta learns of the deletion by gossip, after the reply.
    wait_until(lambda: "draft" not in instances(mesh.url("beta"))[0]["placement"], SETTLE_SECONDS, "the drafting ends")
    assert chat(mesh, model, question(30), **sampled)["choices"] == drafted["choices"]
    assert [each["pid"] for each in mesh.runners("beta")] == [runner["pid"]]


def test_a_split_model_uses_its_mtp_head(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, add_tokenizer(write_checkpoint(tmp_path / "predicting", "qwen3_5", predicts=True)))
    assert split(mesh, model)["mtp"]
    words = {"role": "user", "content": " ".join(f"w{n}" for n in range(30))}
    drafts = chat(mesh, model, words, max_tokens=100, temperature=1, seed=1)["draft_tokens"]
    assert drafts["proposed_by_mtp"] > 0 < drafts["accepted"]


def test_a_split_gguf_model_uses_its_mtp_head(mesh: LocalMesh, tmp_path: Path) -> None:
    file = write_predicting_gguf(tmp_path / "gguf", "qwen3next+mtp") / "model.gguf"
    model = add(mesh, file.rename(tmp_path / "predicting-gguf.gguf"))
    assert split(mesh, model, engine="llama")["mtp"]
    drafts = chat(mesh, model, question(30), max_tokens=100, temperature=1, seed=1, ignore_eos=True)["draft_tokens"]
    assert drafts["proposed_by_mtp"] > 0 < drafts["accepted"]


def test_three_protocols_get_the_reasoning(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "thinking", chat_template=THINKING_TEMPLATE))
    thought = chat(mesh, model, question(20))["choices"][0]["message"]["reasoning_content"]
    assert thought
    asked = {"model": model, "messages": [question(20)], "stream": False}
    anthropic = post(mesh, "/v1/messages", **asked, temperature=0, max_tokens=12, thinking={"type": "adaptive"})
    ollama = post(mesh, "/api/chat", **asked, think=True, options={"temperature": 0, "num_predict": 12})
    assert anthropic["content"][0]["thinking"] == ollama["message"]["thinking"] == thought


def test_a_split_model_answers_after_its_thinking_budget(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "budgeted", "qwen3_5", chat_template=THINKING_TEMPLATE))
    split(mesh, model)
    asked = {"model": model, "messages": [question(200)], "max_tokens": 60, "logit_bias": {"65": 100}}
    config = {"format": {"type": "json_schema", "schema": {"const": "done"}}}
    thinking = {"type": "enabled", "budget_tokens": 20}
    thought, text = post(mesh, "/v1/messages", **asked, thinking=thinking, output_config=config)["content"]
    assert (thought["thinking"], json.loads(text["text"])) == ("b" * 20, "done")


def test_three_protocols_get_structured_output_with_an_8_bit_cache(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "structured"))
    assert split(mesh, model, kv_cache="q8")["kv_cache"] == "q8"
    properties = {"colour": {"enum": ["red", "blue"]}}
    schema = {"type": "object", "properties": properties, "required": ["colour"], "additionalProperties": False}
    asked = {"model": model, "messages": [question(20)], "stream": False}
    named = {"type": "json_schema", "json_schema": {"name": "paint", "schema": schema}}
    config = {"format": {"type": "json_schema", "schema": schema}}
    for text in (
        chat(mesh, model, question(20), max_tokens=200, response_format=named)["choices"][0]["message"]["content"],
        post(mesh, "/v1/messages", **asked, max_tokens=200, temperature=0, output_config=config)["content"][0]["text"],
        post(mesh, "/api/chat", **asked, format=schema, options={"temperature": 0})["message"]["content"],
    ):
        assert json.loads(text) in ({"colour": "red"}, {"colour": "blue"})
    begun = {"role": "assistant", "content": '{"colour": "bl', "prefix": True}
    rest = chat(mesh, model, question(20), begun, max_tokens=200, response_format=named)["choices"][0]["message"]
    assert json.loads(begun["content"] + rest["content"]) == {"colour": "blue"}


def test_a_summary_without_calls_is_cached_and_a_miss_is_explained(mesh: LocalMesh, tmp_path: Path) -> None:
    template = "{{ strftime_now('%X.%f') }}{{ tools | tojson }}{% for each in messages %}{{ each.content }}{% endfor %}"
    model = add(mesh, language_model(tmp_path / "dated", chat_template=template))
    read, write = ({"type": "function", "function": {"name": name}} for name in ("read", "write"))
    first = chat(mesh, model, question(400), tools=[read])["usage"]
    turns = question(400), {"role": "assistant", "content": "Done."}, question(20)
    summary = chat(mesh, model, *turns, tools=[read], tool_choice="none")
    assert summary["usage"]["prompt_tokens_details"]["cached_tokens"] > first["prompt_tokens"] - 32
    (warning,) = chat(mesh, model, *turns, tools=[read, write])["warnings"]
    assert warning.endswith("tools changed")


def test_the_next_turn_is_prefilled_during_a_pause(mesh: LocalMesh, tmp_path: Path) -> None:
    # As in gpt-oss's template, a new question changes the turn before it.
    turns = "{% for each in messages %}{{ each.content }}{{ '?' if loop.last else '.' * 200 }}{% endfor %}"
    template = "{{ strftime_now('%X.%f') }}" + turns
    model = add(mesh, language_model(tmp_path / "rewriting", "qwen3_5", chat_template=template))
    split(mesh, model, concurrency="2")
    first = chat(mesh, model, question(40))

    def is_prefilled() -> bool:
        runners = (each for name in LAYERS for each in mesh.runners(name))
        return sum(each["tokens"] for each in runners) > first["usage"]["completion_tokens"]

    wait_until(is_prefilled, PLACE_SECONDS, "the prefill has sampled its one token")
    usage = chat(mesh, model, question(40), first["choices"][0]["message"], question(20))["usage"]
    assert usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"] == len("?") + 20


def test_a_split_model_sees_an_image_in_three_protocols(mesh: LocalMesh, tmp_path: Path) -> None:
    pytest.importorskip("mlx_vlm")
    model = add(mesh, write_model(tmp_path / "seeing", "qwen3_5"))
    split(mesh, model, {"alpha": 2, "beta": 4})
    red, blue = (question_about(picture("circle", colour), "What is it?") for colour in ("red", "blue"))
    text = chat(mesh, model, red)["choices"][0]["message"]["content"]
    assert text != chat(mesh, model, blue)["choices"][0]["message"]["content"]
    data = base64.b64encode(picture("circle", "red")).decode()
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}
    blocks = {"role": "user", "content": [image, {"type": "text", "text": "What is it?"}]}
    anthropic = post(mesh, "/v1/messages", model=model, messages=[blocks], temperature=0, max_tokens=12)
    attached = {"role": "user", "content": "What is it?", "images": [data]}
    options = {"temperature": 0, "num_predict": 12}
    ollama = post(mesh, "/api/chat", model=model, messages=[attached], stream=False, options=options)
    assert anthropic["content"][0]["text"] == ollama["message"]["content"] == text


def test_a_batch_asks_about_each_document_of_a_folder(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "reading"))
    split(mesh, model)
    papers = write_files(tmp_path / "papers", {"a.docx": letter("docx"), "b.pdf": b"%PDF-1.7", "c.pdf": letter("pdf")})
    options = ["--api", mesh.url("beta"), "--home", str(tmp_path / "home"), "--max-tokens", "12", "--temperature", "0"]
    key = HTTP.post(f"{mesh.url('beta')}/keys", json={"name": "reader"}).json()["key"]  # a client needs no other
    result = CliRunner().invoke(app, ["batch", model, str(papers), "Who?", "--api-key", key, *options])
    HTTP.delete(f"{mesh.url('beta')}/keys/reader")
    with (tmp_path / "papers.results.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = [(row["name"], bool(row["response"])) for row in csv.DictReader(file)]
    assert (result.exit_code, rows) == (1, [("a.docx", True), ("b.pdf", False), ("c.pdf", True)]), result.output


def test_one_command_shows_and_deletes_a_keys_data_and_its_removal_stops_its_stream(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    model, url = add(mesh, language_model(tmp_path / "storing")), mesh.url("beta")
    split(mesh, model)
    key = HTTP.post(f"{url}/keys", json={"name": "storer"}).json()["key"]
    ask, as_key = {"model": model, "input": "Hello", "max_output_tokens": 2}, {"authorization": f"Bearer {key}"}
    owners = post(mesh, "/v1/responses", **ask)["id"]
    own = HTTP.post(f"{url}/v1/responses", json=ask, headers=as_key, timeout=PLACE_SECONDS).json()["id"][-32:]
    homes = [mesh.directory / name for name in LAYERS]
    wait_until(lambda: all(is_committed(home, own) for home in homes), SETTLE_SECONDS, "both disks have it")

    def stored(*words: str) -> str:
        options = ["--api", mesh.url("alpha"), "--api-key", key, "--home", str(tmp_path / "home")]
        done = CliRunner().invoke(app, ["stored", *words, *options])
        assert done.exit_code == 0, done.output
        return " ".join(done.output.split())

    assert " responses 1 " in stored()
    assert "Deleted your 1 stored response." in stored("rm", "--all", "--yes")
    wait_until(lambda: not any(has_rows(home, own) for home in homes), SETTLE_SECONDS, "no disk has it")
    assert get(url, f"/v1/responses/{owners}")["id"] == owners

    # Its 128 choices of 400 tokens would take minutes.
    endless = {"model": model, "prompt": "1", "n": 128, "max_tokens": 400, "ignore_eos": True, "stream": True}
    with HTTP.stream("POST", f"{url}/v1/completions", json=endless, headers=as_key, timeout=PLACE_SECONDS) as stream:
        next(lines := stream.raise_for_status().iter_lines())
        months = HTTP.get(f"{mesh.url('alpha')}/usage", headers=as_key).json()["months"]
        HTTP.delete(f"{mesh.url('alpha')}/keys/storer").raise_for_status()
        assert "key_removed" in "".join(lines)
    assert [each["requests"] for each in months.values()] == [1]


def test_a_real_model_decides_sensibly_and_computes_the_state_once(mesh: LocalMesh, tmp_path: Path) -> None:
    file = shutil.copyfile(small_model_store() / "smollm2-135m" / "model.gguf", tmp_path / "deciding.gguf")
    model = add(mesh, file)
    # A model this small leans to the first answer, so only the difference between two states is meaningful.
    questions = {"open": {"type": "noul", "instructions": "Is the door open?"}}
    with ollama.Client(mesh.url("alpha")) as client:
        opened, closed = (
            client.systemone(model, f"The door is {state}.", questions).answers["open"]["noul"]
            for state in ("open", "closed")
        )
    assert opened > closed + 0.05
    state = "The parcel arrived three weeks late, and the box was broken. " * 10
    asked: Any = [{"type": "predicate", "instructions": each} for each in ("Was it late?", "Is it about a parcel?")]
    with openai.OpenAI(base_url=mesh.url("alpha") + "/v1", api_key="none") as alpha:
        decision = alpha.decisions.create(model=model, input=state, questions=asked)
    with ollama.Client(mesh.url("alpha")) as client:
        same = client.systemone(
            model, state, {each["instructions"]: {**each, "type": "noul"} for each in asked}
        ).answers
    found = [each.type == "predicate" and each.probability for each in decision.answers]
    assert found == pytest.approx([each["noul"] for each in same.values()], abs=0.01)
    assert decision.usage.input_tokens_details.cached_tokens > 130


def choice_of(count: int) -> dict[str, Any]:
    return {"type": "choice", "instructions": "Which?", "criteria": dict.fromkeys(map(str, range(count)))}


@pytest.mark.slow
def test_a_split_hybrid_model_finds_the_state_of_a_decision_in_its_cache(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "judging", "qwen3_5"))
    split(mesh, model, concurrency="2")
    asked = {"model": model, "state": question(300)["content"]}
    noul = {"type": "noul", "instructions": "Is it even?"}
    first = post(mesh, "/v1/systemone", **asked, questions={"many": choice_of(30), "even": noul})
    assert 300 < first["prompt_eval_cached_count"] < 350
    later = post(mesh, "/v1/systemone", **asked, questions={"other": {**noul, "instructions": "Odd?"}})
    assert later["prompt_eval_cached_count"] == first["prompt_eval_cached_count"]


_LABEL_PROBABILITIES = """
import json, sys, torch, transformers
directory, text, labels, out = sys.argv[1:]
tokenizer = transformers.AutoTokenizer.from_pretrained(directory)
model = transformers.AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
chat = [{"role": "user", "content": text}]
logits = model(**tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")).logits[0, -1]
with open(out, "w") as file:
    json.dump(logits[tokenizer.convert_tokens_to_ids([*labels])].softmax(0).tolist(), file)
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_decision_has_the_probabilities_of_transformers(mesh: LocalMesh, tmp_path: Path) -> None:
    source, labels = language_model(tmp_path / "compared"), string.ascii_uppercase + "abcd"
    options = "\n".join(f"{label}. {index}" for index, label in enumerate(labels))
    text = f"hello\n\nQuestion:\nWhich?\n\n{options}\n\nReply with only the label of the best option."
    run_with_torch("-c", _LABEL_PROBABILITIES, source, text, labels, tmp_path / "expected.json")
    expected = json.loads((tmp_path / "expected.json").read_text(encoding="utf-8"))
    split(mesh, model := add(mesh, source), kv_cache="f32")
    answers = post(mesh, "/v1/systemone", model=model, state="hello", questions={"it": choice_of(30)})["answers"]
    assert max(expected) > 1.2 * min(expected)
    assert [*answers["it"]["probabilities"].values()] == pytest.approx(expected, rel=0.01)


def test_embeddings_are_those_of_transformers(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, write_tiny(tmp_path / "embedder", "mpnet"))
    vectors = [each["embedding"] for each in post(mesh, "/v1/embeddings", model=model, input=TINY_INPUTS)["data"]]
    assert cosines(np.array(vectors), expected("mpnet")).min() > 0.9999


def test_reranking_has_the_score_of_transformers(mesh: LocalMesh, tmp_path: Path) -> None:
    source = write_tiny(tmp_path / "reranker", "distilbert-classifier")
    tokenizer = Tokenizer.from_file(str(source / "tokenizer.json"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(source / "tokenizer.json"))
    query, document = tokenizer.decode(TINY_INPUTS[0][:4]), tokenizer.decode(TINY_INPUTS[0][4:])
    ranked = post(mesh, "/v1/rerank", model=add(mesh, source), query=query, documents=["w20", document, "w30 w40"])
    scores = {each["index"]: each["relevance_score"] for each in ranked["results"]}
    assert list(scores) == sorted(range(3), key=lambda index: -scores[index])
    assert np.log(scores[1] / (1 - scores[1])) == pytest.approx(expected("distilbert-classifier")[0, 0], abs=0.005)


def test_a_lora_adapter_equals_the_merged_weights(mesh: LocalMesh, tmp_path: Path) -> None:
    tuned, merged = language_model(tmp_path / "tuned"), language_model(tmp_path / "merged")
    weights, layer = load_file(tuned / "model.safetensors"), "model.layers.4.mlp.down_proj"
    rows, columns = weights[f"{layer}.weight"].shape
    a, b = random_tensor("a", [4, columns]), random_tensor("b", [rows, 4])
    adapter = {f"base_model.model.{layer}.lora_A.weight": a, f"base_model.model.{layer}.lora_B.weight": b}
    save_file(adapter, tuned / "adapter_model.safetensors")
    write_json(tuned / "adapter_config.json", {"peft_type": "LORA", "r": 4, "lora_alpha": 4})
    save_file(weights | {f"{layer}.weight": weights[f"{layer}.weight"] + b @ a}, merged / "model.safetensors")
    ours, theirs = (logprobs(mesh, add(mesh, source), question(20)) for source in (tuned, merged))
    assert ours == pytest.approx(theirs, abs=0.01)


def test_another_programs_model_is_followed_and_deleted_through_any_node(mesh: LocalMesh) -> None:
    source = language_model(mesh.directory / "hub" / "models--their--followed" / "snapshots" / ("a" * 40))
    asked = {"model": "their/followed", "messages": [question(5)]}
    loaded = HTTP.post(mesh.url("alpha") + "/v1/messages", json={**asked, "max_tokens": 1}, timeout=PLACE_SECONDS)
    assert loaded.json()["usage"]["input_tokens"] > 5
    (source / "chat_template.jinja").write_text("123")
    assert post(mesh, "/v1/messages/count_tokens", **asked)["input_tokens"] == 3
    deleted = HTTP.delete(mesh.url("beta") + "/models/their/followed", timeout=PLACE_SECONDS).json()
    assert "cache rm model/their/followed" in deleted["remains"][0]["what"]

    def is_deleted() -> bool:
        """A node that is busy with the model at that moment deletes its copy a few seconds after the reply."""
        return not any(next((mesh.directory / name).rglob("their--followed*/*"), None) for name in LAYERS)

    wait_until(is_deleted, SETTLE_SECONDS, "no node has a copy")
    assert (source / "model.safetensors").exists()


def test_a_hybrid_models_prefix_cache_survives_a_restart_and_other_cuts(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "hybrid", "qwen3_5"))
    turns = (question(400), {"role": "assistant", "content": "Yes."}, question(5))
    split(mesh, model, kv_cache="f32", concurrency="2")
    uncached = chat(mesh, model, *turns, cache_prompt=False)
    assert post(mesh, "/v1/messages", model=model, messages=turns[:1], max_tokens=0)["content"] == []
    mesh.delete_all("alpha")
    end(mesh.agents["beta"].process)
    mesh.start("beta")
    mesh.wait_settled()
    split(mesh, model, {"alpha": 1, "beta": 4}, kv_cache="f32", concurrency="2")
    response = chat(mesh, model, *turns)
    assert response["usage"]["prompt_tokens_details"]["cached_tokens"] >= 384
    assert response["choices"] == uncached["choices"]
    assert "prompt_tokens_details" not in chat(mesh, model, *turns, cache_salt="other")["usage"]
    for agent in mesh.agents.values():
        assert plain_share(agent.home) == 0


def test_nodes_with_different_chunk_settings_prefill_together(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "chunked"))
    end(mesh.agents["beta"].process)
    mesh.start("beta", "--set", "prefill_chunk_tokens=16")  # later tests do not depend on it
    mesh.wait_settled()
    assert split(mesh, model)["chunk_tokens"] == 16
    (before,) = instances(mesh.url("alpha"))
    assert chat(mesh, model, question(400))["usage"]["prompt_tokens"] > 400
    assert [each["epoch"] for each in instances(mesh.url("alpha"))] == [before["epoch"]]


def test_own_models_share_weights_and_are_known_on_both_nodes(mesh: LocalMesh, tmp_path: Path) -> None:
    model, hello = add(mesh, language_model(tmp_path / "base")), [question(4)]
    with ollama.Client(mesh.url("beta")) as beta, ollama.Client(mesh.url("alpha")) as alpha:
        beta.create("clerk", from_=model, system="7" * 50, parameters={"num_predict": 2})
        beta.copy("clerk", "gpt-4o:mini")
        assert {"clerk:latest", "gpt-4o:mini"} <= {each.model for each in alpha.list().models}
        assert "7" * 50 in (alpha.show("gpt-4o:mini").modelfile or "")

        plain = chat(mesh, model, *hello)["usage"]["prompt_tokens"]
        runners = [[each["pid"] for each in mesh.runners(name)] for name in LAYERS]
        for client, name in ((alpha, "clerk"), (beta, "gpt-4o:mini"), (alpha, "clerk")):
            assert (client.chat(name, hello).prompt_eval_count or 0) > plain + 50
        assert [[each["pid"] for each in mesh.runners(name)] for name in LAYERS] == runners
        assert [each.model for each in alpha.ps().models] == ["clerk:latest"]

        beta.delete("clerk")
        assert "clerk:latest" not in {each.model for each in alpha.list().models}
        with pytest.raises(ollama.ResponseError, match="404"):
            alpha.show("clerk")


def test_a_chat_is_saved_as_a_private_model_until_it_is_shared(mesh: LocalMesh, tmp_path: Path) -> None:
    model, said = add(mesh, language_model(tmp_path / "talking")), [question(4), {"role": "assistant", "content": "5"}]
    talk = Conversation(Dials(mesh.url("beta"), "", model, 2, None, None), said, tmp_path)
    for line in ("/set system Be brief.", "/set parameter repeat_penalty 1.5", "/set think low", "/save me/brief"):
        talk.handle(line)
    shown = post(mesh, "/api/show", model="me/brief")
    assert (shown["system"], shown["messages"]) == ("Be brief.", said)
    assert "me/brief" not in str(get(mesh.url("alpha"), "/api/tags"))
    post(mesh, "/api/create", model="me/brief", private=False, stream=False, **{"from": "me/brief"})
    parameters = get(mesh.url("alpha"), "/v1/models/me/brief")["meshinfer"]["parameters"]
    assert parameters == {"num_predict": 2, "repeat_penalty": 1.5, "think": "low"}

    for line in ("/model me/brief", "/save me/brief", "/save me/brief"):
        talk.handle(line)
    assert post(mesh, "/api/show", model="me/brief")["messages"] == said * 2


def test_two_models_with_one_name_both_stay_reachable(mesh: LocalMesh, tmp_path: Path) -> None:
    def templates(node: str) -> dict[str, str]:
        with ollama.Client(mesh.url(node)) as client:
            names = [str(each.model) for each in client.list().models if str(each.model).startswith("twin")]
            return {name if name == "twin:latest" else "other": str(client.show(name).template) for name in names}

    add(mesh, language_model(tmp_path / "a" / "twin", chat_template="1"))
    source = language_model(tmp_path / "b" / "twin", "qwen3")
    for template in ("22", "333"):  # the second pull is an update
        (source / "chat_template.jinja").write_text(template)
        renamed = get_model(str(source), mesh.directory / "beta", "").card.model_id
        assert renamed.startswith("twin-")
        assert templates("beta") == {"twin:latest": template, "other": "1"}
    wait_until(lambda: templates("alpha") == {"twin:latest": "1", "other": "333"}, SETTLE_SECONDS, "alpha lists both")
    assert chat(mesh, "twin", question(1))["usage"]["prompt_tokens"] == 3


def test_a_trial_tries_both_engines_a_split_and_a_failover(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trial, "PROBE_SECONDS", 0)  # these agents run no probes
    file = write_predicting_gguf(tmp_path / "gguf", "llama") / "model.gguf"
    model = add(mesh, file.rename(tmp_path / "tried.gguf"))
    rows = trial.run_trial(Agent(mesh.url("alpha"), ""), model, mesh.directory / "alpha", lambda _: None).rows
    assert [each for each in rows if each.result == "failed" and "the plan" not in each.part] == []  # those are timed
    passed = [each.part for each in rows if each.result == "passed"]
    assert len([each for each in passed if each.startswith(("alpha: ", "beta: "))]) == 4
    assert {f"{part} across the laptops" for part in ("split", "failover")} <= {*passed}, rows
    assert not instances(mesh.url("alpha"))


def test_a_benchmark_restores_a_replaced_and_an_evicted_model(mesh: LocalMesh, tmp_path: Path) -> None:
    model, other = (add(mesh, language_model(tmp_path / name)) for name in ("measured", "evicted"))
    url = mesh.url("beta")

    def loaded() -> dict[str, Any]:
        return {
            each["model_id"]: (each["placement"]["placement_id"], "chosen_by_user" in each) for each in instances(url)
        }

    chat(mesh, model, question(4))
    split(mesh, other)
    wait_until(lambda: len(loaded()) == 2, SETTLE_SECONDS, "beta knows both")
    before = loaded()
    with workbench(Agent(url, ""), model, lambda _: None) as bench:
        bench.ready(Need(1024, 2), None)
        (evicted,) = (each for each in instances(url) if each["model_id"] == other)
        HTTP.delete(f"{url}/instance/{evicted['instance_id']}", timeout=PLACE_SECONDS)
    assert loaded() == before


def test_a_report_and_anothers_log_have_no_secret_name_or_address(mesh: LocalMesh, tmp_path: Path) -> None:
    model, home = add(mesh, language_model(tmp_path / "acme-contracts")), str(mesh.directory / "alpha")
    key = HTTP.post(f"{mesh.url('alpha')}/keys", json={"name": "grandmother"}).json()["key"]
    body = {"model": model, "messages": [{"role": "user", "content": "the-salaries"}], "max_tokens": 2}
    response = HTTP.post(f"{mesh.url('beta')}/v1/chat/completions", json=body, timeout=PLACE_SECONDS).json()
    for name in LAYERS:  # each laptop logs a warning that quotes this header
        HTTP.get(f"{mesh.url(name)}/v1/models", headers={"Origin": "http://carols-intranet.example"})
    personal = ["the-salaries", "carols-intranet", "grandmother", key, response["id"], str(mesh.directory)]

    def run(*arguments: str) -> str:
        done = CliRunner().invoke(app, [*arguments, "--home", home], env={"HF_HUB_OFFLINE": "1"})
        assert done.exit_code == 0, done.output
        return done.stdout

    wait_until(lambda: "refused a request" in run("logs", "beta"), SETTLE_SECONDS, "beta has logged it")
    wait_until(lambda: "carols-intranet" in run("logs"), SETTLE_SECONDS, "its owner reads all of alpha's log")
    theirs = run("logs", "beta", "-v")
    assert "alpha joined" in theirs
    assert [each for each in personal if each in theirs] == []

    run("report", "--bench", model, "-o", str(file := tmp_path / "report.md"))
    report = file.read_text(encoding="utf-8")
    for part in ("laptop 1 → laptop 2", "## Log of laptop 2", "laptop 1 joined", "GENERATED TOKENS/S", "engines: MLX"):
        assert part in report
    laptops = (each.facts for each in read_records(Path(home)) if each.kind == LAPTOP)
    assert [each.version for each in laptops] == [build_version()] * len(LAYERS), "known also while they are away"
    nodes = get(mesh.url("alpha"), "/topology")["nodes"]
    hosts = [address.rpartition(":")[0].strip("[]") for node in nodes.values() for address in node["addresses"]]
    code = HTTP.post(f"{mesh.url('alpha')}/invitation").json()["join_code"]
    planted = [*personal, *LAYERS, model, code, *hosts, *(node_id[-8:] for node_id in nodes), mesh.url("alpha")]
    assert [each for each in planted if each in report] == []
    HTTP.delete(f"{mesh.url('alpha')}/keys/grandmother")
