"""Parts of model names, and Ollama's verbs."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import parse_model_id
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.agents.model_choice import model_among, model_to_get
from meshinfer.cli.agents.pins import pins_at_hand
from meshinfer.cli.app import app
from meshinfer.cli.configuration.settings import parse_item
from meshinfer.models.pull import pull
from meshinfer.models.sources.choice import locate
from tests.cli.scripted_agent import ScriptedAgent
from tests.tools.tiny_model import describe_tiny, write_tiny_model

HELD = ["ana/Llama-3.2-1B-Coder", "ana/Qwen3-8B-tuned", "smollm2-135m", "smollm2-135m-lora", "tiny", "tiny-2"]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("LLAMA", HELD[0]), ("llama3.2", HELD[0]), ("ana/q", HELD[1]), ("lora", HELD[3]), ("tiny", "tiny"), ("x", "x")],
)
def test_a_part_of_a_name_selects_a_model(typed: str, meant: str):
    assert model_among(typed, HELD) == meant


def test_an_ambiguous_part_lists_the_candidates():
    with pytest.raises(UnknownModel, match="'smol' can be smollm2-135m or smollm2-135m-lora"):
        model_among("smol", HELD)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("qwen", HELD[1]),
        ("gemma", "mlx-community/gemma-3-1b-it-4bit"),
        ("30b", "mlx-community/Qwen3-30B-A3B-4bit"),  # as before later editions of the catalogue
        ("glimmer", "mlx-community/Muse-Glimmer-30B-4bit"),
        ("qwen3-8b", "mlx-community/Qwen3-8B-4bit"),
        ("ana/Qwen3-8B", "ana/Qwen3-8B"),
        ("llama3.2:3b", "llama3.2:3b"),
        ("pock", "pocket:135m"),
    ],
)
def test_run_prefers_whole_names_then_models_at_hand(typed: str, meant: str):
    assert model_to_get(typed, HELD, ["pocket:135m", "llama3.2:3b"]) == meant


def test_pull_does_not_guess_between_a_stored_model_and_the_catalogue():
    with pytest.raises(UnknownModel, match=r"Qwen3-8B-tuned or qwen3-0\.6b"):
        model_to_get("qwen", HELD, prefer_held=False)


@pytest.fixture
def mesh(agent: ScriptedAgent) -> ScriptedAgent:
    """A mesh that stores `tiny` and `tiny-2`, and has loaded the second one."""
    seats = [{"node_id": "a", "start": 0, "end": 4}, {"node_id": "b", "start": 4, "end": 6, "resident_bytes": 2**20}]
    placement = {"context_tokens": 512, "concurrency": 2}
    loaded = {"instance_id": "7f7f", "model_id": "tiny-2", "state": "ready", "seats": seats, "placement": placement}
    facts = {"digest": "d" * 64, "file_bytes": 2**21, "node_ids": ["a"], "context_length": 8192}
    agent.says("/instance", {"instances": [loaded]})
    agent.says("/instance/7f7f", {"instance_id": "7f7f", "freed_bytes": {"b": 2**20}, "unconfirmed": []})
    agent.says("/models", {"models": [{"model_id": name, **facts} for name in ("tiny", "tiny-2")]})
    agent.says("/topology", {"nodes": {name[0]: {"name": name, "accelerator": "CPU"} for name in ("ada", "bob")}})
    return agent


def command(agent: ScriptedAgent, *words: str) -> Any:
    return CliRunner().invoke(app, [*words, "--api", agent.url])


def test_ps_shows_loaded_models_with_their_layers(mesh: ScriptedAgent):
    heading, row = (" ".join(line.split()) for line in command(mesh, "ps").stdout.splitlines())

    assert heading == "NAME SIZE PROCESSOR CONTEXT STATE LAYERS"
    assert row == "tiny-2 1.0 MiB CPU 8192 ready ada 0–3 → bob 4–5"
    assert command(mesh, "ps", "--verbose").stdout.split()[-2:] == ["1024", "7f7f"]


def test_an_extra_instance_is_marked_and_unloaded_with_its_model(mesh: ScriptedAgent):
    (loaded,) = json.loads(command(mesh, "ps", "--json").stdout)
    mesh.says("/instance", {"instances": [loaded, {**loaded, "instance_id": "8e8e"}], "extra_ids": ["8e8e"]})
    mesh.says("/instance/8e8e", {"instance_id": "8e8e", "freed_bytes": {"a": 2**20}, "unconfirmed": []})

    assert ["ready, extra" in line for line in command(mesh, "ps").stdout.splitlines()[1:]] == [False, True]
    assert command(mesh, "stop", "tiny-2").stderr == "Unloaded tiny-2 and freed 2.0 MiB.\n"


def test_list_shows_only_models_at_hand(mesh: ScriptedAgent):
    assert [line.split()[0] for line in command(mesh, "list").stdout.splitlines()] == ["NAME", "tiny", "tiny-2"]
    assert [row["where"] for row in json.loads(command(mesh, "ls", "Y-2", "--json").stdout)] == [["ada"]]


def test_stop_leaves_another_laptops_namesake_loaded(mesh: ScriptedAgent):
    meanings = {"tiny-2": "tiny-2-bbbbbb", "tiny-2-aaaaaa": "tiny-2"}
    names = [{"kind": "namesake", "key": key, "model_id": model_id} for key, model_id in meanings.items()]
    mesh.says("/models", {"models": [{"model_id": each} for each in meanings.values()], "names": names})
    assert "tiny-2-aaaaaa" in command(mesh, "ps").stdout
    assert command(mesh, "stop", "tiny-2").stderr == "tiny-2-bbbbbb is not loaded.\n"
    assert command(mesh, "stop", "tiny-2-aaaaaa").stderr.startswith("Unloaded")

    mesh.says("/instance", {"instances": []})
    mesh.says("/loads/tiny-2", {"forgotten": True})
    assert "will not be loaded again" in command(mesh, "stop", "tiny-2-aaaaaa").stderr


def test_stop_takes_a_part_but_not_the_name_of_another_model(mesh: ScriptedAgent):
    idle = command(mesh, "stop", "tiny")
    assert (idle.exit_code, idle.stderr) == (0, "tiny is not loaded.\n")
    assert command(mesh, "stop", "other").exit_code == 1
    assert command(mesh, "stop", "tin").stderr == "Unloaded tiny-2 and freed 1.0 MiB.\n"


def test_run_pulls_a_missing_model_to_the_agent_that_it_asks(mesh: ScriptedAgent):
    mesh.answers["/models/pull"] = (200, b'{"complete": true}\n')
    mesh.streams("/v1/chat/completions", {"choices": [{"delta": {"content": "Hi."}, "finish_reason": "stop"}]})

    assert command(mesh, "run", "gemma", "Hello").stdout == "Hi.\n"

    gemma = "mlx-community/gemma-3-1b-it-4bit"
    assert [(path, body["model"]) for path, body in mesh.asked if body] == [
        ("/models/pull", gemma),
        ("/v1/chat/completions", gemma),
    ]


def test_rm_needs_consent_for_a_part_of_a_name(tmp_path: Path):
    def meshinfer(*words: str) -> Any:
        return CliRunner().invoke(app, [*words, "--home", str(tmp_path / "home")], env={"MESHINFER_API": ""})

    source, store = write_tiny_model(tmp_path / "source"), store_of(tmp_path / "home")
    for name in ("pocket-a", "pocket-a-tuned", "other"):
        pull(str(source), store, lambda _: None, name, describe=describe_tiny)

    assert "can be pocket-a or pocket-a-tuned" in meshinfer("rm", "other", "pock").stderr
    assert meshinfer("rm", "pocket-a", "other").exit_code == 0
    assert "`meshinfer rm pocket-a-tuned" in meshinfer("rm", "pocket-a").stderr
    assert meshinfer("rm", "tuned", "--yes").exit_code == 0
    assert not [row for row in json.loads(meshinfer("list", "--json").stdout) if row["where"] == ["this node"]]


def test_rm_of_a_laptops_name_points_to_remove(tmp_path: Path):
    result = CliRunner().invoke(app, ["rm", "ben", "--home", str(tmp_path)], env={"MESHINFER_API": ""})

    assert result.exit_code == 1
    assert "`meshinfer remove NODE" in " ".join(result.stderr.split())


def test_ps_marks_pinned_models_and_shows_what_stop_frees(mesh: ScriptedAgent):
    (loaded,) = json.loads(mesh.answers["/instance"][1])["instances"]
    loaded["seats"][1]["promised_bytes"] = 3 * 2**20
    mesh.says("/instance", {"instances": [loaded]})
    mesh.says("/topology", {"nodes": {"a": {"name": "ada", "accelerator": "CPU", "pinned": ["tiny-2"]}}})

    assert "tiny-2 3.0 MiB CPU 8192 ready, pinned" in " ".join(command(mesh, "ps").stdout.split())


def test_show_prints_the_template_unchanged(mesh: ScriptedAgent):
    template = "[bold]\t{{ message }}" * 30 + "\n"
    mesh.says("/api/show", {"template": template})

    assert command(mesh, "show", "tiny", "--template").stdout == template


@pytest.mark.parametrize(("typed", "seconds"), [("5m", 300), ("0", 0), ("-1", -1)])
def test_run_takes_the_options_of_ollama(mesh: ScriptedAgent, typed: str, seconds: int):
    mesh.streams("/v1/chat/completions", {"choices": [{"delta": {"content": "{}"}, "finish_reason": "stop"}]})
    mesh.says("/api/generate", {"done": True})

    assert command(mesh, "run", "tiny", "Hi", "--format", "json", "--keepalive", typed).stdout == "{}\n"

    (_, question), (_, wish) = mesh.asked[-2:]
    assert (question["response_format"], wish["keep_alive"]) == ({"type": "json_object"}, seconds)
    assert command(mesh, "run", "tiny", "Hi", "--format", "yaml").exit_code == 2


def test_a_stored_id_beats_an_alias_that_the_catalogue_got_later(tmp_path: Path):
    source, store = write_tiny_model(tmp_path / "gpt-oss-20b"), store_of(tmp_path / "home")
    pull(str(source), store, lambda _: None, describe=describe_tiny)

    assert model_among("gpt-oss-20b", ["gpt-oss-20b", "gpt-oss-20b-tuned"]) == "gpt-oss-20b"
    assert locate("gpt-oss-20b", store, None, local=True) == ("gpt-oss-20b", str(source))
    pinned = [parse_model_id(parse_item("pinned_models", name)) for name in ("gpt-oss-20b", "smollm2-135m")]
    assert pins_at_hand(tmp_path / "home", pinned) == ("gpt-oss-20b", "smollm2-135m")


def test_run_downloads_no_model_for_a_later_alias_that_once_selected_one_at_hand():
    catalogue = "mlx-community/gpt-oss-20b-MXFP4-Q8"
    assert model_to_get("gpt-oss-20b", ["openai/gpt-oss-20b"]) == "openai/gpt-oss-20b"
    assert model_to_get("gpt-oss-20b", [], ["gpt-oss:20b"]) == "gpt-oss:20b"
    assert model_to_get("gpt-oss-20b", ["openai/gpt-oss-20b", catalogue]) == catalogue
    assert model_to_get("gpt-oss-20b", ["openai/gpt-oss-20b"], prefer_held=False) == catalogue
