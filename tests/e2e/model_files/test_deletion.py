"""Deletions and changes in Ollama's store, on two real agents. Only alpha has Ollama."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.node.model_files.files import LOOK_SECONDS
from meshinfer.system.agent_process import end
from tests.e2e.mesh import (
    HTTP,
    PLACE_SECONDS,
    SETTLE_SECONDS,
    LocalMesh,
    RunningAnswer,
    get,
    instances,
    local_mesh,
    wait_until,
)
from tests.e2e.test_features import add, chat, language_model, question, split
from tests.models.sources.test_local import in_ollama

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalMesh]:
    directory = tmp_path_factory.mktemp("mesh")
    for name in ("alpha", "beta"):
        (directory / name / "models").mkdir(parents=True)
    options = ("--set", "spare_runner=false", "--set", "standby=false")
    with local_mesh(directory, directory / "alpha" / "models", ("beta",), *options) as started:
        start(started, "alpha")
        yield started


def start(mesh: LocalMesh, *names: str) -> None:
    for name in names:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OLLAMA_MODELS", str(mesh.directory / f"user-{name}" / ".ollama" / "models"))
            mesh.start(name)
    mesh.wait_settled()


def command(mesh: LocalMesh, name: str, *arguments: str) -> str:
    return " ".join(CliRunner().invoke(app, [*arguments, "--home", str(mesh.directory / name)]).output.split())


def copies(mesh: LocalMesh, name: str, model: str) -> list[Path]:
    places = ("models", "models/.parts", "models/.partial", "text")
    return [path for place in places for path in (mesh.directory / name / place).glob(f"*{model}*")]


def listed(mesh: LocalMesh, name: str) -> list[str]:
    answer = get(mesh.url(name), "/models")
    return [*(each["model_id"] for each in answer["models"]), *answer.get("away", ())]


def test_a_node_that_was_away_deletes_its_layers_unless_they_were_pulled_again(mesh: LocalMesh, tmp_path: Path) -> None:
    for model in ("again", "gone"):
        split(mesh, add(mesh, language_model(tmp_path / model)))
    chat(mesh, "gone", question(5))
    assert len(copies(mesh, "beta", "gone")) == 2
    mesh.delete_all("alpha")
    loads = mesh.directory / "beta" / "loads.json"
    for model in ("again", "gone"):
        command(mesh, "beta", "load", model)
        assert model in loads.read_text()
    end(mesh.agents["beta"].process)
    assert "Still on beta: some layers, until that laptop is back" in command(mesh, "alpha", "rm", "gone")
    wait_until(lambda: "gone" not in listed(mesh, "alpha"), SETTLE_SECONDS, "alpha does not wait for beta's layers")
    end(mesh.agents["alpha"].process)
    assert "when meshinfer runs here again" in command(mesh, "alpha", "rm", "again")
    command(mesh, "alpha", "pull", str(tmp_path / "again"))
    start(mesh, "alpha", "beta")
    applied = mesh.directory / "beta" / "deletions.json"
    wait_until(
        lambda: applied.exists() and all(each in applied.read_text() for each in ("gone", "again")),
        SETTLE_SECONDS,
        "beta follows",
    )
    assert not copies(mesh, "beta", "gone")
    assert loads.read_text() == "[]", "a deletion ends a remembered load, also if the model was pulled again"
    assert copies(mesh, "beta", "again")


def test_a_copy_that_was_pulled_on_another_node_stays_and_serves(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add(mesh, language_model(tmp_path / "kept"))
    assert "On alpha: the copy that was pulled there" in command(mesh, "beta", "rm", model)
    command(mesh, "beta", "pull", model)
    assert "Still on beta: the copy that was pulled there" in command(mesh, "alpha", "rm", model)
    split(mesh, model)
    chat(mesh, model, question(5))
    assert copies(mesh, "alpha", model)
    assert HTTP.request("DELETE", mesh.url("beta") + "/api/delete", json={"model": model}, timeout=60).is_success
    assert not copies(mesh, "beta", model)
    # beta does not call alpha if alpha has not announced its layers yet. The tombstone then arrives after the reply.
    wait_until(lambda: not copies(mesh, "alpha", model), SETTLE_SECONDS, "alpha has deleted its layers")
    wait_until(lambda: model not in listed(mesh, "beta"), SETTLE_SECONDS, "beta does not list the model")


def test_ollamas_model_is_stored_only_to_run_and_follows_ollama(mesh: LocalMesh, model_store: Path) -> None:
    weights = (model_store / "smollm2-135m" / "model.gguf").read_bytes()

    def create(**layers: bytes) -> Path:
        return in_ollama(mesh.directory / "user-alpha", "clerk/latest", model=weights, **layers)

    def post(name: str, path: str, **body: Any) -> Any:
        return HTTP.post(mesh.url(name) + path, json={"model": "clerk", **body}, timeout=PLACE_SECONDS)

    def ask(name: str) -> Any:
        return post(name, "/v1/chat/completions", messages=[question(5)], max_tokens=1)

    create(system=b"Be brief.")
    assert post("alpha", "/api/show").json()["details"]["family"] == "llama"
    assert post("alpha", "/tokenize", content="Hello").json()["count"] == 1
    assert post("alpha", "/api/generate", keep_alive=0).is_success
    counted = post("alpha", "/v1/messages/count_tokens", messages=[question(5)]).json()["input_tokens"]
    assert "tokens/s" in command(mesh, "alpha", "plan", "clerk")
    assert not copies(mesh, "alpha", "clerk")
    assert ask("alpha").json()["usage"]["prompt_tokens"] == counted
    for repeats, name in ((2, "beta"), (3, "alpha")):
        create(system=b" ".join([b"Be brief."] * repeats))
        assert ask(name).json()["usage"]["prompt_tokens"] == counted + 3 * (repeats - 1)
    manifest = create(adapter=b"a")
    assert "has changed in Ollama, but" in ask("beta").text
    manifest.unlink()
    assert ask("beta").status_code == 404
    wait_until(
        lambda: copies(mesh, "alpha", "clerk") == copies(mesh, "beta", "clerk") == [], SETTLE_SECONDS, "no copies"
    )


def test_spare_layers_do_not_return_while_a_deleted_model_finishes_a_response(
    mesh: LocalMesh, model_store: Path
) -> None:
    weights = (model_store / "smollm2-135m" / "model.gguf").read_bytes()
    in_ollama(mesh.directory / "user-alpha", "talker/latest", model=weights)
    asked = {"model": "talker", "messages": [question(5)], "max_tokens": 1}
    assert HTTP.post(mesh.url("alpha") + "/v1/chat/completions", json=asked, timeout=PLACE_SECONDS).is_success
    mesh.delete_all("alpha")
    mesh.place("alpha", 1, 8192, {"alpha": 30}, model_id="ollama/talker")

    def has_spare_layers() -> bool:
        state = get(mesh.url("beta"), "/models")
        is_stored = any(each["part_bytes"] for each in state["models"] if "talker" in each["model_id"])
        return is_stored and not state["transfers"]

    wait_until(has_spare_layers, PLACE_SECONDS, "beta has copied the layers")
    answer = RunningAnswer(mesh.url("alpha"), "Count.", 8000, model="talker", ignore_eos=True)
    wait_until(lambda: any(each["sessions"] for each in mesh.runners("alpha")), SETTLE_SECONDS, "alpha serves")
    assert "Still on alpha: a copy that is deleted later" in command(mesh, "beta", "rm", "talker")
    parts = mesh.directory / "beta" / "models" / ".parts"
    wait_until(lambda: not any(parts.glob("*talker*")), SETTLE_SECONDS, "beta has deleted its layers")
    time.sleep(2 * LOOK_SECONDS)
    assert not any(parts.glob("*talker*"))
    end(mesh.agents["beta"].process)
    start(mesh, "beta")
    time.sleep(2 * LOOK_SECONDS)
    assert not any(parts.glob("*talker*"))
    assert copies(mesh, "alpha", "talker")
    answer.beginning(1)
    wait_until(
        lambda: copies(mesh, "alpha", "talker") == copies(mesh, "beta", "talker") == [], SETTLE_SECONDS, "no copies"
    )


def test_a_deletion_is_refused_while_the_kv_cache_of_a_response_grows(mesh: LocalMesh, model_store: Path) -> None:
    model = add(mesh, Path(shutil.copy(model_store / "smollm2-135m" / "model.gguf", mesh.directory / "growing.gguf")))
    mesh.delete_all("alpha")
    split(mesh, model, {"alpha": 15, "beta": 15})
    (before,) = instances(mesh.url("alpha"))
    answer = RunningAnswer(mesh.url("alpha"), "Count.", 8000, model=model, ignore_eos=True)
    wait_until(lambda: any(each["sessions"] for each in mesh.runners("beta")), SETTLE_SECONDS, "beta serves")
    epoch = before["epoch"]
    while epoch < before["epoch"] + 2:
        assert "is serving 1 request" in command(mesh, "beta", "rm", model)
        epoch = instances(mesh.url("alpha"))[0]["epoch"]
    answer.beginning(1)
    assert "Deleted" in command(mesh, "alpha", "rm", model)


def test_a_model_from_a_changed_folder_leaves_the_earlier_weights(mesh: LocalMesh, tmp_path: Path) -> None:
    (tmp_path / "Modelfile").write_text("FROM ./retrained")
    for name, family in (("tune:v1", "llama"), ("tune:v2", "qwen3")):
        language_model(tmp_path / "retrained", family)
        assert f"Created {name}" in command(mesh, "alpha", "create", name, "-f", str(tmp_path))
    assert len(copies(mesh, "alpha", "retrained")) == 2
    assert "retrained" not in command(mesh, "beta", "list")
    command(mesh, "alpha", "rm", "tune:v1")
    assert len(copies(mesh, "alpha", "retrained")) == 1
    assert "Still on alpha" in command(mesh, "beta", "rm", "tune:v2")


def test_a_deletion_spares_what_a_name_from_the_other_side_needs(mesh: LocalMesh, tmp_path: Path) -> None:
    for model in ("needed", "unneeded"):
        split(mesh, add(mesh, language_model(tmp_path / model)))
    mesh.delete_all("alpha")
    end(mesh.agents["alpha"].process)
    command(mesh, "beta", "cp", "needed", "mine")
    command(mesh, "alpha", "rm", "needed", "unneeded")
    start(mesh, "alpha")
    wait_until(lambda: not copies(mesh, "beta", "unneeded"), SETTLE_SECONDS, "beta follows")
    assert copies(mesh, "beta", "needed")
    command(mesh, "beta", "rm", "mine")
    wait_until(lambda: not copies(mesh, "beta", "needed"), SETTLE_SECONDS, "the layers go with their last name")
