"""Tells uv and pipx what an update has installed, because their `upgrade` would reinstall the first source."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.request import url2pathname

import tomlkit

from meshinfer import __version__
from meshinfer.system.environments import PIPX_RECEIPT, UV_RECEIPT


def write_receipts(environment: Path, staged: Path, origin: dict[str, Any]) -> None:
    """Copy the receipts of `environment` to `staged`, for this release from `origin`, which is a `direct_url.json`.

    A kit has no `origin`. The first source then stays, but may give nothing older.
    """
    url, revision = origin.get("url", ""), origin.get("vcs_info", {}).get("requested_revision")
    if "vcs_info" in origin:
        for_uv, for_pipx = (
            {"git": url + f"?rev={revision}" * bool(revision)},
            f"git+{url}" + f"@{revision}" * bool(revision),
        )
    elif url.startswith("file:"):
        for_pipx = url2pathname(url, require_scheme=True)
        folder = "editable" if origin.get("dir_info", {}).get("editable") else "directory"
        for_uv = {folder if "dir_info" in origin else "path": for_pipx}
    else:
        for_uv, for_pipx = {"url": url}, url
    if (environment / UV_RECEIPT).exists():
        receipt = tomlkit.parse((environment / UV_RECEIPT).read_bytes()).unwrap()
        tool = receipt["tool"]
        for each in tool["requirements"]:
            if origin and each["name"] == "meshinfer":
                for key in ("git", "path", "directory", "editable", "url", "specifier"):
                    each.pop(key, None)
                each.update(for_uv)
        tool["constraints"] = [each for each in tool.get("constraints", ()) if each["name"] != "meshinfer"]
        tool["constraints"].append({"name": "meshinfer", "specifier": f">={__version__}"})
        (staged / UV_RECEIPT).write_text(tomlkit.dumps(receipt), encoding="utf-8")
    if (environment / PIPX_RECEIPT).exists():
        receipt = json.loads((environment / PIPX_RECEIPT).read_bytes())
        if (package := receipt["main_package"])["package"] == "meshinfer":
            package |= {"package_version": __version__, "pinned": not origin}
            package["package_or_url"] = for_pipx or package["package_or_url"]
        (staged / PIPX_RECEIPT).write_text(json.dumps(receipt, indent=4), encoding="utf-8")
