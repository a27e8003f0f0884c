"""Images and other attachments in the messages of a request, as the client sent them. Pure.

The content of a message is a string, unless it has attachments. Then it is a tuple of texts and their sources.

An attachment that the model cannot read is an error only in the current question (`question_parts`). Clients resend the
history with every request, so rejecting an older attachment would fail every later turn. An older attachment is
therefore replaced with a placeholder text, and the client receives a warning.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown, what_is
from meshinfer.base.display import printable_line
from meshinfer.base.long_text import join_in_steps

IMAGE_TYPES = ("image_url", "input_image", "image")
"""The `type` of an image part in the Chat Completions, Responses and Anthropic APIs.

All three are accepted, because clients mix them up.
"""

_FILE_TYPES = ("file", "input_file")
"""The `type` of a document part in the Chat Completions and Responses APIs."""

UNREADABLE = "[an image, which you cannot read]"
"""The text that the model receives in place of an image that it cannot read."""

LIMIT = "attachment_limit"
"""The `reason` of an error if the images or documents together exceed a limit for one request."""

_URL = re.compile(r"\s{0,16}[a-z][a-z0-9+.-]{0,16}://", re.IGNORECASE)
_ATTACHMENT_FIELDS = ("images", "image", "image_url", "audio", "audios", "videos")


@dataclass(frozen=True, slots=True)
class ImageSource:
    """An image that is not decoded yet."""

    param: str
    """The image's path in the request body, for errors and warnings."""
    data: str = field(repr=False)
    """The image as base64, as a data URL, or as another URL."""
    is_low_detail: bool = False
    in_result: bool = False
    """Whether the image is part of a tool result."""


@dataclass(frozen=True, slots=True)
class DocumentSource:
    """A document that is not read yet. `DocumentReader.expand` replaces it with text and images."""

    param: str
    name: str
    data: str = field(repr=False)
    """The file as base64 or as a data URL. Empty if it has a `file_id`."""
    file_id: str = ""
    in_result: bool = False


@dataclass(frozen=True, slots=True)
class UnreadablePart:
    """An attachment that no model reads, such as audio. `with_notes` replaces it with a placeholder text."""

    kind: str
    """What the placeholder text calls the attachment, such as `an image`."""
    refusal: BadParameter

    @property
    def param(self) -> str:
        return self.refusal.param


_Attachment = ImageSource | DocumentSource | UnreadablePart
Content = str | tuple[str | _Attachment, ...]
Messages = Sequence[Mapping[str, Any]]


def is_image_part(part: Any) -> bool:
    return isinstance(part, Mapping) and part.get("type") in IMAGE_TYPES


def is_file_part(part: Any) -> bool:
    return isinstance(part, Mapping) and part.get("type") in _FILE_TYPES


def document_part(
    part: Mapping[str, Any], path: str, *, in_result: bool = False
) -> tuple[DocumentSource | UnreadablePart]:
    """Convert OpenAI's `file`, Responses' `input_file`, or Anthropic's `document` with a file as its source."""
    inner = part.get("file") or part.get("source")
    given = {**part, **inner} if isinstance(inner, Mapping) else part
    name, data, file_id, url = (
        next((value for key in keys if isinstance(value := given.get(key), str) and value), "")
        for keys in (("filename", "title"), ("file_data", "data"), ("file_id",), ("file_url", "url"))
    )
    data = data or url
    if _URL.match(data or file_id):
        refusal = UnsupportedParameter(
            path, f"'{path}' is a URL, and nodes fetch no documents", do="send the file as base64"
        )
    elif data or file_id:
        return (DocumentSource(path, printable_line(name[-255:]), data, "" if data else file_id, in_result),)
    else:
        refusal = BadParameter(path, f"'{path}' has no file", expected="its content as base64, or the id of an upload")
    return (UnreadablePart("a document", refusal),)


def attachment(
    part: Mapping[str, Any], path: str, *, in_result: bool = False
) -> tuple[ImageSource | DocumentSource | UnreadablePart]:
    """Convert a message part that is neither text nor a document, and has a `type`, to an image or an unreadable part.

    An image that is given by a file id becomes a `DocumentSource`, because only `DocumentReader` loads uploaded files.
    """
    if not is_image_part(part):
        return unsupported(part["type"][:64], path, f"of type {shown(part['type'])}")
    name = "source" if part["type"] == "image" else "image_url"
    given = part.get(name)
    fields = given if isinstance(given, Mapping) else {"url": given}
    data = fields.get("data") or fields.get("url")
    if isinstance(data, str) and data:
        return (ImageSource(path, data, "low" in (fields.get("detail"), part.get("detail")), in_result),)
    if (file_id := fields.get("file_id") or part.get("file_id")) and isinstance(file_id, str):
        return document_part({"file_id": file_id}, path, in_result=in_result)
    refusal = BadParameter(
        f"{path}.{name}", what_is(f"{path}.{name}", given), expected="an image as base64, or its URL"
    )
    return (UnreadablePart("an image", refusal),)


def unsupported(kind: str, path: str, what: str = "") -> tuple[UnreadablePart]:
    """Return an `UnreadablePart` for a message part that is not text, an image or a document.

    `kind` describes the part in the placeholder text. The error message uses `what`, or `kind` if `what` is empty.
    """
    refusal = UnsupportedParameter(
        path, f"'{path}' is {what or kind}", expected="text, an image or a document", do="remove it"
    )
    return (UnreadablePart(kind, refusal),)


def misplaced(message: Mapping[str, Any], path: str, image_field: str = "content") -> tuple[UnreadablePart, ...]:
    """Return an unreadable part for each attachment field of the message that belongs to another protocol."""
    expected = f"text, and images in '{image_field}'"
    params = (f"{path}.{name}" for name in _ATTACHMENT_FIELDS if name != image_field and message.get(name))
    refusals = (
        UnsupportedParameter(param, f"this route does not read '{param}'", expected=expected) for param in params
    )
    return tuple(UnreadablePart("an attachment", refusal) for refusal in refusals)


def question_parts(messages: Messages) -> list[_Attachment]:
    """Return the attachments of the current question, which must not be dropped silently.

    These are the attachments from the last user message onwards, plus those in the system prompt of a new chat.

    The result is empty if a tool result comes directly before the last user message, or anywhere after it. Coding
    agents use such a user message to pass a tool's files.
    """
    roles = [message["role"] for message in messages]
    last = max((index for index, role in enumerate(roles) if role == "user"), default=0)
    if "tool" in roles[max(0, last - 1) :]:
        return []
    system = (
        []
        if "assistant" in roles[:last]
        else [each for each in messages[:last] if each["role"] not in ("user", "tool")]
    )
    contents = (message.get("content") for message in (*system, *messages[last:]))
    return [part for content in contents if isinstance(content, tuple) for part in content if not isinstance(part, str)]


def with_notes(messages: Messages, warnings: list[str] | None = None) -> tuple[dict[str, Any], ...]:
    """Replace each `UnreadablePart` with a placeholder text, and append a warning about it to `warnings`.

    Raises:
        BadParameter: the current question (`question_parts`) has an unreadable part.
    """
    for part in question_parts(messages):
        if isinstance(part, UnreadablePart):
            raise part.refusal

    def noted(part: str | _Attachment) -> Content:
        if not isinstance(part, UnreadablePart):
            return (part,)
        if warnings is not None:
            warnings.append(f"left out {part.kind}: {part.refusal.what}")
        return f"[{part.kind}, which you cannot read]"

    return tuple(map(dict, _changed(messages, lambda content: joined(map(noted, content), "\n"))))


def left_out(param: str, reason: str) -> str:
    """The warning for a part of a request that the model does not get."""
    return f"left out '{param}': {reason}"


def joined(contents: Iterable[Content], separator: str = "") -> Content:
    """Concatenate contents. `separator` goes only between texts, since the chat template delimits images."""
    parts = [part for content in contents for part in ((content,) if isinstance(content, str) else content)]
    out: list[str | _Attachment] = []
    for is_text, group in groupby(parts, lambda part: isinstance(part, str)):
        run = list(group)
        out += [join_in_steps([str(text) for text in run], separator)] if is_text else run
    if not all(isinstance(part, str) for part in out):
        return tuple(filter(None, out))
    return str(out[0]) if out else ""


def attachments_in(messages: Messages) -> Iterator[ImageSource | DocumentSource]:
    for message in messages:
        if isinstance(content := message.get("content"), tuple):
            yield from (part for part in content if isinstance(part, ImageSource | DocumentSource))


def sources_in(messages: Messages) -> Iterator[ImageSource]:
    return (part for part in attachments_in(messages) if isinstance(part, ImageSource))


def with_parts(messages: Messages, image_part: Callable[[ImageSource], Mapping[str, Any]]) -> Messages:
    """Convert contents with images to the lists of parts that `TextSide.render_chat` expects.

    `image_part` builds the part for each image, and is called in the order of `sources_in`.
    """

    def parts(content: Content) -> list[Mapping[str, Any]]:
        return [
            image_part(part) if isinstance(part, ImageSource) else {"type": "text", "text": part} for part in content
        ]

    return _changed(messages, parts)


def without_images(messages: Messages, stand_in: str = UNREADABLE) -> Messages:
    """The messages with a line of text in place of each image."""

    def text(content: Content) -> Content:
        return joined(filter(None, (part if isinstance(part, str) else stand_in for part in content)), "\n")

    return _changed(messages, text)


def without_unreadable(messages: Messages, is_readable: Iterable[bool]) -> Messages:
    """Replace unreadable images with the text `UNREADABLE`. `is_readable` is in the order of `sources_in`."""
    verdicts = iter(is_readable)

    def readable(content: Content) -> Content:
        parts = [part if isinstance(part, str) else (part,) if next(verdicts) else UNREADABLE for part in content]
        return joined(parts, "\n") if UNREADABLE in parts else content

    return _changed(messages, readable)


def _changed(messages: Messages, change: Callable[[Content], Any]) -> Messages:
    return tuple(
        {**message, "content": change(content)} if isinstance(content := message.get("content"), tuple) else message
        for message in messages
    )
