"""Models that release 0.4.0 took from the real Ollama become what a pull stores today, without their source."""

# Needs llama.cpp.
from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.migrations.model_cards import renew_all
from meshinfer.models import store as store_module
from meshinfer.models.formats.config import read_json
from meshinfer.models.modelfile import RECIPE_FILE, STORED_KEY
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.text.model import TextModel
from tests import slow_except
from tests.real_ollama import RealOllama, ollama
from tests.releases.code import unpack_release

__all__ = ["ollama"]
pytestmark = pytest.mark.slow

WITHOUT_CORRECTIONS = "e8edff18d6cc75fa8ec5fda5917acdb1e154adfb"
PULL = """
import sys, pathlib
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
pull(sys.argv[1], ModelStore(pathlib.Path(sys.argv[2])), lambda _: None)
"""


@pytest.mark.parametrize("family", slow_except(("gemma3", "gemma3text", "gemma4", "qwen35"), ("gemma3",)))
def test_a_stored_model_is_corrected_also_after_a_kill(
    ollama: RealOllama, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    ollama.create(family, family, "SYSTEM Be brief.", "PARAMETER temperature 0.25")
    monkeypatch.setenv("OLLAMA_MODELS", str(ollama.store))
    old, fresh, model_id = ModelStore(tmp_path / "old"), ModelStore(tmp_path / "fresh"), ModelId(f"ollama/{family}")
    unpack_release(WITHOUT_CORRECTIONS, tmp_path / "release")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "release"), "PYTHONSAFEPATH": "1"}
    subprocess.run([sys.executable, "-c", PULL, f"{family}:latest", old.root], env=environment, check=True)
    expected, before = pull(f"{family}:latest", fresh, lambda _: None), old.info(model_id)
    assert before
    assert before.card != expected.card
    monkeypatch.setenv("OLLAMA_MODELS", os.devnull)

    with patch.object(store_module, "encode_manifest", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        renew_all(old, ProgressObserver())
    assert [renew_all(old, ProgressObserver()) for _ in range(2)] == [(model_id,), ()]

    corrected, new = old.with_index(model_id), fresh.with_index(model_id)
    assert corrected
    assert new
    assert corrected.info.card == expected.card
    assert corrected.info.pulled_at_ms == before.pulled_at_ms + 1
    old.verify(model_id, deep=True)
    assert set(new.index.files) - set(corrected.index.files) <= {
        each for each in new.index.files if each.name in (RECIPE_FILE, "generation_config.json")
    }
    texts = [TextModel.load(each.files) for each in (corrected, new)]
    assert texts[0].encode_text("one two") == texts[1].encode_text("one two")
    assert texts[0].stop_token_ids == texts[1].stop_token_ids
    generation = read_json(corrected.files / "generation_config.json")
    assert (generation["temperature"], generation[STORED_KEY]["system"]) == (0.25, "Be brief.")
    assert (corrected.files / "model.gguf").samefile(ollama.weights(family))
