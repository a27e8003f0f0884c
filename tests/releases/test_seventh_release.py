"""A home directory made by the seventh release (0.6.0) opens unchanged.

It is the sixth release's home, with two more own models: one has a TEMPLATE, and one inherits no settings.
"""

from __future__ import annotations

import json
from pathlib import Path

from meshinfer.testing.agent_process import agent
from tests.releases.conftest import DATA, copy_home
from tests.releases.test_sixth_release import post

EXPECTED = json.loads((DATA / "seventh_release.json").read_text(encoding="utf-8"))


def test_own_models_keep_their_templates(tmp_path: Path) -> None:
    home = copy_home("sixth", tmp_path)
    for record in (DATA / "home_of_seventh_release" / "model-names").iterdir():
        (home / "model-names" / record.name).write_bytes(record.read_bytes())
    with agent(home, "--loopback", "--no-discovery", "--context", "128", "--concurrency", "1") as opened:
        assert opened.node_id == EXPECTED["node_id"]
        shown = post(opened, "/api/show", {"model": "terse"})
        assert (shown["template"], shown["system"]) == (EXPECTED["template"], "One word.")
        assert post(opened, "/api/chat", EXPECTED["request"])["prompt_eval_count"] == EXPECTED["prompt_tokens"]
        assert not post(opened, "/api/show", {"model": "plain"}).get("system")
