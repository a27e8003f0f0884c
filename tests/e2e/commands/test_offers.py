"""`meshinfer run` offers a smaller quantisation of a real model to two agents that cannot hold the usual one."""

# Needs llama.cpp.

from __future__ import annotations

import os
import subprocess
import sys
from bisect import bisect_left
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.cli.model_files.machine_card import own_card
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.store import ModelStore
from meshinfer.planning.files.form_choice import LEAST_CONTEXTS, can_fit
from meshinfer.planning.files.model_form import ModelForm
from meshinfer.topology.graph import Topology
from tests.e2e.mesh import FRANCE, MODEL, instances, local_mesh
from tests.engine.mlx.gguf.stored_kit import quantise
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server

pytestmark = [pytest.mark.ci, pytest.mark.posix("needs a pseudo-terminal")]

REPOSITORY, NAMES = ModelId("owner/SmolLM2-GGUF"), ("alpha", "beta")


def too_little_memory(home: Path) -> str:
    """The most memory per node with which two nodes cannot hold the usual file, even for the shortest context."""
    form, own = ModelForm.of(describe_on_hub(REPOSITORY, ProgressObserver()).card, 0), own_card(home)

    def fits(mib: int) -> bool:
        nodes = (replace(own, node_id=NodeId(name), memory_usable_bytes=mib * MIB) for name in NAMES)
        return can_fit(Topology.of(nodes, ()), form, tokens=LEAST_CONTEXTS[-1])

    return f"{bisect_left(range(1024), True, key=fits) - 1}MiB"


def in_terminal(command: list[str], keys: str) -> tuple[int, str]:
    """The exit code, and the screen's text on one line."""
    import pty

    (ours, theirs), screen = pty.openpty(), b""
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        os.close(theirs)
        os.write(ours, keys.encode())
        with suppress(OSError):  # Linux reports the end of the command so
            while chunk := os.read(ours, 65536):
                screen += chunk
    os.close(ours)
    return process.returncode, " ".join(screen.decode().split())


@pytest.mark.timeout(600)
def test_run_offers_three_bits_downloads_only_those_and_splits_them(
    model_store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (files := tmp_path / "repository").mkdir()
    for kind in ("Q8_0", "Q4_K_M", "Q3_K_M"):
        quantise(model_store / MODEL / "model.gguf", files / f"SmolLM2-{kind}.gguf", kind)
    for name in NAMES:
        (tmp_path / name / "models").mkdir(parents=True)
    home, store = tmp_path / "alpha", ModelStore(tmp_path / "alpha" / "models")
    run = [sys.executable, "-m", "meshinfer.cli", "run", REPOSITORY, FRANCE, "--max-tokens", "16", "--home", str(home)]
    run += ["--temperature", "0"]
    forget_hub_settings(monkeypatch, tmp_path)
    with hub_server({REPOSITORY: files}) as hub:
        use_hub(monkeypatch, hub.url)
        with local_mesh(tmp_path, store.root, NAMES, "--memory", too_little_memory(home)) as mesh:
            piped = subprocess.run(run, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            assert piped.returncode == 1
            assert f"meshinfer run {REPOSITORY}:Q3_K_M" in " ".join(piped.stderr.split())
            assert in_terminal(run, "n\n")[0] == 1
            assert [*store.held(), *store.unfinished()] == []

            status, screen = in_terminal(run, "y\n")
            assert status == 0, screen
            assert screen.lower().count("[y/n]") == 1
            assert all(each in screen for each in ("3 bits", "MiB", "tokens/s", "context", "Paris")), screen
            assert [each.model_id for each in store.held()] == [f"{REPOSITORY}__Q3_K_M"]
            (instance,) = instances(mesh.url("beta"))
            assert {seat["node_id"] for seat in instance["seats"]} == set(mesh.names_by_id())
            ends = [span.partition("-")[2] for method, name, span in hub.served if method == "GET" and "Q3" not in name]
            assert all(end and int(end) < 16 * MIB for end in ends), "only the headers of other files are read"

            subprocess.run([*run[:3], "pull", REPOSITORY, "--home", str(home)], stdin=subprocess.DEVNULL, check=True)
            assert len(store.held()) == 1, "an update keeps the quantisation"
            hub.repositories.clear()  # the name now means the stored file, also offline
            assert "Paris" in subprocess.check_output(run, stdin=subprocess.DEVNULL, text=True)
