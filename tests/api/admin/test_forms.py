"""The APIs choose the form of a catalogue's model, and say why nodes have no layers."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.models.catalogue import FORMS
from meshinfer.models.progress import Progress
from meshinfer.node.model_files.pulls import Pulls
from meshinfer.planning.changes import FurtherLaptop
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import TransferReport
from tests.api.api_server import MODEL, running
from tests.tools.backend import FakeBackend
from tests.tools.machine_cards import windows_laptop

ALIAS = "qwen3-0.6b"
MLX, GGUF = (form.model_id for form in FORMS[ALIAS])


def on_windows(directory: Path) -> FakeBackend:
    return as_windows(FakeBackend(directory, node_memory_bytes=4 * GIB))


def as_windows(backend: FakeBackend) -> FakeBackend:
    like = windows_laptop()
    fields = ("engines", "extras", "devices")
    for node in backend.topology().nodes:
        backend.set_card(node.node_id, **{name: getattr(like, name) for name in fields})
    return backend


async def test_ollamas_pull_says_which_form_it_takes_and_the_name_then_means_that(tmp_path: Path):
    async with running(tmp_path, backend=on_windows(tmp_path)) as server:
        lines = (await server.http("POST", "/api/pull", json={"model": "qwen3:0.6b"})).text.splitlines()
        assert json.loads(lines[0])["status"].startswith(f"{ALIAS}: the GGUF form is taken")
        assert json.loads(lines[-1]) == {"status": "success"}
        assert (await server.http("GET", f"/v1/models/{ALIAS}")).json()["id"] == GGUF
        assert (await server.http("DELETE", "/api/delete", json={"model": "qwen3"})).status_code == 200
        alone = await server.http("POST", "/api/pull", json={"model": ALIAS, "stream": False})
        assert alone.json() == {"status": "success"}


@pytest.mark.parametrize(("name", "tried"), [(ALIAS, [GGUF, MLX]), (f"{ALIAS}:gguf", [GGUF])])
async def test_only_a_pull_that_has_chosen_its_form_falls_back(name: str, tried: list[str], tmp_path: Path):
    backend, asked = on_windows(tmp_path), list[str]()

    async def get(model_id: ModelId, _progress: Callable[[Progress], None]) -> None:
        await trio.lowlevel.checkpoint()
        asked.append(model_id)
        if model_id == GGUF:
            raise UnknownModel("the hub has no such repository")

    backend.pulls = Pulls(get)
    async with running(tmp_path, backend=backend) as server:
        response = await server.http("POST", "/models/pull", json={"model": name})
    assert (asked, backend.pulls.all()) == (tried, ())
    assert response.status_code == (200 if MLX in tried else 404)
    if MLX in tried:
        *_, note, last = map(json.loads, response.text.splitlines())
        assert note["note"] == f"Trying the other form, {MLX}, because the hub has no such repository."
        assert (note["model_id"], last) == (MLX, {"complete": True})


@pytest.mark.parametrize(
    ("query", "on_hub", "planned"),
    [("", [MLX, GGUF], GGUF), ("", [MLX], MLX), ("&engine=mlx", [MLX, GGUF], MLX), ("", [], None)],
)
async def test_a_preview_is_of_the_form_that_a_pull_would_get(
    query: str, on_hub: list[str], planned: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    backend = on_windows(tmp_path)
    card = await backend.model_card(ModelId(MODEL))

    async def model_card(model_id: ModelId) -> ModelCard:
        await trio.lowlevel.checkpoint()
        if model_id not in on_hub:
            raise UnknownModel(f"the hub has no {model_id}")
        return card

    monkeypatch.setattr(backend, "model_card", model_card)
    async with running(tmp_path, backend=backend) as server:
        answer = (await server.http("GET", f"/instance/previews?model_id={ALIAS}{query}")).json()
    if planned:
        assert answer["previews"][0]["model_id"] == planned
    else:
        assert GGUF in answer["error"]["message"]


async def test_a_form_that_another_node_is_pulling_wins(tmp_path: Path):
    backend = on_windows(tmp_path)
    async with running(tmp_path, backend=backend) as server:

        async def chosen() -> str:
            return (await server.http("GET", f"/models/forms?model={ALIAS}")).json()["forms"][0]["model_id"]

        assert await chosen() == GGUF
        backend.set_card(backend.topology().nodes[-1].node_id, transfers=(TransferReport(MLX, "", 1, 2, 1),))
        assert await chosen() == MLX
        assert (await server.http("GET", "/models/forms?model=otter")).status_code == 400


async def test_previews_and_instances_say_why_nodes_have_no_layers(tmp_path: Path):
    async with running(tmp_path, backend=FakeBackend(tmp_path)) as server:
        planned = (await server.http("GET", f"/instance/previews?model_id={MODEL}")).json()["remarks"]
        placed = (await server.http("POST", "/instance", json={"model_id": MODEL})).json()
        assert (await server.http("GET", "/topology/remarks")).json()["remarks"] == {placed["instance_id"]: planned}
        unused = server.backend.topology().by_id.keys() - {seat["node_id"] for seat in placed["seats"]}
        assert {each["node_id"] for each in planned} == unused != set()


async def test_the_list_of_forms_names_the_absent_laptop_with_which_a_model_would_fit(tmp_path: Path):
    backend = FakeBackend(tmp_path, node_memory_bytes=GIB)
    away = [FurtherLaptop.returning(node_card(name, gib * GIB), ()) for name, gib in (("tiny", 1), ("ben", 16))]
    backend.absent_laptops = lambda: away
    async with running(tmp_path, backend=backend) as server:
        for alias, names in (("qwen3-0.6b", []), ("gpt-oss-20b", ["ben"]), ("gpt-oss-120b", [])):
            (form,) = (await server.http("GET", f"/models/forms?model={alias}&brief=true")).json()["forms"]
            assert form["fits_with"] == names
