"""A home directory made by release 0.6.0 opens unchanged.

It is release 0.5.0's home, with two more own models: one has a TEMPLATE, and one inherits no settings.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from meshinfer.system.agent_process import agent
from tests.releases.conftest import DATA, copy_home
from tests.releases.test_0_5_0 import post

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.6.0" / "expected.json").read_text(encoding="utf-8"))


def test_own_models_keep_their_templates(tmp_path: Path) -> None:
    home = copy_home("0.5.0", tmp_path)
    for record in (DATA / "0.6.0" / "home" / "model-names").iterdir():
        (home / "model-names" / record.name).write_bytes(record.read_bytes())
    with agent(home, "--loopback", "--no-discovery", "--context", "128", "--concurrency", "1") as opened:
        assert opened.node_id == EXPECTED["node_id"]
        shown = post(opened, "/api/show", {"model": "terse"})
        assert (shown["template"], shown["system"]) == (EXPECTED["template"], "One word.")
        assert post(opened, "/api/chat", EXPECTED["request"])["prompt_eval_count"] == EXPECTED["prompt_tokens"]
        assert not post(opened, "/api/show", {"model": "plain"}).get("system")
