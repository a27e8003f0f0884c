"""Describes models of a hub on loopback from their headers, and plans a large one for a mesh that does not have it."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.phantoms import MIDDLING, WIRE, Phantom, PhantomNode
from meshinfer.models import engine_jobs
from meshinfer.models import progress as download_rate
from meshinfer.models.digests import digest_of
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.store import ModelStore
from meshinfer.planning.files.downloads import as_if_everywhere, fetches
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import HubModel
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import HubServer, OnlyHeader, hub_server
from tests.tools.large_model import llama_on_hub
from tests.tools.tiny_model import describe_tiny, write_tiny_model

LARGE, TINY = ModelId("owner/llama-70b"), ModelId("owner/tiny")
SILENT = ProgressObserver()

# Weights of one layer: q and o, k and v, and the MLP; then those of the embedding, which the LM head has too.
LAYER_WEIGHTS = 2 * 8192 * 8192 + 2 * 8192 * 1024 + 3 * 8192 * 28_672
TABLE_WEIGHTS = 128_256 * 8192
# 4 bits each, and for 64 of them a scale and a bias of 2 bytes. Norms are bfloat16.
LAYER_BYTES = LAYER_WEIGHTS * 9 // 16 + 2 * 2 * 8192
TABLE_BYTES = TABLE_WEIGHTS * 9 // 16


@pytest.fixture(scope="module")
def hub(tmp_path_factory: pytest.TempPathFactory) -> Generator[HubServer]:
    directory = tmp_path_factory.mktemp("hub")
    with pytest.MonkeyPatch.context() as monkeypatch:
        forget_hub_settings(monkeypatch, directory)
        with hub_server({LARGE: llama_on_hub(), TINY: write_tiny_model(directory / "tiny")}) as started:
            use_hub(monkeypatch, started.url)
            yield started


@pytest.fixture(scope="module")
def large(hub: HubServer) -> HubModel:
    """The large model, described by the real engine."""
    return describe_on_hub(LARGE, SILENT)


def test_a_large_model_is_described_from_a_few_kilobytes(hub: HubServer, large: HubModel) -> None:
    files = hub.repositories[LARGE].values()
    assert large.download.file_bytes == sum(file.size if isinstance(file, OnlyHeader) else len(file) for file in files)
    asked = [span for _, name, span in hub.served if name.endswith(".safetensors")]
    assert asked == ["bytes=0-32767"] * 8
    assert {layer.weights.resident(arithmetic=False) for layer in large.card.layers} == {LAYER_BYTES}
    assert large.card.cut_points == tuple(range(1, 80))


def test_a_revision_is_described_once(hub: HubServer, large: HubModel) -> None:
    hub.served.clear()
    assert describe_on_hub(LARGE, SILENT, large) is large
    assert hub.served == []


def test_a_70b_model_over_eight_nodes_of_16_gb(large: HubModel) -> None:
    card = large.card
    nodes = [PhantomNode(f"node{index}", MIDDLING, 16 * 10**9, "room", WIRE) for index in range(8)]
    topology = Phantom("eight laptops", tuple(nodes)).topology
    assert not plan(topology, card, Workload(), Constraints()).plans, "no node has the files"

    after_pull = as_if_everywhere(topology, card)
    chosen = plan(after_pull, card, Workload(), Constraints()).plans[0]
    assert len(chosen.placement.seats) == 3, "39.7 GB of weights and 5.4 GB of cache"
    assert all(seat.need_bytes <= 16 * 10**9 for seat in chosen.memory)

    ten_each = Constraints(layers=tuple((node.node_id, 10) for node in topology.nodes))
    spread = plan(after_pull, card, Workload(), ten_each).plans[0]
    weights = [seat.weight_bytes for seat in spread.memory]
    assert weights == [
        10 * LAYER_BYTES + TABLE_BYTES,
        *[10 * LAYER_BYTES] * 6,
        10 * LAYER_BYTES + TABLE_BYTES + 2 * 8192,
    ]
    # Keys and values of 8 heads of 128 elements, 2 bytes each, for 4 × 4096 tokens and half a block of 256 more.
    assert {seat.cache_bytes for seat in spread.memory} == {10 * 2 * 8 * 128 * 2 * 4 * (4096 + 128)}
    # The node that pulls the model has everything; the others fetch what their seats hold.
    puller = spread.placement.seats[0].node_id
    fetched = fetches(card, spread.placement, topology, puller)
    assert [each.file_bytes for each in fetched] == weights[1:]
    assert {round(each.seconds) for each in fetched} == {round(10 * LAYER_BYTES / 120e6), round(weights[-1] / 120e6)}

    small = [PhantomNode(f"node{index}", MIDDLING, 4 * GIB, "room", WIRE) for index in range(8)]
    refused = plan(as_if_everywhere(Phantom("small", tuple(small)).topology, card), card, Workload(), Constraints())
    assert "32.00 GiB free" in refused.refusals[0].explanation


def test_a_pull_has_the_same_digest_and_measures_the_rate(
    hub: HubServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests: list[str] = []

    def describe(directory: Path, model_id: ModelId, watch: ProgressObserver, *, digest: str):
        digests.append(digest)
        return describe_tiny(directory, model_id, watch)

    monkeypatch.setattr(engine_jobs, "describe", describe)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)  # takes seconds
    describe_on_hub(TINY, SILENT)
    store = ModelStore(tmp_path / "models")
    assert download_rate.remembered_rate(store.root) == 0
    monkeypatch.setattr(download_rate, "_LEAST_BYTES", 1)
    pull(TINY, store, lambda _: None, describe=describe_tiny)
    assert digests == [digest_of(store.path(TINY), [store.path(TINY) / "model.safetensors"])]
    assert download_rate.remembered_rate(store.root) > 0


def test_a_model_that_cannot_run_is_refused_as_by_a_pull(
    hub: HubServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_weights(directory: Path, *_: object, digest: str):
        raise CorruptModel(f"the model in {directory} cannot be built")

    monkeypatch.setattr(engine_jobs, "describe", refuse_weights)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)
    with pytest.raises(CorruptModel, match=r"^the model in owner/tiny cannot be built$"):
        describe_on_hub(TINY, SILENT)

    def refuse(directory: Path, watch: object) -> None:
        raise BadInput("llama cannot compute here")

    monkeypatch.setattr(engine_jobs, "check_runs", refuse)
    for attempt in (lambda: describe_on_hub(TINY, SILENT), lambda: pull(TINY, ModelStore(tmp_path), lambda _: None)):
        with pytest.raises(BadInput, match=r"^llama cannot compute here$"):
            attempt()

    monkeypatch.setitem(hub.repositories[TINY], "config.json", b'{"model_type": "martian"}')
    for attempt in (lambda: describe_on_hub(TINY, SILENT), lambda: pull(TINY, ModelStore(tmp_path), lambda _: None)):
        with pytest.raises(BadInput, match="owner/tiny names the model type 'martian'"):
            attempt()
