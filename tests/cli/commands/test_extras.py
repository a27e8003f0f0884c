"""A pull names the extra that a model needs before it downloads weights, and offers it in a terminal. pip is faked."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.engine import extras as installing
from meshinfer.cli.output.terminal import err
from meshinfer.models.formats import extras
from meshinfer.system import installer
from tests.engine.mlx import vision_models
from tests.engine.mlx.vlm_models import CONFIGS, write_model
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server
from tests.tools.text import write_tiny_text

pytest.importorskip("mlx_vlm")

REPOSITORY = "tests/flash"
LEFT_OUT = (
    "cv2 datasets fastapi miniaudio mlx_audio multipart pandas pyarrow scipy sounddevice torch uvicorn websockets"
)


@pytest.fixture
def installs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """The calls of the installer. This process sees mlx-vlm only after one that names it."""
    calls: list[tuple[str, ...]] = []

    def version(_name: str) -> str:
        return "0.8.6" if ("--no-deps", "mlx-vlm==0.8.6") in calls else "0.8.5"

    monkeypatch.setattr(extras, "metadata", SimpleNamespace(version=version, PackageNotFoundError=LookupError))
    monkeypatch.setattr(installing, "install_packages", lambda *arguments: calls.append(arguments))
    return calls


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator:
    write_model(write_tiny_text(tmp_path / "source"), "deepseek_v4")
    with hub_server({REPOSITORY: tmp_path / "source"}) as server:
        forget_hub_settings(monkeypatch, tmp_path)
        use_hub(monkeypatch, server.url)
        yield server


def in_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installing, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    monkeypatch.setattr(installing, "err", SimpleNamespace(is_terminal=True, print=err.print))


@pytest.mark.parametrize("reply", [None, "n\n"], ids=["script", "declined"])
def test_a_pull_names_the_extra_before_any_weights(hub, installs, tmp_path, monkeypatch, reply: str | None):
    if reply:
        in_terminal(monkeypatch)
    result = CliRunner().invoke(app, ["pull", REPOSITORY, "--home", str(tmp_path / "home")], input=reply)
    assert (result.exit_code, installs) == (1, [])
    assert "`meshinfer extras install vlm --home" in result.stderr
    assert "model.safetensors" not in hub.names_got()


@pytest.mark.slow
def test_a_pull_in_a_terminal_installs_the_extra_and_goes_on(hub, installs, tmp_path, monkeypatch):
    in_terminal(monkeypatch)
    result = CliRunner().invoke(app, ["pull", REPOSITORY, "--home", str(tmp_path / "home")], input="\n")
    assert result.exit_code == 0, result.stderr
    assert "tests/flash is here: 5 layers" in result.stdout
    assert len(installs) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("reply", "calls"), [(None, 0), ("n\n", 0), ("\n", 2)], ids=["script", "declined", "accepted"])
def test_a_model_that_needs_the_extra_only_for_images_is_pulled_anyway(installs, tmp_path, monkeypatch, reply, calls):
    if reply:
        in_terminal(monkeypatch)
    source, home = vision_models.write_model(tmp_path / "seer", "qwen3_5"), ["--home", str(tmp_path / "home")]
    result = CliRunner().invoke(app, ["pull", str(source), *home], input=reply)
    assert (result.exit_code, len(installs)) == (0, calls)
    assert "seer takes images after `meshinfer extras install vlm" in result.stderr
    listed = CliRunner().invoke(app, ["models", "list", "--json", *home]).stdout
    assert ("takes images here after" in listed) == (not calls)


def test_an_extra_is_installed_once_and_then_listed(installs, tmp_path: Path):
    def is_listed() -> bool:
        return json.loads(CliRunner().invoke(app, ["extras", "list", "--json"]).stdout)[0]["installed"]

    assert not is_listed()
    for _ in range(2):
        assert CliRunner().invoke(app, ["extras", "install", "vlm", "--home", str(tmp_path)]).exit_code == 0
    assert (is_listed(), len(installs)) == (True, 2)
    assert "no extra 'torch'" in CliRunner().invoke(app, ["extras", "install", "torch"]).stderr


@pytest.mark.slow
def test_images_need_none_of_the_libraries_that_the_command_leaves_out(tmp_path: Path):
    for name in vision_models.RECIPES:
        vision_models.write_model(tmp_path / name, name)
    program = (
        f"import sys, pathlib; sys.modules.update(dict.fromkeys({LEFT_OUT.split()}));"
        "from meshinfer.engine.mlx.machine.platform import prepare_process; platform = prepare_process(only_models=True);"
        "from meshinfer.engine.mlx.vision.encoder import MlxVisionEncoder;"
        "from tests.engine.mlx.vision_models import noise_image;"
        "[list(MlxVisionEncoder(path, platform).encode(noise_image(50, 30))) for path in pathlib.Path(sys.argv[1]).iterdir()]"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=True, cwd=Path(__file__).parents[3])


@pytest.mark.slow
def test_the_models_need_none_of_the_libraries_that_the_command_leaves_out(tmp_path: Path):
    for name in CONFIGS:
        write_model(tmp_path / name, name, bits=4)
    program = (
        f"import sys, pathlib; sys.modules.update(dict.fromkeys({LEFT_OUT.split()}));"
        "from meshinfer.engine.mlx.engine import MlxEngine;"
        "[MlxEngine().describe(path, 'a/b') for path in pathlib.Path(sys.argv[1]).iterdir()]"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=True)


@pytest.mark.slow
def test_the_models_without_an_adapter_are_built_without_those_libraries():
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({LEFT_OUT.split()}));"
        "from meshinfer.planning.vlm_types import _GENERAL_TYPES;"
        "from tests.engine.mlx.vlm.tiny_types import build_model, tiny_config;"
        "[build_model(tiny_config(name)) for name in sorted(_GENERAL_TYPES)]"
    )
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3])


def test_an_environment_without_pip_and_uv_gets_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    modules: list[str] = []

    def run_tool(words: list[str], *_, **__) -> SimpleNamespace:
        modules.append(words[words.index("-m") + 1])
        return SimpleNamespace(returncode=0)

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(installer, "find_spec", lambda _: None)
    monkeypatch.setattr(installer, "run_tool", run_tool)
    installer.install_packages("example")
    assert modules == ["ensurepip", "pip"]
