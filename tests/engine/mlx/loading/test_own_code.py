"""Models that bring their own code: it runs only where the operator of the node trusted it."""

from __future__ import annotations

import base64
import json
from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
import trio
from mlx_lm.models import llama
from tokenizers import Tokenizer, models, pre_tokenizers

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.loading.slow_tokenizer import build_tokenizer
from meshinfer.models.formats.own_code import DECISION, trust_code
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.whole_files import fetch_from_peer
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.tiny_models import write_model

ID = ModelId("own/model")
CODE = "upside_down.py"
PROMPT = mx.array([[3, 1, 4, 1, 5]])


def describe(directory: Path, model_id: ModelId, _: ProgressObserver) -> ModelCard:
    return describe_model(directory, model_id)


def write_code(directory: Path) -> None:
    """Llama, but the least likely token becomes the likeliest."""
    source = Path(llama.__file__).read_text(encoding="utf-8").replace("from .", "from mlx_lm.models.")
    before, after = source.rsplit("return out\n", 1)
    (directory / CODE).write_text(f"{before}return -out\n{after}")


@pytest.fixture
def plain(tmp_path: Path) -> Path:
    write_model(tmp_path / "plain")
    (tmp_path / "plain" / "tokenizer.json").write_text("{}")
    return tmp_path / "plain"


@pytest.fixture
def repository(tmp_path: Path, plain: Path) -> Path:
    directory = tmp_path / "repository"
    directory.mkdir()
    for path in plain.iterdir():
        (directory / path.name).write_bytes(path.read_bytes())
    config = json.loads((plain / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps(config | {"model_file": CODE}))
    write_code(directory)
    return directory


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "home" / "models")


def take(store: ModelStore, what: Path | str, *, trusts: bool) -> None:
    as_id = ID if isinstance(what, Path) else None
    pull(str(what), store, lambda _: None, as_id, describe=describe, trust_code=trusts)


def logits(directory: Path, *bounds: tuple[int, int | None]) -> mx.array:
    carried: Any = None
    for start, end in bounds or [(0, None)]:
        stage = load_seat(directory, start, end, computes_float32=True).stage
        carried = stage(PROMPT, carried, stage.make_cache())
    return carried


def test_trusted_code_computes_the_tokens_also_of_a_split_model(
    plain: Path, repository: Path, store: ModelStore
) -> None:
    take(store, repository, trusts=True)
    expected = -logits(plain)
    assert mx.array_equal(logits(store.path(ID)), expected)
    assert mx.allclose(logits(store.path(ID), (0, 2), (2, None)), expected, atol=1e-5)


def test_without_a_decision_the_refusal_names_the_code_and_the_command(repository: Path, store: ModelStore) -> None:
    with pytest.raises(BadInput, match=rf"{CODE}.*`meshinfer models pull .+ --trust-code`"):
        take(store, repository, trusts=False)
    assert store.info(ID) is None


def test_a_decision_in_a_repository_counts_for_nothing(repository: Path, store: ModelStore) -> None:
    trust_code(repository)
    with pytest.raises(BadInput, match="not trusted"):
        take(store, repository, trusts=False)


def test_changed_code_needs_a_new_decision(repository: Path, store: ModelStore) -> None:
    take(store, repository, trusts=True)
    code = store.path(ID) / CODE
    code.write_text(code.read_text().replace("return -out", "return +out"))
    with pytest.raises(BadInput, match=f"{ID} needs its own code .*not trusted"):
        load_seat(store.path(ID), 0, None, computes_float32=True)
    with pytest.raises(CorruptModel, match="was changed"):
        take(store, ID, trusts=True)


@pytest.mark.parametrize("name", ["../outside.py", "missing.py", "/tmp/outside.py", "config.json", 7])
def test_code_must_be_one_of_the_models_files(repository: Path, store: ModelStore, name: Any) -> None:
    (repository.parent / "outside.py").write_text("raise SystemExit('it ran')")
    config = json.loads((repository / "config.json").read_text())
    (repository / "config.json").write_text(json.dumps(config | {"model_file": name}))
    with pytest.raises(BadInput, match="not one of its files"):
        take(store, repository, trusts=True)


def test_code_that_cannot_be_imported_is_reported(repository: Path, store: ModelStore) -> None:
    (repository / CODE).write_text("import no_such_package")
    with pytest.raises(BadInput, match="no_such_package"):
        take(store, repository, trusts=True)


def test_each_node_decides_for_itself(plain: Path, repository: Path, store: ModelStore, tmp_path: Path) -> None:
    take(store, repository, trusts=True)
    other = ModelStore(tmp_path / "other" / "models")

    async def read(request: ModelChunkRequest) -> ModelChunk:
        return store.read_chunk(request)

    info = store.info(ID)
    assert info is not None
    trio.run(partial(fetch_from_peer, info, read, other, describe=describe))
    assert not (other.path(ID) / DECISION).exists()
    for refused in (partial(other.require_trusted, ID), partial(logits, other.path(ID))):
        with pytest.raises(BadInput, match=f"`meshinfer models pull {ID} --trust-code`"):
            refused()
    take(other, ID, trusts=True)
    other.require_trusted(ID)
    assert mx.array_equal(logits(other.path(ID)), -logits(plain))


def test_trusted_code_builds_a_tokenizer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_MODULES_CACHE", "")  # restored afterwards, since `build_tokenizer` has a process of its own
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "copied"))
    vocabulary = Tokenizer(models.WordLevel({"[UNK]": 0, "The": 1, "3": 2, "words": 3}, unk_token="[UNK]"))
    vocabulary.pre_tokenizer = pre_tokenizers.Whitespace()
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    settings = {"tokenizer_class": "Mine", "auto_map": {"AutoTokenizer": [None, "words.Mine"]}}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "x.tiktoken").write_bytes(base64.b64encode(vocabulary.to_str().encode()))
    (tmp_path / "words.py").write_text(
        "import base64, pathlib\n"
        "from tokenizers import Tokenizer\n"
        "from transformers import PreTrainedTokenizerFast\n"
        "class Mine(PreTrainedTokenizerFast):\n"
        "    vocab_files_names = {'vocab_file': 'x.tiktoken'}\n"
        "    def __init__(self, vocab_file, **settings):\n"
        "        text = base64.b64decode(pathlib.Path(vocab_file).read_bytes()).decode()\n"
        "        super().__init__(tokenizer_object=Tokenizer.from_str(text), **settings)\n"
    )
    with pytest.raises(BadInput, match=r"words\.py.*--trust-code"):
        build_tokenizer(tmp_path)
    trust_code(tmp_path)
    build_tokenizer(tmp_path)
    assert Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode("3 words").ids == [2, 3]
