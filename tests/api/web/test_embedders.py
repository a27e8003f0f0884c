"""The page shows an embedder without a KV cache."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from playwright.sync_api import expect

from meshinfer.base.ids import ModelId
from meshinfer.planning.files.downloads import as_if_everywhere
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from meshinfer.planning.plan import Preview
from meshinfer.planning.planner import plan
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import Place
from tests.tools.backend import FakeBackend


class WithEmbedder(FakeBackend):
    async def model_card(self, model_id: ModelId) -> ModelCard:
        return replace(await super().model_card(model_id), max_context_tokens=512, embedder=EmbedderCard("embed", 8))

    async def previews(self, place: Place, *_: Any, **__: Any) -> Preview:
        card = await self.model_card(place.model_id)
        mesh = Topology.of((node for node in self.topology().nodes), ())
        return plan(as_if_everywhere(mesh, card), card, place.workload, place.constraints)


@pytest.mark.slow
def test_an_embedder_is_loaded_without_a_context(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    with open_page(start_node(kind=WithEmbedder), "#/models") as page:
        page.get_by_role("button", name="Load …").click()
        expect(page.get_by_text("holds the whole model")).to_be_visible()
        expect(page.get_by_label("Context to reserve")).to_have_count(0)
        page.get_by_role("button", name="Load", exact=True).click()
        page.get_by_text("Why there?").click()
        expect(page.get_by_text("runs whole on one node")).to_be_visible()
        expect(page.locator(".instance .facts")).to_contain_text("Longest input512 tokens")
        expect(page.locator(".instance")).not_to_contain_text("KV cache")
