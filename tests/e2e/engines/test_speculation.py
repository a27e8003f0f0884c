"""`bench`, `ps` and `status` show the speculative decoding of a split model, on both of its nodes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.e2e.mesh import SETTLE_SECONDS, local_mesh, wait_until
from tests.engine.mlx.mtp_kit import add_tokenizer, write_checkpoint

LAYERS = {"alpha": 3, "beta": 2}


@pytest.mark.slow
def test_every_node_shows_the_drafts_that_bench_measures(tmp_path: Path) -> None:
    source = add_tokenizer(write_checkpoint(tmp_path / "tiny", "qwen3_5", predicts=True))
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None, "tiny")
    (prompt := tmp_path / "prompt.txt").write_text(" ".join(f"w{n}" for n in range(30)), encoding="utf-8")
    options = ("--set", "spare_runner=false", "--set", "standby=false")
    with local_mesh(tmp_path, tmp_path / "store", tuple(LAYERS), *options) as mesh:

        def run(node: str, *words: str) -> str:
            result = CliRunner().invoke(app, [*words, "--api", mesh.url(node)])
            assert result.exit_code == 0, result.output
            return result.stdout

        def accepted_at(node: str) -> int:
            report = json.loads(run(node, "ps", "--json"))[0].get("speculation", {})
            return report.get("lookup_accepted", 0) + report.get("model_accepted", 0)

        mesh.place("alpha", 2, 512, LAYERS, model_id="tiny")
        for _ in range(4):  # a draft source pauses when it loses time, which it can on a busy machine
            measured = run("alpha", "bench", "tiny", "--speculation", str(prompt), "-n", "64", "-r", "1", "--json")
            (row,) = json.loads(measured)["prompts"]
            assert row["texts_equal"]
            if row["accepted"]:
                break
        assert 0 < row["accepted"] <= row["proposed"]
        wait_until(
            lambda: all("DRAFTS" in run(node, "ps", "-v") for node in LAYERS), SETTLE_SECONDS, "both have a report"
        )
        assert all("Drafts: MTP head" in run(node, "status", "-v") for node in LAYERS)

        wait_until(lambda: min(map(accepted_at, LAYERS)) >= row["accepted"], SETTLE_SECONDS, "both have the counts")
        assert all("% accepted)" in run(node, command, "-v") for node in LAYERS for command in ("ps", "status"))
