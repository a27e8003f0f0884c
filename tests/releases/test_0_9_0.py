"""A home directory made by release 0.9.0 opens unchanged.

It is release 0.5.0's home after more commands. The mesh got a name, and a file was uploaded. A workbook's batch has
ended, and is not collected. Then the laptop joined another mesh. A GPU's verdict for a model was overruled.
"""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree as ET

import httpx
import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.machine.verdicts import ModelVerdict
from meshinfer.system.agent_process import RunningAgent, agent
from meshinfer.system.files import read_state
from tests.releases.conftest import DATA, home_with_batches

ADDED = DATA / "0.9.0" / "home"
EXPECTED = json.loads((DATA / "0.9.0" / "expected.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def returned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    """The laptop, back in its first mesh."""
    home = home_with_batches("0.9.0", tmp_path_factory.mktemp("release"))
    (home / "placements.json").unlink()  # the release has moved it to other-meshes
    result = CliRunner().invoke(app, ["join", EXPECTED["first_join_code"], "--home", str(home)])
    assert result.exit_code == 0, result.output
    with agent(home, "--loopback", "--no-discovery") as running:
        yield running


@pytest.mark.ci
@pytest.mark.every_commit
def test_the_first_mesh_gets_its_name_and_its_file_back(returned: RunningAgent) -> None:
    assert httpx.get(f"{returned.url}/name", timeout=60).json()["name"] == "team.local"
    assert httpx.get(f"{returned.url}/v1/files/{EXPECTED['file_id']}/content", timeout=60).json() == {"custom_id": "a"}


@pytest.mark.ci
@pytest.mark.every_commit
def test_the_batch_of_a_workbook_is_collected(returned: RunningAgent, tmp_path: Path) -> None:
    output = tmp_path / "results.xlsx"
    options = ["--output", str(output), "--home", str(returned.home), "--api", returned.url]
    result = CliRunner().invoke(app, ["batch", "collect", EXPECTED["batch_id"], *options])
    assert result.exit_code == 0, result.output
    with zipfile.ZipFile(output) as workbook:
        sheet = ET.fromstring(workbook.read("xl/worksheets/sheet1.xml"))
    cells = {cell.get("r"): "".join(cell.itertext()) for cell in sheet.iterfind(".//{*}c")}
    assert [cells["C4"], cells["C5"]] == [each.strip() for each in EXPECTED["responses"]]


def test_an_overruled_verdict_is_readable() -> None:
    """A verdict lapses with the engines' versions, so this reads the file instead of asking the store."""
    (path,) = (ADDED / "layer-checks").iterdir()
    verdict = read_state(path, ModelVerdict)
    assert verdict is not None
    assert (verdict.model_id, verdict.fault, verdict.is_overruled) == ("ollama/clerk", "attention", True)
