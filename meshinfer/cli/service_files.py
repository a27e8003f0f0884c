"""The files with which the system's own service manager runs the agent. Pure."""

from __future__ import annotations

import plistlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from meshinfer.base.errors import BadInput

LABEL = "meshinfer"
STOP_SECONDS = 100
"""An agent that leaves hands its layers over and finishes its answers, for 90 s at most (`cli/up.py`)."""
_LATER_SECONDS = 10
_CARRIED = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")


def carried(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that the agent reads. A service gets none of a terminal's otherwise."""
    return {
        name: value
        for name, value in sorted(environment.items())
        if (name.startswith(("MESHINFER_", "HF_")) and name != "MESHINFER_API") or name.upper() in _CARRIED
    }


def systemd_unit(command: Sequence[str], environment: Mapping[str, str]) -> str:
    """A user unit. Raises BadInput if a value has a line break."""
    variables = "".join(f"Environment={_quoted(f'{name}={value}')}\n" for name, value in environment.items())
    # Of a `$` in a command, systemd would make a variable.
    words = " ".join(_quoted(word).replace("$", "$$") for word in command)
    return f"""\
[Unit]
Description=meshinfer agent: language models on several laptops
StartLimitIntervalSec=300
StartLimitBurst=5

[Service]
ExecStart={words}
{variables}Restart=on-failure
RestartSec={_LATER_SECONDS}
# Only the agent is asked to end: its runners serve until other nodes have their layers.
KillMode=mixed
TimeoutStopSec={STOP_SECONDS}

[Install]
WantedBy=default.target
"""


def _quoted(word: str) -> str:
    if any(not char.isprintable() for char in word):
        raise BadInput(f"{word!r} has a character that a service's file cannot hold", expected="one line of text")
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def launchd_agent(command: Sequence[str], environment: Mapping[str, str], log: Path) -> bytes:
    """A property list for `~/Library/LaunchAgents`."""
    return plistlib.dumps(
        {
            "Label": LABEL,
            "ProgramArguments": list(command),
            "EnvironmentVariables": dict(environment),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": _LATER_SECONDS,
            "ExitTimeOut": STOP_SECONDS,
            "ProcessType": "Interactive",  # otherwise macOS slows it down as a background job
            "StandardOutPath": str(log),
            "StandardErrorPath": str(log),
        },
        sort_keys=False,
    )
