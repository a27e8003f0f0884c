"""A GGUF model's separate MTP head is pulled with it, if the model needs it and both match."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.formats.filenames import MTP_HEAD
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources import hub_gguf
from meshinfer.models.sources.quantisations import chosen_head
from meshinfer.models.store import ModelStore
from tests import slow_except
from tests.engine.llama.mtp_kit import rewrite, separate_head, tensors_of, write_predicting_qwen4
from tests.models.hub_kit import use_hub
from tests.models.sources.test_gguf import get, store
from tests.tools.hub_server import hub_server

__all__ = ["store"]

REPOSITORY = ModelId("maker/tiny-GGUF")
MODEL, HEAD = "tiny-Q4_K_M.gguf", "MTP/mtp-tiny-Q8_0.gguf"


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Path]:
    model, head = write_predicting_qwen4(tmp_path) / "model.gguf", tmp_path / "head.gguf"
    separate_head(model, head)
    return {MODEL: model, HEAD: head}


def test_the_head_is_chosen_by_its_model_and_its_quantisation():
    names = ["mtp-tiny-BF16.gguf", HEAD, "mtp-other-Q4_0.gguf", "tiny-MTP-Q4_0.gguf"]
    assert chosen_head(names, MODEL) == HEAD
    assert chosen_head(names[2:], MODEL, others=[MODEL, "other-Q4_0.gguf"]) is None


def test_a_pull_adds_the_head_and_keeps_the_digest(
    store: ModelStore, files: dict[str, Path], monkeypatch: pytest.MonkeyPatch
):
    notes: list[str] = []
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        with monkeypatch.context() as earlier:
            earlier.setattr(hub_gguf, "chosen_head", lambda *_: None)  # pyright: ignore[reportUnknownLambdaType]
            before = get(store, REPOSITORY).card
        after = get(store, REPOSITORY, notify=notes.append).card
    assert (before.any_head, before.digest) == (None, after.digest)
    assert after.any_head is not None
    assert {file for file, _, _ in after.any_head.spans} == {MTP_HEAD}
    assert f"{REPOSITORY} now has its MTP head." in notes
    assert store.renew(REPOSITORY, engine_jobs.describe, ProgressObserver()).card == after


@pytest.mark.parametrize("case", slow_except(["embedded", "foreign", "damaged"], ["embedded"]))
def test_a_head_that_is_of_no_use_is_not_pulled(
    case: str, store: ModelStore, files: dict[str, Path], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    if case == "embedded":
        files[MODEL].unlink()
        write_predicting_qwen4(tmp_path)
    elif case == "foreign":
        rewrite(files[HEAD], files[HEAD], tensors_of(files[HEAD]), {"expert_count": 8})
    else:
        files[HEAD].write_bytes(files[HEAD].read_bytes()[:-5000])
    notes: list[str] = []
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        info = get(store, REPOSITORY, notify=notes.append)
    assert MTP_HEAD not in [file.name for file in info.files]
    assert bool(info.card.any_head) == (case == "embedded") != any(HEAD in note for note in notes)
