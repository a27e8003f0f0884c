"""Builds a user's message from its attachments and from the images whose paths are in its text, as in Ollama.

The start of a path is found by testing which files exist. An image's path is removed from the text. A bare name such as
`cat.png` stays in it, because the sentence may need it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.agent_lookup import model_capabilities
from meshinfer.cli.conversation.streaming import Dials, Message
from meshinfer.cli.output.terminal import err, printable, warn
from meshinfer.extras.documents.cli.attachments import (
    AttachedFile,
    ContentPart,
    content_of,
    file_content,
    has_vision,
    image_format,
    image_part,
    text_part,
    valid_name,
)
from meshinfer.extras.documents.cli.dragged_files import LONGEST_PATH, ROOT, files_named, is_untested, named_shares
from meshinfer.extras.documents.document import EXTENSIONS

_EXTENSION = re.compile(r"\.(png|jpe?g|gif|webp|hei[cf]|avif|bmp|tiff?)(?!\.?\w)", re.IGNORECASE)
_START = re.compile(r"""(?<![^\s'"`(:,])\S""")
_ROOTED = re.compile(rf"""(?<![^\s'"]){ROOT}(?:\\ |[^\s'"])+$|(?<=['"]){ROOT}[^'"]+$""")
_WORD = re.compile(r"""(?<!\w)(['"`])([^\n]{1,1024}?)\1|((?:\\ |[^\s(])+)""")
_ONLY_NAME = "put it in backticks to send only its name"
_PLAIN_DOCUMENTS = frozenset((".txt", ".csv", ".tsv"))
"""Other text files, such as `package.json` and `README.md`, are often named in general questions."""
_MOST_WARNINGS = 3
"""Maximum warnings of each kind about file names in a message. A pasted log may name hundreds of files."""


def split_paths(text: str, shares: Collection[str] | None = None) -> tuple[str, list[Path], list[str]]:
    """Split `text` into the text without image paths, the image files found, and the paths that do not exist.

    `shares` are the network paths that may be checked for existence. The default is `named_shares([text])`.
    """
    shares = named_shares([text]) if shares is None else shares
    rest, files, missing, copied = "", list[Path](), list[str](), 0
    for extension in _EXTENSION.finditer(text):
        end = extension.end()
        first = max(copied, text.rfind("\n", 0, end) + 1, end - LONGEST_PATH)
        starts = (match.start() for match in _START.finditer(text, first, extension.start()))
        found = next(((start, file) for start in starts for file in files_named(text[start:end], shares)), None)
        if found is None:
            if (match := _ROOTED.search(text, first, end)) and not is_untested(match[0], shares):
                missing.append(match[0])
            continue
        start, file = found
        files.append(file)
        if not re.search(r"[/\\](?! )", text[start:end]):
            rest, copied = rest + text[copied:end], end
            continue
        is_quoted = start > copied and text[start - 1] in "'\"`" and text[end : end + 1] == text[start - 1]
        rest, copied = rest + text[copied : start - is_quoted].rstrip(" "), end + is_quoted
    return (rest + text[copied:]).strip() if files else text, list(dict.fromkeys(files)), missing


def user_message(
    dials: Dials,
    typed: str,
    attachments: Sequence[AttachedFile],
    sources: Iterable[str],
    piped: str = "",
    piped_image: bytes = b"",
) -> Message:
    """Build the user message. Of the paths in `typed`, only images are opened, so pasted text cannot attach a document.

    `sources` are the pastes or arguments that make up `typed`. A network path is opened only if `typed` or one of them
    consists only of paths.

    Raises:
        BadInput: a file is unreadable or useless to the model, or an image path outside any sentence does not exist.
    """
    shares = named_shares((typed, *sources))
    text, files, missing = split_paths(typed, shares)
    refuse_missing_images(dials, (name for name in missing if _stands_apart(name, text)))
    _warn_of_unsent(dials, text, [*files, *(Path(each.name) for each in attachments if each.name)], missing, shares)
    if files and not takes_images(dials):
        if any(_is_asked_about(file.name, typed) for file in files):
            do = f"choose one that `meshinfer models list` marks as taking images, or {_ONLY_NAME}"
            raise BadInput(f"{dials.model} takes no images", do=do)
        warn(f"{dials.model} takes no images, so it only gets the path. `meshinfer models list` shows which do.")
        text, files = typed, []
    parts = [part for each in attachments for part in attached_parts(dials, each)]
    parts += _image_parts(piped_image) if piped_image else []
    parts += [part for file in files for part in _image_parts(_read(file), valid_name(Path(file.name)))]
    parts += [text_part(each) for each in (piped, text) if each.strip()]
    return {"role": "user", "content": content_of(parts)}


def attached_parts(dials: Dials, attachment: AttachedFile) -> list[ContentPart]:
    """What the model gets of an attachment, whose notices are printed. Raises BadInput if it would get nothing."""
    sees = takes_images(dials) if attachment.is_image else has_vision(dials)
    attachment.show_notices(has_vision=sees)
    return attachment.parts(has_vision=sees)


def _image_parts(image: bytes, name: str = "") -> list[ContentPart]:
    """The image itself, or the labelled pages of a TIFF file that has several."""
    attachment = AttachedFile(image, name)
    attachment.show_notices(has_vision=True)
    return [image_part(image)] if attachment.is_image else attachment.parts(has_vision=True)


def refuse_missing_images(dials: Dials, words: Iterable[str]) -> None:
    """Raise BadInput if a word is the path of a missing image, whose content the model would otherwise invent."""
    for word in words:
        is_path = is_image_name(word) and (re.match(ROOT, word) or not re.search(r"\s|://", word))
        if is_path and not (is_untested(word, named_shares([word])) or split_paths(word)[1]) and takes_images(dials):
            raise BadInput(f"there is no file {word}", do="check its path")


def is_image_name(name: str) -> bool:
    stem, dot, extension = name.rpartition(".")
    return bool(stem and _EXTENSION.fullmatch(dot + extension))


def _stands_apart(name: str, text: str) -> bool:
    """Whether `name` stands outside any sentence, unlike the path in "Save the plot as ./out.png"."""
    before, _, after = (part.strip(" '\"") for part in text.partition(name))
    return before[-1:] in ("", ".", "?", "!", ":", "\n") and (not after or after[0].isupper())


def _is_asked_about(name: str, text: str) -> bool:
    """Whether a file that `text` names is probably its subject. A pasted log and a quoted command only mention files."""
    return "\n" not in text.strip() and not any(name in quoted for quoted in text.split("`")[1::2])


def _warn_of_unsent(
    dials: Dials, text: str, files: Sequence[Path], missing: Sequence[str], shares: Collection[str]
) -> None:
    """Warn about files and URLs that a question mentions but whose content is not sent to the model.

    Raises:
        BadInput: the question is about a document that is not attached, so the model would invent its content.
    """
    words = dict.fromkeys((found[2] or found[3]).rstrip(".,;:!?)") for found in _WORD.finditer(text))
    known = [*missing, *map(str, files)]
    names = [
        word
        for word in words
        if "." in word and not any(each.endswith(word.replace("\\ ", " ")) or word.endswith(each) for each in known)
    ]
    untested = [name for name in names if is_untested(name, shares)]
    attachable = [name for name in untested if is_image_name(name) or Path(name).suffix.lower() in EXTENSIONS]
    for name in attachable[:_MOST_WARNINGS]:
        warn(
            f"{name} is a network path, so it is sent as text. To attach the file, use --file, or drag it into a chat."
        )
    names = [name for name in names if name not in untested]
    images = [name for name in names if is_image_name(name.partition("?")[0]) and "*" not in name]
    for name in [*missing, *(images if images and takes_images(dials) else ())][:_MOST_WARNINGS]:
        if name.startswith(("http://", "https://")):
            warn(f"{name} is sent as text. To ask about the image, download it first.")
        else:
            warn(f"There is no file {name}, so it is sent as text.")
    present = [name for name in names if name not in images and any(files_named(name, shares))]
    for name in present:
        if Path(name).suffix.lower() in EXTENSIONS | _PLAIN_DOCUMENTS and _is_asked_about(name, text):
            do = f"attach it with --file or by dragging it into a chat, or {_ONLY_NAME}"
            raise BadInput(f"the question names {name}, which is not attached", do=do)
    for name in present[:_MOST_WARNINGS]:
        warn(f"The model gets only the name of {name}. To attach the file, use --file, or drag it into a chat.")
    documents = [name for name in names if re.match(ROOT, name) and Path(name).suffix.lower() in EXTENSIONS]
    absent = [name for name in documents if name not in images and not any(files_named(name, shares))]
    for name in absent[:_MOST_WARNINGS]:
        warn(f"There is no file {name}, so it is sent as text.")


def takes_images(dials: Dials) -> bool:
    """Whether the model accepts images. If that is unknown, returns True and leaves any rejection to the agent."""
    capabilities = model_capabilities(dials.url, dials.api_key).get(dials.model)
    return not capabilities or "vision" in capabilities


def readable_messages(dials: Dials, messages: Sequence[Message]) -> list[Message]:
    """The messages, with images removed if the model does not accept them, as can happen after `/model`."""
    if all(isinstance(each["content"], str) for each in messages) or takes_images(dials):
        return list(messages)
    _note(f"{dials.model} does not see the images of this conversation.")
    return [each if isinstance(each["content"], str) else {**each, "content": _text_of(each)} for each in messages]


def _text_of(message: Message) -> str:
    return "\n".join(part.get("text", "[image]") for part in message["content"])


def _read(file: Path) -> bytes:
    content = file_content(file)
    if not image_format(content):
        raise BadInput(f"{file} is not an image", expected="PNG, JPEG, WebP, GIF, HEIC, AVIF, BMP or TIFF")
    _note(f"Added image {file}.")
    return content


def _note(text: str) -> None:
    err.print(printable(text), style="dim", soft_wrap=True)
