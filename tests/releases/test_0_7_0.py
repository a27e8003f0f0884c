"""A home directory made by release 0.7.0 opens unchanged.

It has a GGUF model with a separate MTP head, and a placement that was chosen with `meshinfer load --layers`.
"""

# Needs llama.cpp.
from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.models.parts import read_description
from meshinfer.models.store import ModelStore
from meshinfer.placement.remembered_placements import CHOSEN_FILE
from meshinfer.system.agent_process import agent
from meshinfer.wire.codec import encode
from meshinfer.wire.messages import ChosenPlacement
from tests.e2e.mesh import PLACE_SECONDS, instances, wait_until
from tests.releases.conftest import DATA, copy_home
from tests.releases.test_0_5_0 import post

EXPECTED = json.loads((DATA / "0.7.0" / "expected.json").read_text(encoding="utf-8"))


def test_the_chosen_placement_is_readable() -> None:
    (choice,) = msgspec.msgpack.decode((DATA / "0.7.0" / "home" / CHOSEN_FILE).read_bytes(), type=list[ChosenPlacement])
    assert choice.placement is not None
    assert (choice.placement.placement_id, choice.is_remembered) == (EXPECTED["placement_id"], True)


def test_the_card_keeps_its_engines_and_its_head_in_a_manifest_and_in_a_part(tmp_path: Path) -> None:
    store = ModelStore(DATA / "0.7.0" / "home" / "models")
    whole = store.with_index(ModelId("tiny"))
    assert whole
    stored = json.loads((whole.files / MANIFEST).read_bytes())["info"]
    (tmp_path / "index").write_bytes(encode({"format": 1, "info": stored, "index": whole.index}))
    assert read_description(tmp_path / "index") == (whole.info, whole.index)
    card = whole.info.card
    assert (card.digest, card.engine_names) == (stored["card"]["digest"], ("mlx", "llama"))
    assert json.loads(msgspec.json.encode(card.engines[1].mtp)) == stored["card"]["engines"][1]["extended_mtp"]


def test_the_model_loads_again_with_its_separate_head(tmp_path: Path) -> None:
    pytest.importorskip("llama_cpp")
    with agent(copy_home("0.7.0", tmp_path), "--loopback", "--no-discovery") as opened:
        assert opened.node_id == EXPECTED["node_id"]
        wait_until(lambda: [each["state"] for each in instances(opened.url)] == ["ready"], PLACE_SECONDS, "it loads")
        assert post(opened, "/v1/completions", EXPECTED["request"])["usage"]["completion_tokens"] == 8
        assert instances(opened.url)[0]["placement"]["mtp"]
