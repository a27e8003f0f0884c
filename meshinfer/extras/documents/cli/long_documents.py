"""Tells the user how many pages of a document would fit, when a message exceeds the model's context."""

from __future__ import annotations

import shlex
from bisect import bisect_right
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agent_client import post
from meshinfer.cli.conversation.streaming import Dials, Message
from meshinfer.extras.documents.beginnings import beginnings
from meshinfer.extras.documents.cli.attachments import STANDARD_INPUT, AttachedFile, has_vision
from meshinfer.text.quoting import holds_document

_RESPONSE_TOKENS = 2048
"""Tokens that the suggested page range leaves free for the response, but at most a quarter of the context."""
_IMAGE_TOKENS = 1000
"""Estimated tokens of a page's image, because the agent's token count covers only text."""


@contextmanager
def advising_pages(
    dials: Dials, messages: Sequence[Message], attachments: Sequence[AttachedFile], option: str
) -> Generator[None]:
    """If the last message is rejected as too long, raise an error that suggests a page range for `option`."""
    try:
        yield
    except MeshinferError as error:
        refusal = None
        # The client has no subclass for the "too long" error, so it arrives as a plain MeshinferError.
        if type(error) is MeshinferError and attachments:
            with suppress(MeshinferError):
                refusal = _refusal(dials, messages, attachments, option, error)
        raise refusal or error from None


def _refusal(
    dials: Dials, messages: Sequence[Message], attachments: Sequence[AttachedFile], option: str, error: MeshinferError
) -> BadInput | None:
    sees, remedy = has_vision(dials), error.do
    documents = [(each, each.read(has_vision=sees)) for each in attachments if not each.is_image]
    if not documents:
        return None
    attached, document = max(documents, key=lambda each: len(each[1].text) + 4 * _IMAGE_TOKENS * len(each[1].pictures))
    # Count only the messages that truncation keeps.
    documents_sent = (each for each in messages[:-1] if each["role"] == "user" and holds_document(each["content"]))
    sent = [*(each for each in messages[:-1] if each["role"] == "system"), *documents_sent, messages[-1]]
    parts = [part for each in sent for part in _parts(each["content"])]
    whole = _counted(dials, "\n\n".join(part["text"] for part in parts if "text" in part))
    total, context = whole["count"] + _IMAGE_TOKENS * sum("text" not in part for part in parts), whole["max_model_len"]
    labels, name = [label for label, _ in document.sections], attached.name or STANDARD_INPUT
    if total < context or not (shorter := beginnings(document, attached.pages)):
        return None

    def tokens_of(sections: int, characters: int) -> int:
        images = sum(each.label not in labels[sections:] for each in document.pictures)
        return _counted(dials, document.text[:characters])["count"] + _IMAGE_TOKENS * images

    room = context - min(_RESPONSE_TOKENS, context // 4) - (total - tokens_of(len(labels), len(document.text)))
    count = bisect_right(shorter, room, key=lambda each: tokens_of(each.sections, each.characters))
    subject = "the message, with the chat's earlier documents," if error.reason == "documents" else "the message"
    what = f"{subject} has about {total:,} tokens, and the context of {dials.model} is {context:,}"
    if not count:
        kind = labels[0].partition(" ")[0]
        do = f"choose another {kind} with {option}, or {remedy or 'shorten it'}"
        return BadInput(f"{what}. Not even the first {kind} of {name} would fit", do=do)
    longest = shorter[count - 1]
    advice = f"choose them with {option} {shlex.quote(longest.pages) if option.startswith('-') else longest.pages}"
    do = f"{advice}. Otherwise {remedy}" if remedy else advice
    return BadInput(f"{what}. About {longest.description} of {name} would fit", do=do)


def _parts(content: str | list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"text": content}] if isinstance(content, str) else content


def _counted(dials: Dials, text: str) -> dict[str, Any]:
    return post(dials.url, dials.api_key, "/tokenize", {"model": dials.model, "content": text})
