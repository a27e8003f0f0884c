"""What depends on a Mac's release, or on the SDK of its Python."""

from __future__ import annotations

import platform

import pytest

from meshinfer.system import locked_install
from meshinfer.system.native import llama_binding


@pytest.mark.parametrize(
    ("kernel", "release"),
    [("23.6.0", 14), ("24.5.0", 15), ("25.0.0", 15), ("25.1.0", 15), ("25.2.0", 26), ("25.10.0", 26)],
)
def test_wheels_for_macos_26_need_26_2(monkeypatch: pytest.MonkeyPatch, kernel: str, release: int) -> None:
    monkeypatch.setattr(platform, "release", lambda: kernel)

    assert locked_install.macos_for_wheels() == release


@pytest.mark.parametrize(("sdk", "disabled"), [(11, "1"), (14, None)])
def test_metal_gets_no_bf16_with_an_old_sdk(monkeypatch: pytest.MonkeyPatch, sdk: int, disabled: str | None) -> None:
    monkeypatch.setattr(llama_binding, "is_macos", lambda: True)
    monkeypatch.setattr(llama_binding, "_interpreter_sdk", lambda: sdk)

    assert llama_binding.binding_variables().get("GGML_METAL_BF16_DISABLE") == disabled
