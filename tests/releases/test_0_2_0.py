"""A home directory made by release 0.2.0 (3ad14132) opens unchanged.

It has settings, a remembered load, a GGUF file as it is, and the prefix cache of one request on each engine.
`tests/api/web/test_released_chats.py` opens what the page of that release has stored.
"""

# Needs llama.cpp.
from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from meshinfer.mesh.address_book import AddressBook
from meshinfer.system.agent_process import RunningAgent, agent
from tests.e2e.command import meshinfer
from tests.e2e.mesh import IS_EXACT, PLACE_SECONDS, assert_same_text, instances, wait_until
from tests.releases.conftest import DATA, copy_home

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.2.0" / "expected.json").read_text(encoding="utf-8"))
MODEL = EXPECTED["request"]["model"]


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[RunningAgent]:
    """An agent of today, once it has restored the remembered load."""
    with agent(copy_home("0.2.0", tmp_path), "--loopback", "--no-discovery") as running:
        wait_until(
            lambda: [each["state"] for each in instances(running.url)] == ["ready"], PLACE_SECONDS, "it is loaded"
        )
        yield running


def assert_cache_hit(opened: RunningAgent, engine: str) -> None:
    assert [seat["engine"] for each in instances(opened.url) for seat in each["seats"]] == [engine]
    response = httpx.post(f"{opened.url}/v1/completions", json=EXPECTED["request"], timeout=200)
    assert response.status_code == 200, response.text
    text = response.json()["choices"][0]["text"]
    assert_same_text(text, EXPECTED["completions"][engine], tie_at=3)  # the fourth token wins by 0.03
    if IS_EXACT:  # the cache was written on Linux, and other devices may have another block format
        assert response.json()["usage"]["prompt_tokens_details"]["cached_tokens"] >= 128


def test_identity_settings_loads_and_prefix_cache_are_kept(opened: RunningAgent) -> None:
    for key in ("node_id", "mesh_id", "name"):
        assert opened.started[key] == EXPECTED[key]
    assert list(AddressBook(opened.home / "address-book.json").entries()) == [EXPECTED["peer"]]
    (instance,) = instances(opened.url)
    assert (instance["model_id"], instance["placement"]["context_tokens"]) == (MODEL, 384)
    assert_cache_hit(opened, "mlx")


@pytest.mark.slow
@pytest.mark.skipif(find_spec("llama_cpp") is None, reason="it needs llama.cpp")
def test_the_prefix_cache_of_llama_cpp_is_kept(opened: RunningAgent) -> None:
    for command in (("unload", MODEL), ("load", MODEL, "--engine", "llama")):
        done = meshinfer(*command, home=opened.home)
        assert done.returncode == 0, done.stderr
    assert_cache_hit(opened, "llama")


@pytest.mark.slow
def test_a_program_loads_the_weights_and_then_the_tokenizer(tmp_path: Path) -> None:
    """In a new process: llama.cpp's tokenizer crashes if it binds to the `gguf_get_key` of MLX."""
    directory = copy_home("0.2.0", tmp_path) / "models" / "tiny-gguf"
    program = """
import sys
from pathlib import Path
from meshinfer.engine.interface.library import find_engine
directory = Path(sys.argv[1])
find_engine().describe(directory, "tiny", "")
from meshinfer.engine.mlx.loading.headers import checked_weights
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.text.model import TextModel
load_seat(directory, 0, 1, computes_float32=True)
TextModel.load(directory)
print(*checked_weights(directory).all)
"""
    done = subprocess.run([sys.executable, "-c", program, directory], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "model.gguf\n"), done.stderr
