"""Serves a kit, and a web page that shows the commands that install it."""

from __future__ import annotations

import hashlib
import hmac
import html
from collections.abc import Callable
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from meshinfer.system.kit.contents import DIGEST_DIGITS, FINISHED, LISTING, KitContents, bound_installer, short_digest
from meshinfer.system.network.sockets import listen, unmapped
from meshinfer.system.programs import Shell
from meshinfer.transport.addresses import format_address

_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>meshinfer for this laptop</title>
<style>:root {{ color-scheme: light dark }} body {{ font: 18px/1.5 system-ui; max-width: 40rem; margin: 10vh auto; padding: 0 1rem }}
pre {{ padding: 1rem; border: 1px solid; border-radius: 9px; white-space: pre-wrap; overflow-wrap: anywhere; user-select: all }}</style>
<h1>meshinfer for this laptop</h1>
{lines}
<p>Before you run it, compare its digest with the one on the other laptop's screen. This page is not encrypted.</p>
"""
_TERMINALS: dict[str, tuple[str, Shell]] = {
    "linux": ("a terminal on Linux", "sh"),
    "macos": ("Terminal on a Mac", "sh"),
    "windows": ("PowerShell on Windows", "powershell"),
}


class ShareServer(ThreadingHTTPServer):
    """Serves the listed files of a kit below `path`. `path` itself returns the installer, or a page for browsers."""

    daemon_threads = True

    def __init__(
        self, address: tuple[str, int], directory: Path, kit: KitContents, path: str, on_done: Callable[[str], None]
    ) -> None:
        """`on_done` is called with the address of each laptop that has finished downloading."""
        self.directory, self.kit, self.path, self.on_done = directory, kit, path, on_done
        super().__init__(address, partial(_Handler, directory=directory))

    def script(self, host: str, shell: Shell) -> bytes:
        """The installer for a laptop that reaches this one as `host`. It names the digest of the kit's list."""
        script = (self.directory / ("install.sh" if shell == "sh" else "install.ps1")).read_bytes()
        return bound_installer(script, f"http://{host}{self.path}", self.kit.encode(), is_sh=shell == "sh")

    def update_command(self, host: str) -> str:
        """The command for a laptop that has meshinfer. zsh takes the brackets of an IPv6 address for a pattern."""
        address = f'"{host}{self.path}"' if "[" in host else host + self.path
        return f"meshinfer update {address} --digest {short_digest(self.kit.encode())}"

    def commands(self, host: str) -> dict[str, str]:
        """The command that a user types to install from the kit, by the title of each system."""
        systems = {each.removesuffix("-arm") for each in self.kit.systems}
        return {
            title: _checking_command(host + self.path, shell, self.script(host, shell), is_mac=name == "macos")
            for name, (title, shell) in _TERMINALS.items()
            if name in systems
        }

    def server_bind(self) -> None:
        """Bind with `listen`, because on Windows the inherited method would accept a port that is already in use."""
        self.socket.close()
        self.socket = listen(str(self.server_address[0]), self.server_address[1])
        self.server_port = self.socket.getsockname()[1]


class _Handler(SimpleHTTPRequestHandler):
    def parse_request(self) -> bool:
        """Refuse requests that lack the server's secret path prefix, and strip the prefix from all other requests."""
        assert isinstance(self.server, ShareServer)
        if not super().parse_request():
            return False
        first, _, rest = self.path[1:].partition("/")
        if not hmac.compare_digest(f"/{first}".encode(), self.server.path.encode()):
            self.send_error(403, "Use the whole address that meshinfer share prints")
            return False
        if unquote(rest) not in {"", LISTING, FINISHED, *(each.path for each in self.server.kit.files)}:
            self.send_error(404)
            return False
        self.path = f"/{rest}"
        return True

    def do_GET(self) -> None:
        share = self.server
        assert isinstance(share, ShareServer)
        if self.path == f"/{FINISHED}":
            self._send(b"", "text/plain")
            share.on_done(unmapped(self.client_address[0]))
            return
        if self.path != "/":
            super().do_GET()
            return
        # Use the address by which the client reached this laptop, which is valid on whatever network they share.
        own, port = self.connection.getsockname()[:2]
        host = self.headers.get("Host") or format_address(unmapped(own), port)
        # Clients omit the default port, but the script whose digest was printed includes it.
        host += ":80" * (port == 80 and not host.endswith(":80"))
        if "text/html" in self.headers.get("Accept", ""):
            self._send(_page(share.commands(_safe(host))).encode(), "text/html; charset=utf-8")
        elif "PowerShell" in self.headers.get("User-Agent", ""):
            self._send(share.script(host, "powershell"), "text/plain; charset=utf-8")
        else:
            self._send(share.script(host, "sh"), "text/x-shellscript; charset=utf-8")

    def _send(self, content: bytes, media_type: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Do not log requests."""

    def log_error(self, format: str, *args: Any) -> None:  # noqa: A002 - the inherited name
        """Do not log errors: a browser's favicon request would print one between the lines that the user must copy."""


def _page(commands: dict[str, str]) -> str:
    lines = (
        f"<p>Copy this line into {terminal}:</p><pre>{html.escape(line)}</pre>" for terminal, line in commands.items()
    )
    return _PAGE.format(lines="\n".join(lines))


def _safe(url: str) -> str:
    """`url` without characters that would end its quotes in a shell."""
    return "".join(char for char in url if char.isalnum() or char in ":/.-[]%_")


def _checking_command(address: str, shell: Shell, script: bytes, *, is_mac: bool) -> str:
    """The shell command that downloads a kit's installer from `address`, and runs it only if it matches `script`."""
    quoted = f"'{address}'" if "[" in address else address  # zsh takes the brackets of an IPv6 address for a pattern
    if shell == "powershell":
        digest = hashlib.sha256(script).hexdigest()[:DIGEST_DIGITS]
        hashed = "(Get-FileHash -InputStream ([IO.MemoryStream][byte[]][char[]]$s)).Hash"
        return (
            f"$s=irm 'http://{address}' -ea Stop; if({hashed} -like '{digest}*'){{iex $s}}else{{throw 'Wrong digest'}}"
        )
    digest = hashlib.sha256(script.rstrip(b"\n")).hexdigest()[:DIGEST_DIGITS]  # $(…) drops the last line feed
    # A Mac has curl and shasum. Linux has sha256sum, and curl or wget.
    fetch = f"s=$(curl -fsS {quoted})" if is_mac else f"u={quoted}; s=$(wget -qO- $u || curl -fsS $u)"
    hashed = f'printf %s "$s" | {"shasum -a256" if is_mac else "sha256sum"}'
    return f'{fetch} && case $({hashed}) in {digest}*) sh -c "$s";; *) echo Wrong digest; false; esac'
