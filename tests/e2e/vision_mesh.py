"""SmolVLM on real agents, drawn pictures, and what mlx-vlm alone says about them."""

from __future__ import annotations

import base64
import io
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from typing import Any

import huggingface_hub
import PIL.Image
import PIL.ImageDraw
import pytest

from tests.e2e.command import meshinfer
from tests.e2e.mesh import MODEL, LocalMesh, assert_same_text, local_mesh

REPOSITORY = "HuggingFaceTB/SmolVLM-256M-Instruct"
LAYERS = {"alpha": 12, "beta": 18}
NEAR_TIE = 0.25
"""In log-probabilities: twice what rounding to bfloat16 moves them. Raising it compares less text off Linux."""


def smolvlm(directory: Path, *, has_tiles: bool = False) -> Path:
    """The checkpoint, in `directory`. Skips the test without the hub. With tiles, a picture takes a minute on two cores."""
    if not find_spec("mlx_vlm"):
        pytest.skip("mlx-vlm is not installed")
    try:
        files = huggingface_hub.snapshot_download(REPOSITORY, allow_patterns=["*.json", "model.safetensors"])
    except (OSError, huggingface_hub.errors.HfHubHTTPError) as error:
        pytest.skip(f"{REPOSITORY} cannot be downloaded: {error}")
    directory.mkdir(parents=True)
    for file in Path(files).glob("*.json"):
        shutil.copyfile(file, directory / file.name)
    try:
        os.link((Path(files) / "model.safetensors").resolve(), directory / "model.safetensors")
    except OSError:  # another drive
        shutil.copyfile(Path(files) / "model.safetensors", directory / "model.safetensors")
    if not has_tiles:
        path = directory / "preprocessor_config.json"
        one_tile = {"do_image_splitting": False, "size": {"longest_edge": 512}}
        path.write_text(json.dumps(json.loads(path.read_text(encoding="utf-8")) | one_tile), encoding="utf-8")
    return directory


@contextmanager
def vision_mesh(directory: Path, source: Path, *, context: int = 512) -> Iterator[LocalMesh]:
    """The checkpoint in `source` as `MODEL`, split over alpha and beta. Both have its files."""
    pulled = meshinfer("pull", str(source), "--as", MODEL, home=directory / "alpha", seconds=300)
    assert pulled.returncode == 0, pulled.stderr
    with local_mesh(directory, directory / "alpha" / "models", tuple(LAYERS), "--kv-cache", "f32") as mesh:
        mesh.place("alpha", nodes=2, context=context, layers=LAYERS)
        yield mesh


def picture(shape: str, colour: str) -> bytes:
    """A PNG file with a `circle` or a `square` on white."""
    image, file = PIL.Image.new("RGB", (480, 360), "white"), io.BytesIO()
    draw = PIL.ImageDraw.Draw(image)
    (draw.ellipse if shape == "circle" else draw.rectangle)((120, 60, 360, 300), fill=colour)
    image.save(file, "PNG")
    return file.getvalue()


def data_url(file: bytes) -> str:
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def question_about(file: bytes, question: str) -> Any:
    """A message in OpenAI's format."""
    image = {"type": "image_url", "image_url": {"url": data_url(file)}}
    return {"role": "user", "content": [image, {"type": "text", "text": question}]}


@cache
def reference(source: Path, file: bytes, question: str, tokens: int) -> tuple[str, int, int]:
    """The greedy response of mlx-vlm alone in float32, its prompt's tokens, and its characters before a near tie."""
    command = [sys.executable, "-m", __name__, str(source), question, str(tokens)]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, input=file, capture_output=True, cwd=root, timeout=600, check=False)
    assert done.returncode == 0, done.stderr.decode(errors="replace")
    return tuple(json.loads(done.stdout.splitlines()[-1]))


def assert_text_of_reference(text: str, source: Path, file: bytes, question: str, tokens: int) -> None:
    expected, _, tie_at = reference(source, file, question, tokens)
    assert_same_text(text.strip(), expected.strip(), tie_at=tie_at)


def _print_reference(source: str, question: str, tokens: str) -> None:
    """In a process of its own, because the CPU kernels load before MLX. Without them a picture takes minutes."""
    from meshinfer.engine.mlx.machine.platform import prepare_process

    prepare_process()
    import mlx.core as mx
    import mlx_vlm

    model, processor = mlx_vlm.load(source)
    model.set_dtype(mx.float32)
    prompt: Any = mlx_vlm.apply_chat_template(processor, model.config, question, num_images=1)
    image: Any = [PIL.Image.open(io.BytesIO(sys.stdin.buffer.read()))]
    steps: list[Any] = list(
        mlx_vlm.stream_generate(model, processor, prompt, image, max_tokens=int(tokens), temperature=0.0)
    )
    clear = takewhile(lambda step: (top := mx.topk(step.logprobs, 2)).max() - top.min() >= NEAR_TIE, steps)
    text, tie_at = "".join(step.text for step in steps), len("".join(step.text for step in clear).strip())
    sys.stdout.write(f"\n{json.dumps([text, steps[-1].prompt_tokens, tie_at])}\n")


if __name__ == "__main__":
    _print_reference(*sys.argv[1:])
