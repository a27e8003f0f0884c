"""Addresses of the model hub, as people copy them from browsers and other programs. Does not import the hub's library."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

from meshinfer.base.display import without_login
from meshinfer.base.errors import BadInput
from meshinfer.models.sources.quantisations import quantisation_of, tag_of_file, with_tag
from meshinfer.system.file_names import is_native_path
from meshinfer.system.terminal import program_word

_HUB_HOSTS = ("huggingface.co", "www.huggingface.co", "hf.co")
HUB_PREFIXES = tuple(f"{host}/" for host in _HUB_HOSTS)
"""How an address of the hub begins when it is written without `https://`."""
_OTHER_PAGES = ("collections", "datasets", "papers", "spaces")
_ADDRESS = re.compile(
    r"(?:https?://(?:[^/]*@)?|(?:ssh://)?git@)(?P<host>[^/:]+)(?::\d+)?[/:](?P<rest>.+)", re.IGNORECASE
)

_TAGGED = re.compile(r"\w[\w.-]*/[\w.-]+:[\w./+-]+")
"""How llama.cpp and Ollama name one GGUF model of a repository: `owner/name:Q8_0`, or `owner/name:FILE.gguf`."""


def is_path(what: str) -> bool:
    """Whether `what` has the form of a path. `owner/name` does not, even if such a directory exists."""
    if is_native_path(what):
        return True
    if "://" in what or what.casefold().startswith(HUB_PREFIXES) or is_tagged(what):
        return False
    return what.startswith(("/", "./", "../", "~")) or what in {".", ".."} or what.casefold().endswith((".gguf", "/"))


def repository_of(text: str) -> str:
    """Extract `owner/name` from a hub URL or git address. Other text is returned unchanged.

    If the address names a GGUF file or a quantisation, the result is that model's id (`quantisations`).

    Raises:
        BadInput: the address is on another host, or specifies a revision other than `main`.
    """
    if text.casefold().startswith(HUB_PREFIXES):
        text = f"https://{text}"
    elif text.casefold().startswith("hf://"):
        text = f"https://{_HUB_HOSTS[0]}/{text[len('hf://') :].removeprefix('models/')}"
    if not (address := _ADDRESS.fullmatch(text)):
        return _with_choice(*text.split(":")) if is_tagged(text) else text.removesuffix(".git")
    mirror = urlsplit(os.environ.get("HF_ENDPOINT", "")).hostname
    if address["host"].casefold() not in (*_HUB_HOSTS, mirror):
        raise BadInput(
            f"{without_login(text)[:120]!r} is not an address of the hub",
            expected="`owner/name`, or an address on huggingface.co",
            do="for a mirror set HF_ENDPOINT; download other files yourself and pull their directory",
        )
    owner, name, *more = [*re.split(r"[?#]", address["rest"])[0].strip("/").split("/"), ""]
    if owner in _OTHER_PAGES:
        return text
    if more and more[0] in ("discussions", "settings"):
        more = []
    if len(more) > 2 and more[1] != "main":
        repository = f"{owner}/{name}"
        raise BadInput(
            f"{without_login(text)[:120]!r} names the revision {more[1]}",
            expected="the newest one",
            do=f"`{hf_command()} download {repository} --revision {more[1]} --local-dir ./{name}`, then `meshinfer models pull ./{name}`",
        )
    name, _, tag = name.partition(":")
    repository = f"{owner}/{name}".strip("/").removesuffix(".git")
    path = unquote("/".join(more[2:]).strip("/"))
    is_folder = quantisation_of(path) == path.upper()
    return _with_choice(repository, tag or (path if is_folder or path.casefold().endswith(".gguf") else ""))


def is_tagged(text: str) -> bool:
    """Whether `text` has the form `owner/name:TAG`."""
    return _TAGGED.fullmatch(text) is not None


def _with_choice(repository: str, choice: str) -> str:
    return with_tag(repository, tag_of_file(repository, choice) if choice.casefold().endswith(".gguf") else choice)


def hf_command() -> str:
    """The command that runs the hub's CLI `hf`, which is installed with meshinfer but may not be on the PATH."""
    return "hf" if shutil.which("hf") else program_word(str(Path(sys.executable).with_name("hf")))
