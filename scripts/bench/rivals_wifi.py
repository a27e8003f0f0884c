"""`rivals wifi`: one conversation on two laptops, which have one core each and an emulated Wi-Fi."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import httpx

from meshinfer.base.units import GIB
from scripts.bench import assets
from scripts.bench.cpu_rival import ANSWER_TOKENS, OURS, TEMPERATURE, in_turn
from scripts.bench.gguf_shapes import WHOLE_DEPTH, whole_depth_gguf
from scripts.bench.llama_bench import TIE, Rates
from scripts.bench.llama_engine import answer
from scripts.bench.rivals import free_port
from scripts.bench.second_laptop import PinnedLaptops
from scripts.bench.tables import header, note, processor, row, spread
from tests.tools.real_agents.agent_group import agent_group, instances, wait_for
from tests.tools.real_agents.machines import OneMachine
from tests.tools.real_agents.wifi import WifiLaptops

SHAPE, PROMPT_TOKENS, TRIAL_LAYERS = "hybrid-moe", 2048, 4
SIZES = "-np 1 -c 4096"
LOCAL_HEAD = "-ot ^output=CPU"
"""Keeps the LM head on the first laptop. Otherwise each token's logits cross the Wi-Fi."""
FLAGS = {"llama.cpp": (LOCAL_HEAD, "--no-repack", "-ub 2048"), "ik_llama.cpp": (LOCAL_HEAD, "-ub 2048", "-rtr")}
HTTP = httpx.Client(timeout=1200, trust_env=False)


def compare_on_wifi(ik: Path | None, rounds: int) -> None:
    file, shape = whole_depth_gguf(SHAPE), WHOLE_DEPTH[SHAPE]
    model, _ = assets.imported(file)
    programs = {"llama.cpp": assets.llama_cpp("llama-server", "ggml-rpc-server")}
    programs |= {"ik_llama.cpp": ik.absolute()} if ik else {}
    with agent_group(PinnedLaptops, assets.STORE, 0, 6 * GIB) as group:
        laptops = group.machines
        group.reserve, group.options = (), ("--set", "keep_alive=-1", "--set", "standby=false")
        for name in ("n0", "n1"):
            group.start(name)
        group.wait_settled()
        split = {"model_id": model, "layers": [f"{node}={shape.layers // 2}" for node in group.node_ids()]}
        HTTP.post(f"{group.agents['n0'].url}/instance", json=split).raise_for_status()
        answer(group, model, 8, 2)
        group.wait_for_probes()
        note(str(instances(group.agents["n0"])[0]["placement"]))
        sides = {OURS: partial(answer, group, model, PROMPT_TOKENS, ANSWER_TOKENS, TEMPERATURE)}
        sides["llama.cpp, default flags"] = partial(rates, programs["llama.cpp"], file, shape.layers, laptops, ("", ""))
        for name, directory in programs.items():
            best = best_flags(directory, FLAGS[name], laptops)
            title = f"{name}, `{' / '.join(dict.fromkeys(each or 'default' for each in best))}`"
            sides[title] = partial(rates, directory, file, shape.layers, laptops, best)
        found = in_turn(sides, rounds)
    print(f"{processor()}; Wi-Fi of {laptops.medium.radio.bits_per_second / 1e6:g} Mbit/s.\n")
    header(
        f"{shape.title}, {PROMPT_TOKENS:,} tokens",
        "prefill, tokens/s",
        "our speed-up",
        "decode, tokens/s",
        "our speed-up",
    )
    for name, own in found.items():
        gains = ["" if name == OURS else spread(each, 2) for each in found[OURS] / own]
        row(name, spread(own[0]), gains[0], spread(own[1]), gains[1])


def best_flags(programs: Path, flags: tuple[str, ...], laptops: PinnedLaptops) -> tuple[str, str]:
    """For prefill and for decode. Flags are tried one after the other, each on top of those that have gained."""
    file, best, tried = whole_depth_gguf(SHAPE, TRIAL_LAYERS), ["", ""], dict[str, Rates]()
    for flag in flags:
        for column, known in enumerate(best):
            for each in {known, more := f"{known} {flag}".strip()} - tried.keys():
                try:
                    tried[each] = rates(programs, file, TRIAL_LAYERS, laptops, (each, each))
                except httpx.HTTPError, ChildProcessError:  # some flags crash with RPC
                    tried[each] = 0.0, 0.0
                note(f"  `{each}`: {tried[each]}")
            best[column] = more if tried[more][column] > TIE * tried[known][column] else known
    return best[0], best[1]


def rates(programs: Path, file: Path, layers: int, laptops: PinnedLaptops, flags: tuple[str, str]) -> Rates:
    """Prefill with the first of `flags`, and decode with the second. Both are the server's own figures."""
    timings = {}
    for each in set(flags):
        with rival_server(programs, file, layers, f"{SIZES} {each}", laptops) as url:
            for tokens in (8, PROMPT_TOKENS):  # the first warms up
                body = {"prompt": random.choices(range(200, 40_000), k=tokens), "n_predict": min(tokens, ANSWER_TOKENS)}
                body |= {"temperature": TEMPERATURE, "ignore_eos": True, "cache_prompt": False}
                timings[each] = HTTP.post(f"{url}/completion", json=body).raise_for_status().json()["timings"]
    return timings[flags[0]]["prompt_per_second"], timings[flags[1]]["predicted_per_second"]


def rival_server(
    programs: Path, file: Path, layers: int, flags: str, laptops: PinnedLaptops | None
) -> AbstractContextManager[str]:
    """The URL of a `llama-server` on two cores. On `laptops`, the second runs half of the layers."""
    if laptops:
        return llama_server(programs, file, f"{flags} -t 1 -ngl {layers // 2}", laptops, "-t 1")
    return llama_server(programs, file, f"{flags} -t 2", OneMachine(assets.ASSETS))


@contextmanager
def llama_server(programs: Path, file: Path, flags: str, machines: OneMachine, rpc_flags: str = "") -> Generator[str]:
    """The URL of a `llama-server` on the machine n0. With `rpc_flags`, it also uses an RPC server on n1."""
    url = f"http://127.0.0.1:{(port := free_port())}"
    with ExitStack() as running:

        def start(name: str, *words: object) -> subprocess.Popen[bytes]:
            command, quiet = [*machines.prefix(name), *map(str, words)], subprocess.DEVNULL
            process = subprocess.Popen(command, stdout=quiet, stderr=quiet, cwd=assets.ASSETS)  # for `llama.log`
            running.callback(process.wait)
            running.callback(process.kill)
            return process

        def is_ready() -> bool:
            if server.poll() is not None:
                raise ChildProcessError(f"{server.args} ended with {server.returncode}")
            return HTTP.get(f"{url}/health").is_success

        with ExitStack() as loading:
            host = "127.0.0.1"
            if isinstance(machines, WifiLaptops):
                host, radio = machines.host("n1"), machines.medium.radio
                machines.medium.radio = replace(radio, bits_per_second=1e10, rtt_seconds=0, jitter_seconds=0, loss=0)
                loading.callback(setattr, machines.medium, "radio", radio)  # the weights cross it at every start
            if rpc_flags:
                program, rpc_port = next(programs.glob("*rpc-server")), free_port()
                rpc = start("n1", program, "--host", host, "--port", rpc_port, *rpc_flags.split())
                wait_for("the RPC server listens", 30, lambda: _listens(rpc, rpc_port))
                flags = f"--rpc {host}:{rpc_port} {flags}"
            server = start("n0", programs / "llama-server", "-m", file, "--port", port, *flags.split())
            url = machines.api_url("n0", url)
            wait_for("the server is ready", 600, is_ready)
        yield url


def _listens(process: subprocess.Popen[bytes], port: int) -> bool:
    """Read from the process's own table, because it may be in another network namespace."""
    return f":{port:04X} " in Path(f"/proc/{process.pid}/net/tcp").read_text(encoding="ascii")
