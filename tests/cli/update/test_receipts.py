"""After an update, `uv tool upgrade` and `pipx upgrade` bring back no older release."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from meshinfer import __version__
from meshinfer.cli.update.receipts import write_receipts
from meshinfer.system.environments import PIPX_RECEIPT, UV_RECEIPT, program_of, version_in


def write_wheel(directory: Path, version: str) -> Path:
    about = {
        "METADATA": f"Metadata-Version: 2.1\nName: meshinfer\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\nmeshinfer = sys:exit\n",
    }
    about["RECORD"] = "".join(f"meshinfer-{version}.dist-info/{name},,\n" for name in (*about, "RECORD"))
    with zipfile.ZipFile(wheel := directory / f"meshinfer-{version}-py3-none-any.whl", "w") as archive:
        for name, text in about.items():
            archive.writestr(f"meshinfer-{version}.dist-info/{name}", text)
    return wheel


@pytest.mark.ci
@pytest.mark.not_wine("its environment has no uv")
@pytest.mark.parametrize("is_kit", [False, True])
def test_uv_keeps_the_release(tmp_path: Path, is_kit: bool):
    def uv(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        folders = {name: str(tmp_path / name) for name in ("UV_TOOL_DIR", "UV_TOOL_BIN_DIR", "UV_CACHE_DIR")}
        command = [sys.executable, "-m", "uv", "--offline", "--no-config", *arguments]
        return subprocess.run(command, env=os.environ | folders, capture_output=True, text=True, check=False)

    first, later, tool = (
        write_wheel(tmp_path, "0.1"),
        write_wheel(tmp_path, __version__),
        tmp_path / "UV_TOOL_DIR/meshinfer",
    )
    uv("tool", "install", "--python", sys.executable, first).check_returncode()
    uv("pip", "install", "--python", program_of(tool, "python"), later).check_returncode()
    write_receipts(tool, tmp_path, {} if is_kit else {"url": later.as_uri(), "archive_info": {}})
    (tmp_path / UV_RECEIPT).replace(tool / UV_RECEIPT)

    upgrade = uv("tool", "upgrade", "--all")

    assert (version_in(tool), bool(upgrade.returncode)) == (__version__, is_kit), upgrade.stderr
    assert (f"meshinfer>={__version__}" in upgrade.stderr) == is_kit


@pytest.mark.parametrize(
    ("origin", "source"),
    [({}, "first"), ({"url": "https://a/b", "vcs_info": {"requested_revision": "c"}}, "git+https://a/b@c")],
)
def test_pipx_follows_the_new_source_and_leaves_a_kit_alone(tmp_path: Path, origin: dict[str, object], source: str):
    package = {"package": "meshinfer", "package_or_url": "first", "package_version": "0.1", "apps": ["meshinfer"]}
    (tmp_path / PIPX_RECEIPT).write_text(json.dumps({"main_package": package}), encoding="utf-8")
    write_receipts(tmp_path, tmp_path, origin)
    changes = {"package_or_url": source, "package_version": __version__, "pinned": not origin}
    assert json.loads((tmp_path / PIPX_RECEIPT).read_bytes()) == {"main_package": package | changes}
