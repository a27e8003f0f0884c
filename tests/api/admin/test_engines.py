"""Engines and devices in the control routes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from meshinfer.api.admin.placements import placement_from_json
from meshinfer.planning.changes import Change
from meshinfer.planning.plan import Preview
from meshinfer.planning.planner import plan
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import Place
from tests.api.api_server import MODEL, running
from tests.tools.backend import FakeBackend, Script
from tests.tools.machine_cards import gaming_pc, gguf_model

TOO_LARGE = gguf_model(24, 2880, 2880, experts=128, used=4)


class GamingPc(FakeBackend):
    """The real planner, for a mixture of experts that is too large."""

    def topology(self) -> Topology:
        return Topology.of([gaming_pc()], [])

    async def previews(self, place: Place, assumed: Sequence[Change] = ()) -> Preview:
        del assumed
        return plan(self.topology(), TOO_LARGE, place.workload, place.constraints)


async def test_a_preview_names_devices_and_the_cost_of_experts_on_the_disk(tmp_path: Path):
    path = f"/instance/previews?model_id={MODEL}&context=1024&concurrency=1"
    async with running(tmp_path, backend=GamingPc(tmp_path, script=Script(answer="hi"))) as server:
        refused = (await server.http("GET", path)).json()["previews"][0]
        best = (await server.http("GET", f"{path}&engine=llama&experts_on_disk=true")).json()["previews"][0]
        wrong = await server.http("GET", f"{path}&engine=vllm")

    assert "It would run with --experts-on-disk" in refused["error"]
    assert best["runs_on"][0].startswith("llama.cpp on Radeon, experts of ")
    assert "of experts stay on the disk of pc" in best["on_disk"]
    assert [pool["name"] for pool in best["memory"][0]["pools"]] == ["RAM", "Radeon"]
    posted = placement_from_json(best["placement"])
    assert (posted.forced_engine, posted.allows_disk_experts, posted.kv_format) == ("llama", True, "f16")
    assert (wrong.status_code, wrong.json()["error"]["param"]) == (400, "engine")
    assert "'vllm' is not an engine; expected auto, mlx or llama" in wrong.json()["error"]["message"]
