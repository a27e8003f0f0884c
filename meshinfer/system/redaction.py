"""Removes secrets, names and addresses from text that leaves this machine or its mesh."""

from __future__ import annotations

import getpass
import ipaddress
import json
import os
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

_SECRET_VARIABLE = re.compile(r"TOKEN|SECRET|PASSW|CREDENTIAL|KEY|JOIN_CODE|PROXY|ENDPOINT", re.IGNORECASE)
_LEAST_SECRET_CHARACTERS = 6
"""Minimum length of an environment variable's value for it to be redacted.

Shorter values are flags rather than secrets, as in TOKENIZERS_PARALLELISM=false.
"""
_COMMON_NAMES = frozenset({"root", "runner", "user", "localhost", "local", "meshinfer"})
"""User and host names that are not redacted: they identify nobody, and occur in logs as ordinary words."""
_PATTERNS = {
    r"(?<=://)[^\s/]*@": "<secret>@",
    r"\bhf_[A-Za-z0-9]{16,}|(?<=Bearer )\S+": "<secret>",
    r"\b(?:GPU|MIG)-[0-9a-f]{8}[0-9a-f-]*": "<gpu>",
    r"\bS-1-(?:5-21|12-1)(?:-\d+)+": "<user>",
    r"\b(?:[0-9A-Fa-f]{2}:){5}[0-9A-Fa-f]{2}\b(?!:)": "<address>",
    r"\b(?:wlx|enx)[0-9a-f]{12}\b": "<adapter>",  # Linux names a USB adapter by its address
}
_ADDRESS = re.compile(
    r"(?<![\w.])(?:\d{1,3}\.){3}\d{1,3}(?!\w|\.\d|-\w)"  # not a version such as 5.15.167.4-microsoft
    r"|(?<![\w:])(?:[0-9A-Fa-f]{0,4}:){2,7}[0-9A-Fa-f]{1,4}(?!\w|\.\d)"
)
_PATH = re.compile(r"""(?<![\w/])(?:[A-Za-z]:[\\/]|\\\\|~?[\\/](?=[\w./]))[^\s'"`,;)]*(?<![.:])""")
_URL = re.compile(r"""\b\w+://[^\s'"`,;)]*(?<![.:])""")
_LONG_ID = re.compile(r"(?<![0-9A-Za-z])[0-9a-f]{16,}(?![0-9A-Za-z])")


def private_texts(directory: Path, secrets: Iterable[str]) -> dict[str, str]:
    """Map this machine's names, places and secrets to their placeholders. `directory` is a temporary one."""
    host = socket.gethostname()
    names = dict.fromkeys((host, host.partition(".")[0]), "<host>")
    with suppress(KeyError, OSError):  # a container's user may have no name
        names[getpass.getuser()] = "<user>"
    return {
        **{name: shown for name, shown in names.items() if name and name not in _COMMON_NAMES},
        **dict.fromkeys(_spellings(directory), "<temporary>"),
        **secret_texts((), secrets),
    }


def secret_texts(directories: Iterable[Path], secrets: Iterable[str]) -> dict[str, str]:
    """Map `secrets` and those of the environment to a placeholder, and `directories` and the user's home to `~`."""
    paths = list(directories)
    with suppress(RuntimeError):  # a container's user may have no home
        paths.append(Path.home())
    values = [value for name, value in os.environ.items() if _SECRET_VARIABLE.search(name)]
    passwords = [found for value in values for found in re.findall(r"^(?:\w+://)?[^:/]*:(.+)@", value)]
    long_values = [value for value in values if len(value) >= _LEAST_SECRET_CHARACTERS]
    found = {
        **{text: "~" for path in paths for text in _spellings(path)},
        **dict.fromkeys((*secrets, *long_values, *passwords, *map(unquote, passwords)), "<secret>"),
    }
    return {text: shown for text, shown in found.items() if text}


def _spellings(path: Path) -> list[str]:
    """The ways in which a path can appear in logs: native, with forward slashes, and escaped for Python or JSON."""
    forms = [form for form in (path, path.resolve()) if form.name]
    return [
        text
        for form in forms
        for text in (str(form), form.as_posix(), repr(str(form))[1:-1], json.dumps(str(form))[1:-1])
    ]


def replaced(text: str, private: Mapping[str, str]) -> str:
    """Replace each key of `private` by its placeholder, and whatever looks like a token or a device's id."""
    shown = {each.lower(): placeholder for each, placeholder in private.items()}
    # Match a short name such as `al` only as a whole word, because it also occurs inside other words.
    patterns = [
        re.escape(each) if len(each) >= _LEAST_SECRET_CHARACTERS else rf"(?<![^\W_]){re.escape(each)}(?![^\W_])"
        for each in sorted(private, key=len, reverse=True)
    ]
    if patterns:  # in one pass, so that no placeholder is replaced again
        text = re.sub(
            "|".join(patterns), lambda found: shown.get(found[0].lower(), "<name>"), text, flags=re.IGNORECASE
        )
    for pattern, placeholder in _PATTERNS.items():
        text = re.sub(pattern, placeholder, text)
    return text


def redacted(text: str, private: Mapping[str, str]) -> str:
    """Like `replaced`, and without network addresses."""
    return _ADDRESS.sub(_without_address, replaced(text, private))


def without_paths_and_ids(text: str) -> str:
    """Remove paths, URLs and long hexadecimal ids. Replace known directories first, as they may contain spaces."""
    return _LONG_ID.sub("<id>", _PATH.sub("<path>", _URL.sub("<url>", text)))


def _without_address(match: re.Match[str]) -> str:
    try:
        return "<loopback>" if ipaddress.ip_address(match[0]).is_loopback else "<address>"
    except ValueError:  # not an IP address, for example a time of day
        return match[0]
