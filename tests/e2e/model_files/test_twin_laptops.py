"""Two real agents with the same name, whose users pull the same model at the same time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.models.store import ModelStore
from tests.e2e.mesh import HTTP, SETTLE_SECONDS, get, local_mesh, wait_until
from tests.engine.mlx.every_model import write_weights
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server
from tests.tools.text import write_tiny_text

MODEL, HOMES = "owner/tiny", ("first", "second")


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_they_are_told_apart_and_download_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_weights(files := write_tiny_text(tmp_path / "repository"), "llama", vocab_size=272)
    forget_hub_settings(monkeypatch, tmp_path)
    with hub_server({MODEL: files}) as hub, local_mesh(tmp_path, tmp_path, ()) as mesh:
        use_hub(monkeypatch, hub.url)
        for home in HOMES:
            (tmp_path / home / "models").mkdir(parents=True)
            mesh.start(home, "--name", "MacBook")
        names, url = {f"MacBook-{mesh.node_id(home)[-4:]}" for home in HOMES}, mesh.url("second")
        wait_until(lambda: all(mesh.sees(home) == names for home in HOMES), SETTLE_SECONDS, "the names differ")

        def pull(home: str) -> subprocess.Popen[bytes]:
            monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / f"cache-{home}"))
            command = [sys.executable, "-m", "meshinfer.cli", "pull", MODEL, "--home", str(tmp_path / home)]
            process = mesh.stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
            mesh.stack.callback(process.kill)
            return process

        hub.hold_at = (files / "model.safetensors").stat().st_size - 1
        pulls = [pull("first")]
        wait_until(lambda: bool(get(url, "/models")["transfers"]), SETTLE_SECONDS, "the first pull is announced")
        pulls.append(pull("second"))
        wait_until(lambda: bool(get(url, "/pulls")["pulls"]), SETTLE_SECONDS, "the second pull follows")
        hub.go_on.set()
        assert [each.wait(120) for each in pulls] == [0, 0]
        assert ModelStore(tmp_path / "second" / "models").manifests()[0].source.startswith("peer ")

        for name in names:
            (seat,) = get(url, "/instance/previews", model_id=MODEL, nodes=name)["previews"][0]["seats"]
            assert seat["node_id"].endswith(name[-4:])
        ambiguous = HTTP.get(f"{url}/instance/previews", params={"model_id": MODEL, "nodes": "MacBook"})
        assert ambiguous.status_code == 400
        assert all(name in ambiguous.text for name in names)
