"""Converts an e-mail to text as a mail program shows it: the headers, the body, and the text of each attachment.

`mime` and `outlook` parse the two formats in which a message is saved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.document import MAX_CHARACTERS, MAX_NESTING, Extracted, format_labels, too_large
from meshinfer.extras.documents.pictures import is_icon, rendered
from meshinfer.extras.documents.sections import chosen_indexes
from meshinfer.parsers.formats import format_of

HEADERS = ("From", "To", "Cc", "Bcc", "Date", "Subject")
"""The headers that mail programs show. The others describe the delivery, and often take more tokens than the body."""

_ReadFile = Callable[[bytes, str, int], Extracted]
"""Reads an attachment, given its content, its name and its nesting depth. Raises BadInput."""


@dataclass(slots=True)
class SavedMail:
    headers: dict[str, str]
    bodies: list[str] = field(default_factory=list[str])
    """The parts of the message's text. There are several if attachments interrupt it."""
    attachments: list[tuple[str, bytes | Callable[[], SavedMail]]] = field(default_factory=list)
    """Each attachment's name (possibly empty) and its content or, for an attached message, its parser function."""
    notices: list[str] = field(default_factory=list[str])


def read_mails(
    mails: Sequence[Callable[[], SavedMail]], name: str, depth: int, read_file: _ReadFile, choice: str
) -> Extracted:
    """Read one message, or all of a mailbox. An unreadable attachment gets a notice, and does not fail its message.

    `choice` selects messages of a mailbox, such as `1-5,8`. The others are not parsed, and their sections are empty.
    """
    labels = [f"message {number}" for number in range(1, len(mails) + 1)]
    wanted = {*(chosen_indexes(labels, choice, name) if choice and len(mails) > 1 else range(len(mails)))}
    writer, texts, sections, size = _Writer(name, read_file), list[str](), list[tuple[str, int]](), 0
    for index, (label, mail) in enumerate(zip(labels, mails, strict=True)):
        sections.append((label, size))
        texts.append(f"[{label}]\n{writer.text_of(mail(), depth)}\n\n" if index in wanted else "")
        if (size := size + len(texts[-1])) > MAX_CHARACTERS:
            refusal = too_large(name, f"has more than {MAX_CHARACTERS:,} characters")
            do = f"choose some of its {len(mails):,} messages, as with --pages 1-20"
            raise BadInput(refusal.what, do=do if len(mails) > 1 else refusal.do)
    if len(texts) == 1:
        texts, sections = [texts[0].partition("\n")[2]], []
    return Extracted("".join(texts), writer.pictures, tuple(dict.fromkeys(writer.notices)), tuple(sections))


class _Writer:
    """Converts the messages of one file to text, and collects their pictures and notices."""

    def __init__(self, name: str, read_file: _ReadFile) -> None:
        self._name, self._read_file = name, read_file
        self.pictures: dict[str, Callable[[], bytes]] = {}
        self.notices: list[str] = []

    def text_of(self, mail: SavedMail, depth: int) -> str:
        self.notices += mail.notices
        head = "\n".join(f"{name}: {' '.join(value.split())}" for name, value in mail.headers.items() if value.strip())
        attached = (self._attachment(" ".join(name.split()), content, depth + 1) for name, content in mail.attachments)
        return "\n\n".join(part.strip("\n") for part in (head, *mail.bodies, *attached) if part.strip())

    def _attachment(self, name: str, content: bytes | Callable[[], SavedMail], depth: int) -> str:
        label = f"attachment {name}" if name else "attachment"
        if depth > MAX_NESTING:
            return self._unread(label, f"it is inside more than {MAX_NESTING} messages")
        if isinstance(content, bytes) and format_of(content, name) == "image":
            return self._image(label, content)
        try:
            if isinstance(content, bytes):
                text = self._added(self._read_file(content, name or "it", depth))
            else:
                text = self.text_of(content(), depth)
        except BadInput as error:
            return self._unread(label, error.what)
        return f"[{label}]\n{text.rstrip()}\n[end of {label}]" if text.strip() else f"[{label}, without text]"

    def _unread(self, label: str, cause: str) -> str:
        self.notices.append(f"The model does not see the {label} of {self._name}: {cause}.")
        return f"[{label}, not readable]"

    def _image(self, label: str, image: bytes) -> str:
        render: Callable[[], bytes] = lambda: image  # noqa: E731 - the runner also decodes HEIC and AVIF
        with suppress(OSError, ValueError):
            if is_icon(image):
                return ""
            render = partial(rendered, image)
        return f"[{label}: {self._added_picture(render)}]"

    def _added(self, found: Extracted) -> str:
        """Collect an attachment's notices and pictures.

        Returns its text, followed by a reference such as `[pictures 2 to 4]`. Pictures are numbered across the file.
        """
        self.notices += found.notices
        labels = [self._added_picture(render) for render in found.pictures.values()]
        return f"{found.text}\n[{format_labels(labels)}]" if labels else found.text

    def _added_picture(self, render: Callable[[], bytes]) -> str:
        self.pictures[label := f"picture {len(self.pictures) + 1}"] = render
        return label
