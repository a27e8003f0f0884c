"""Reads the documents and images of one request, before its prompt is rendered."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

import trio

from meshinfer.api.backend import Backend
from meshinfer.api.dialect import (
    GenerationInput,
)
from meshinfer.api.documents import DocumentRequest, Documents, documents_in
from meshinfer.api.errors import UnsupportedParameter
from meshinfer.api.images.parts import left_out, question_parts, sources_in, without_images, without_unreadable
from meshinfer.api.images.reader import ImageReader
from meshinfer.api.preparation import RequestContext, workload_of
from meshinfer.api.prompting.prompts import LaidOutImages
from meshinfer.base.errors import MissingExtra, NoRoom
from meshinfer.base.nurseries import alongside
from meshinfer.config import Settings
from meshinfer.failover.absences import NodeAway
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.images import Image
from meshinfer.wire.requests import Waiting


@dataclass(frozen=True, slots=True)
class AttachmentReaders:
    """The readers that all requests of a node share."""

    images: ImageReader
    documents: Documents


@dataclass(frozen=True, slots=True)
class Attachments:
    """Reads attachments on behalf of one request."""

    readers: AttachmentReaders
    backend: Backend
    settings: Settings
    context: RequestContext
    client_key_id: str
    warnings: list[str]
    """The request's warnings, to which notices about its attachments are appended."""
    on_loading: Callable[[Waiting], Awaitable[None]]
    """Called once a second while the images wait for the model to load."""

    async def with_documents(self, request: GenerationInput) -> GenerationInput:
        """Return the request with each document's content in its place."""
        if not any(documents_in(request.messages)):
            return request
        card, context = await self.backend.model_card(request.model_id), self.context
        asked = DocumentRequest(
            self.client_key_id, card.vision is not None, context.stores_cache, context.account, tenant=context.tenant
        )
        asked = replace(asked, may_omit=_may_omit(request))
        return replace(request, messages=await self.readers.documents.expand(request.messages, asked, self.warnings))

    async def with_images(self, request: GenerationInput) -> tuple[GenerationInput, LaidOutImages]:
        """Decode the images and get their token layout from the vision encoder. This may wait for the model to load.

        The returned request lacks the images that the model does not get.
        """
        sources = list(sources_in(request.messages))
        if not sources:
            return request, ()
        card = await self.backend.model_card(request.model_id)
        needed = [part.param for part in question_parts(request.messages)]
        reason = f"{card.model_id} does not accept images"
        if card.vision is not None:
            read = await self.readers.images.read(
                sources,
                set(needed),
                self.warnings.append,
                self.context.account,
                may_omit=_may_omit(request),
                tenant=self.context.tenant,
            )
            request = replace(request, messages=without_unreadable(request.messages, map(bool, read)))
            try:
                return request, await self._lay_out(request, images, card) if (images := [*filter(None, read)]) else ()
            except (NoRoom, MissingExtra) as error:
                if needed or isinstance(error, NodeAway) or (isinstance(error, NoRoom) and not _is_tool_loop(request)):
                    raise
                reason = str(error)
        elif needed:
            raise UnsupportedParameter(
                needed[0],
                f"'{needed[0]}' is an image, and {reason}",
                do="remove it, or choose a model with the capability `vision` (`meshinfer models list` lists them)",
            )
        self.warnings.extend(left_out(source.param, reason) for source in sources_in(request.messages))
        return replace(request, messages=without_images(request.messages)), ()

    async def _lay_out(self, request: GenerationInput, images: Sequence[Image], card: ModelCard) -> LaidOutImages:
        workload = workload_of(request, card, self.settings)
        sizes = [(image.width, image.height) for image in images]
        priority, key_id = self.context.priority, self.client_key_id
        async with alongside(lambda _: self._report_loading(card)):
            layouts = await self.backend.image_layouts(card.model_id, workload, sizes, priority, key_id)
        return list(zip(images, layouts, strict=True))

    async def _report_loading(self, card: ModelCard) -> None:
        while True:
            own = [one for one in self.backend.instances() if one.placement.model_id == card.model_id]
            if any(one.state == "ready" for one in own):
                return
            done, left = max(
                ((one.progress, one.seconds_left) for one in own if one.state == "loading"), default=(0.0, 0)
            )
            await self.on_loading(Waiting("loading", done, seconds_left=left))
            await trio.sleep(1)


def _is_tool_loop(request: GenerationInput) -> bool:
    """Whether tools have added to the conversation. An agent cannot remove their images, but can fetch them again."""
    return any(each["role"] == "tool" for each in request.messages)


def _may_omit(request: GenerationInput) -> bool:
    """Whether earlier images and documents may give way to later ones, at the limits for one request."""
    return _is_tool_loop(request) or (request.truncates and not request.keeps_documents)
