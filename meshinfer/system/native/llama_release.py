"""The CUDA backends in llama.cpp's own release of the commit that llama-cpp-python contains.

They serve when llama-cpp-python's index has no CUDA wheel. ggml changes its structures without raising its API version,
so only this exact tag is safe, and every archive has a pinned SHA-256.
"""

from __future__ import annotations

from dataclasses import dataclass

RELEASES = "https://github.com/ggml-org/llama.cpp/releases/download"
TAG, TAG_IS_IN = "b12651", "0.3.38"
"""The release, and the version of llama-cpp-python that contains its commit, f5e6915c2."""
ADDED_LIBRARY = "ggml-cuda.added"
"""The backend's file name in `llama_cpp/lib`, without prefix and suffix. A wheel's own backend is linked instead."""
LEAST_GLIBC = (2, 38)
"""The Linux archives are built on Ubuntu 24.04, whose headers bind `strtol` to this version."""


@dataclass(frozen=True, slots=True)
class ReleaseArchive:
    name: str
    size_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class ReleaseBackend:
    """One CUDA backend for x86-64."""

    system: str
    major: int
    least_capability: float
    compiled_for: tuple[float, ...]
    """The compute capabilities that have machine code. The driver compiles the kernels for all others."""
    least_drivers: tuple[int, int]
    """The oldest driver for a GPU in `compiled_for`, and the oldest that can compile the kernels."""
    archive: ReleaseArchive
    runtime: ReleaseArchive | None = None
    """cuBLAS and the CUDA runtime. CUDA 13 uses MLX's, because a process can load only one library of each name."""

    @property
    def archives(self) -> tuple[ReleaseArchive, ...]:
        return (self.archive, self.runtime) if self.runtime else (self.archive,)

    def supports(self, driver: float, capability: float) -> bool:
        """Whether it can use a GPU. A capability of 0 is unknown."""
        least_driver = self.least_drivers[capability not in self.compiled_for]
        return driver >= least_driver and not 0 < capability < self.least_capability


BACKENDS = (
    ReleaseBackend(
        "linux", 13, 7.5, (8.6, 8.9, 12.0), (580, 620),
        ReleaseArchive(f"llama-{TAG}-bin-ubuntu-cuda-13.5-x64.tar.gz", 224_478_514,
                       "78ffa8d39ee0e54108a33b9f81affca3748e4e1d079d7d8b03368ab6986c6c76"),
    ),
    ReleaseBackend(
        "linux", 12, 5.0, (8.6, 8.9, 12.0), (550, 570),  # CUDA 12.8 compresses its kernels, which needs 550
        ReleaseArchive(f"llama-{TAG}-bin-ubuntu-cuda-12.8-x64.tar.gz", 220_195_495,
                       "cb099350c6a025e67eefaa13f2b67b2dcce53e38a0da22476e070d166ef367ea"),
        ReleaseArchive(f"cudart-llama-{TAG}-bin-ubuntu-cuda-12.8-x64.tar.gz", 594_371_475,
                       "485df8f0b0ab30c15807d25fd23a821aeaef62a3947722c683429491a5e0d027"),
    ),
    ReleaseBackend(
        "win32", 13, 7.5, (8.6, 8.9, 12.0), (580, 620),
        ReleaseArchive(f"llama-{TAG}-bin-win-cuda-13.5-x64.zip", 225_702_093,
                       "5ad87e0771f3a129f6461b5fc706d8c2c5e5b71b2bd1f953a4221ca4d7797fef"),
    ),
    ReleaseBackend(
        "win32", 12, 5.0, (8.6, 8.9), (528, 551),
        ReleaseArchive(f"llama-{TAG}-bin-win-cuda-12.4-x64.zip", 358_031_654,
                       "1a6c090f76fab41260b5b7597c6fb1add1fad2efaac692ae2673a22366220a29"),
        ReleaseArchive("cudart-llama-bin-win-cuda-12.4-x64.zip", 391_443_627,
                       "8c79a9b226de4b3cacfd1f83d24f962d0773be79f1e7b75c6af4ded7e32ae1d6"),
    ),
)  # fmt: skip
"""Best first for each system."""
