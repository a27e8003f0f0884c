"""Reads documents in a confined process. Both ends are in this module.

The parsers are native libraries that read untrusted files. In a process of their own they cannot crash the agent or hold
its GIL, limits for time and memory can be enforced, and their memory is freed when the process ends.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.display import printable_line
from meshinfer.base.errors import BadInput
from meshinfer.base.units import MIB, format_bytes
from meshinfer.extras.documents.document import (
    MAX_CHARACTERS,
    MAX_FILE_BYTES,
    MAX_MEMORY_BYTES,
    MAX_PICTURES,
    MAX_SECTIONS,
    READ_SECONDS,
    Document,
    DocumentPicture,
    too_large,
)
from meshinfer.parsers.process import (
    Confinement,
    Parser,
    ParserEnded,
    ParserLimits,
    ParserTooLarge,
    ParserTooSlow,
    serve_parser,
)

_IDLE_SECONDS = 30.0
"""Idle time after which the process is ended. Restarting it delays the next document by 0.7 s."""
_MAX_GROWTH_BYTES = 128 * MIB
"""How much larger than its file a document's text and pictures may be. 32 scanned pages of noise take 80 MB as JPEG."""
_NOTICE_CHARACTERS = 2000
_LABEL_CHARACTERS = 256


@dataclass(frozen=True, slots=True)
class _Reply:
    """A `Document` as the confined process returns it, with size limits because that process is not trusted."""

    format: Annotated[str, sized(1, 16)]
    text: Annotated[bytes, sized(0, 4 * MAX_CHARACTERS)]
    """The text in UTF-8. It may contain lone surrogates, which a damaged font can produce."""
    pictures: Annotated[tuple[tuple[Annotated[str, sized(1, 32)], bytes], ...], sized(0, MAX_PICTURES)]
    notices: Annotated[tuple[Annotated[str, sized(1, _NOTICE_CHARACTERS)], ...], sized(0, 32)]
    sections: Annotated[tuple[tuple[Annotated[str, sized(1, _LABEL_CHARACTERS)], int], ...], sized(0, MAX_SECTIONS)]


class DocumentProcess:
    """Reads documents in confined processes, one for each client key, which start on demand. Not thread-safe."""

    def __init__(self) -> None:
        self._parser = Parser(__name__, "read documents", _Reply, _IDLE_SECONDS)

    def read(
        self, file: bytes | str, name: str, *, with_pictures: bool, client_key_id: str = "", pages: str = ""
    ) -> Document:
        """Read a file, base64 or a data URL. Blocks. Raises BadInput for the reasons of `reading.read`, or beyond a limit."""
        name = printable_line(name)[-255:]
        if (size_bytes := len(file) * 3 // 4 if isinstance(file, str) else len(file)) > MAX_FILE_BYTES:
            raise too_large(name, f"has more than {format_bytes(MAX_FILE_BYTES)}")
        limits = ParserLimits(READ_SECONDS, MAX_MEMORY_BYTES, size_bytes + _MAX_GROWTH_BYTES)
        try:
            return self._parser.parse(
                client_key_id, (file, name, with_pictures, pages), limits, lambda reply: _document(reply, with_pictures)
            )
        except ParserTooSlow:
            raise too_large(name, f"was not read within {READ_SECONDS:.0f} s") from None
        except ParserTooLarge:
            raise too_large(name, f"needs more than {format_bytes(MAX_MEMORY_BYTES)} of memory") from None
        except ParserEnded:
            do = "save it again, or free some memory"
            raise BadInput(f"{name} ended the process that reads documents", do=do) from None

    def confinement(self) -> Confinement:
        """See `Parser.confinement`."""
        return self._parser.confinement()


def _document(reply: _Reply, with_pictures: bool) -> Document:
    text = reply.text.decode(errors="surrogatepass")
    if len(text) > MAX_CHARACTERS or not reply.format.isalnum() or (reply.pictures and not with_pictures):
        raise ValueError("not a document")
    pictures = tuple(DocumentPicture(printable_line(label), data) for label, data in reply.pictures)
    sections = tuple((printable_line(label), characters) for label, characters in reply.sections)
    return Document(reply.format, text, pictures, tuple(map(printable_line, reply.notices)), sections)


def main() -> None:
    from meshinfer.extras.documents.reading import read  # noqa: PLC0415 - only this process loads the libraries
    from meshinfer.extras.documents.trial import read_trial_files  # noqa: PLC0415

    def parse(file: bytes | str, name: str, with_pictures: bool, pages: str) -> _Reply:
        found = read(file, name, with_pictures=with_pictures, pages=pages)
        pictures = tuple((each.label, each.data) for each in found.pictures)
        notices = tuple(printable_line(each)[:_NOTICE_CHARACTERS] for each in found.notices)
        sections = tuple((printable_line(label)[:_LABEL_CHARACTERS], size) for label, size in found.sections)
        return _Reply(found.format, found.text.encode(errors="surrogatepass"), pictures, notices, sections)

    serve_parser(parse, read_trial_files)


if __name__ == "__main__":
    main()
