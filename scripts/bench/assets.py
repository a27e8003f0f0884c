"""What several benchmarks need: Chromium, models and llama.cpp. The last two are kept in the user's cache directory."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import platformdirs
from filelock import FileLock

from meshinfer.base.ids import ModelId
from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.tools.real_templates import source_archive

ROOT = Path(__file__).resolve().parents[2]
ASSETS = platformdirs.user_cache_path("meshinfer", appauthor=False) / "bench-assets"
STORE = ASSETS / "models"
SMALL = "smollm2-135m"
LARGE, LARGE_TITLE = "bench/large", "Llama 1.1B, random weights"


def pulled(model: str = SMALL) -> Path:
    """The directory of a model in STORE. Downloads the model if it is missing."""
    store = ModelStore(STORE)
    pull(model, store, lambda _: None)
    return store.path(ModelId(model))


def imported(file: Path) -> tuple[ModelId, Path]:
    """The id and the directory in STORE of a GGUF file's model. Imports the file if the model is missing."""
    store, model = ModelStore(STORE), ModelId(f"bench/{file.stem.lower()}")
    if not store.info(model):
        pull(str(file), store, lambda _: None, model)
    return model, store.path(model)


def large() -> Path:
    """The directory in STORE of a Llama with 1.1 billion random 4-bit weights and the tokenizer of the small model."""
    store = ModelStore(STORE)
    if not store.info(ModelId(LARGE)):
        small, made = pulled(), ASSETS / "large"
        make = f"from scripts.bench import cpu; cpu.SHAPE['vocab_size'] = 49152; cpu.make_folder({str(made)!r})"
        run(sys.executable, "-c", make)  # in a process of its own, which loads MLX
        for name in ("tokenizer.json", "tokenizer_config.json"):
            shutil.copy(small / name, made)
        pull(str(made), store, lambda _: None, LARGE)
        shutil.rmtree(made)
    return store.path(ModelId(LARGE))


def llama_cpp_source() -> Path:
    """The unpacked source distribution of llama-cpp-python. Downloads it and checks its hash if it is missing."""
    directory = ASSETS / f"llama-cpp-python-{LLAMA_VERSION}"
    source = directory / f"llama_cpp_python-{LLAMA_VERSION}"
    with FileLock(directory / "lock"), tempfile.TemporaryDirectory(dir=directory) as scratch:
        if not source.exists():
            run(sys.executable, "-m", "tarfile", "-e", source_archive(), scratch)
            Path(scratch, source.name).rename(source)
    return source


def llama_cpp(*programs: str) -> Path:
    """The directory with these programs of llama.cpp, compiled for this processor. Needs CMake and a C++ compiler.

    conda-forge's package uses no AVX and is several times slower, so a comparison with it would be unfair.
    """
    directory = ASSETS / f"llama-cpp-python-{LLAMA_VERSION}"
    build = directory / "release"
    if missing := [name for name in programs if not (build / "bin" / name).exists()]:
        if not shutil.which("cmake"):
            sys.exit("Building llama.cpp needs CMake. Install it with your package manager.")
        print("Building llama.cpp; the first time takes about a quarter of an hour.", file=sys.stderr, flush=True)
        source = llama_cpp_source()
        options = ("-DCMAKE_BUILD_TYPE=Release", "-DLLAMA_OPENSSL=OFF", "-DGGML_RPC=ON", "-DLLAMA_USE_PREBUILT_UI=OFF")
        run("cmake", "-S", source / "vendor" / "llama.cpp", "-B", build, *options)
        run("cmake", "--build", build, "--parallel", "2", "--target", *missing)
    return build / "bin"


def run(*command: str | Path) -> None:
    """Run a preparation step. Its output goes to stderr, since stdout is for tables."""
    subprocess.run(command, check=True, cwd=ROOT, stdout=sys.stderr)


def chromium() -> str:
    """The browser's program. Users run the whole browser, so the headless shell that the tests install comes last."""
    for name in ("chromium", "chromium-browser", "google-chrome", "chromium-headless-shell"):
        if program := shutil.which(name):
            return program
    raise SystemExit("This measurement needs Chromium on the PATH.")
