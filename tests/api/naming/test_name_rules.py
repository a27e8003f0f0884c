"""An exact name beats a partial one, and every listed name means its model."""

from pathlib import Path

import pytest

from meshinfer.api.naming.model_names import ModelNames
from meshinfer.base.ids import ModelId, NodeId, nodes_named
from meshinfer.cli.agents.model_choice import model_among, model_to_get
from meshinfer.models.sources.other_stores import OLLAMA, FoundModel
from meshinfer.node.records.files import stamped
from meshinfer.wire.model_records import OWN, PULLED, ModelRecord

SMALL, LLAMA = ModelId("smollm2-135m"), ModelId("mlx-community/Llama-3.2-1B-Instruct-4bit")


def meaning(names: ModelNames, name: str, found: FoundModel | None = None) -> str | None:
    meant = names.resolve(name, found)
    return meant and meant.model_id


def pulled(names: ModelNames, name: str, model_id: ModelId) -> ModelNames:
    records = (*names.records, *stamped(names.after_pull(name, model_id), names.records))
    return ModelNames([*names.held, model_id], {each.identity: each for each in records}.values())


@pytest.mark.parametrize(("name", "similar"), [("smollm2:latest", SMALL), ("llama3.2:1b", LLAMA)])
def test_an_exact_name_beats_a_similar_model(name: str, similar: ModelId):
    other, key = ModelId("ollama/other"), name.removesuffix(":latest")
    assert meaning(ModelNames([similar]), name) == similar
    assert meaning(ModelNames([similar]), name, FoundModel(name, other, OLLAMA, Path(), 1)) == other
    for kind in (OWN, PULLED):
        assert meaning(ModelNames([similar, other], [ModelRecord(kind, key, other)]), name.upper()) == other


@pytest.mark.parametrize("record", [ModelRecord(OWN, "smollm2"), ModelRecord(PULLED, "smollm2", "ollama/smollm2")])
def test_no_similar_model_stands_in_for_a_deleted_one(record: ModelRecord):
    assert meaning(ModelNames([SMALL], [record]), "smollm2") is None


def test_an_alias_is_not_a_part_of_another_name():
    assert model_among("qwen3-8b", ["me/qwen3-8b-tuned"]) == "mlx-community/Qwen3-8B-4bit"
    assert model_to_get("gpt-oss-20b", ["me/gpt-oss-20b-tuned"]).startswith("mlx-community/")


def test_a_model_is_listed_under_the_names_by_which_it_was_pulled():
    names = pulled(ModelNames([]), "llama3.2:1b", LLAMA)
    assert list(names.listed(LLAMA)) == ["llama3.2:1b"]
    assert list(pulled(names, f"{LLAMA}:latest", LLAMA).listed(LLAMA)) == ["llama3.2:1b", LLAMA]
    assert list(pulled(ModelNames([LLAMA]), "llama-3.2-1b", LLAMA).listed(LLAMA)) == ["llama-3.2-1b", LLAMA]


def test_weights_whose_name_was_taken_are_listed_by_their_id():
    names = ModelNames([SMALL, LLAMA], [ModelRecord(PULLED, "llama3.2", LLAMA), ModelRecord(OWN, "llama3.2", SMALL)])
    assert [list(names.listed(each)) for each in names.held] == [[SMALL, "llama3.2"], [LLAMA]]


def test_the_name_of_a_node_beats_the_end_of_an_id():
    nodes = {NodeId("12D3xb"): "a", NodeId("12D3ya"): "Bob"}
    assert [nodes_named(text, nodes, least_of_id=1) for text in ("a", "bob", "xb")] == [
        ["12D3xb"],
        ["12D3ya"],
        ["12D3xb"],
    ]
