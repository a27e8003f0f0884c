"""What commands say about the addresses at which other machines reach the mesh. Reads the reply of `GET /name`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import get

if TYPE_CHECKING:
    from meshinfer.api.admin.mesh_name import NameAnswer

NAME_RISK = (
    "Any host on a network can claim this name, and over plain HTTP it then gets clients' keys and chats. "
    "Prefer HTTPS, and never use the owner's key with the name."
)
TUNNEL_RISK = (
    "A tunnel that hides itself and runs under your account, such as `ssh -L`, gives its users the owner's rights. "
    "Run `meshinfer config set api_key` before you use one."
)


def access_of(url: str, api_key: str) -> NameAnswer:
    """The mesh's name and its open laptops."""
    with suppress(MeshinferError):
        return get(url, api_key, "/name")
    return {"name": None, "url": None, "laptops": []}


def is_answered(access: NameAnswer) -> bool:
    return any(each["answers"] for each in access["laptops"])


def access_lines(access: NameAnswer) -> list[str]:
    """Say where clients with keys reach the mesh; nothing if it is closed and has no name."""
    if access["url"]:
        return [f"The mesh's address is {access['url']}.", *name_lines(access)]
    places = ", ".join(f"{each['name']} at {each['url']}" for each in access["laptops"])
    return [f"Open to other machines: {places}."] if places else []


def name_lines(access: NameAnswer) -> list[str]:
    """Say which laptops answer the mesh's name, and why the other open ones do not."""
    answering = ", ".join(f"{each['name']} ({each['url']})" for each in access["laptops"] if each["answers"])
    lines = [f"Answered by {answering}."] if answering else []
    if not access["laptops"]:
        lines.append("No laptop answers it yet. Run `meshinfer open` on each one that should.")
    lines += [
        f"{each['name']} is open at {each['url']}, but does not answer the name: that needs the same scheme and port."
        for each in access["laptops"]
        if not each["answers"]
    ]
    if access["laptops"] and not answering:
        lines.append(f"`meshinfer name {access['name']}` moves the name to the scheme and port of an open laptop.")
    return lines
