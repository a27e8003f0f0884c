"""Diagnoses how each operating system blocks access to the local network, and explains how to allow it.

Linux has firewalls, macOS has Local Network privacy, and Windows has Defender Firewall, whose rules can be read.
`mesh.lan_access` detects that access is denied, and `wsl` covers the cases specific to WSL.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Interface

from meshinfer.system.host import is_macos, is_windows, system_name
from meshinfer.system.network.adapters import network_adapters
from meshinfer.system.windows.firewall_rules import (
    MDNS_PORT,
    PROFILES,
    ConnectedNetwork,
    FirewallState,
    Obstacle,
    allow_command,
    find_obstacle,
)
from meshinfer.system.windows.powershell import AS_ADMINISTRATOR

# ruff: noqa: PLC0415 - modules that only Windows needs

REFUSED = "this machine refuses meshinfer the local network"
"""The prefix of each warning that this machine blocks outgoing traffic to the local network."""
DETACHED_VARIABLE = "MESHINFER_DETACHED"
"""The environment variable that marks a background agent started by `meshinfer run`.

Such an agent would otherwise be mistaken for a system service, because its parent is process 1.
"""
BLOCKED = "Windows keeps other machines from this one"
"""The beginning of each warning about Defender Firewall."""
NO_PATH = "no connection opens between"
"""The beginning of each warning about two nodes without a route."""
_WARNING_CHARACTERS = 256
"""The maximum length of a warning on a node's card."""
_WSAEACCES = 10013


@dataclass(frozen=True, slots=True)
class FirewallReport:
    """Where Defender Firewall blocks an agent, and where it admits connections."""

    obstacles: tuple[Obstacle, ...] = ()
    open_networks: tuple[str, ...] = ()
    """The names of the adapters on which other nodes can reach the agent."""


def reads_firewall() -> bool:
    """Whether a normal user can read this system's firewall."""
    return is_windows()


def check_firewall(port: int = 0, pid: int | None = None, *, needs_discovery: bool = True) -> FirewallReport:
    """Check whether Defender Firewall blocks the agent. The report is empty on other systems. Blocks.

    `port` is the agent's fixed port, or 0. `pid` is its process id, if it is running.
    """
    if sys.platform != "win32":
        return FirewallReport()
    from meshinfer.system.windows.adapters import network_categories
    from meshinfer.system.windows.firewall import other_firewall, program_of, read_firewall

    state, program = read_firewall(), program_of(pid)
    if state is None:
        do = f"if other machines do not reach this one, allow Python {AS_ADMINISTRATOR}"
        command = allow_command(FirewallState(), program)
        return FirewallReport((Obstacle("the firewall's rules cannot be read", do, command, is_certain=False),))
    categories = network_categories()
    networks = [
        ConnectedNetwork(adapter.name, adapter.index or 0, PROFILES[categories.get(adapter.guid, 0)], address)
        for adapter in network_adapters()
        if adapter.kind == "lan"
        for address in [each for each in adapter.addresses if isinstance(each, IPv4Interface)][:1]
    ]
    if product := other_firewall():
        do = f"if other machines do not reach this one, allow inbound TCP and UDP port {MDNS_PORT} for {program} in it"
        return FirewallReport((Obstacle(f"{product} filters the network", do, is_certain=False),))
    found = {
        each.adapter: find_obstacle(state, each, program, port, needs_discovery=needs_discovery) for each in networks
    }
    return FirewallReport(
        tuple(each for each in found.values() if each), tuple(name for name, each in found.items() if not each)
    )


def firewall_hint(port: int = 0, *, needs_discovery: bool = True) -> str:
    """Return a short warning if Defender Firewall blocks this process on every network, otherwise "". Blocks."""
    report = check_firewall(port, needs_discovery=needs_discovery)
    known = [each for each in report.obstacles if each.is_certain]
    if report.open_networks or not known:
        return ""
    remedy = ". `meshinfer doctor` on it prints the remedy"
    return f"{BLOCKED}: {known[0].cause}"[: _WARNING_CHARACTERS - len(remedy)] + remedy


def firewall_command() -> str:
    """The PowerShell command with which an administrator lets other nodes reach this Python in private networks.

    Empty on systems other than Windows.
    """
    if sys.platform != "win32":
        return ""
    from meshinfer.system.windows.firewall import program_of, read_firewall

    return allow_command(read_firewall() or FirewallState(), program_of(None))


def no_path(one: str, other: str, *platforms: str) -> str:
    """The warning for two nodes that cannot dial each other and have no relay.

    It has the form "cause. remedy", and is short enough for a node's card.
    """
    how = " (on Windows, `meshinfer doctor` prints how)" if any(map(inbound_cause, platforms)) else ""
    return (
        f"{NO_PATH} {one[:24]} and {other[:24]}, in either direction. Allow inbound TCP on one of them{how}, "
        "add a laptop that both reach, or use a hotspot, a cable or Tailscale"
    )


def inbound_cause(platform: str) -> str:
    """Return the likely reason why a node on `platform` accepts no inbound connections, or "" if none is typical."""
    if not platform.startswith("Windows"):
        return ""
    return "On Windows the cause is usually Defender Firewall or a public network: `meshinfer doctor` there prints the remedy"


def port_obstacle(port: int) -> Obstacle | None:
    """Why Windows refuses this TCP port. None on other systems. Blocks."""
    if not is_windows():
        return None
    import psutil

    try:
        listeners = (each for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN)
        holders = [psutil.Process(each.pid).name() for each in listeners if each.laddr and each.laddr[1] == port]
    except psutil.Error, OSError:
        return None
    return explain_taken_port(port, holders[0] if holders else "")


def explain_taken_port(port: int, holder: str) -> Obstacle:
    """Explain why Windows refuses `port`. `holder` is the program that listens on it, if any. Pure."""
    other_port = "choose another port with `meshinfer config set api_port PORT`"
    if holder.lower() in {"wslrelay.exe", "wslhost.exe"}:
        return agent_in_wsl(port)
    if holder:
        return Obstacle(f"{holder} uses port {port}", f"end that program, or {other_port}")
    exclude = f"netsh interface ipv4 add excludedportrange protocol=tcp startport={port} numberofports=1"
    return Obstacle(
        f"Windows has reserved port {port}, probably for Hyper-V or WSL",
        f"{other_port} below 49152, or free this one {AS_ADMINISTRATOR}",
        f"net stop winnat; {exclude}; net start winnat",
    )


def agent_in_wsl(port: int) -> Obstacle:
    return Obstacle(
        f"an agent in WSL or in a container holds port {port}, which an agent on Windows needs",
        "stop it, because one on Windows is reached by other machines and has all the memory. For WSL, in PowerShell",
        "wsl --exec bash -lc 'meshinfer leave'",
    )


def is_guest_agent(platform: str) -> bool:
    """Whether a localhost agent that reports `platform` runs in WSL or a container on this Windows machine."""
    return is_windows() and not platform.startswith("Windows")


def keep_receiving(descriptor: int) -> None:
    """Let a UDP socket ignore ICMP errors. Windows reports them at the next receive, which ends asyncio's reading."""
    if sys.platform == "win32":
        from meshinfer.system.windows.adapters import ignore_resets

        ignore_resets(descriptor)


def is_refusal(error: OSError, platform: str) -> bool:
    """Whether `error` means that a local firewall or routing policy blocked the outgoing packet."""
    if platform == "win32":  # on Windows, other error codes may only mean that an adapter has no route
        return error.errno in {errno.EACCES, _WSAEACCES}
    # A firewall gives EPERM. Routes of the types prohibit, unreachable and blackhole give the other three.
    return error.errno in {errno.EPERM, errno.EACCES, errno.EHOSTUNREACH, errno.EINVAL}


def refuses_connections(platform: str) -> bool:
    """Whether the platform's firewall reports an error for blocked connections, but may drop datagrams silently.

    That is true of Windows. Linux does the opposite.
    """
    return platform == "win32"


def depends_on_terminal() -> bool:
    """Whether local network access depends on the terminal that started a process, so a restart can restore it."""
    return is_macos()


def refuses_silent_hosts(platform: str) -> bool:
    """Whether sending a datagram also fails on this platform when the destination has just been unresponsive."""
    return platform == "darwin"


def refusal_advice(vpns: Sequence[str], subnet: str) -> str:
    """The warning, with its remedy, for when the system denies this process access to the local network."""
    return advice(system_name(), vpns, subnet, is_service=_is_service(), is_detached=DETACHED_VARIABLE in os.environ)


def _is_service() -> bool:
    return not is_windows() and os.getppid() == 1


def advice(platform: str, vpns: Sequence[str], subnet: str, *, is_service: bool, is_detached: bool = False) -> str:
    """The warning about denied local network access, as "cause. remedy" and short enough for a node's card."""
    vpn = f"LAN access in your VPN ({vpns[0]})" if vpns else ""
    if platform == "darwin":
        do = _macos_remedy(is_service, is_detached)
        return f"{REFUSED}. {do}{f', or allow {vpn}' if vpn else ''}"
    firewall = f"outgoing traffic in the firewall, for example with `sudo ufw allow out to {subnet}`"
    if platform == "win32":
        firewall = f"Python's outgoing traffic to {subnet} in the firewall"
    return f"{REFUSED}. Allow {f'{vpn}, or {firewall}' if vpn else f'{firewall}, or LAN access in your VPN'}"


def _macos_remedy(is_service: bool, is_detached: bool) -> str:
    """Explain how to grant Local Network access on macOS.

    The permission belongs to the program responsible for a process: the terminal or, for a launchd agent, Python
    itself.
    """
    settings = "System Settings > Privacy & Security > Local Network"
    if is_detached:  # a detached agent may lose its terminal's permission when the terminal quits
        return f"Run `meshinfer restart` in a terminal that is allowed in {settings}"
    if is_service:  # some Python builds do not appear in these settings, and macOS denies some without a prompt
        return f"Allow it for Python in {settings} (if not listed: `meshinfer service remove`, then `meshinfer up`)"
    return f"Allow it for your terminal in {settings}"


def macos_remedy() -> str:
    """How to give this process access to the local network."""
    return _macos_remedy(_is_service(), DETACHED_VARIABLE in os.environ)


def explain_dropped_multicast(refusals: set[int | None], platform: str) -> str:
    """Explain why multicast DNS fails, given the error numbers with which the system refused to send."""
    if platform == "linux" and refusals & {errno.ENETUNREACH, errno.EADDRNOTAVAIL}:
        return "this machine's network interface is down. Connect it to their network"
    if platform == "darwin":
        if errno.EHOSTUNREACH in refusals:
            return f"macOS does not let this program use the local network. {macos_remedy()}"
        return f"this Mac drops multicast. Allow Python in System Settings > Network > Firewall. {macos_remedy()}"
    # Defender Firewall cannot be the cause, because it does not filter packets that a machine sends to itself.
    if platform == "win32":
        return (
            f"a VPN or a security program drops multicast DNS. Allow the local network and UDP port {MDNS_PORT} in it"
        )
    direction = "outgoing" if refusals & {errno.EPERM, errno.EACCES} else "incoming"
    return (
        f"this machine's firewall drops {direction} multicast DNS. Allow UDP port 5353: `sudo ufw allow 5353/udp`, or "
        "`sudo firewall-cmd --add-service=mdns`"
    )
