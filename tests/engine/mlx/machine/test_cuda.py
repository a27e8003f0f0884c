"""`engine.mlx.machine.cuda`: MLX's two builds, and the kernels that CUDA compiles. GPUs and pip are faked."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.mlx.cpu.build import spare_mlx, targets
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine import cuda, platform
from meshinfer.engine.mlx.stage import Stage
from meshinfer.system.hardware import nvidia
from tests.engine.mlx.tiny_models import write_model
from tests.tools.gpus import fake_gpus, gpu_line, gpu_uuid

pytestmark = pytest.mark.skipif(
    not sys.platform.startswith("linux"), reason="the fake GPUs are shell scripts and ELF libraries"
)

CUDA_LIBRARY_BYTES = 145_673_817


@pytest.fixture(autouse=True)
def fakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Two GPUs, the CUDA build and an empty cache."""
    directory = tmp_path / "fakes"
    changed = {"CUDA_VISIBLE_DEVICES", "MLX_PTX_CACHE_DIR", "MLX_ENABLE_CACHE_THRASHING_CHECK", nvidia.DEVICE_VARIABLE}
    for name in changed:
        monkeypatch.setenv(name, "")  # so that it is restored
        monkeypatch.delenv(name)
    for name, value in fake_gpus(directory, [gpu_line(0), gpu_line(1)]).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    monkeypatch.syspath_prepend(directory)
    return directory


def test_a_gpu_keeps_its_kernels_in_the_cache_and_builds_none_for_the_cpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(nvidia.DEVICE_VARIABLE, gpu_uuid(1))
    monkeypatch.setattr(platform, "use_kernels", lambda **_: pytest.fail("CPU kernels are built"))
    kernels = tmp_path / "cache" / "cuda" / f"{metadata.version('mlx')}-{gpu_uuid(1)}"
    kernels.mkdir(parents=True)
    for name in ("whole.ptx", "whole.txt", "killed.ptx"):
        (kernels / name).write_text("content")
    assert platform._load_libraries(build=True).path is None
    assert (os.environ["CUDA_VISIBLE_DEVICES"], os.environ["MLX_PTX_CACHE_DIR"]) == (gpu_uuid(1), str(kernels))
    assert sorted(path.name for path in kernels.iterdir()) == ["whole.ptx", "whole.txt"]


def test_a_runner_survives_any_number_of_shapes() -> None:
    assert cuda.use_cuda()
    assert os.environ["MLX_ENABLE_CACHE_THRASHING_CHECK"] == "0"


def test_describing_a_model_takes_no_gpu_if_the_cpu_build_is_there() -> None:
    cuda.spare_the_gpu()
    assert cuda.use_cuda()
    spare_mlx().mkdir(parents=True)
    cuda.spare_the_gpu()
    assert not cuda.use_cuda()


@pytest.mark.ci
def test_without_a_driver_the_engine_loads_the_cpu_build_from_the_cache(fakes: Path) -> None:
    fake_gpus(fakes, ["No devices were found"], exit_code=6)
    installed, spare = nvidia.mlx_library(), spare_mlx() / "lib" / "libmlx.so"
    spare.parent.mkdir(parents=True)
    shutil.copy(installed, spare)
    (spare.parents[2] / "mlx_cpu.libs").symlink_to(installed.parents[2] / "mlx_cpu.libs")
    program = (
        "import json; from meshinfer.engine.mlx.machine.platform import prepare_process; prepare_process(only_models=True); "
        "print(json.dumps([line.split()[-1] for line in open('/proc/self/maps') if 'libmlx.so' in line]))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert set(json.loads(done.stdout)) == {str(spare)}
    assert {target.mlx for target in targets()} == {spare_mlx()}, "CPU kernels link to it, too"


@pytest.mark.parametrize("was_overwritten", [False, True])
def test_installing_ends_with_the_cuda_build(
    was_overwritten: bool, fakes: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[tuple[str, ...]] = []

    def pip(*arguments: str) -> None:
        calls.append(arguments)
        if "--target" in arguments:
            (library := Path(arguments[-2], "mlx/lib/libmlx.so")).parent.mkdir(parents=True)
            library.touch()
        elif "--force-reinstall" in arguments or not was_overwritten:
            fake_gpus(fakes, [gpu_line(0)])

    monkeypatch.setattr(cuda, "install_packages", pip)
    fake_gpus(fakes, [gpu_line(0, driver="575.57")], library_bytes=CUDA_LIBRARY_BYTES)
    assert (cuda.install_cuda_build(), calls) == (False, [])
    fake_gpus(fakes, [gpu_line(0)], library_bytes=CUDA_LIBRARY_BYTES)
    for _ in range(2):
        assert cuda.install_cuda_build()
    assert nvidia.cuda_build() == "mlx-cuda-13"
    assert [call[-1].partition("==")[0] for call in calls] == ["mlx-cuda-13"] * (1 + was_overwritten) + ["mlx-cpu"]


def test_a_cpu_build_that_cannot_be_downloaded_is_an_error_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    def pip(*_: str) -> None:
        raise MeshinferError("no matching distribution")

    monkeypatch.setattr(cuda, "install_packages", pip)
    with pytest.raises(MeshinferError, match=r"no matching distribution.*package index"):
        cuda.provide_cpu_build()
    assert not spare_mlx().parent.exists()


def test_loading_on_a_gpu_compiles_every_tile_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """CUDA has one kernel for products with up to 16 rows, one for up to 32, and one for more."""
    lengths: list[int] = []
    monkeypatch.setattr(Stage, "warm_up", lambda _stage, length, _cache: lengths.append(length))
    write_model(tmp_path / "model")
    load_seat(tmp_path / "model", 0, None, computes_float32=False)
    assert {1, 16, 32, 64} <= set(lengths)
