"""Settings of the hub's library for tests with a hub on loopback."""

from __future__ import annotations

from pathlib import Path

import pytest
from huggingface_hub import constants


def forget_hub_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Use neither this user's token and proxies nor their cache."""
    for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "token"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hf"))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hf"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)


def use_home(monkeypatch: pytest.MonkeyPatch, user: Path) -> None:
    """Look for other programs' models in the home directory `user`."""
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(user))
    monkeypatch.setenv("LOCALAPPDATA", str(user / "AppData" / "Local"))


def use_hub(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    """Set HF_ENDPOINT, which the library reads when it is imported."""
    monkeypatch.setenv("HF_ENDPOINT", url)  # for child processes, such as the pull of a draft model
    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
