"""What both engines need on Windows. Where Linux can show the same, a test runs there too."""

# pyright: basic

from __future__ import annotations

import _ctypes
import ctypes
import json
import os
import sys
import tempfile
from pathlib import Path

import mlx.core as mx
import pytest

from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.library import lc
from meshinfer.engine.mlx.loading import headers
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.loading.tensor_uses import recorded_tensors
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.system.hardware import nvidia
from meshinfer.system.installer import free_libraries
from meshinfer.system.native import llama_binding
from meshinfer.system.native.c_runtime import mapped_zeros, runtime_advice
from meshinfer.system.native.c_streams import c_stream
from meshinfer.topology.placement import RING
from tests.engine.mlx.tiny_models import write_model


def test_mlx_loads_a_model_without_links_from_a_path_with_any_letters(tmp_path: Path, monkeypatch) -> None:
    directory, temporary = tmp_path / "José 模型", tmp_path / "Temp"
    model = write_model(directory, dtype=mx.float32, files=2)
    config = json.loads((directory / "config.json").read_bytes()) | {"name": "Á 模型 😀"}
    (directory / "config.json").write_text(json.dumps(config, ensure_ascii=False), encoding="utf-8-sig")
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    monkeypatch.setattr(headers, "symlink", lambda *_: False)
    weights = sorted(path.name for path in directory.glob("*.safetensors"))
    with headers.directory_with(directory, weights) as chosen, recorded_tensors() as tensors:
        assert json.loads((chosen / "config.json").read_text(encoding="ascii")) == config
        assert sum(path.stat().st_size for path in chosen.glob("*.safetensors")) == 0
        assert len(mx.load(str(chosen / weights[0]))) == len(tensors) > 0
    seat = load_seat(directory, 0, None, computes_float32=True)
    assert mx.array_equal(seat.stage.model.layers[-1].mlp.up_proj.weight, model.layers[-1].mlp.up_proj.weight)
    assert list(temporary.iterdir()) == []


def test_a_file_that_mlx_cannot_open_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="Failed to open"):
        mx.load(str(tmp_path / "missing.safetensors"))


def test_the_card_offers_the_ring_only_if_mlx_has_it() -> None:
    assert (RING in INSTALLED["mlx"].channels()) == mx.distributed.is_available("ring")


@pytest.mark.windows
def test_a_cpu_is_said_to_be_slow_with_mlx_and_fast_with_llama_cpp() -> None:
    kernels = prepare_process().kernels
    assert (kernels.path, runtime_advice()) == (None, "")
    assert "GGUF format run at full speed" in kernels.slow_because


@pytest.mark.windows
def test_llama_cpp_reads_a_stream_beyond_4_gib_and_files_again_afterwards() -> None:
    from meshinfer.system.windows.c_streams import _ReadFile, _SetFilePointerEx, imports

    def read(offset: int, buffer: memoryview) -> int:
        buffer[:8] = offset.to_bytes(8, "little")
        return 8

    slots, far = dict(imports(lc._lib)), 5 * 2**30
    before = {name: slot.value for name, slot in slots.items()}
    end, done, words = ctypes.c_int64(), ctypes.c_ulong(), (ctypes.c_uint64 * 3)(1, 1, 1)
    with c_stream(read, far + 16, 2 * far, b"header", lc._lib, ggml.fopen):
        seek, read_file = _SetFilePointerEx(slots["SetFilePointerEx"].value), _ReadFile(slots["ReadFile"].value)
        assert seek(None, ctypes.c_int64(0), ctypes.byref(end), os.SEEK_END)
        assert seek(None, ctypes.c_int64(far), None, os.SEEK_SET)
        assert read_file(None, words, 24, ctypes.byref(done), None)
    assert (end.value, done.value, list(words)) == (2 * far, 24, [far, far + 8, 0])
    assert {name: slot.value for name, slot in slots.items()} == before


def test_gigabytes_of_zeros_can_be_mapped() -> None:
    with mapped_zeros(5 * 2**30) as zeros:
        assert zeros[-4:] == bytes(4)


def test_the_binding_finds_cublas_and_ignores_a_removed_toolkit(tmp_path: Path, monkeypatch) -> None:
    libraries = tmp_path / "CUDA" / "bin" / "x64"
    for directory in (libraries, tmp_path / "CUDA" / "lib"):
        directory.mkdir(parents=True)
    (libraries / "cublas64_13.dll").touch()
    for module in (llama_binding, nvidia):
        monkeypatch.setattr(module, "is_windows", lambda: True)
    monkeypatch.setenv("CUDA_PATH", str(tmp_path / "CUDA"))
    monkeypatch.setenv("HIP_PATH", str(tmp_path / "removed"))
    changes = llama_binding.binding_variables()
    assert (changes["HIP_PATH"], "CUDA_PATH" in changes) == ("", False)
    assert str(libraries) in changes["PATH"].split(os.pathsep)


@pytest.mark.windows
def test_a_loaded_library_stays_in_place_and_can_be_replaced(tmp_path: Path) -> None:
    library = tmp_path / "site-packages" / "llama_cpp" / "lib" / "in-use.dll"
    library.parent.mkdir(parents=True)
    old = Path(sys.base_prefix, "vcruntime140.dll").read_bytes()
    library.write_bytes(old)
    loaded = ctypes.CDLL(str(library))
    with pytest.raises(PermissionError):
        library.write_bytes(b"new")
    free_libraries([library])
    assert [path.read_bytes() for path in library.parent.iterdir()] == [old]
    library.write_bytes(b"new")
    _ctypes.FreeLibrary(loaded._handle)  # pyright: ignore[reportAttributeAccessIssue]
    free_libraries([library])
    assert [path.name for path in (tmp_path / "site-packages").iterdir()] == ["llama_cpp"]
