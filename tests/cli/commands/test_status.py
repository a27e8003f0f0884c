"""`meshinfer status`: tables of nodes and links, and bars for the layers of each seat."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console, RenderableType

from meshinfer.cli.commands.status import bar, mesh, nodes_table, pauses
from meshinfer.cli.output.mesh_texts import lost_with, round_trip
from meshinfer.cli.output.speculation import drafts_advice
from meshinfer.topology.graph import card_to_json
from tests.tools.machine_cards import gaming_pc, macbook


def shown(renderable: RenderableType) -> str:
    console = Console(width=140, color_system=None, markup=False)
    with console.capture() as capture:
        console.print(renderable)
    return capture.get()


def node(name: str, **links: float):
    return {
        "name": name, "memory_bytes": 2**30, "memory_free_bytes": 2**29, "accelerator": "cpu", "load": 0.5, "version": "1",
        "links": {target: {"latency_us": latency, "loss": 0.0} for target, latency in links.items()},
    }  # fmt: skip


def seat(node_id: str, start: int, end: int, state: str = "ready"):
    return {"node_id": node_id, "start": start, "end": end, "state": state, "resident_bytes": 2**20}


def instance(state: str, *seats: dict[str, object]):
    placement = {
        "model_id": "tiny", "strategy": "pipeline", "channel": "libp2p", "concurrency": 4, "context_tokens": 512,
        "layer_count": 6,
    }  # fmt: skip
    return {
        "instance_id": "7f", "epoch": 1, "state": state, "progress": 0.5, "placement": placement, "error": "",
        "seats": list(seats),
    }  # fmt: skip


MESH = {"nodes": {"idA": node("anna", idB=100.0), "idB": node("ben", idA=250.0)}}


@given(st.integers(1, 200).flatmap(lambda n: st.tuples(st.just(n), st.lists(st.integers(0, n)))))
def test_bars_of_a_placement_have_no_gaps_or_overlaps(drawn: tuple[int, list[int]]):
    layers, cuts = drawn
    edges = [0, *sorted(cuts), layers]

    bars = [bar(start, end, layers, "").plain for start, end in pairwise(edges)]

    assert len({len(text) for text in bars}) == 1
    for cell in zip(*bars, strict=True):
        assert sorted(cell) == ["·"] * (len(bars) - 1) + ["█"]


def test_files_on_their_way_have_bytes_and_minutes():
    transfer = {
        "model_id": "a/b",
        "step": "fetching",
        "done_bytes": 2**20,
        "total_bytes": 2**30,
        "bytes_per_second": 2**20,
    }
    nodes = {"idA": node("anna"), "idB": {**node("ben"), "transfers": [transfer]}}

    assert "ben gets a/b: 0% of 1.00 GiB, 1.0 MiB/s, 17 min left" in shown(mesh({"nodes": nodes}, []))


def test_an_extra_instance_is_explained():
    loaded = [instance("ready", seat("idA", 0, 6))]

    assert ["extra instance" in shown(mesh(MESH, loaded, extra_ids=ids)) for ids in ((), ["7f"])] == [False, True]


def test_a_reduced_model_says_what_it_lacks():
    whole = instance("ready", seat("idA", 0, 6))

    assert "idle: 8-bit KV cache" in shown(mesh(MESH, [{**whole, "reduced": {"kv_cache": "8-bit KV cache"}}]))
    assert "reduced" not in shown(mesh(MESH, [whole]))


def test_disk_use_is_shown_by_purpose():
    use = {"model_bytes": 0, "layer_bytes": 6 * 2**30, "spare_bytes": 2**30, "cache_bytes": 2**20, "replica_bytes": 0}

    text = shown(mesh({"nodes": {"idA": node("old"), "idB": {**node("ben"), "disk_use": use}}}, [], verbose=True))

    assert "SPARE LAYERS PREFIX CACHE REPLICAS ben · 6.00 GiB 1.00 GiB 1.0 MiB ·" in " ".join(text.split())


def test_leaving_node_is_marked():
    nodes = {"idA": node("anna"), "idB": {**node("ben"), "leaving": True}}

    rows = shown(nodes_table(nodes, [])).splitlines()

    assert [("leaving" in row) for row in rows[1:]] == [False, True]


def test_versions_are_shown_and_differences_are_named():
    anna, ben = ({**node(name), "version": "0.1.0+1a2b"} for name in ("anna", "ben"))

    assert "meshinfer 0.1.0+1a2b" in shown(mesh({"nodes": {"idA": anna, "idB": ben}}, [], verbose=True))
    text = shown(mesh({"nodes": {"idA": anna, "idB": {**ben, "version": "0.1.0+3c4d"}}}, []))
    assert "0.1.0+1a2b on anna; 0.1.0+3c4d on ben" in text


def test_bars_show_the_layers_of_each_node():
    text = shown(mesh(MESH, [instance("ready", seat("idA", 0, 4), seat("idB", 4, 6))]))

    assert "████··" in text
    assert "layers 0–3" in text
    assert "····██" in text
    assert "layers 4–5" in text


def test_superseded_placements_with_running_answers_are_shown():
    whole = instance("ready", seat("idA", 0, 6))

    outlived = [{"epoch": 3, "placement_id": "a"}]
    assert "superseded placement: finishes its responses" in shown(mesh(MESH, [{**whole, "outlived": outlived}]))
    assert "superseded" not in shown(mesh(MESH, [whole]))


def test_links_are_shown_in_both_directions():
    text = shown(mesh(MESH, [], verbose=True))

    assert "200 µs" in text
    assert "500 µs" in text


def test_by_default_only_own_links_and_troubled_ones_are_shown():
    assert ["200 µs" in (text := shown(mesh(MESH, [], "idA"))), "500 µs" in text] == [True, False]
    blocked = node("ben") | {"links": {"idA": {"latency_us": 250.0, "blocked": True}}}
    assert "ben → anna: 500 µs, blocked" in shown(mesh({"nodes": MESH["nodes"] | {"idB": blocked}}, [], "idA"))


def test_the_speed_counts_each_stage_and_each_hop():
    first, second = (seat(*each) | {"step_seconds": 0.04} for each in (("idA", 0, 3), ("idB", 3, 6)))
    slow = {"nodes": {"idA": node("anna", idB=10_000.0), "idB": node("ben", idA=10_000.0)}}

    assert "ready, about 10 tokens/s" in shown(mesh(slow, [instance("ready", first, second)]))
    assert "tokens/s" not in shown(mesh(slow, [instance("ready", first, seat("idB", 3, 6))]))


def test_unannounced_seat_is_shown_as_missing():
    text = shown(mesh(MESH, [instance("broken", seat("idA", 0, 3), seat("idC", 3, 6, "missing"))]))

    assert "broken" in text
    assert "missing" in text
    assert "…idC" in text


def test_loading_shows_the_progress():
    assert "loading 50%" in shown(mesh(MESH, [instance("loading", seat("idA", 0, 6))]))


def test_node_name_is_not_interpreted_as_markup():
    odd = {"nodes": {"idA": node("[/nobody]\x1b[2J")}}

    text = shown(mesh(odd, []))

    assert "[/nobody]" in text
    assert "\x1b" not in text


def test_unmeasured_and_estimated_links_are_marked():
    assert round_trip(None) == "?"
    assert round_trip({"latency_us": 400.0, "estimated": True}).startswith("~")


def test_link_shows_round_trip_of_activations_and_problems():
    link = {"latency_us": 20000.0, "channel_rtt_us": 210.0, "bandwidth_gbps": 9.125, "loss": 0.05, "degraded": True}

    assert round_trip(link) == "210 µs, 9.12 Gbit/s, 5% of pings lost, degraded"
    assert round_trip({"latency_us": 50.0, "blocked": True}) == "100 µs, blocked"


def test_only_unusual_channels_are_named():
    usual = instance("ready", seat("idA", 0, 6))
    ring = {**usual, "placement": {**usual["placement"], "channel": "mlx-ring"}}

    assert "pipeline, KV cache for 2,048 tokens" in shown(mesh(MESH, [usual], verbose=True))
    assert "ready over mlx-ring (not encrypted)" in shown(mesh(MESH, [ring]))


def test_seats_are_counted_per_node_on_request():
    twice = [instance("ready", seat("idA", 0, 6))] * 2

    assert list(nodes_table(MESH["nodes"], twice, verbose=True).columns[-1].cells) == ["2", "0"]


@pytest.mark.parametrize("word", ["seat", "epoch", "instance", "samples", "kv cache", "cpu load"])
def test_internal_terms_appear_only_with_verbose(word: str):
    broken = {**instance("broken", seat("idA", 0, 6)), "error": "seat 1 is lost", "outlived": [{"epoch": 3}]}

    assert word not in shown(mesh(MESH, [broken])).lower()
    assert word in shown(mesh(MESH, [broken], verbose=True)).lower()


def test_what_would_be_lost_with_a_node_is_told_once():
    lost = {"instance_id": "i", "need_bytes": 9, "free_bytes": 8}
    large = {**lost, "model_id": "large", "explanation": "it needs 9 GiB, and 8 GiB would be free"}
    alone = {**lost, "model_id": "rare", "explanation": "no other node has all its files"}
    layers = {"rare": [[0, 4], [7, 8]], "tiny": [[2, 3]]}
    losses = {
        "a": {"models": list(layers), "layers": layers, "instances": [alone, large]},
        "b": {"models": [], "layers": {}, "instances": [large]},
    }
    assert lost_with(losses, {"a": node("anna"), "b": node("ben")}) == [
        "without anna, rare stops: anna has the only copy of layers 0 to 3 and 7",
        "without anna, large stops: it needs 9 GiB, and 8 GiB would be free",
        "without anna, tiny cannot run: anna has the only copy of layer 2",
        "without ben, large stops: it needs 9 GiB, and 8 GiB would be free",
    ]


def test_a_loss_is_said_to_mean_the_disk_or_a_wait():
    nodes = {"a": node("anna"), "b": node("ben")}
    seats = [{"backup_node_id": "a", "has_replica": True, "behind_tokens": 0, "standby": "none"}]
    failover = {"model_id": "large", "node_id": "b", "pause_seconds": 5, "seats": seats, "tokens_per_second": 6.02}
    (line,) = pauses([failover | {"from_disk": {"wait_seconds": 30, "longest_tokens": 90_000}}], nodes)
    assert line == (
        "without ben, large pauses for about 35 s, then goes on from disk at about 6.02 tokens/s, up to 90,000 tokens: "
        "anna has a replica of its cache"
    )
    (line,) = pauses([failover | {"pause_seconds": 840, "speeds": "assumed", "tokens_per_second": 0}], nodes)
    assert line.startswith(
        "without ben, large pauses for an unknown time (a laptop's speed is not measured yet): anna has"
    )
    lost = {"model_id": "large", "explanation": "it needs 9 GiB", "not_from_disk": "it is a dense model"}
    (line,) = lost_with({"b": {"models": [], "instances": [lost]}}, nodes)
    assert line.endswith("It waits instead of running from disk, because it is a dense model")


def test_a_draft_model_is_shown():
    loaded = instance("ready", seat("idA", 0, 3), seat("idB", 3, 6))
    assert "draft" not in shown(mesh(MESH, [loaded], verbose=True))
    loaded["placement"]["draft"] = "owner/small"
    assert "draft owner/small" in shown(mesh(MESH, [loaded], verbose=True))


def test_encoding_of_activations_is_shown_unless_it_is_exact():
    loaded = instance("ready", seat("idA", 0, 3), seat("idB", 3, 6))
    assert "activations" not in shown(mesh(MESH, [loaded], verbose=True))
    placement = {**loaded["placement"], "activations": "int8"}
    assert "activations as int8" in shown(mesh(MESH, [{**loaded, "placement": placement}], verbose=True))


def test_gpus_are_listed_under_their_node():
    table = nodes_table({card.node_id: card_to_json(card) for card in (gaming_pc(), macbook())}, [])
    _, radeon, _, metal = [" ".join(line.split()) for line in shown(table).strip().splitlines()][-4:]
    assert radeon == "Vulkan0 10.80 GiB of 10.80 GiB Radeon"
    assert metal.endswith("Apple M3, shares the RAM")


def test_a_mixed_mesh_names_the_system_of_each_node():
    def named(*platforms: str) -> str:
        nodes = {str(at): node(f"node{at}") | {"platform": each} for at, each in enumerate(platforms)}
        return shown(nodes_table(nodes, []))

    mixed = named("Darwin arm64", "Windows x86_64")
    assert "node0 macOS" in mixed
    assert "node1 Windows" in mixed
    assert "Linux" not in named("Linux x86_64", "Linux aarch64")


@pytest.mark.parametrize(
    ("model_id", "held", "advice"),
    [
        ("mlx-community/Qwen3-8B-4bit", (), "run `meshinfer pull mlx-community/Qwen3-0.6B-4bit`"),
        ("mlx-community/Qwen3-8B-4bit", ("mlx-community/Qwen3-0.6B-4bit",), "if memory is spare"),
        ("unsloth/Qwen3.6-35B-A3B-GGUF__UD-Q4_K_M", (), "use qwen3.6-35b-a3b-mtp instead"),
        ("own/model", (), "pull a model of the same family"),
    ],
)
def test_a_model_without_a_drafter_says_what_to_pull(model_id: str, held: tuple[str, ...], advice: str):
    instance = {"placement": {"model_id": model_id}, "speculation": {"sources": ["prompt_lookup"], "obstacle": ""}}
    assert advice in drafts_advice(instance, held)
