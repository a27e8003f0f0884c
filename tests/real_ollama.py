"""The real Ollama, from conda-forge, and tiny models that it converts itself from checkpoints of transformers.

Ollama, torch and the checkpoints are installed or written once per machine.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import platformdirs
import pytest
from filelock import FileLock

from meshinfer.models.formats.extras import LLAMA_VERSION
from scripts.bench.assets import llama_cpp_source
from tests.outside_tools import installed_packages

_ASSETS = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets"
_OLLAMA_VERSION, _TORCH_VERSION = "0.24.0", "2.16.0"
_RECIPES = Path(__file__).with_name("tiny_checkpoints.py")


def ollama_command() -> Path:
    """Ollama's program. Skips the test where it cannot be installed."""
    if sys.platform != "linux":  # Wine shares the cached assets, and would start the Linux build
        pytest.skip("the tests install Ollama only for Linux")
    prefix = _ASSETS / f"ollama-{_OLLAMA_VERSION}"
    with FileLock(_ASSETS / "ollama.lock"):
        if not (prefix / "installed").exists():
            if not shutil.which("micromamba"):
                pytest.skip("it needs Linux and micromamba")
            shutil.rmtree(prefix, ignore_errors=True)
            options = ("--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix", prefix)
            subprocess.run(["micromamba", "create", *options, f"ollama={_OLLAMA_VERSION}=cpu*"], check=True)
            (prefix / "installed").touch()
    return prefix / "bin" / "ollama"


def run_with_torch(*arguments: str | Path) -> None:
    """Run this Python with torch on its path. The project's own environment has none."""
    packages = installed_packages(f"torch=={_TORCH_VERSION}")
    subprocess.run([sys.executable, *arguments], env=os.environ | {"PYTHONPATH": str(packages)}, check=True)


def checkpoints(*families: str) -> list[Path]:
    """The directories of these families of `tiny_checkpoints`. One call for all saves the imports of torch."""
    root = _ASSETS / f"checkpoints-{hashlib.sha256(_RECIPES.read_bytes()).hexdigest()[:12]}"
    with FileLock(_ASSETS / "checkpoints.lock"):
        if missing := [family for family in families if not (root / family).exists()]:
            run_with_torch(_RECIPES, root, *missing)
    return [root / family for family in families]


def reference_model(family: str) -> Path:
    """The directory that `tiny_references` writes for a family of `tiny_checkpoints`."""
    script = _RECIPES.with_name("tiny_references.py")
    version = hashlib.sha256(_RECIPES.read_bytes() + script.read_bytes()).hexdigest()[:12]
    directory = _ASSETS / f"reference-{family}-{LLAMA_VERSION}-{version}"
    with FileLock(_ASSETS / "references.lock"), tempfile.TemporaryDirectory(dir=_ASSETS) as scratch:
        if not directory.exists():
            converter = llama_cpp_source() / "vendor" / "llama.cpp" / "convert_hf_to_gguf.py"
            run_with_torch(script, converter, family, Path(scratch, family))
            Path(scratch, family).rename(directory)
    return directory


@dataclass(frozen=True, slots=True)
class RealOllama:
    """A running `ollama serve`."""

    home: Path
    address: str

    @property
    def store(self) -> Path:
        """The value for OLLAMA_MODELS."""
        return self.home / "models"

    def environment(self, address: str = "") -> dict[str, str]:
        own = {"HOME": str(self.home), "OLLAMA_MODELS": str(self.store), "OLLAMA_HOST": address or self.address}
        return os.environ | own | {"OLLAMA_NO_CLOUD": "1"}

    def run(self, *arguments: str | Path, address: str = "") -> subprocess.CompletedProcess[str]:
        """Run the command `ollama`, against the server at `address` if one is given."""
        return subprocess.run(
            [ollama_command(), *arguments],
            env=self.environment(address),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            check=False,
            timeout=300,
        )

    def create(self, name: str, family: str, *lines: str, quantise: str = "") -> None:
        """Convert the checkpoint of a family. `lines` follow FROM in its Modelfile."""
        modelfile = self.home / "Modelfile"
        modelfile.write_text("\n".join((f"FROM {checkpoints(family)[0]}", *lines, "")), encoding="utf-8")
        done = self.run("create", name, "-f", modelfile, *(("--quantize", quantise) if quantise else ()))
        assert done.returncode == 0, done.stderr[-2000:]

    def post(self, route: str, body: dict[str, Any]) -> Any:
        reply = httpx.post(f"http://{self.address}{route}", json=body, timeout=300, trust_env=False)
        assert reply.is_success, reply.text
        return reply.json()

    def weights(self, name: str) -> Path:
        """The GGUF file of a model that was created without a tag."""
        manifest = json.loads(next(self.store.glob(f"manifests/*/library/{name}/latest")).read_bytes())
        digest = next(each["digest"] for each in manifest["layers"] if each["mediaType"].endswith(".model"))
        return self.store / "blobs" / digest.replace(":", "-")


@contextmanager
def serving_ollama(home: Path) -> Iterator[RealOllama]:
    """Run Ollama on loopback, with an empty store in `home`."""
    command = ollama_command()
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        ollama = RealOllama(home, f"127.0.0.1:{free.getsockname()[1]}")
    with (home / "log").open("wb") as log:
        server = subprocess.Popen([command, "serve"], env=ollama.environment(), stdout=log, stderr=log)
    try:
        while True:
            assert server.poll() is None, (home / "log").read_text(encoding="utf-8")
            try:
                httpx.get(f"http://{ollama.address}/api/version", timeout=120, trust_env=False)
                break
            except httpx.ConnectError:
                time.sleep(0.1)
        yield ollama
    finally:
        server.terminate()
        server.wait()


@pytest.fixture(scope="module")
def ollama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealOllama]:
    with serving_ollama(tmp_path_factory.mktemp("ollama")) as server:
        yield server
