"""Addresses of the model hub, as people copy them from browsers and other programs. Does not import the hub's library."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from urllib.parse import urlsplit

from meshinfer.base.errors import BadInput
from meshinfer.models.formats.filenames import gguf_type

_HUB_HOSTS = ("huggingface.co", "www.huggingface.co", "hf.co")
HUB_PREFIXES = tuple(f"{host}/" for host in _HUB_HOSTS)
"""How an address of the hub begins when it is written without `https://`."""
_OTHER_PAGES = ("collections", "datasets", "papers", "spaces")
_ADDRESS = re.compile(r"(?:https?://|(?:ssh://)?git@)(?P<host>[^/:]+)(?::\d+)?[/:](?P<rest>.+)", re.IGNORECASE)

TAKEN_TYPES = ("Q4_K_M", "MXFP4")
"""The preferred quantisation types in a GGUF repository (`sources.hub_gguf`). Few have both."""


def repository_of(text: str) -> str:
    """`owner/name` of an address as browsers, git and other programs write it; other text is returned unchanged.

    Raises:
        BadInput: the address is on another host, or names another revision than the newest, or another type of a GGUF
            model than the one that is taken.
    """
    if text.casefold().startswith(HUB_PREFIXES):
        text = f"https://{text}"
    elif text.casefold().startswith("hf://"):
        text = f"https://{_HUB_HOSTS[0]}/{text[len('hf://') :].removeprefix('models/')}"
    if not (address := _ADDRESS.fullmatch(text)):
        repository, _, kind = text.partition(":")  # as llama.cpp and Ollama name one file: `owner/name:Q8_0`
        if "/" not in repository or not gguf_type(kind):
            return text.removesuffix(".git")
        _require_taken(repository, f"*{kind}*", kind, "FILE.gguf")
        return repository
    mirror = urlsplit(os.environ.get("HF_ENDPOINT", "")).hostname
    if address["host"].casefold() not in (*_HUB_HOSTS, mirror):
        raise BadInput(
            f"{text[:120]!r} is not an address of the hub",
            expected="`owner/name`, or an address on huggingface.co",
            do="for a mirror set HF_ENDPOINT; download other files yourself and pull their directory",
        )
    owner, name, *more = [*re.split(r"[?#]", address["rest"])[0].strip("/").split("/"), ""]
    if owner in _OTHER_PAGES:
        return text
    if len(more) > 2 and more[1] != "main":
        repository = f"{owner}/{name}"
        raise BadInput(
            f"{text[:120]!r} names the revision {more[1]}",
            expected="the newest one",
            do=f"`{hf_command()} download {repository} --revision {more[1]} --local-dir ./{name}`, then `meshinfer models pull ./{name}`",
        )
    name, _, kind = name.partition(":")
    repository = f"{owner}/{name}".strip("/").removesuffix(".git")
    file = "/".join(more[2:]).strip("/")
    if file.casefold().endswith(".gguf") or gguf_type(kind):
        _require_taken(repository, file or f"*{kind}*", file or kind, file or "FILE.gguf")
    return repository


def _require_taken(repository: str, pattern: str, named: str, file: str) -> None:
    """Refuse a name that ends in a quantisation type that a pull would not select."""
    if gguf_type(named) not in {"", *TAKEN_TYPES}:
        folder = f"./{repository.partition('/')[2]}"
        raise BadInput(
            f"{named[:120]!r} of {repository} cannot be chosen by name",
            expected=f"{repository}, which pulls its best 4-bit file",
            do=f"`{hf_command()} download {repository} --include {shlex.quote(pattern)} --local-dir {folder}`, then "
            f"`meshinfer models pull {folder}/{file}`",
        )


def hf_command() -> str:
    """The hub's own command, as this user can type it. It is installed with meshinfer, but perhaps not on the PATH."""
    return "hf" if shutil.which("hf") else shlex.quote(str(Path(sys.executable).with_name("hf")))
