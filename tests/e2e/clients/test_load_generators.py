"""The real guidellm and llama-benchy measure a split model with their default requests.

Local files replace what they would download: the tokenizer, and llama-benchy's book.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.api.admin.test_metrics import samples
from tests.e2e.mesh import HTTP, MODEL, instances, local_mesh
from tests.outside_tools import installed_packages

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.posix("guidellm needs uvloop")]

PACKAGES = ("guidellm==0.8.1", "llama-benchy==0.4.0", "torch==2.16.0")


@pytest.fixture(scope="module")
def url(model_store: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    layers = {"alpha": 15, "beta": 15}
    with local_mesh(tmp_path_factory.mktemp("mesh"), model_store, tuple(layers), "--set", "standby=false") as mesh:
        mesh.place("alpha", nodes=2, context=4096, layers=layers)
        yield mesh.url("beta")
        assert [len(each["seats"]) for each in instances(mesh.url("beta"))] == [2]


@pytest.fixture
def tokenizer(model_store: Path) -> Path:
    return next(model_store.rglob("tokenizer.json")).parent


def run(directory: Path, *arguments: str | Path) -> str:
    own = {"PYTHONPATH": str(installed_packages(*PACKAGES)), "HOME": str(directory), "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, "-S", "-m", *arguments]  # -S hides the project's packages.
    done = subprocess.run(
        command, cwd=directory, env=os.environ | own, capture_output=True, encoding="utf-8", check=False
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def test_guidellm_completes_its_requests(url: str, tokenizer: Path, tmp_path: Path):
    run(
        tmp_path,
        *("guidellm", "run", "--backend", f"kind=openai_http,target={url}", "--profile", "kind=synchronous"),
        *("--tokenizer", f"kind=huggingface_auto,model={tokenizer}"),
        *(
            "--data",
            "kind=synthetic_text,prompt_tokens=16,output_tokens=8",
            "--constraint",
            "kind=max_requests,count=2",
        ),
    )

    benchmarks = json.loads((tmp_path / "benchmarks.json").read_bytes())["benchmarks"]
    assert benchmarks
    for each in benchmarks:
        assert not each["requests"]["errored"]
        assert {request["output_tokens"] for request in each["requests"]["successful"]} == {8}
    metrics = samples(HTTP.get(f"{url}/metrics").text)
    assert metrics[f'model_memory_bytes{{kind="resident",model="{MODEL}"}}'] > 0
    assert metrics["failovers_total"] == 0


def test_llama_benchy_reports_prefill_and_decode(url: str, tokenizer: Path, tmp_path: Path):
    output = run(
        tmp_path,
        *("llama_benchy", "--base-url", f"{url}/v1", "--model", MODEL),
        *("--tokenizer", tokenizer, "--book-url", f"{url}/openapi.json"),
        "--skip-coherence",  # that check samples one answer, which so small a model can get wrong
    )

    rows = [line.split("|") for line in output.splitlines() if line.startswith(f"| {MODEL}")]
    speeds = {row[2].strip(): float(row[3].split()[0]) for row in rows}
    assert speeds.keys() == {"pp2048", "tg32"}, output
    assert all(speeds.values())
    assert "Error" not in output
