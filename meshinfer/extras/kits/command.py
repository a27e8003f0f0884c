"""`meshinfer share`: installs meshinfer on a laptop that has no internet."""

from __future__ import annotations

import errno
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.invitations import own_addresses, warn_of_wsl_nat
from meshinfer.cli.options import ApiKeyOption, HomeOption, bounds, home_or_default
from meshinfer.cli.output.terminal import err, out, printable, say, warn
from meshinfer.cli.shell_completion import known_models
from meshinfer.system.files import temporary_directory

if TYPE_CHECKING:
    from meshinfer.extras.kits.server import ShareServer
    from meshinfer.system.kit.contents import KitContents
    from meshinfer.transport.mesh_key import OwnMesh

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

_ALL_OF_IPV4 = "0.0.0.0"  # noqa: S104 - the program is public, and nothing else is served
_KIT = "A kit"
_PORT = 8000
"""The default port, chosen to be easy to type on the other laptop."""


def share(
    to: Annotated[
        Path | None,
        typer.Option(
            "--to", metavar="DIRECTORY", file_okay=False, help="Write the files there, such as on a USB stick."
        ),
    ] = None,
    host: Annotated[
        str,
        typer.Option(
            "--host",
            metavar="HOST",
            show_default="all of IPv4, or :: in a network with only IPv6",
            help="Address to serve at. :: means all addresses.",
        ),
    ] = "",
    port: Annotated[
        int, typer.Option("--port", metavar="PORT", **bounds(0, 65535), help="Port to serve at. 0: any free port.")
    ] = _PORT,
    home: HomeOption = None,
    systems: Annotated[
        list[str] | None,
        typer.Option(
            "--for",
            metavar="SYSTEMS",
            help="Make a kit for these: all, linux, linux-arm, macos, windows. That needs the internet once.",
            rich_help_panel=_KIT,
        ),
    ] = None,
    models: Annotated[
        list[str] | None,
        typer.Option(
            "--model",
            metavar="MODEL",
            autocompletion=known_models,
            help="Put this model on the stick too. Can be repeated.",
            rich_help_panel=_KIT,
        ),
    ] = None,
    extras: Annotated[
        list[str] | None,
        typer.Option(
            "--extra",
            metavar="EXTRAS",
            help="cuda: for NVIDIA GPUs. vlm: mlx-vlm. llama: llama.cpp for Macs. A model adds those that it needs.",
            rich_help_panel=_KIT,
        ),
    ] = None,
    kernels: Annotated[
        list[Path] | None,
        typer.Option(
            "--kernels",
            metavar="WHEEL",
            exists=True,
            help="Take compiled CPU kernels from this wheel of the same release, or from a folder of them.",
            rich_help_panel=_KIT,
        ),
    ] = None,
    has_join_code: Annotated[
        bool,
        typer.Option(
            "--join-code",
            help="Put the mesh's join code on the stick, so that laptops join by themselves. Anybody with the stick can.",
            rich_help_panel=_KIT,
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Download without asking.", rich_help_panel=_KIT)] = False,
    api_key: ApiKeyOption = "",
) -> None:
    """Install meshinfer on laptops without internet: serves the files until Ctrl-C, or writes them to a USB stick.

    A kit equips blank laptops of any system: `meshinfer share --for all --model MODEL --to DIRECTORY`. A laptop that has
    made a kit, or was installed from one, passes it on. Any other shares its own packages, which need the same system
    and processor and, except on Windows, the same version of Python.
    """
    from meshinfer.extras.kits.sharing import KitOptions, provide_kit, provide_repacked_kit, uses_full_kit
    from meshinfer.system.kit.contents import kept_kit

    place = home_or_default(home)
    options = KitOptions(_words(systems), _words(extras), models or (), kernels or (), has_join_code, yes)
    with temporary_directory() as scratch:
        if uses_full_kit(options, to, place):
            directory, kit = kept_kit(place), provide_kit(options, to, place, api_key)
        else:
            directory, kit = scratch, provide_repacked_kit(scratch, to)
        if to is None:
            _serve(directory, kit, host, port, place)
            return
    out.print(printable(f"The kit is in {to}. Eject the stick before you pull it."), soft_wrap=True)
    say("On each laptop, run `sh install.sh` in that folder, or on Windows double-click install.cmd.")


def _words(values: list[str] | None) -> list[str]:
    return [word for value in values or () for word in value.casefold().replace(",", " ").split()]


def _serve(directory: Path, kit: KitContents, host: str, port: int, home: Path) -> None:
    from meshinfer.extras.kits.server import ShareServer
    from meshinfer.system.network.local_network import firewall_hint
    from meshinfer.transport.addresses import client_hosts, format_address
    from meshinfer.transport.mesh_key import key_of, load_or_make

    has_only_ipv6 = any(":" in each for each in client_hosts("::")[:1])
    if host == _ALL_OF_IPV4 and has_only_ipv6:
        warn(f"This network has only IPv6, which {host} leaves out. Use --host ::")
    host = host or ("::" if has_only_ipv6 else _ALL_OF_IPV4)
    mesh = load_or_make(home)  # if the home has no join code, a temporary one is made for this run
    assert mesh.code is not None
    # The path is a secret that stays the same between runs. It cannot be the join code, because HTTP is not encrypted.
    path = f"/{key_of(mesh.code.reveal()).mac(b'share path')[:5].hex()}"
    try:
        server = ShareServer((host, port), directory, kit, path, partial(_print_joined, home, mesh))
    except OSError as error:
        in_use = error.errno == errno.EADDRINUSE
        raise BadInput(
            f"cannot serve at {host}:{port}: {'the port is in use' if in_use else error.strerror}",
            do="choose another with --port",
        ) from error
    with server:
        hosts = [format_address(each, server.server_port) for each in _hosts_to_show(host)]
        warn_of_wsl_nat()
        if not host.startswith("127.") and (blocked := firewall_hint(server.server_port, needs_discovery=False)):
            warn(f"{blocked}.")
        _show(server, hosts)
        with suppress(KeyboardInterrupt):
            server.serve_forever()


def _hosts_to_show(host: str) -> list[str]:
    """The addresses of a server on `host`, without IPv6 link-local ones: those need the other laptop's scope."""
    from meshinfer.transport.addresses import dialable_hosts

    found = dialable_hosts((host,), include_loopback=False)
    return [each for each in found if not each.startswith("fe80:")] or ["127.0.0.1"]


def _show(server: ShareServer, hosts: list[str]) -> None:
    for host in hosts:
        commands = server.commands(host) | {"a laptop that has meshinfer, to update it": server.update_command(host)}
        for terminal, command in commands.items():
            say(f"Type this into {terminal}{f', in the network of {host}' * (len(hosts) > 1)}:")
            out.print_command(command)
            out.file.flush()
    pages = " or ".join(f"http://{host}{server.path}" for host in hosts)
    err.print(
        Text(f"Or copy the line from {pages} in its browser, and compare the digest. Ctrl-C ends this.", style="dim"),
        soft_wrap=True,
    )


def _print_joined(home: Path, mesh: OwnMesh, address: str) -> None:
    """Report that a laptop has fetched all files, and show how it joins the mesh.

    The secret invitation is not served with the files, because they travel unencrypted. It is printed only to a
    terminal, because redirected output may end up in a log.
    """
    from meshinfer.transport.invitation import format_invitation

    if mesh.code is None or mesh.source == "made" or not err.is_terminal:
        err.print(f"{address} has all files. `meshinfer invite` shows the code with which it joins.")
        return
    err.print(f"{address} has all files. It joins with:")
    err.print_command(f"meshinfer join {format_invitation(mesh.code.reveal(), own_addresses(home))}")
