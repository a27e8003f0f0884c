"""A GPU that passes its trial but computes one model wrongly is caught before the first token, on real agents."""

# Needs llama.cpp.

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.command import meshinfer
from tests.e2e.machine.test_failing_devices import card, offers_gpu
from tests.e2e.mesh import (
    FRANCE,
    HTTP,
    MODEL,
    PLACE_SECONDS,
    LocalMesh,
    ask,
    client,
    get,
    instances,
    local_mesh,
    wait_until,
)
from tests.engine.layer_errors import FAULTS
from tests.engine.llama.faulty_gpu import GPU, linux_only, plug_in

pytestmark = [pytest.mark.ci, pytest.mark.every_commit, linux_only]


@contextmanager
def two_laptops(directory: Path, model_store: Path, fault: str) -> Generator[tuple[LocalMesh, Path]]:
    """`ben` has the GPU, which passes its trial with `fault`."""
    options = ("--engine", "llama", "--no-discovery", "--set", "spare_runner=false", "--set", "standby=false")
    with local_mesh(directory, model_store, ("anna",), *options) as mesh:
        with pytest.MonkeyPatch.context() as patch:
            (file := plug_in(directory, patch)).write_text(f"{fault} 0")
            ben = mesh.start("ben", "--peer", mesh.agents["anna"].started["addresses"][0])
        mesh.wait_settled()
        wait_until(lambda: "Test GPU" in str(get(mesh.url("anna"), "/topology")), PLACE_SECONDS, "the trial has passed")
        assert offers_gpu(ben)
        yield mesh, file


def split(mesh: LocalMesh, cut: int, layers: int, *, on_gpu: bool = True) -> None:
    """Start to load the model with its last layers on ben's GPU."""
    url = mesh.url("anna")
    previews = get(url, "/instance/previews", model_id=MODEL, context=512, concurrency=2)["previews"]
    placement = next(each["placement"] for each in previews if not each["error"])
    del placement["placement_id"]
    offload = {"gpus": [{"device_id": GPU, "layers": layers - cut}]} if on_gpu else {}
    placement["seats"] = [
        {"node_id": mesh.node_id("anna"), "start": 0, "end": cut, "engine": "llama"},
        {"node_id": mesh.node_id("ben"), "start": cut, "end": layers, "engine": "llama", "offload": offload},
    ]
    posted = HTTP.post(f"{url}/instance", json={"placement": placement}, timeout=PLACE_SECONDS)
    assert posted.status_code == 201, posted.text


def uses_gpu(mesh: LocalMesh) -> bool:
    return any("Test GPU" in seat["runs_on"] for each in instances(mesh.url("anna")) for seat in each["seats"])


def retry(mesh: LocalMesh, *command: str) -> str:
    """Unload the model, and lift ben's verdict with a command."""
    mesh.delete_all("anna")
    output = meshinfer("engine", *command, home=mesh.directory / "ben").stdout

    def is_lifted() -> bool:
        return not get(mesh.url("anna"), "/topology")["nodes"][mesh.node_id("ben")]["model_faults"]

    wait_until(is_lifted, PLACE_SECONDS, "the GPU is no longer avoided")
    return output


def self_test(mesh: LocalMesh) -> tuple[int, Any]:
    done = meshinfer("doctor", "--self-test", "--model", MODEL, "--json", home=mesh.directory / "anna", seconds=600)
    return done.returncode, json.loads(done.stdout)


def test_a_fault_in_batches_moves_the_layers_and_is_named(tmp_path: Path, model_store: Path):
    with two_laptops(tmp_path, model_store, "batches") as (mesh, _):
        split(mesh, 15, 30)
        assert "Paris" in ask(mesh.url("anna"), FRANCE)
        assert not uses_gpu(mesh)
        assert offers_gpu(mesh.agents["ben"]), "other models still use it"
        status = " ".join(meshinfer("status", home=tmp_path / "anna").stdout.split())
        assert f"ben: {MODEL} does not use Test GPU (Faulty), which computes it wrongly: layer 15 (attention" in status
        # On a busy CPU, the prefill is compared with the GPU's own pieces, of which the last is as small as a batch.
        assert "in a batch of" in status or "in a prefill of" in status
        assert f"meshinfer engine trust {MODEL}" in status


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_self_test_finds_a_gpu_that_goes_wrong_later_and_the_user_can_overrule_it(
    tmp_path: Path, model_store: Path
):
    with two_laptops(tmp_path, model_store, "none") as (mesh, fault):
        split(mesh, 15, 30)
        assert "Paris" in (right := ask(mesh.url("anna"), FRANCE))
        code, report = self_test(mesh)
        assert (code, {each["state"] for each in report["findings"]}, uses_gpu(mesh)) == (0, {"good"}, True)
        assert {"laptop 1", "laptop 2"} <= {each["about"] for each in report["findings"]}

        fault.write_text("type 0")
        assert ask(mesh.url("anna"), FRANCE) != right
        code, report = self_test(mesh)
        (wrong,) = (each for each in report["findings"] if each["state"] == "bad")
        assert (code, wrong["about"]) == (1, "laptop 2")
        assert wrong["text"].startswith("Test GPU, layer 15")
        assert not any(
            private in json.dumps(report) for private in (" ben", "anna", mesh.node_id("ben"), str(tmp_path))
        )
        assert ask(mesh.url("anna"), FRANCE) == right
        assert "layer 15" in json.dumps(self_test(mesh)), "the report names the GPU that the model has left"
        findings = json.loads(meshinfer("doctor", "--json", home=tmp_path / "ben", seconds=PLACE_SECONDS).stdout)
        (finding,) = (each for each in findings if "layer 15" in each["text"])
        assert finding["text"].startswith("ben: ")
        assert "engine trust" in finding["do"]

        assert "may use Test GPU" in retry(mesh, "trust", "smollm2")
        split(mesh, 15, 30)
        assert ask(mesh.url("anna"), FRANCE) != right
        assert uses_gpu(mesh)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_each_of_six_faults_is_caught_before_the_first_token(tmp_path: Path):
    from tests.engine.llama.tiny_models import tiny_model

    keys = {"attention.key_length": 256, "attention.value_length": 256}
    file = tiny_model("qwen35moe", tmp_path / "source", keys=keys, weight_type="Q4_1")
    pulled = meshinfer("pull", str(file), "--as", MODEL, home=tmp_path / "anna", seconds=300)
    assert pulled.returncode == 0, pulled.stderr

    def response(mesh: LocalMesh) -> str:
        completions = client(mesh.url("anna")).with_options(timeout=600).completions
        return completions.create(model=MODEL, prompt="word " * 60, temperature=0, max_tokens=8).choices[0].text

    with two_laptops(tmp_path, tmp_path / "anna" / "models", "none") as (mesh, fault):
        split(mesh, 4, 8, on_gpu=False)
        expected = response(mesh)
        for name in FAULTS:
            fault.write_text(f"{name} 0")
            retry(mesh, "retry")
            split(mesh, 4, 8)
            assert response(mesh) == expected, name
            assert not uses_gpu(mesh), name
            assert len(card(mesh.agents["ben"])["model_faults"]) == 1
