"""POST /tokenize and /detokenize. Bodies and responses have the fields of both llama.cpp and vLLM."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, NotRequired, TypedDict

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from meshinfer.api.backend import Backend
from meshinfer.api.dialect import GenerationInput
from meshinfer.api.documents import DocumentRequest, Documents, documents_in
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.budget import TOKEN_BYTES, account_of
from meshinfer.api.http.response import json_made_in_thread
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.images.parts import sources_in
from meshinfer.api.naming.model_lookup import up_to_date, usable_model
from meshinfer.api.naming.model_names import MeantModel
from meshinfer.api.naming.models import facts_in_time
from meshinfer.api.openai.chat import parse_chat, to_ask
from meshinfer.api.parameters.model_defaults import configured_text, given_parameters, visible_settings, with_defaults
from meshinfer.api.parameters.request_fields import Int, Tolerant, refuse_misspelt, without_nulls
from meshinfer.api.preparation import MOST_COUNTED_TOKENS
from meshinfer.api.prompting.prompts import tokenised_prompts
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.models.catalogue import companions_among
from meshinfer.text.interface import TextSide
from meshinfer.text.library import TextLibrary
from meshinfer.wire.model_records import ModelSettings

_PIECE_BYTES = 300
"""Estimated memory of one token and its text in the response, before that is encoded as JSON."""


class _Body(Tolerant):
    model: Annotated[str, Field(max_length=256)] = ""
    """The model whose tokenizer to use. Optional if the mesh has only one language model, or only one is loaded."""


class _TokenizeBody(_Body):
    """The body of /tokenize. It needs exactly one of `content` (llama.cpp), `prompt` or `messages` (both vLLM)."""

    content: str | None = None
    add_special: bool = False
    parse_special: bool = True
    with_pieces: bool = False
    prompt: str | None = None
    add_special_tokens: bool = True
    return_token_strs: bool = False
    messages: list[Any] | None = None
    tools: list[Any] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    continue_final_message: bool = False
    add_generation_prompt: bool = True


class _DetokenizeBody(_Body):
    tokens: Annotated[list[Annotated[Int, Field(ge=0)]], Field(fail_fast=True)]


class _Piece(TypedDict):
    id: int
    piece: str | list[int]


class _Tokens(TypedDict):
    tokens: list[int] | list[_Piece]
    count: int
    max_model_len: int
    token_strs: NotRequired[list[str]]


class _Text(TypedDict):
    content: str
    prompt: str


class TokenisingApi(Endpoints):
    """Converts between text and tokens. The model need not be loaded."""

    def __init__(self, backend: Backend, settings: Settings, library: TextLibrary, documents: Documents) -> None:
        self._backend, self._settings, self._library = backend, settings, library
        self._documents = documents

    @route("POST", "/tokenize", body=_TokenizeBody, answer=_Tokens)
    async def _tokenize(self, request: Request) -> Response:
        """The tokens of a text or a conversation."""
        body, resolved, _ = await self._read(request, _TokenizeBody)
        model_id, directory = resolved.model_id, await self._backend.text_directory(resolved.model_id)
        model, own = await configured_text(self._library, directory, resolved.settings)
        context = await self._backend.usable_context(model_id)
        account = account_of(request)
        chat = await account.in_thread(_conversation, body, model_id, abandon_on_cancel=True)
        if chat and any(documents_in(chat.messages)):
            asked = DocumentRequest(client_key_id(request), with_pictures=False, may_cache=False, account=account)
            chat = replace(chat, messages=await self._documents.expand(chat.messages, asked, []))
        token_ids = await account.in_thread(_token_ids, body, chat, model, own, abandon_on_cancel=True)
        account.charge(len(token_ids) * (TOKEN_BYTES + _PIECE_BYTES * (body.with_pieces or body.return_token_strs)))

        def answer() -> dict[str, Any]:
            tokens = [_piece(token_id, model) for token_id in token_ids] if body.with_pieces else token_ids
            texts = {"token_strs": [model.token_text(each)[0] for each in token_ids]} if body.return_token_strs else {}
            return {"tokens": tokens, "count": len(token_ids), "max_model_len": context, **texts}

        return await json_made_in_thread(answer, account=account)

    @route("POST", "/detokenize", body=_DetokenizeBody, answer=_Text)
    async def _detokenize(self, request: Request) -> Response:
        """Convert token ids to text. Special tokens appear by name."""
        body, resolved, model = await self._read(request, _DetokenizeBody)
        vocab_size = (await self._backend.model_card(resolved.model_id)).vocab_size
        if (highest := max(body.tokens, default=0)) >= vocab_size:
            raise BadParameter("tokens", f"'tokens' has token {highest}", expected=f"token ids below {vocab_size}")
        return await json_made_in_thread(
            lambda: dict.fromkeys(("content", "prompt"), _text(body.tokens, model)), account=account_of(request)
        )

    async def _read[Parsed: _Body](self, request: Request, kind: type[Parsed]) -> tuple[Parsed, MeantModel, TextSide]:
        given = await read_json_object(request, self._settings.api_body_limit_bytes)
        body = await account_of(request).in_thread(_parse, given, kind)
        resolved = await up_to_date(
            self._backend, await usable_model(self._backend, body.model or await self._only_model())
        )
        return body, resolved, await self._library.get(await self._backend.text_directory(resolved.model_id))

    async def _only_model(self) -> ModelId:
        """Return the default model: the only loaded model, or else the only stored model.

        Clients written for llama.cpp's single-model server omit the model name.
        """
        held = self._backend.models()
        cards = await facts_in_time(self._backend.model_card, (entry.model_id for entry in held))
        embedders = {model_id for model_id, card in cards.items() if card.embedder}
        held = [entry for entry in held if entry.model_id not in embedders] or held
        companions = companions_among([entry.model_id for entry in held])
        candidates = [it for it in held if it.instance_state] or [it for it in held if it.model_id not in companions]
        if len(candidates) != 1:
            raise BadParameter("model", "'model' is missing", do="add it; GET /v1/models lists all models")
        return candidates[0].model_id


def _parse[Parsed: _Body](body: Mapping[str, Any], kind: type[Parsed]) -> Parsed:
    given = without_nulls(body)
    refuse_misspelt(given, kind.model_fields)
    return validated(kind, given)


def _conversation(body: _TokenizeBody, model_id: ModelId) -> GenerationInput | None:
    """The body's conversation, or None if it has a plain text."""
    if sum(source is not None for source in (body.content, body.prompt, body.messages)) != 1:
        raise BadParameter("content", "the body needs exactly one of 'content', 'prompt' and 'messages'")
    if body.messages is None:
        return None
    if not (body.add_generation_prompt or body.continue_final_message):
        name = "add_generation_prompt"
        raise UnsupportedParameter(name, f"'{name}': false is not supported", do="leave it out")
    return to_ask(
        parse_chat({**_chat_fields(body), "model": model_id, "continue_final_message": body.continue_final_message})
    )


def _chat_fields(body: _TokenizeBody) -> dict[str, Any]:
    return {name: getattr(body, name) for name in ("messages", "tools", "chat_template_kwargs")}


def _token_ids(
    body: _TokenizeBody, chat: GenerationInput | None, model: TextSide, own: ModelSettings
) -> tuple[int, ...]:
    if chat is None:
        return model.encode_text(
            body.content or body.prompt or "",
            most_tokens=MOST_COUNTED_TOKENS,
            add_special=body.add_special if body.prompt is None else body.add_special_tokens,
            parse_special=body.parse_special,
        )
    if image := next(sources_in(chat.messages), None):
        what = f"'{image.param}' is an image, which has no token ids"
        raise UnsupportedParameter(image.param, what, do="count its tokens with /v1/messages/count_tokens")
    request = with_defaults(chat, visible_settings(own), given_parameters(_chat_fields(body)))
    return tokenised_prompts(request, model, model.vocab_size, 0, MOST_COUNTED_TOKENS, cache_salt=None)[0].token_ids


def _piece(token_id: int, model: TextSide) -> _Piece:
    """A token with its text, or with its bytes if they are only a part of a character."""
    text, data = model.token_text(token_id)
    return {"id": token_id, "piece": list(data) if data and text.encode() != data else text}


def _text(token_ids: list[int], model: TextSide) -> str:
    detokeniser = model.detokeniser()
    return "".join([model.special_name(each) or detokeniser.push(each) for each in token_ids]) + detokeniser.flush()
