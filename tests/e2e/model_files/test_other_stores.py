"""Each command finds a model in each other program's store, on a real agent without internet."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from huggingface_hub import constants
from typer.testing import CliRunner

from meshinfer.cli.agents.pins import models_to_pin
from meshinfer.cli.app import app
from meshinfer.system.files import cache_directory
from tests.e2e.mesh import LocalMesh, get, local_mesh
from tests.e2e.test_features import language_model
from tests.models.hub_kit import forget_hub_settings, use_home
from tests.models.sources.test_local import files_of, in_hub_cache, in_ollama, write

pytestmark = pytest.mark.ci

STORES = ("Ollama", "LM Studio GGUF", "LM Studio MLX", "hub cache GGUF", "hub cache MLX")
READING = {
    "show {0}": "llama",
    "plan {0}": "tokens/s",
    "plan {0} --draft {1}": "tokens/s",
    "connect opencode --model {0}": r'"context": (4096|8192)\b',
}
"""Commands that import nothing, with a pattern of their output."""
IMPORTING = (
    "run {0} Hi --max-tokens 1",
    "chat {0} Hi --max-tokens 1",
    "pull {0}",
    "load {0} --draft {1}",
    "bench {0} -p 8 -n 2 -r 1",
    "cp {0} copy",
    "create made -f -",
    "launch claude --model {0}",
    "batch run {0} {rows} {{text}} --max-tokens 1",
)
_numbers = count(10)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> Iterator[LocalMesh]:
    directory = tmp_path_factory.mktemp("mesh")
    (directory / "alpha" / "models").mkdir(parents=True)
    language_model(directory / "mlx")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHINFER_CACHE", os.fspath(cache_directory()))  # keep the compiled kernels
        forget_hub_settings(patch, directory)
        use_home(patch, directory / "user")
        patch.delenv("OLLAMA_MODELS", raising=False)
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setattr(constants, "HF_HUB_OFFLINE", True)
        patch.setattr("meshinfer.extras.coding_agents.launch.find_program", lambda _: sys.executable)
        patch.setattr("meshinfer.extras.coding_agents.launch.replace_process", lambda *_: None)
        with local_mesh(directory, model_store, ("alpha",)) as started:
            yield started


def new_model(mesh: LocalMesh, store: str) -> str:
    """Put a model into `store`, and return the name that `meshinfer models list` shows for it."""
    name, user = f"notes{(number := next(_numbers))}", mesh.directory / "user"
    if store.endswith("MLX"):
        files, weights = files_of(mesh.directory / "mlx"), "model.safetensors"
    else:
        files = {(weights := f"{name}-Q4_1.gguf"): (mesh.model_store / "smollm2-135m" / "model.gguf").read_bytes()}
    # Change the low byte of one weight, because a model cannot be its own draft model.
    files[weights] = files[weights][:-4] + bytes([number]) + files[weights][-3:]
    if store == "Ollama":
        in_ollama(user, f"{name}/small", model=files[weights])
    elif store.startswith("LM Studio"):
        write(user / ".lmstudio" / "models" / "someone" / name, files)
    else:
        in_hub_cache(f"someone/{name}", files)
    return next(each["name"] for each in get(mesh.url("alpha"), "/models/found")["found"] if name in each["name"])


def output_of(mesh: LocalMesh, command: str, *models: str) -> str:
    (rows := mesh.directory / f"rows{next(_numbers)}.csv").write_text("text\nHi\n")
    arguments = [each.format(*models, rows=rows) for each in command.split()]
    arguments += ["--home", str(mesh.directory / "alpha")]
    result = CliRunner().invoke(app, arguments, input=f"FROM {models[0]}" if command.endswith("-") else "")
    assert result.exit_code == 0, f"{arguments}: {result.output} {result.exception!r}"
    return result.output


def is_imported(mesh: LocalMesh, model: str) -> bool:
    return all(each["name"] != model for each in get(mesh.url("alpha"), "/models/found")["found"])


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
def test_commands_that_only_read_import_nothing(
    mesh: LocalMesh, store: str, capsys: pytest.CaptureFixture[str]
) -> None:
    model, draft = new_model(mesh, store), new_model(mesh, store)
    for command, expected in READING.items():
        assert re.search(expected, output_of(mesh, command, model, draft)), command
    assert len(models_to_pin(mesh.directory / "alpha", [model])) == 1
    assert not capsys.readouterr().err
    assert not is_imported(mesh, model)
    assert not is_imported(mesh, draft)


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("command", IMPORTING)
def test_other_commands_import_the_model(mesh: LocalMesh, store: str, command: str) -> None:
    models = [new_model(mesh, store) for _ in range(1 + ("{1}" in command))]
    output_of(mesh, command, *models)
    assert all(is_imported(mesh, each) for each in models)
    mesh.delete_all("alpha")
