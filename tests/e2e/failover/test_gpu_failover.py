"""Real agents on a GPU: a split response survives a killed stage at 32,768 tokens."""

# Needs llama.cpp.

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.e2e.command import meshinfer
from tests.e2e.machine.test_failing_devices import card
from tests.e2e.mesh import HTTP, MODEL, PLACE_SECONDS, client, get, instances, local_mesh, wait_until
from tests.engine.llama import faulty_gpu
from tests.engine.llama.tiny_models import tiny_model

pytestmark = [pytest.mark.ci, pytest.mark.gpu, faulty_gpu.linux_only]

PROMPT_TOKENS, ANSWER_TOKENS, KILLED_AT = 32_768, 600, 8
LAYERS = 4


@pytest.mark.parametrize("engine", ["llama", "mlx"])
def test_a_split_response_survives_a_killed_stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str) -> None:
    if (gpu := faulty_gpu.real_gpu() or faulty_gpu.GPU) == faulty_gpu.GPU:
        if engine == "mlx":
            pytest.skip("the test's own GPU serves only llama.cpp")
        faulty_gpu.plug_in(tmp_path, monkeypatch)
    keys = {"context_length": 2 * PROMPT_TOKENS, "full_attention_interval": LAYERS}
    file = tiny_model("qwen35", tmp_path / "source", layers=LAYERS, keys=keys)
    pulled = meshinfer("pull", str(file), "--as", MODEL, home=tmp_path / "anna", seconds=PLACE_SECONDS)
    assert pulled.returncode == 0, pulled.stderr
    prompt = random.Random(0).choices(range(3, 256), k=PROMPT_TOKENS)

    options = "--engine", engine, "--memory", "4GiB", "--set", "spare_runner=false"
    with local_mesh(tmp_path, tmp_path / "anna" / "models", ("anna", "ben"), *options) as mesh:
        url = mesh.url("anna")

        def are_tried() -> bool:
            return all(gpu in {each["id"] for each in card(agent)["devices"]} for agent in mesh.agents.values())

        wait_until(are_tried, PLACE_SECONDS, "the GPU has passed its trials")
        previews = get(url, "/instance/previews", model_id=MODEL, context=PROMPT_TOKENS + 1024, concurrency=1)
        placement, half = next(each["placement"] for each in previews["previews"] if not each["error"]), LAYERS // 2
        del placement["placement_id"]
        offload = {"gpus": [{"device_id": gpu, "layers": half}]} if engine == "llama" else {}
        placement["seats"] = [
            {"node_id": mesh.node_id(name), "start": start, "end": start + half, "engine": engine, "offload": offload}
            for name, start in (("anna", 0), ("ben", half))
        ]
        posted = HTTP.post(f"{url}/instance", json={"placement": placement}, timeout=PLACE_SECONDS)
        assert posted.status_code == 201, posted.text

        def response(killed: str = "") -> list[tuple[str, float]]:
            found: list[tuple[str, float]] = []
            for chunk in client(url).completions.create(
                model=MODEL,
                prompt=prompt,
                max_tokens=ANSWER_TOKENS,
                temperature=0,
                logprobs=0,
                stream=True,
                extra_body={"ignore_eos": True},
            ):
                if scores := chunk.choices[0].logprobs:
                    found += zip(scores.tokens or (), scores.token_logprobs or (), strict=True)
                if killed and len(found) >= KILLED_AT and mesh.agents[killed].is_alive:
                    mesh.agents[killed].kill()
            return found

        def has_replicas() -> bool:
            failovers = get(url, "/topology/losses")["failovers"]
            return len(failovers) == 2 and all(each["recomputed_tokens"] < 1024 < each["tokens"] for each in failovers)

        expected = response()
        (before,) = instances(url)
        assert all("CPU" not in seat["runs_on"] for seat in before["seats"])
        wait_until(has_replicas, PLACE_SECONDS, "the replicas are up to date")
        found = response(killed="ben")

        assert instances(url)[0]["epoch"] > before["epoch"]
        assert len(found) == len(expected) == ANSWER_TOKENS
        # After a near tie, the responses may part. The tie's own log-probability is still the same.
        same = next(
            (at + 1 for at, (own, other) in enumerate(zip(found, expected, strict=True)) if own[0] != other[0]), None
        )
        assert [score for _, score in found[:same]] == pytest.approx([score for _, score in expected[:same]], abs=0.05)
        assert 0 < max(each["recomputed_tokens"] for each in mesh.runners("anna")) < 2048
