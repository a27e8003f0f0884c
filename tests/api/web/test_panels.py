"""The other panels of the page, signing in, and a node that is lost."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest
import trio
from playwright.sync_api import Route, expect

from meshinfer.api.admin.recent_warnings import Warned
from meshinfer.api.backend import MemberEntry, ModelEntry
from meshinfer.api.security.sign_in import SignInCookies
from meshinfer.base.errors import PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB, format_bytes
from meshinfer.models.catalogue import CHOICES
from meshinfer.models.store import ModelStore
from meshinfer.node.instances import Instance
from meshinfer.planning.changes import Change, with_changes
from meshinfer.planning.files.downloads import as_if_everywhere
from meshinfer.planning.plan import Preview
from meshinfer.planning.planner import plan
from meshinfer.system.network.peer_account import UNKNOWN_ACCOUNT
from meshinfer.topology.card import TransferReport
from meshinfer.transport.home_secret import provide_secret
from meshinfer.wire.messages import Place
from meshinfer.wire.model_copies import CopiesReport
from meshinfer.wire.roster import RosterEntry
from tests.api.admin.test_forms import as_windows
from tests.models.sources.test_local import in_ollama
from tests.tools.backend import NODE_IDS, FakeBackend, Script

pytestmark = pytest.mark.ci

PANELS = ["chat", "models", "mesh", "activity", "connect"]
NAMELESS = """[...document.querySelectorAll("button, a, select, textarea, input")]
    .filter((one) => !(one.ariaLabel || one.labels?.[0]?.textContent || one.textContent.trim()))
    .map((one) => one.outerHTML)"""
TOO_WIDE = """[document.documentElement, document.querySelector("main"), document.querySelector("main > *")]
    .filter((one) => one.scrollWidth > one.clientWidth)
    .map((one) => one.outerHTML.slice(0, 100))"""
SMALL_TARGETS = """[...document.querySelectorAll("button, .button, select, textarea, summary, .bar a")]
    .filter((one) => one.checkVisibility() && Math.min(one.offsetWidth, one.offsetHeight) < 44)
    .map((one) => one.outerHTML.slice(0, 100))"""
BAD_LAYOUTS = """async () => {
    const { arrange } = await import("./page/layout.js");
    const bad = [];
    for (const [width, room] of [[300, 150], [338, 440], [700, 200], [1230, 560], [2500, 1200]])
        for (let count = 1; count <= 40; count += 1)
            for (const ems of [9, 15]) {
                const height = Math.max(room, arrange(count, width, room, ems).leastHeight);
                const { places, box, leastHeight } = arrange(count, width, height, ems);
                const outside = ({ x, y }) =>
                    Math.abs(2 * x - width) + box.width > width + 1 || Math.abs(2 * y - height) + box.height > height + 1;
                const covers = (one, other) =>
                    one !== other && Math.abs(one.x - other.x) < box.width && Math.abs(one.y - other.y) < box.height;
                const flickers = Math.max(room, leastHeight) !== height;
                if (flickers || places.some((one) => outside(one) || places.some((other) => covers(one, other))))
                    bad.push([width, room, count, ems]);
            }
    return bad;
}"""
MARKUP = "<img src=x onerror=alert(1)>"


def test_a_model_is_loaded_and_unloaded(
    start_node: Callable[..., Any], open_page: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
):
    node = start_node()
    with open_page(node, "#/models") as page:
        page.get_by_role("button", name="Load …").click()
        page.get_by_label("Context to reserve").select_option("8192")
        page.get_by_role("radio").nth(1).check()
        expect(page.get_by_text("laptop-1").first).to_be_visible()
        page.get_by_role("button", name="Load", exact=True).click()
        expect(page.get_by_text("ready", exact=True)).to_be_visible()
        page.get_by_text("Why there?").click()
        expect(page.get_by_text("The planner now prefers another one, on laptop-0: fits")).to_be_visible()
        (instance,) = node.backend.instances()
        assert (instance.placement.context_tokens, len(instance.placement.seats)) == (8192, 2)
        page.get_by_role("button", name="Change …").click()
        page.get_by_label("Context to reserve").select_option("1024")
        page.get_by_role("button", name="Load", exact=True).click()
        expect(page.get_by_role("button", name="Close")).to_have_count(0)
        (changed,) = node.backend.instances()
        assert changed.placement.context_tokens == 1024
        expect(page.get_by_text(f"{changed.placement.pool_tokens:,} tokens")).to_be_visible()
        batch = {"batch_id": "batch_1", "name": "reviews.csv", "command": "meshinfer batch cancel batch_1"}
        monkeypatch.setattr("meshinfer.api.admin.instances.batches_needing", AsyncMock(return_value=[batch]))
        with page.expect_event("dialog") as notice:
            page.get_by_role("button", name="Unload").click()
        assert notice.value.message.startswith("The batch reviews.csv needs")
        assert notice.value.message.endswith("will load it again. To end that, cancel it in the Activity panel.")
        expect(page.get_by_text("No model is loaded.")).to_be_visible()


def test_the_plan_follows_the_laptops_and_can_be_split_by_hand(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node(kind=PlanningBackend)
    with open_page(node, "#/models") as page:
        page.route("**/instance/previews?*advise=true*", lambda route: route.abort())
        page.get_by_role("button", name="Load …").click()
        layers = page.get_by_role("list", name="Layers by node").first
        expect(layers).to_contain_text("laptop-0")
        node.run(lambda: node.backend.set_card(NODE_IDS[0], paused=True, draining=True))
        expect(layers).not_to_contain_text("laptop-0")
        page.get_by_label("Split it across the laptops").check()
        page.get_by_label("Layers on laptop-1").fill("1")
        expect(layers.get_by_role("listitem").filter(has_text="laptop-1")).to_contain_text("layer ")
        load = page.get_by_role("button", name="Load", exact=True)
        expect(load).to_be_enabled()  # the earlier plan may look the same, and a key press does not wait
        load.press("Enter")
        expect(page.get_by_text("ready", exact=True)).to_be_visible()
        expect(page.locator(".model:focus-within")).to_have_count(1)
        (split,) = node.backend.instances()
        page.get_by_role("button", name="Change …").click()
        expect(page.get_by_label("Layers on laptop-1")).to_have_value("1")
        expect(page.get_by_label("Context to reserve")).to_have_value(str(split.placement.context_tokens))
        page.get_by_label("Context to reserve").select_option("512")
        load.click()
        expect(page.get_by_role("button", name="Close")).to_have_count(0)
        page.unroute_all()
    (changed,) = node.backend.instances()
    assert {*split.placement.node_ids} == {*NODE_IDS[1:]}
    assert changed.placement.context_tokens == 512
    assert [(seat.node_id, seat.end) for seat in changed.placement.seats] == [
        (seat.node_id, seat.end) for seat in split.placement.seats
    ]


def test_an_engine_can_be_chosen_once_a_node_has_a_second_one(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    with open_page(node, "#/models") as page:
        page.get_by_role("button", name="Load …").click()
        expect(page.get_by_text(re.compile("^MLX on "))).to_be_visible()
        expect(page.get_by_label("Engine")).to_have_count(0)
        node.run(lambda: node.backend.set_card(node.backend.node_id, engines=("mlx", "llama")))
        with page.expect_request(re.compile(r"instance/previews\?.*engine=llama")):
            page.get_by_label("Engine").select_option("llama")
        with page.expect_request(lambda request: request.method == "POST") as posted:
            page.get_by_role("button", name="Load", exact=True).click()
        assert posted.value.post_data_json["engine"] == "llama"


def test_a_model_is_not_loaded_with_the_plan_for_earlier_wishes(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    with open_page(start_node(), "#/models") as page:
        page.get_by_role("button", name="Load …").click()
        load = page.get_by_role("button", name="Load", exact=True)
        expect(load).to_be_enabled()
        held = list[Route]()
        page.route("**/instance/previews?*", held.append)
        with page.expect_request("**/instance/previews?*"):
            page.get_by_label("Context to reserve").select_option("1024")
        expect(page.get_by_text("grows as needed")).to_be_visible()
        expect(load).to_be_disabled()
        held.pop().continue_()
        page.unroute("**/instance/previews?*")
        expect(load).to_be_enabled()


class PlanningBackend(FakeBackend):
    async def previews(self, place: Place, assumed: Sequence[Change] = ()) -> Preview:
        card = await self.model_card(place.model_id)
        topology = as_if_everywhere(with_changes(self.topology(), assumed), card)
        return plan(topology, card, place.workload, place.constraints)

    async def place(self, place: Place) -> Instance:
        placement = place.placement or (await self.previews(place)).plans[0].placement
        return await super().place(replace(place, placement=replace(placement, is_fixed=place.is_fixed)))


def test_the_advised_change_can_be_assumed_but_not_loaded(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    advice = {"assume": ["laptop=8GiB"], "text": "With a further laptop, it would be faster."}
    with open_page(start_node(kind=PlanningBackend), "#/models") as page:
        page.route("**/instance/previews?*advise=true*", lambda route: route.fulfill(json={"advice": advice}))
        page.get_by_role("button", name="Load …").click()
        load = page.get_by_role("button", name="Load", exact=True)
        page.get_by_role("button", name="Show that plan").click()
        expect(page.get_by_role("status").filter(has_text="that offers 8.00 GiB")).to_be_visible()
        expect(load).to_be_disabled()
        page.get_by_role("button", name="Assume nothing").click()
        expect(load).to_be_enabled()
        page.get_by_label("What if I had").select_option(label="more memory on laptop-1")
        page.get_by_label("Memory for models").fill("2")
        page.get_by_role("button", name="Assume it").click()
        expect(page.get_by_text("With 2.00 GiB more memory on laptop-1")).to_be_visible()


def test_a_model_that_does_not_fit_says_why_beside_the_disabled_button(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    with open_page(start_node(memory_bytes=MIB), "#/models") as page:
        page.get_by_role("button", name="Load …").click()
        expect(page.get_by_text("This does not fit.")).to_be_visible()
        expect(page.get_by_text("lacks").first).to_be_hidden()
        page.get_by_text("Details").click()
        expect(page.get_by_text("lacks").first).to_be_visible()
        expect(page.get_by_role("button", name="Load", exact=True)).to_be_disabled()
        # The page's words for options of the command line.
        say = "async (text) => [(await import('./page/html.js')).said(text)].flat().join('')"
        assert page.evaluate(say, "lower --context or --concurrency") == (
            "Lower the context or the number of parallel requests"
        )
        assert page.evaluate(say, "It would fit with --context 2048.") == "It would fit with 2048 tokens of context."
        assert page.evaluate(say, "seat 0 of instance 0123456789abcdef epoch 2") == "Part 1 of the model"
        assert page.evaluate(say, "me/llama-epoch-3 has stopped") == "me/llama-epoch-3 has stopped"
        page.get_by_role("link", name="Add a laptop").click()
        expect(page.get_by_text("The join code is")).to_be_visible()


def test_layers_of_a_model_are_shown_and_can_be_deleted(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    entry = ModelEntry(ModelId("owner/split"), "digest", GIB, (NODE_IDS[1],), "", {NODE_IDS[0]: 300 * MIB})
    node.backend.models = lambda: (entry,)
    with open_page(node, "#/models") as page:
        expect(page.get_by_text("laptop-0 (this node): 300 MiB of them")).to_be_visible()
        expect(page.get_by_role("button", name="Delete split")).to_be_visible()
        expect(page.get_by_text("Copy to this node")).to_be_visible()


def test_the_question_says_that_a_deletion_unloads(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    previews = httpx.get(f"{node.url}/instance/previews?model_id=fake/tiny", trust_env=False).json()["previews"]
    httpx.post(f"{node.url}/instance", json={"placement": previews[-1]["placement"]}, trust_env=False)
    entry = ModelEntry(ModelId("fake/tiny"), "digest", GIB, (NODE_IDS[1],), "ready", {NODE_IDS[0]: 300 * MIB})
    node.backend.models = lambda: (entry,)
    with open_page(node, "#/models") as page:
        page.evaluate(
            "window.asked = new Promise((resolve) => (window.confirm = (question) => void resolve(question))); 0"
        )
        page.get_by_role("button", name="Delete tiny").click()
        assert "The model is unloaded on all nodes." in page.evaluate("asked")


def test_a_deletion_shows_what_remains(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.models = lambda: (ModelEntry(ModelId("owner/far"), "digest", GIB, (NODE_IDS[1],), "", {}),)
    node.backend.delete_copies = AsyncMock(return_value=[("ben", CopiesReport(remains=("a copy; `rm` deletes it",)))])
    with open_page(node, "#/models") as page:
        page.get_by_role("button", name="Delete far").click()
        expect(page.get_by_text("Still on ben: a copy; rm deletes it.")).to_be_visible()
        page.get_by_role("button", name="Dismiss").click()
        expect(page.get_by_text("Still on ben")).to_have_count(0)
        node.backend.delete_copies = AsyncMock(side_effect=UnknownModel("this node has no copy"))
        with page.expect_event("dialog", lambda dialog: "only on laptop-1" in dialog.message):
            page.get_by_role("button", name="Delete far").click()
        expect(page.get_by_role("alert")).to_contain_text("was pulled on laptop-1")
        expect(page.get_by_role("alert").get_by_role("button")).to_contain_text("meshinfer rm owner/far")


def test_a_model_is_pulled_with_its_progress_and_deleted(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    arrive = node.run(trio.Event)
    node.backend.script = Script(load=arrive)
    with open_page(node, "#/models") as page:
        theirs = TransferReport(ModelId("owner/theirs"), "downloading", GIB, 4 * GIB, 32 * MIB)
        node.run(lambda: node.backend.set_card(NODE_IDS[1], transfers=(theirs,)))
        expect(page.get_by_text("laptop-1: 25 % · 1.00 GiB of 4.00 GiB · 32.0 MiB/s, 96 s left")).to_be_visible()
        page.get_by_role("button", name="Cancel").click()
        expect(page.get_by_text("laptop-1: 25 %")).to_have_count(0)
        page.get_by_role("button", name="Download Llama-3.2-1B-Instruct-4bit").click()
        expect(page.get_by_text("50 % · 6.0 MiB of 12.0 MiB")).to_be_visible()
        page.get_by_role("button", name="Pause").click()
        expect(page.get_by_text("Paused at 50 % · 6.0 MiB of 12.0 MiB")).to_be_visible()
        page.get_by_role("button", name="Continue Llama").click()
        page.get_by_role("button", name="Pause").click()
        with page.expect_response(re.compile(r"/pulls/.*\?discard=true")) as discarded:
            page.get_by_role("button", name="Delete the partial download").click()
        assert discarded.value.ok
        expect(page.get_by_role("button", name="Download Llama-3.2-1B-Instruct-4bit")).to_be_visible()
        form = {
            "alias": "owner/another",
            "model_id": "owner/another",
            "size_bytes": 12 * MIB,
            "about": "",
            "form": "mlx",
        }
        page.route("**/models/forms?model=owner*", lambda route: route.fulfill(json={"forms": [form]}), times=1)
        page.get_by_label("Search models").fill("owner/another")
        expect(page.get_by_role("list", name="Models to download")).to_contain_text(re.compile("12.0 MiB.*Fits on"))
        page.get_by_role("button", name="Download another").click()
        expect(page.get_by_text("50 % · 6.0 MiB of 12.0 MiB")).to_be_visible()
        node.run(arrive.set)
        page.get_by_role("button", name="Delete another").click()
        expect(page.get_by_role("button", name="Delete another")).to_have_count(0)
        assert [entry.model_id for entry in node.backend.models()] == ["fake/tiny"]


def test_an_interrupted_download_is_listed(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path: Path
):
    partial = ModelStore(tmp_path / "models").partial(ModelId("owner/half"))
    partial.begin("hub")
    (partial.files / "weights").write_bytes(bytes(MIB))
    with open_page(start_node(), "#/models") as page:
        expect(page.get_by_role("button", name="Continue half")).to_be_visible()
        expect(page.get_by_text("Paused at 1.0 MiB")).to_be_visible()
        page.get_by_role("button", name="Delete the partial download").click()
        expect(page.get_by_role("heading", name="half")).to_have_count(0)
    assert not partial.root.exists()


def test_a_model_that_has_lost_a_laptop_claims_no_reservation(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    httpx.post(f"{node.url}/instance", json={"model_id": "fake/tiny"}, trust_env=False)
    (ready,) = node.backend.instances()
    cut = tuple(replace(report, promised_bytes=0, resident_bytes=100 * MIB) for report in ready.reports)
    node.backend.instances = lambda: (replace(ready, state="broken", reports=cut),)
    with open_page(node, "#/models") as page:
        expect(page.get_by_role("definition").first).to_have_text("100 MiB")
        page.get_by_role("link", name="Mesh", exact=True).click()
        free = node.backend.topology().by_id[ready.placement.node_ids[0]].memory_free_bytes
        expect(page.locator(".laptop", has_text=format_bytes(free - 100 * MIB))).to_have_count(1)


@pytest.mark.parametrize(("waits_for", "tags"), [("", 0), ("ben", 1)])
def test_a_move_is_no_loss(start_node: Callable[..., Any], open_page: Callable[..., Any], waits_for: str, tags: int):
    node = start_node()
    pace = node.run(trio.Event)
    node.backend.script = Script(answer="abc", pace=pace, pause="repairing", waits_for=waits_for)
    ask = {"model": "fake/tiny", "messages": [{"role": "user", "content": "hello"}]}
    with open_page(node, "#/activity") as page, ThreadPoolExecutor(1) as program:
        program.submit(httpx.post, f"{node.url}/v1/chat/completions", json=ask, timeout=30, trust_env=False)
        expect(page.get_by_role("listitem")).to_contain_text("1 out")
        node.run(pace.set)
        expect(page.get_by_text("complete", exact=True)).to_be_visible()
        assert page.get_by_text("survived 1 loss").count() == tags


def test_the_search_shows_at_once_what_fits(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(memory_bytes=2 * GIB)
    with open_page(node, "#/models") as page:
        offers, search = (
            page.get_by_role("list", name="Models to download").locator("li"),
            page.get_by_label("Search models"),
        )
        search.fill("Llama")
        fits = ["Fits on laptop-0", "Fits on laptop-0", "Fits across laptop-0, laptop-1 and laptop-2", "more memory"]
        expect(offers).to_contain_text(fits)
        search.fill("llama3.3:70b")
        expect(offers).to_have_count(1)
        node.run(lambda: node.backend.set_card(NodeId("12D3KooWFakeD"), name="big", memory_usable_bytes=64 * GIB))
        expect(offers).to_contain_text("Fits on big")
        search.fill("fake/TIN")
        expect(offers).to_contain_text("already on this mesh")
        search.fill(MARKUP)
        expect(page.get_by_text("No model in the list matches.")).to_be_visible()


def test_fewer_bits_are_offered_with_their_cost(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(memory_bytes=12 * GIB)
    with open_page(node, "#/models") as page:
        page.get_by_label("Search models").fill("llama3.3:70b")
        offer = page.get_by_role("list", name="Models to download").locator("li")
        expect(offer).to_contain_text("makes more mistakes")
        offer.get_by_role("button", name="Download in 3 bits").click()
        expect(page.get_by_role("button", name="Delete Llama-3.3-70B")).to_be_visible()
    pulled = {entry.model_id for entry in node.backend.models()}
    assert [form.bits for form in CHOICES["llama-3.3-70b"] if form.model_id in pulled] == [3]


def test_a_model_of_another_program_is_offered_first(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path: Path
):
    snapshot = tmp_path / "hub" / "models--owner--pocket" / "snapshots" / "main"
    snapshot.mkdir(parents=True)
    (snapshot / "pocket.gguf").write_bytes(b"GGUF\3" + bytes(19))
    with open_page(start_node(), "#/models") as page:
        first = page.get_by_role("list", name="Models to download").locator("li").first
        expect(first).to_contain_text("already here, in Hugging Face cache")
        first.get_by_role("button", name="Use pocket").click()
        expect(page.get_by_role("button", name="Delete pocket")).to_be_visible()
        page.get_by_role("listitem").filter(has_text="owner/pocket").get_by_role("link", name="Chat").click()
        expect(page.get_by_role("combobox", name="Model")).to_have_value("owner/pocket")


def test_the_chat_offers_a_model_that_only_ollama_has(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    in_ollama(tmp_path, "notes/small")
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / ".ollama" / "models"))
    with open_page(start_node()) as page:
        expect(page.get_by_role("combobox", name="Model")).to_contain_text("notes-small · in Ollama")


def test_the_form_on_offer_follows_the_mesh(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node(memory_bytes=4 * GIB)
    with open_page(node, "#/models") as page:
        expect(page.get_by_role("button", name="Download Qwen3-0.6B-4bit")).to_be_visible()
        node.run(lambda: as_windows(node.backend))
        page.get_by_role("button", name="Download Qwen3-0.6B-GGUF").click()
        expect(page.get_by_role("button", name="Delete Qwen3-0.6B-GGUF")).to_be_visible()
        expect(page.get_by_role("button", name="Download Qwen3-0.6B")).to_have_count(0)


def test_a_failed_pull_has_a_button_that_tries_again(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    node.backend.script = Script(fail=PeerLost("the hub does not answer", do="check the connection"))
    with open_page(node, "#/models") as page:
        page.get_by_role("button", name="Download Qwen3-0.6B-4bit").click()
        expect(page.get_by_role("alert").get_by_text("Check the connection")).to_be_hidden()
        again = page.get_by_role("alert").get_by_role("button", name="Try again")
        expect(again).to_be_visible()
        node.backend.script = Script()
        again.click()
        expect(page.get_by_role("button", name="Delete Qwen3-0.6B-4bit")).to_be_visible()


def test_the_picture_has_the_layers_and_moves_only_with_an_answer(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.script = Script(silent_after_tokens=2)
    previews = httpx.get(f"{node.url}/instance/previews?model_id=fake/tiny", trust_env=False).json()["previews"]
    httpx.post(f"{node.url}/instance", json={"placement": previews[-1]["placement"]}, trust_env=False)
    ask = {"model": "fake/tiny", "messages": [{"role": "user", "content": "hello"}], "stream": True}
    with open_page(node, "#/mesh") as page:
        expect(page.locator(".picture .share")).to_have_text([re.compile(f"tiny{at}.{at + 1}") for at in (0, 2, 4)])
        expect(page.get_by_title("tiny: activations from laptop-1 to laptop-2")).to_be_attached()
        moving = page.locator(".hop.busy")
        expect(moving).to_have_count(0)
        with httpx.stream("POST", f"{node.url}/v1/chat/completions", json=ask, timeout=30, trust_env=False):
            expect(moving).to_have_count(3)
            assert page.evaluate("document.getAnimations().length") == 0  # this browser prefers reduced motion
        expect(moving).to_have_count(0)


def test_laptops_never_cover_each_other(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    with open_page(start_node()) as page:
        assert page.evaluate(BAD_LAYOUTS) == []


def test_the_mesh_shows_who_joined_who_is_lost_and_why(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    with open_page(node, "#/mesh") as page:
        expect(page.locator(".picture .node")).to_have_count(3)
        expect(page.get_by_text("laptop-0 has the only copy of layers 0 to 1 and 4 of tiny.")).to_be_visible()
        expect(page.get_by_text("No live node has layer 3 of spread.")).to_be_visible()
        node.run(lambda: node.backend.set_card(NodeId("12D3KooWFakeD"), name=MARKUP))
        expect(page.locator(".picture .node")).to_have_count(4)
        expect(page.get_by_text(f"{MARKUP} joined.")).to_be_visible()
        expect(page.locator("table img")).to_have_count(0)
        lost = node.run(lambda: MemberEntry(NodeId("x"), "bob", "dead", "no `ping` for 5 s", trio.current_time() - 30))
        node.backend.missing.append(lost)
        expect(page.get_by_text("no ping for 5 s")).to_contain_text(re.compile(r"[3-9]\d s ago"))
        node.run(lambda: node.backend.set_card(NODE_IDS[1], leaving=True))
        node.run(lambda: node.backend.set_card(NODE_IDS[0], blocked=(NODE_IDS[2],)))
        node.backend.warned += [
            Warned(text, 0, 0, topic=topic) for text, topic in (("Past", "firewall"), ("Logged", ""))
        ]
        expect(page.get_by_role("list", name="Warnings").get_by_role("listitem")).to_have_text([re.compile("Logged")])
        expect(page.get_by_role("heading", name="laptop-1 is leaving")).to_be_visible()
        expect(page.get_by_role("heading", name="laptop-2 half reachable")).to_be_visible()


def test_the_mesh_names_a_laptop_that_waits_for_its_update(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.backend.roster.roster = node.backend.roster.roster.with_members([RosterEntry(NodeId("12D3KooWOld"), "dora")])
    with open_page(node, "#/mesh") as page:
        problem = page.locator(".problem", has_text=re.compile("dora was last seen with an older meshinfer"))
        expect(problem.get_by_text("Update dora")).to_be_visible()
        expect(page.get_by_role("rowheader", name="laptop-0 this node")).to_be_visible()


def test_the_invitation_notices_the_new_node(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node = start_node()
    with open_page(node, "#/connect") as page:
        page.get_by_role("button", name="Show the join code").click()
        expect(page.get_by_text(f"meshinfer join {node.backend.join_code()}@192.0.2.1:4001")).to_be_visible()
        expect(page.get_by_role("img", name="QR code of the join command")).to_be_visible()
        node.backend.warned.append(
            Warned("another mesh (f00d) is nearby; run `meshinfer join <b>`", time.time(), time.time())
        )
        expect(page.get_by_role("list", name="Warnings")).to_contain_text("Another mesh (f00d) is nearby")
        expect(page.get_by_role("list", name="Warnings").locator("details code")).to_have_text("meshinfer join <b>")
        expect(page.get_by_role("button", name="Copy meshinfer join <b>")).to_be_visible()
        node.run(lambda: node.backend.set_card(NodeId("12D3KooWFakeD"), name="carol"))
        expect(page.get_by_text("carol joined.")).to_be_visible()


def test_requests_of_every_program_are_shown_while_they_run_and_after(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    pace = node.run(trio.Event)
    node.backend.script = Script(answer="abcdef", pace=pace)
    ask = {"model": "fake/tiny", "messages": [{"role": "user", "content": "a secret"}]}
    with open_page(node, "#/activity") as page, ThreadPoolExecutor(1) as program:
        expect(page.get_by_role("figure")).to_contain_text(re.compile(r"tokens/s.*5 min.*now.*No tokens in the last"))
        program.submit(httpx.post, f"{node.url}/v1/chat/completions", json=ask, timeout=30, trust_env=False)
        chart = page.get_by_role("figure")
        running = page.get_by_role("listitem")
        expect(running).to_contain_text("python-httpx")
        expect(running).to_contain_text("1 out")
        node.run(pace.set)
        row = page.get_by_role("region", name="Recent requests").get_by_role("row").last
        expect(row).to_contain_text("complete")
        expect(row).to_contain_text("7 out")
        expect(row).to_contain_text("laptop-0, laptop-1 and laptop-2")
        expect(chart.locator("rect").first).to_be_visible()
        expect(chart).not_to_contain_text("No tokens")
        expect(page.get_by_text("secret")).to_have_count(0)


def test_the_lines_for_a_client_have_this_nodes_address_and_model(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node(api_key="s3cret")
    with open_page(node, f"#sign-in={SignInCookies('s3cret').new_link()}") as page:
        page.get_by_role("link", name="Connect", exact=True).click()
        page.get_by_label("Client").select_option("Python (openai)")
        lines = page.locator("pre").last
        expect(lines).to_contain_text(f"{node.url}/v1")
        expect(lines).to_contain_text("fake/tiny")
        expect(lines).to_contain_text("YOUR_API_KEY")
        page.get_by_label("API key in these snippets").fill("a'b\"c")
        expect(lines).to_contain_text('api_key="a\'b\\"c"')
        page.get_by_label("Client").select_option("curl")
        page.get_by_role("combobox", name="System").select_option("Linux, macOS")
        expect(lines).to_contain_text("Bearer a'\\''b\"c'")
        page.get_by_role("combobox", name="System").select_option("Windows")
        expect(lines).to_contain_text(re.compile(r"""curl\.exe .* 'Authorization: Bearer a''b"c'"""))


def test_the_lines_for_a_client_say_that_the_model_takes_images(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    node.run(node.backend.take_images)
    with open_page(node, "#/connect") as page:
        page.get_by_label("Client").select_option("VS Code (Copilot Chat)")
        expect(page.locator("pre").last).to_contain_text('"vision": true')


def test_a_new_secret_stays_and_a_long_name_leaves_room(
    start_node: Callable[..., Any], open_page: Callable[..., Any], tmp_path: Path
):
    with open_page(start_node(), "#/connect") as page:
        for name in ("w" * 64, "phone"):
            page.get_by_label("Name of the new key").fill(name)
            page.get_by_role("button", name="Add a key").click()
            expect(page.get_by_role("button", name=f"Remove the key {name}")).to_be_visible()
        page.locator(".keys .cards").screenshot(path=tmp_path / "keys.png")
        assert page.locator(".keys h3").first.evaluate("(name) => name.scrollWidth <= name.clientWidth")
        expect(page.get_by_text("This is the key for")).to_have_count(2)
        page.get_by_role("button", name="Remove the key www").click()
        expect(page.get_by_text("This is the key for")).to_have_text([re.compile("phone")])


def test_a_person_signs_in_with_the_key_or_with_the_link_of_up(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node(api_key="s3cret")
    with open_page(node) as page:
        page.get_by_label("API key").fill("guess")
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("not the API key")
        page.get_by_label("API key").fill("s3cret")
        page.keyboard.press("Enter")
        expect(page.get_by_text("3 nodes")).to_be_visible()
        page.get_by_role("link", name="Connect", exact=True).click()
        expect(page.locator("pre").last).to_contain_text("Bearer s3cret")
        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_label("API key")).to_be_visible()
    link = SignInCookies("s3cret").new_link()
    with open_page(node, f"#sign-in={link}") as page:
        expect(page.get_by_text("3 nodes")).to_be_visible()
        assert link not in page.url
        page.get_by_role("link", name="Connect", exact=True).click()
        expect(page.get_by_text("Add a key for the program below")).to_be_visible()
    with open_page(node, f"#sign-in={link}") as page:
        expect(page.get_by_label("API key")).to_be_visible()
        expect(page.get_by_role("alert")).to_contain_text("link was already used")


def test_links_sign_in_a_tab_that_already_shows_the_page(
    start_node: Callable[..., Any], open_page: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    node = start_node()
    key = httpx.post(f"{node.url}/keys", json={"name": "phone"}).json()["key"]
    monkeypatch.setattr(node, "account", UNKNOWN_ACCOUNT)
    with open_page(node, "#/connect") as page:
        guest, mesh = page.get_by_text("You are a guest here."), page.get_by_role("link", name="Mesh", exact=True)
        expect(guest).to_be_visible()
        page.goto(f"{node.url}/#sign-in=used")
        expect(page.get_by_role("alert")).to_contain_text("link was already used")
        page.goto(f"{node.url}/#sign-in={SignInCookies(provide_secret(tmp_path)).new_link()}")
        expect(mesh).to_be_visible()
        page.goto(f"{node.url}/#key={key}")
        expect(mesh).to_be_hidden()
        expect(page.get_by_label("API key in these snippets")).to_be_visible()
        expect(page).to_have_url(f"{node.url}/#/connect")
        page.goto(f"{node.url}/#sign-in={SignInCookies(provide_secret(tmp_path)).new_link()}")
        expect(mesh).to_be_visible()
        page.get_by_role("button", name="Sign out").click()
        expect(guest).to_be_visible()


def test_a_lost_node_is_told_with_the_age_of_what_is_shown(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    node = start_node()
    with open_page(node, "#/mesh") as page:
        expect(page.get_by_text("3 nodes")).to_be_visible()
        page.evaluate(  # the panels load after the first view, and need the node for that
            "panels => Promise.all(panels.map(name => import(new URL(name, document.querySelector('script[type=module]').src))))",
            ["models.js", "mesh.js", "activity.js", "connect.js"],
        )
        node.stop()
        expect(page.get_by_role("alert")).to_contain_text("laptop-0 is not responding.")
        expect(page.get_by_role("alert")).to_contain_text("What you see is from")
        expect(page.locator(".picture .node")).to_have_count(len(NODE_IDS))


def test_every_panel_fits_the_screen_and_names_its_controls(
    start_node: Callable[..., Any], open_page: Callable[..., Any], screen: str
):
    with open_page(start_node()) as page:
        navigation = page.get_by_role("navigation", name="Panels")
        for panel in PANELS:
            navigation.get_by_role("link", name=panel.capitalize()).press("Enter")
            expect(page.locator(f"main.panel-{panel}")).to_be_visible()
            assert page.evaluate(TOO_WIDE) == [], panel
            assert page.evaluate(NAMELESS) == []
            assert screen == "wide" or page.evaluate(SMALL_TARGETS) == []
