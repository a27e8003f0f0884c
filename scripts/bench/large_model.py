"""A model that no node can hold alone: planned from the hub, fetched, loaded, answering, and a node is killed.

    python -m scripts.bench.large_model DIRECTORY [--layers 32] [--memory 2.5GiB] [--only serve spread share]
    python -m scripts.bench.large_model DIRECTORY --wifi 300 [--layers 32] [--memory 10GiB] [--prompt 28000]

Llama 3.1 8B's shape with random 4-bit weights, made and stored once in DIRECTORY, and a hub on loopback. Agents with a home each
may use `--memory`.

    serve     three agents plan the model before anybody has it. Then one of them has it, and the others fetch their layers
              from there. A fourth agent joins, and one of the three is killed in the middle of an answer.
    spread    three agents bring the model to their mesh with `models pull --spread`, and load it
    share     the same, but one of the agents has the model, and nothing comes from the hub

`--wifi` instead runs the layers of Qwen3.6-35B-A3B on two laptops (`large_model_wifi`). That needs root, llama.cpp, 20 GiB of RAM
and 35 GB of disk. `--layers 4 --memory 1800MiB` is a small trial.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes, format_wait, parse_bytes
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench.large_model_wifi import on_wifi
from tests.e2e.mesh import LocalMesh, get, local_mesh, wait_until
from tests.tools.hub_server import hub_server

MODEL = "bench/llama-8b-shape"
SHAPE = {
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 49_152,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500_000.0,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
    "eos_token_id": 2,
    "quantization": {"group_size": 64, "bits": 4},
}
"""The vocabulary is SmolLM2's, whose tokenizer the model gets."""
TEXT_FILES = ("tokenizer.json", "tokenizer_config.json", "generation_config.json")
NAMES = ("anna", "ben", "chris")
PATIENCE_SECONDS = 900.0
TOKENS = 24


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--memory", help="that each agent may use")
    parser.add_argument("--wifi", type=float, metavar="MBIT", help="the rate of an emulated Wi-Fi")
    parser.add_argument("--prompt", type=int, default=28_000, help="with --wifi: tokens of the long prompt")
    parser.add_argument(
        "--only", nargs="*", default=["serve", "spread", "share"], help="nothing: make the model and end"
    )
    given = parser.parse_args()
    given.memory = given.memory or ("10GiB" if given.wifi else "2.5GiB")
    if given.wifi:
        on_wifi(given.directory, given.layers, parse_bytes(given.memory), given.wifi, given.prompt)
        return
    model = make_in_process(given.directory, given.layers)
    stored = ModelStore(given.directory / f"stored-{given.layers}")
    pull(str(model), stored, lambda _: None, MODEL)
    size = sum(path.stat().st_size for path in model.iterdir())
    print(f"{MODEL}: {given.layers} layers, {size / 1e9:.2f} GB; {given.memory} for each node", flush=True)
    for measure in (_serve, _spread, _share):
        if measure.__name__.removeprefix("_") not in given.only:
            continue
        with tempfile.TemporaryDirectory(dir=given.directory) as homes, hub_server({MODEL: model}) as hub:
            httpx.get(
                f"{hub.url}/api/models/{MODEL}", timeout=PATIENCE_SECONDS
            )  # it then knows the digests of its files
            os.environ |= {"HF_ENDPOINT": hub.url, "HF_HUB_CACHE": f"{homes}/hf", "HF_HUB_DISABLE_SYMLINKS": "1"}
            for name in (*NAMES, "dora"):
                (Path(homes) / name / "models").mkdir(parents=True)
            with local_mesh(Path(homes), Path(homes), NAMES, "--memory", given.memory) as mesh:
                measure(mesh, stored)


def _serve(mesh: LocalMesh, stored: ModelStore) -> None:
    anna, names = mesh.url("anna"), mesh.names_by_id()
    with _timed("planned from its headers, before anybody has it"):
        preview = httpx.get(f"{anna}/instance/previews", params={"model_id": MODEL}, timeout=PATIENCE_SECONDS).json()
    plan = next(each for each in preview["previews"] if not each["error"])
    for seat, memory in zip(plan["placement"]["seats"], plan["memory"], strict=True):
        need = format_bytes(memory["need_bytes"])
        print(f"  {names[seat['node_id']]}: layers {seat['start']} to {seat['end'] - 1}, {need}")
    _give_to_anna(mesh, stored)
    with _timed("from the request to the ready instance, files from anna"):
        instance = _load(anna)
    _show_disks(mesh)
    with _timed(f"first answer of {TOKENS} tokens"):
        expected, pauses = _answer(anna)
    print(f"  first token after {pauses[0]:.1f} s, then {(len(pauses) - 1) / sum(pauses[1:]):.1f} tokens/s")
    for seat in get(anna, f"/instance/{instance['instance_id']}")["seats"]:
        promised, peak = seat["promised_bytes"], seat["peak_process_bytes"]
        print(
            f"  {names[seat['node_id']]}: promised {format_bytes(promised)}, peak of the process {format_bytes(peak)} "
            f"({peak / promised - 1:+.1%}), of the engine {format_bytes(seat['peak_engine_bytes'])}"
        )

    mesh.start("dora")
    mesh.wait_settled()
    seats = get(anna, f"/instance/{instance['instance_id']}")["seats"]
    victim = next(names[seat["node_id"]] for seat in seats if names.get(seat["node_id"], "anna") != "anna")
    answer, pauses = _answer(anna, at_token=TOKENS // 3, then=mesh.agents[victim].kill)
    print(f"{victim} killed in the middle of an answer: it went on after {max(pauses[1:]):.1f} s")
    print(f"  the answer is {'the same' if answer == expected else 'ANOTHER ONE'}")
    names = mesh.names_by_id()
    placed = get(anna, f"/instance/{instance['instance_id']}")["seats"]
    print(f"  now on {', '.join(names[seat['node_id']] for seat in placed)}")
    mesh.agents.pop(victim)


def _give_to_anna(mesh: LocalMesh, stored: ModelStore) -> None:
    source = stored.path(ModelId(MODEL))
    shutil.copytree(source, mesh.agents["anna"].home / "models" / source.name, copy_function=os.link)
    wait_until(lambda: get(mesh.url("anna"), "/models")["models"], 30, "anna has the model")


def _share(mesh: LocalMesh, stored: ModelStore) -> None:
    _give_to_anna(mesh, stored)
    _spread(mesh, stored, "anna")


def _spread(mesh: LocalMesh, _: ModelStore, source: str = "the hub") -> None:
    with _timed(f"spread over the mesh from {source}"):
        body = {"model": MODEL, "spread": True}
        answer = httpx.post(f"{mesh.url('anna')}/models/pull", json=body, timeout=PATIENCE_SECONDS)
    last = json.loads(answer.text.splitlines()[-1])
    assert last == {"complete": True}, last
    _show_disks(mesh)
    with _timed("then loaded"):
        _load(mesh.url("anna"))


def _load(url: str) -> dict[str, Any]:
    placed = httpx.post(f"{url}/instance", json={"model_id": MODEL}, timeout=PATIENCE_SECONDS)
    assert placed.status_code == 201, placed.text
    path = f"/instance/{placed.json()['instance_id']}"

    def is_ready() -> bool:
        state = get(url, path)
        assert state["state"] != "broken", state["error"]
        return state["state"] == "ready"

    wait_until(is_ready, PATIENCE_SECONDS, "the instance is ready")
    return get(url, path)


def _answer(url: str, at_token: int = 0, then: Any = None) -> tuple[str, list[float]]:
    """An answer, and the time before each token. `then` is called at one of them."""
    body = {"model": MODEL, "prompt": "Once upon a time", "max_tokens": TOKENS, "temperature": 0, "stream": True}
    text, pauses, last = "", list[float](), time.monotonic()
    with httpx.stream("POST", f"{url}/v1/completions", json=body, timeout=PATIENCE_SECONDS) as response:
        if response.is_error:
            raise SystemExit(response.read().decode())
        for line in response.iter_lines():
            if not line.startswith("data: {"):
                continue
            event: Mapping[str, Any] = json.loads(line.removeprefix("data: "))
            assert "error" not in event, event
            if event["choices"] and event["choices"][0]["text"]:
                text += event["choices"][0]["text"]
                pauses.append(time.monotonic() - last)
                last = time.monotonic()
                if len(pauses) == at_token:
                    then()
    return text, pauses


def _show_disks(mesh: LocalMesh) -> None:
    for name, running in mesh.agents.items():
        models = running.home / "models"
        whole = ModelStore(models).info(ModelId(MODEL)) is not None
        used = sum(path.stat().st_blocks * 512 for path in models.rglob("*") if path.is_file())
        print(f"  {name}: {used / 1e9:.2f} GB on its disk{', all of the model' if whole else ''}")


@contextmanager
def _timed(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    seconds = time.monotonic() - began
    print(f"{what}: {seconds:.1f} s" if seconds < 99 else f"{what}: {format_wait(seconds)}", flush=True)


# --- the model ------------------------------------------------------------------------------------

_MAKE = "import sys; from scripts.bench.large_model import make_model; make_model(sys.argv[1], int(sys.argv[2]))"


def make_in_process(directory: Path, layers: int) -> Path:
    """The model with so many layers, made if it is not there. This process does not load MLX."""
    model = directory / f"layers-{layers}"
    if not (model / "config.json").exists():
        subprocess.run([sys.executable, "-c", _MAKE, str(model), str(layers)], check=True)
    return model


def make_model(target: str, layers: int) -> None:
    """An mlx-lm directory with a weight file for each layer. Runs in a process of its own, which loads MLX."""
    import mlx.core as mx  # noqa: PLC0415

    directory, hidden, inner = Path(target), SHAPE["hidden_size"], SHAPE["intermediate_size"]
    directory.mkdir(parents=True, exist_ok=True)

    def matrix(name: str, rows: int, columns: int) -> dict[str, mx.array]:
        return {
            f"{name}.weight": mx.random.randint(0, 2**31 - 1, (rows, columns // 8)).astype(mx.uint32),
            f"{name}.scales": mx.full((rows, columns // 64), 0.002, mx.bfloat16),
            f"{name}.biases": mx.full((rows, columns // 64), -0.015, mx.bfloat16),
        }

    def norm(name: str) -> dict[str, mx.array]:
        return {f"{name}.weight": mx.ones(hidden, mx.bfloat16)}

    def save(number: int, tensors: dict[str, mx.array]) -> None:
        name = f"model-{number:05}-of-{layers + 1:05}.safetensors"
        mx.save_safetensors(str(directory / name), tensors, {"format": "mlx"})

    for layer in range(layers):
        place = f"model.layers.{layer}"
        save(
            layer + 1,
            {
                **matrix(f"{place}.self_attn.q_proj", hidden, hidden),
                **matrix(f"{place}.self_attn.k_proj", hidden // 4, hidden),
                **matrix(f"{place}.self_attn.v_proj", hidden // 4, hidden),
                **matrix(f"{place}.self_attn.o_proj", hidden, hidden),
                **matrix(f"{place}.mlp.gate_proj", inner, hidden),
                **matrix(f"{place}.mlp.up_proj", inner, hidden),
                **matrix(f"{place}.mlp.down_proj", hidden, inner),
                **norm(f"{place}.input_layernorm"),
                **norm(f"{place}.post_attention_layernorm"),
            },
        )
    rows = SHAPE["vocab_size"]
    ends = {**matrix("model.embed_tokens", rows, hidden), **matrix("lm_head", rows, hidden)}
    save(layers + 1, {**ends, **norm("model.norm")})
    store = ModelStore(directory.parent / "small")
    pull("smollm2-135m", store, lambda _: None)
    for name in TEXT_FILES:
        if (store.path(ModelId("smollm2-135m")) / name).exists():
            shutil.copy(store.path(ModelId("smollm2-135m")) / name, directory)
    (directory / "config.json").write_text(json.dumps(SHAPE | {"num_hidden_layers": layers}))


if __name__ == "__main__":
    main()
