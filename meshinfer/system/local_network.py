"""What each system puts between a program and the local network, and how the user lifts it.

Linux has firewalls, WSL has NAT, and macOS has Local Network privacy. `mesh.lan_access` detects a refusal.
"""

from __future__ import annotations

import errno
import os
import platform
from collections.abc import Sequence

from meshinfer.system.host import is_macos, system_name
from meshinfer.system.processes import tool_output

REFUSED = "this machine refuses meshinfer the local network"
"""The beginning of each warning."""
DETACHED_VARIABLE = "MESHINFER_DETACHED"
"""Set for the agent that `meshinfer run` starts. Its parent is process 1, like that of a service."""
WSL_NAT = (
    "other machines cannot reach this one, because WSL puts it behind NAT. Set networkingMode=mirrored under [wsl2] in "
    "%UserProfile%\\.wslconfig, run `wsl --shutdown`, and allow meshinfer's port in the Hyper-V firewall"
)
"""The cause and, after a full stop, the remedy."""


def is_behind_wsl_nat() -> bool:
    """Whether this is WSL 2 in its default networking mode, in which the LAN cannot reach it. Blocks."""
    if mode := tool_output("wslinfo", "--networking-mode").strip():
        return mode == "nat"
    # A WSL without the tool is older than mirrored mode. Containers of Docker Desktop have the kernel but not the variable.
    return "WSL_DISTRO_NAME" in os.environ and "WSL2" in platform.release()


def depends_on_terminal() -> bool:
    """Whether a process has access only if the terminal that started it has, so that a restart can restore it."""
    return is_macos()


def refuses_silent_hosts(platform: str) -> bool:
    """Whether the system also refuses datagrams to a host that has just failed to answer."""
    return platform == "darwin"


def refusal_advice(vpns: Sequence[str], subnet: str) -> str:
    """`advice` for this process."""
    return advice(
        system_name(), vpns, subnet, is_service=os.getppid() == 1, is_detached=DETACHED_VARIABLE in os.environ
    )


def advice(platform: str, vpns: Sequence[str], subnet: str, *, is_service: bool, is_detached: bool = False) -> str:
    """The cause and, after a full stop, the remedy. It fits a card's warning."""
    vpn = f"LAN access in your VPN ({vpns[0]})" if vpns else ""
    if platform == "darwin":
        do = _macos_remedy(is_service, is_detached)
        return f"{REFUSED}. {do}{f', or allow {vpn}' if vpn else ''}"
    firewall = f"outgoing traffic in the firewall, for example with `sudo ufw allow out to {subnet}`"
    return f"{REFUSED}. Allow {f'{vpn}, or {firewall}' if vpn else f'{firewall}, or LAN access in your VPN'}"


def _macos_remedy(is_service: bool, is_detached: bool) -> str:
    """MacOS decides by the program that is responsible for a process: the terminal, or for a launchd agent Python itself."""
    settings = "System Settings > Privacy & Security > Local Network"
    if is_detached:  # it may lose its terminal's permission when that quits
        return f"Run `meshinfer restart` in a terminal that is allowed in {settings}"
    if is_service:  # macOS does not list every Python, and some it refuses without asking
        return f"Allow it for Python in {settings} (if not listed: `meshinfer service remove`, then `meshinfer up`)"
    return f"Allow it for your terminal in {settings}"


def macos_remedy() -> str:
    """How to give this process access to the local network."""
    return _macos_remedy(os.getppid() == 1, DETACHED_VARIABLE in os.environ)


def explain_dropped_multicast(refusals: set[int | None], platform: str) -> str:
    """The text for the error numbers with which this system refused to send."""
    if platform == "darwin":
        if errno.EHOSTUNREACH in refusals:
            return f"macOS does not let this program use the local network. {macos_remedy()}"
        return f"this Mac drops multicast. Allow Python in System Settings > Network > Firewall. {macos_remedy()}"
    direction = "outgoing" if refusals & {errno.EPERM, errno.EACCES} else "incoming"
    return (
        f"this machine's firewall drops {direction} multicast DNS. Allow UDP port 5353: `sudo ufw allow 5353/udp`, or "
        "`sudo firewall-cmd --add-service=mdns`"
    )
