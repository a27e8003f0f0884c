"""Images in the messages of a request, as the client sent them. Pure.

The content of a message is a string, unless it has images. Then it is a tuple of texts and `ImageSource`s.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.validation import shown, what_is
from meshinfer.base.long_text import join_in_steps

IMAGE_TYPES = ("image_url", "input_image", "image")
"""The types of image parts in chat completions, Responses and Anthropic's API. Clients mix them up."""

UNREADABLE = "[an image, which you cannot read]"
"""Replaces an image in a tool result. Agents resend results with every request, so an error would end their conversation."""


@dataclass(frozen=True, slots=True)
class ImageSource:
    """An image that is not decoded yet."""

    param: str
    """Its path in the body."""
    data: str = field(repr=False)
    """Base64, a data URL, or another URL."""
    is_low_detail: bool = False
    in_result: bool = False
    """It is part of a tool result."""


Content = str | tuple[str | ImageSource, ...]
Messages = Sequence[Mapping[str, Any]]


def is_image_part(part: Any) -> bool:
    return isinstance(part, Mapping) and part.get("type") in IMAGE_TYPES


def image_content(part: Mapping[str, Any], path: str, *, in_result: bool = False) -> Content:
    """The content for a part of one of the `IMAGE_TYPES`.

    Raises:
        BadParameter: it has neither data nor a URL, and is not in a tool result.
    """
    name = "source" if part["type"] == "image" else "image_url"
    given = part.get(name)
    fields = given if isinstance(given, Mapping) else {"url": given}
    data = fields.get("data") or fields.get("url")
    if isinstance(data, str) and data:
        return (ImageSource(path, data, "low" in (fields.get("detail"), part.get("detail")), in_result),)
    if in_result:
        return UNREADABLE
    if file_id := fields.get("file_id") or part.get("file_id"):
        what = f"'{path}' refers to the file {shown(file_id)}, but nodes store no files"
        raise UnsupportedParameter(path, what, do="send the image as base64")
    raise BadParameter(f"{path}.{name}", what_is(f"{path}.{name}", given), expected="an image as base64, or its URL")


def joined(contents: Iterable[Content], separator: str = "") -> Content:
    """One content. `separator` goes between texts, but not around images: that is up to the chat template."""
    parts = [part for content in contents for part in ((content,) if isinstance(content, str) else content)]
    out: list[str | ImageSource] = []
    for is_text, group in groupby(parts, lambda part: isinstance(part, str)):
        run = list(group)
        out += [join_in_steps([str(text) for text in run], separator)] if is_text else run
    if any(isinstance(part, ImageSource) for part in out):
        return tuple(filter(None, out))
    return str(out[0]) if out else ""


def sources_in(messages: Messages) -> Iterator[ImageSource]:
    for message in messages:
        if isinstance(content := message.get("content"), tuple):
            yield from (part for part in content if isinstance(part, ImageSource))


def with_parts(messages: Messages, image_part: Callable[[ImageSource], Mapping[str, Any]]) -> Messages:
    """The messages for `TextSide.render_chat`. `image_part` is called in the order of `sources_in`."""

    def parts(content: Content) -> list[Mapping[str, Any]]:
        return [{"type": "text", "text": part} if isinstance(part, str) else image_part(part) for part in content]

    return _changed(messages, parts)


def without_images(messages: Messages, stand_in: str = UNREADABLE) -> Messages:
    """The messages with a line of text in place of each image."""

    def text(content: Content) -> Content:
        return joined(filter(None, (part if isinstance(part, str) else stand_in for part in content)), "\n")

    return _changed(messages, text)


def without_unreadable(messages: Messages, is_readable: Iterable[bool]) -> Messages:
    """The messages with `UNREADABLE` in place of some images. `is_readable` is in the order of `sources_in`."""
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
