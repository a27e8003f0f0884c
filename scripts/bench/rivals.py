# ruff: noqa: PLC0415 - mlx-lm is imported in its own processes
"""One conversation on two laptops over Wi-Fi, against the RPC of llama.cpp and ik_llama.cpp; and one over local processes.

    python -m scripts.bench.rivals wifi [--ik DIRECTORY] [--rounds 3]        (needs root, for network namespaces)
    python -m scripts.bench.rivals local [--rounds 3]

`wifi`: each laptop has one core and half of the layers. All sides take the same Q4_K_M file, and sample over HTTP. A rival's
best flags are chosen on four layers, for prefill and for decode.

`local`: our stages, llama.cpp with two RPC servers, and mlx-lm's pipeline parallelism.
All have the same 4-bit weights of SmolLM2-135M and a prompt of the same length, decode greedily, and run on this machine with one
thread in each process. They alternate; the table shows medians and the range. An idle machine is assumed.

- llama.cpp has half of the layers on each RPC server.
- mlx-lm runs on a ring of two processes, started by `mlx.launch`, with our CPU kernels: its own operations are ten times
  slower. It splits no Llama into a pipeline, so it gets the model as a Qwen 2, which is a Llama with biases: they are 0.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from scripts.bench import assets
from scripts.bench.assets import ROOT
from scripts.bench.cpu import DIRECTORY, prepare
from scripts.bench.tables import header, row, spread

LAYERS, PROMPT_TOKENS, ANSWER_TOKENS = 30, 128, 32
START_SECONDS = 60.0
Times = list[float]
"""Seconds from the request to each token."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", nargs="?", choices=("wifi", "local"), default="local")
    parser.add_argument("--ik", metavar="DIRECTORY", type=Path, help="with ik_llama.cpp's llama-server and rpc-server")
    parser.add_argument("--llama", metavar="DIRECTORY", type=Path, help="with another build, made with GGML_RPC=ON")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", type=Path, default=DIRECTORY)
    parser.add_argument("--child", nargs=3, metavar=("MODEL", "PROMPT", "RESULT"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        model, prompt, result = options.child
        run_rank(Path(model), json.loads(prompt), Path(result))
        return
    if options.job == "wifi":
        from scripts.bench.rivals_wifi import compare_on_wifi

        compare_on_wifi(options.ik, options.rounds)
        return
    os.environ["MESHINFER_THREADS"] = "1"
    llama = options.llama or assets.llama_cpp("llama-bench", "ggml-rpc-server")
    folder, gguf = prepare(options.directory, ["small"])["SmolLM2-135M"]
    text = (ROOT / "docs" / "internals" / "cache-and-failover.md").read_text(encoding="utf-8")
    prompt = Tokenizer.from_file(str(folder / "tokenizer.json")).encode(text).ids[:PROMPT_TOKENS]
    measured: dict[str, list[Times]] = {}
    with contextlib.ExitStack() as running:
        engines: dict[str, Callable[[Sequence[int]], Times]] = {
            "meshinfer, one stage": running.enter_context(our_stages(folder, ())),
            "meshinfer, two stages": running.enter_context(our_stages(folder, (17,))),
            "meshinfer, three stages": running.enter_context(our_stages(folder, (11, 21))),
            "mlx-lm on our kernels, two stages": lambda prompt: launched(as_qwen2(folder), prompt),
            "llama.cpp, two RPC servers": running.enter_context(llama_cpp(llama, gguf)),
        }
        for name, answer in engines.items():
            if name.startswith("meshinfer"):  # the others start anew for each response, and warm up by themselves
                answer(prompt)
        for _ in range(options.rounds):
            for name, answer in engines.items():
                measured.setdefault(name, []).append(answer(prompt))
    header(
        "SmolLM2-135M, one thread in each process", f"prefill of {PROMPT_TOKENS} tokens, tokens/s", "decode, tokens/s"
    )
    for name, runs in measured.items():
        row(name, spread(PROMPT_TOKENS / times[0] for times in runs), spread(map(rate, runs)))


def rate(times: Times) -> float:
    return (len(times) - 1) / (times[-1] - times[0])


@contextlib.contextmanager
def our_stages(model: Path, cuts: Sequence[int]) -> Iterator[Callable[[Sequence[int]], Times]]:
    """Runners as an agent starts them."""
    from scripts.bench.micro_batches import Pipeline, Setup, Token, session

    pipeline = Pipeline(model, Setup(tuple(cuts), has_cores=False), 1)
    origin: Any = pipeline.origin()

    def answer(prompt: Sequence[int]) -> Times:
        began = time.monotonic()
        record = origin.open(session(prompt, ANSWER_TOKENS, shares_caches=False, guesses=False))
        origin.ids(record)
        return [at - began for at in origin.times(record, Token)]

    try:
        yield answer
    finally:
        pipeline.close()


@contextlib.contextmanager
def llama_cpp(programs: Path, model: Path) -> Iterator[Callable[[Sequence[int]], Times]]:
    """`llama-bench` with two RPC servers. It reads a prompt of its own."""
    with rpc_servers(programs, 2, "1") as remote:
        sizes = ["-p", str(PROMPT_TOKENS), "-n", str(ANSWER_TOKENS - 1), "-r", "1"]
        command = [str(programs / "llama-bench"), "-m", str(model), *sizes, "-t", "1", "-o", "json", *remote]

        def answer(_prompt: Sequence[int]) -> Times:
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                sys.exit(f"llama-bench: {done.stderr[-800:]}")
            reading, writing = (result["avg_ts"] for result in json.loads(done.stdout))
            return [PROMPT_TOKENS / reading + token / writing for token in range(ANSWER_TOKENS)]

        yield answer


@contextlib.contextmanager
def rpc_servers(programs: Path, count: int, threads: str) -> Iterator[list[str]]:
    """Run RPC servers. Yields the options with which `llama-bench` gives each an equal share of the layers."""
    server = next(programs.glob("*rpc-server"))
    with contextlib.ExitStack() as running:
        addresses: list[str] = []
        for _ in range(count):
            port = free_port()
            command = [str(server), "--host", "127.0.0.1", "--port", str(port), "--threads", threads]
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            running.callback(process.wait)
            running.callback(process.kill)
            wait_for(port, process)
            addresses.append(f"127.0.0.1:{port}")
        devices = "/".join(f"RPC{index}" for index in range(count))
        yield ["-rpc", ",".join(addresses), "-dev", devices, "-ts", "/".join("1" * count), "-ngl", "99"]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


def wait_for(port: int, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port)).close()
            return
        time.sleep(0.1)
    sys.exit(f"{process.args} does not listen, exit code {process.poll()}")


# --- mlx-lm -------------------------------------------------------------------------------------


def as_qwen2(folder: Path) -> Path:
    """The same model as a Qwen 2."""
    target = folder.with_name(f"{folder.name}-as-qwen2")
    if not target.exists():
        write = f"from scripts.bench import rivals; rivals.write_qwen2({str(folder)!r}, {str(target)!r})"
        assets.run(sys.executable, "-c", write)
    return target


def write_qwen2(folder: str, target: str) -> None:
    import mlx.core as mx

    weights: Any = {}
    for file in Path(folder).glob("*.safetensors"):
        weights |= mx.load(str(file))
    config = json.loads((Path(folder) / "config.json").read_text(encoding="utf-8")) | {"model_type": "qwen2"}
    heads = {"q": config["num_attention_heads"], "k": config["num_key_value_heads"], "v": config["num_key_value_heads"]}
    width = config["hidden_size"] // config["num_attention_heads"]
    for layer in range(config["num_hidden_layers"]):
        for name, count in heads.items():
            weights[f"model.layers.{layer}.self_attn.{name}_proj.bias"] = mx.zeros(count * width)
    Path(target).mkdir()
    mx.save_safetensors(str(Path(target) / "model.safetensors"), weights, metadata={"format": "mlx"})
    (Path(target) / "config.json").write_text(json.dumps(config), encoding="utf-8")


def launched(model: Path, prompt: Sequence[int]) -> Times:
    """Start two processes, let them answer, and end them: while they wait, each takes a whole core."""
    launch = [str(Path(sys.executable).with_name("mlx.launch")), "-n", "2", "--backend", "ring", "--cwd", str(ROOT)]
    launch += ["--starting-port", str(free_port()), "--env", "MESHINFER_THREADS=1", "--"]
    with tempfile.NamedTemporaryFile() as result:
        child = [sys.executable, str(Path(__file__)), "--child", str(model), json.dumps(list(prompt)), result.name]
        done = subprocess.run(
            [*launch, *child], capture_output=True, text=True, check=False, env=os.environ | {"PYTHONPATH": str(ROOT)}
        )
        written = Path(result.name).read_text(encoding="utf-8")
    if not written:
        sys.exit(f"mlx.launch: {done.stdout[-800:]} {done.stderr[-800:]}")
    return json.loads(written)


def run_rank(folder: Path, prompt: Sequence[int], result: Path) -> None:
    """One process of mlx-lm's run."""
    from meshinfer.engine.mlx.cpu.library import use_kernels

    use_kernels(build=True)
    import mlx.core as mx
    from mlx_lm.generate import generate_step
    from mlx_lm.utils import load_model

    from meshinfer.engine.mlx.cpu.float32 import compute_in_float32

    mx.disable_compile()
    group = mx.distributed.init(strict=True, backend="ring")
    model: Any = load_model(folder, lazy=True)[0]
    compute_in_float32(model)
    model.model.pipeline(group)
    mx.eval(model.parameters())
    times = Times()
    for count in (2, ANSWER_TOKENS):  # the first answer warms up
        mx.eval(mx.distributed.all_sum(mx.array(1)))
        times, began = Times(), time.monotonic()
        for _ in generate_step(mx.array(list(prompt)), model, max_tokens=count):
            times.append(time.monotonic() - began)
    if group.rank() == 0:
        result.write_text(json.dumps(times), encoding="utf-8")


if __name__ == "__main__":
    main()
