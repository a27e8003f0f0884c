"""Diagnoses why other machines cannot reach an agent in WSL 2: NAT or, in mirrored mode, the Hyper-V firewall."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Mapping
from typing import Any

from meshinfer.system.host import is_linux
from meshinfer.system.processes import run_tool, tool_output
from meshinfer.system.windows.firewall_rules import MDNS_PORT, Obstacle, has_port
from meshinfer.system.windows.powershell import AS_ADMINISTRATOR

_NATIVE = "Install meshinfer on Windows itself, which also gives it all the memory"
_JOIN = "Join with the line that `meshinfer invite` prints on a laptop that accepts connections"
WSL_NAT = (
    f"other machines cannot discover or dial this one, because WSL puts it behind NAT. {_JOIN}. To invite others from here, "
    "install meshinfer on Windows itself, or set networkingMode=mirrored as `meshinfer doctor` shows"
)
"""The warning for an agent behind WSL's NAT. Its first sentence is the cause, and the rest is the remedy."""
MIRROR_COMMAND = (
    r"$file = Join-Path $HOME .wslconfig; "
    r"$lines = @(@(Get-Content -LiteralPath $file -ErrorAction Ignore) -notmatch '^\s*networkingMode\s*='); "
    r"if (-not ($lines -match '^\s*\[wsl2\]')) { $lines += '[wsl2]' }; "
    r"$lines | ForEach-Object { $_; if ($_ -match '^\s*\[wsl2\]') { 'networkingMode=mirrored' } } | "
    r"Set-Content -LiteralPath $file; wsl --shutdown"
)
"""The PowerShell command that switches WSL to mirrored networking, keeping the other settings in `.wslconfig`."""
SUGGESTED_PORT = 52416
POWERSHELL_SECONDS = 20.0
"""Time limit for the firewall query. PowerShell takes a few seconds to load the firewall's cmdlets."""
_CREATOR = "'{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}'"
"""WSL's id in the Hyper-V firewall."""
_QUERY = (
    f"$vm = Get-NetFirewallHyperVVMSetting -PolicyStore ActiveStore -Name {_CREATOR} -ErrorAction Stop; "
    f"$rules = @(Get-NetFirewallHyperVRule -VMCreatorId {_CREATOR} -ErrorAction Ignore | ForEach-Object {{ "
    "@{enabled=[string]$_.Enabled; direction=[string]$_.Direction; action=[string]$_.Action; "
    "protocol=[string]$_.Protocol; ports=[string]$_.LocalPorts} }); "
    "@{enabled=[string]$vm.Enabled; inbound=[string]$vm.DefaultInboundAction; rules=$rules} | ConvertTo-Json -Depth 3"
)
"""The PowerShell script that prints WSL's Hyper-V firewall settings as JSON.

It uses enum names, which are not localised.
"""


def networking_mode() -> str:
    """`nat`, `mirrored` or another mode of WSL 2; empty outside it. Blocks."""
    if not is_linux():
        return ""
    if mode := tool_output("wslinfo", "--networking-mode").strip():
        return mode
    # A WSL 2 without `wslinfo` predates mirrored mode, so it uses NAT. Checking WSL_DISTRO_NAME excludes Docker
    # Desktop's containers, which also run on WSL's kernel.
    return "nat" if "WSL_DISTRO_NAME" in os.environ and "WSL2" in platform.release() else ""


def is_behind_wsl_nat() -> bool:
    """Whether this is WSL 2 in its default networking mode, in which the LAN cannot reach it. Blocks."""
    return networking_mode() == "nat"


def wsl_obstacle(port: int) -> Obstacle | None:
    """Return what keeps other machines from an agent in WSL; None if nothing does, or outside WSL. Blocks.

    `port` is the agent's fixed port, or 0 if it has none.
    """
    mode = networking_mode()
    if mode == "nat":
        do = (
            f"{_JOIN}. If there is none: {_NATIVE}. Or, on Windows 11, "
            "set networkingMode=mirrored with this command in PowerShell, which ends all "
            "programs in WSL, and then run `meshinfer doctor` again"
        )
        return Obstacle(WSL_NAT.partition(". ")[0], do, MIRROR_COMMAND)
    if mode != "mirrored":
        return None
    state = _hyper_v_firewall()
    if state is not None and _admits(state, "TCP", port) and _admits(state, "UDP", MDNS_PORT):
        return None
    rule = f"New-NetFirewallHyperVRule -DisplayName meshinfer -Direction Inbound -Action Allow -VMCreatorId {_CREATOR}"
    fix_port = "" if port else f"run `meshinfer config set port {SUGGESTED_PORT}`, and "
    return Obstacle(
        f"the Hyper-V firewall {'may keep' if state is None else 'keeps'} other machines from reaching WSL",
        f"{_NATIVE}. Or {fix_port}open the ports {AS_ADMINISTRATOR}",
        f"{rule} -Protocol TCP -LocalPorts {port or SUGGESTED_PORT}; {rule} -Protocol UDP -LocalPorts {MDNS_PORT}",
        is_certain=state is not None,
    )


def _hyper_v_firewall() -> Mapping[str, Any] | None:
    """Read WSL's Hyper-V firewall settings; None if WSL cannot run Windows programs or the user lacks permission."""
    try:
        done = run_tool(["powershell.exe", "-NoProfile", "-NonInteractive", "-Command", _QUERY], POWERSHELL_SECONDS)
        state = json.loads(done.stdout)
    except OSError, ValueError:
        return None
    return state if isinstance(state, dict) and {"enabled", "inbound", "rules"} <= state.keys() else None


def _admits(state: Mapping[str, Any], protocol: str, port: int) -> bool:
    actions = {
        rule["action"]
        for rule in state["rules"]
        if (rule["enabled"], rule["direction"]) == ("True", "Inbound")
        and rule["protocol"] in {protocol, "Any"}
        and (rule["ports"] in {"", "Any"} or has_port(rule["ports"].split(), port))
    }
    return state["enabled"] == "False" or ("Block" not in actions and "Allow" in {*actions, state["inbound"]})
