"""`meshinfer models search`, against a hub on loopback."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants
from typer.testing import CliRunner

from meshinfer.cli.app import app
from tests.cli.scripted_agent import ScriptedAgent
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import PAGE, HubServer, OnlyHeader, Reply, hub_server

GIB = 2**30


def weights(gib: int) -> dict[str, Any]:
    return {"config.json": b"{}", "model.safetensors": OnlyHeader(b"", gib * GIB)}


def summary(downloads: int, model_type: str = "llama", **more: Any) -> dict[str, Any]:
    return {"downloads": downloads, "config": {"model_type": model_type}, **more}


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HubServer]:
    quantised = {f"otter-{kind}.gguf": OnlyHeader(b"", gib * GIB) for kind, gib in (("Q8_0", 8), ("Q4_K_M", 4))}
    models: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
        "lab/Otter-2-8B-mlx": (weights(4), summary(50)),
        "lab/Otter-2-20B": (weights(12), summary(900, gated="manual")),
        "lab/Otter-2-70B": (weights(40), summary(5000)),
        "lab/Otter-2-8B-GGUF": (quantised, {"downloads": 70, "gguf": {"architecture": "llama"}}),
        "lab/Otter-3-8B": (weights(4), summary(9000, "otter3")),
        "lab/Otter-3-8B-GGUF": (quantised, {"gguf": {"architecture": "otter3"}}),
        "lab/Ibis-GGUF": (quantised, {"gguf": {"architecture": "qwen3next"}}),
        "lab/Otter-pickled": ({"config.json": b"{}", "pytorch_model.bin": b"x"}, summary(1)),
        "lab/Otter-speech": (weights(1), summary(9999, pipeline_tag="text-to-speech")),
        "lab/Heron-MTP": (weights(1), summary(5, "qwen3_5_mtp")),
        "lab/Stork": (weights(1), summary(5, "glm5_next", gated="manual")),
        "mlx-community/gpt-oss-20b-MXFP4-Q8": (weights(11), summary(123_456, "gpt_oss")),
    }
    with hub_server({name: files for name, (files, _) in models.items()}) as running:
        running.summaries = {name: about for name, (_, about) in models.items()}
        forget_hub_settings(monkeypatch, tmp_path)
        use_hub(monkeypatch, running.url)
        yield running


@pytest.fixture
def mesh(agent: ScriptedAgent) -> ScriptedAgent:
    sizes = {"ada": 10, "bob": 8, "leaving": 64}
    nodes = {name: {"name": name, "memory_bytes": gib * GIB, "leaving": gib == 64} for name, gib in sizes.items()}
    agent.says("/topology", {"nodes": nodes})
    return agent


def search(mesh: ScriptedAgent, *words: str) -> Any:
    return CliRunner().invoke(app, ["models", "search", *words, "--api", mesh.url])


@pytest.mark.usefixtures("hub")
def test_what_fits_comes_first_and_what_cannot_run_last(mesh: ScriptedAgent):
    rows = json.loads(search(mesh, "otter", "--json").stdout)

    assert [(row["id"].removeprefix("lab/Otter-"), row["fits"], row["nodes"]) for row in rows] == [
        ("2-20B", True, ["ada", "bob"]),
        ("2-8B-GGUF", True, ["ada"]),
        ("2-8B-mlx", True, ["ada"]),
        ("2-70B", False, []),
        ("pickled", None, []),
        ("3-8B", None, []),
        ("3-8B-GGUF", None, []),
    ]
    assert rows[0]["gated"]
    assert rows[1]["size_bytes"] == 4 * GIB, "the file that a pull takes"
    assert 26 * GIB < rows[3]["missing_bytes"] < 28 * GIB
    assert all("otter3" in row["problem"] for row in rows[-2:])


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("words", [("OTTER", "70b"), ("otter2:70b",), ("70B otter-2",)])
def test_names_are_found_as_people_type_them(mesh: ScriptedAgent, words: tuple[str, ...]):
    _, row = search(mesh, *words).stdout.splitlines()
    assert row.split()[:5] == ["lab/Otter-2-70B", "40.00", "GiB", "5,000", "needs"]


@pytest.mark.usefixtures("hub")
def test_a_model_of_the_catalogue_is_listed_once_by_its_alias(mesh: ScriptedAgent):
    (row,) = json.loads(search(mesh, "gpt-oss", "20b-mxfp4", "--json").stdout)[:1]
    assert (row["alias"], row["downloads"]) == ("gpt-oss-20b", 123_456)
    assert search(mesh, "gpt-oss").stdout.count("-20b") == 1


@pytest.mark.parametrize(
    ("reply", "said"), [(Reply(404), "offers no search"), (Reply(503), "is unavailable"), (PAGE, "web page")]
)
def test_without_the_hub_the_catalogue_is_searched(hub: HubServer, mesh: ScriptedAgent, reply: Reply, said: str):
    hub.lists.append(reply)

    known, unknown = search(mesh, "gpt-oss"), search(mesh, "otter")

    assert (known.exit_code, unknown.exit_code) == (0, 1)
    assert "across ada, bob" in known.stdout
    assert said in known.stderr
    assert said in " ".join(unknown.stderr.split())


@pytest.mark.usefixtures("hub")
def test_offline_mode_is_respected(mesh: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "HF_HUB_OFFLINE" in search(mesh, "otter").stderr


@pytest.mark.usefixtures("hub")
def test_without_an_agent_this_machine_is_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("meshinfer.cli.model_files.model_fit.available_bytes", lambda: 8 * GIB)
    result = CliRunner().invoke(app, ["search", "otter 8b mlx", "--home", str(tmp_path)])
    assert "on this machine" in result.stdout
    assert "No agent runs" in result.stderr


@pytest.mark.usefixtures("hub")
def test_no_match_and_no_words(mesh: ScriptedAgent):
    assert search(mesh, "[/walrus]").stderr == "No model has '[/walrus]' in its name.\n"
    assert "nothing to search for" in search(mesh, " : ").stderr


@pytest.mark.usefixtures("hub")
def test_gguf_repositories_show_their_quantisations_and_whether_they_need_llama_cpp(mesh: ScriptedAgent):
    rows = {row["id"]: row for row in json.loads(search(mesh, "gguf", "--json").stdout)}
    assert (rows["lab/Otter-2-8B-GGUF"]["about"], rows["lab/Ibis-GGUF"]["about"]) == ("", "needs llama.cpp")
    assert (rows["lab/Ibis-GGUF"]["fits"], rows["lab/Ibis-GGUF"]["quantisations"]) == (True, ["Q4_K_M", "Q8_0"])


@pytest.mark.usefixtures("hub")
def test_a_separate_mtp_head_is_found_with_its_use(mesh: ScriptedAgent):
    (row,) = json.loads(search(mesh, "heron", "--json").stdout)

    assert (row["problem"], row["fits"]) == ("", True)
    assert "--draft" in row["about"]


@pytest.mark.usefixtures("hub")
def test_a_type_that_needs_the_extra_is_marked(mesh: ScriptedAgent):
    assert "needs mlx-vlm; gated" in " ".join(search(mesh, "stork").stdout.split())
