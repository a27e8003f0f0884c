"""The real wheel loads a dynamic backend that is packed as llama.cpp's release packs it."""

from __future__ import annotations

from importlib import metadata
from pathlib import Path

import pytest
from installer.sources import WheelFile

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.engine import release, wheels
from meshinfer.cli.installed_wheels import pack
from meshinfer.models.formats.extras import LLAMA_PACKAGE
from meshinfer.system.native.llama_builds import LlamaBackend
from tests.cli.test_engine_release import write_archive
from tests.engine.llama import faulty_gpu

pytestmark = pytest.mark.ci


@faulty_gpu.linux_only
def test_the_real_engine_computes_on_an_added_backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    library = faulty_gpu.build_backend(Path(faulty_gpu.__file__).with_suffix(".c"), tmp_path)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    (fault := tmp_path / "fault").touch()
    monkeypatch.setenv("FAULTY_GPU", str(fault))
    write_archive(archive := tmp_path / "release.tar.gz", {"libggml-cuda.so": library.read_bytes()})
    (tmp_path / "new").mkdir()

    wheel = release.with_backend(pack(metadata.distribution(LLAMA_PACKAGE), tmp_path), [archive], tmp_path / "new")

    with WheelFile.open(wheel) as opened:
        opened.validate_record()
    assert wheels.wheel_backend(wheel) is LlamaBackend.CUDA
    wheels.try_wheel(wheel, needs_gpu=True)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(MeshinferError, match="it finds no GPU"):
        wheels.try_wheel(wheel, needs_gpu=True)
