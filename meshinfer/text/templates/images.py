"""Renders conversations with images. Pure.

While a conversation is adapted, each image is a secret placeholder word in its message's text. Just before rendering,
the placeholder becomes an image content part. The template's output for that part is then replaced by the placeholder
again, so the template still controls the text around the image.

| the template …                                      | gets image parts in  |
|-----------------------------------------------------|----------------------|
| writes every image part                             | all messages         |
| refuses or drops those of results or system prompts | the user's messages  |
| knows none, as in many GGUF files                   | no message           |

In all other messages the placeholder stays in the text, so the image appears where the client put it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.base.sequences import shared_length
from meshinfer.text.templates.chat_template import Template


def image_indexes(messages: Sequence[Mapping[str, Any]]) -> set[int]:
    """The `index` of each image part."""
    contents = (content for message in messages if isinstance(content := message.get("content"), list | tuple))
    return {part.get("index", 0) for content in contents for part in content if _is_image(part)}


def _is_image(part: Any) -> bool:
    return isinstance(part, Mapping) and part.get("type") == "image"


class ImageTemplate:
    """Wraps a chat template so that image placeholders in the messages also appear in the rendered text."""

    def __init__(self, template: Template, secret: str) -> None:
        self.source = template.source
        self._template = template
        # The placeholder has only letters and digits, which no template filter escapes.
        self._prefix = f"x{secret.encode().hex()}x"
        self._word = re.compile(f"{self._prefix}([0-9]+)x")

    def with_words(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        """`message` with its image parts replaced by placeholder words."""
        if not isinstance(content := message.get("content"), list | tuple):
            return message
        parts = [f"{self._prefix}{part.get('index', 0)}x" if _is_image(part) else part for part in content]
        return {**message, "content": parts}

    def split(self, text: str) -> tuple[list[str], list[int]]:
        """Split `text` at its image placeholders. Returns the surrounding texts and the images' indexes."""
        pieces = self._word.split(text)
        return pieces[::2], [int(index) for index in pieces[1::2]]

    @cached_property
    def image_text(self) -> str:
        """The text that the template writes for an image part, stripped. Empty if it does not support images."""
        first, last = ({"type": "text", "text": text} for text in ("probe_a", "probe_z"))
        try:
            plain, shown = (
                self._template.render([{"role": "user", "content": parts}])
                for parts in ([first, last], [first, {"type": "image"}, last])
            )
        except BadInput:
            return ""
        # The template does not concatenate the parts: it makes a message of each, ignores the list or prints it. Use
        # the last tag that appears only in the rendering with the image.
        if not re.search(r"probe_a\s*probe_z", plain):
            return next((marker for marker in reversed(re.findall("<[^<>]+>", shown)) if marker not in plain), "")
        # End the common prefix at the last text. A template may move the image after the texts, and the image's marker
        # may share its first characters with the marker that otherwise follows.
        start = min(shared_length(plain, shown), plain.index("probe_z") + len("probe_z"))
        return shown[start:].removesuffix(plain[start:]).strip() if shown.endswith(plain[start:]) else ""

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """Render like `ChatTemplate.render`, keeping image placeholders. No message may contain `image_text`."""
        having = [at for at, message in enumerate(messages) if self._prefix in (message.get("content") or "")]
        of_user = [at for at in having if messages[at].get("role") == "user"]
        for chosen in dict.fromkeys(map(tuple, (having, of_user))) if self.image_text else ():
            given = [self._in_parts(message) if at in chosen else message for at, message in enumerate(messages)]
            words = [word[0] for at in chosen for word in self._word.finditer(messages[at]["content"])]
            with suppress(BadInput):
                rendered = self._template.render(given, tools=tools, template_arguments=template_arguments)
                first, *others = rendered.split(self.image_text)
                if len(others) == len(words):
                    return first + "".join(word + text for word, text in zip(words, others, strict=True))
        return self._template.render(messages, tools=tools, template_arguments=template_arguments)

    def _in_parts(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        parts: list[dict[str, str]] = []
        for at, text in enumerate(self.split(message["content"])[0]):
            parts += [{"type": "image"}] if at else []
            parts += [{"type": "text", "text": text}] if text else []
        return {**message, "content": parts}
