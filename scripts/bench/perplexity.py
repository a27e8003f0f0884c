"""The perplexity of SmolLM2-135M on real agents: whole, split, with mixed engines and with a kill, beside `llama-perplexity`.

    python -m scripts.bench.perplexity [--windows 2]

All rows use one GGUF file and the token ids that `llama-perplexity` saves. As there, the text is cut into windows, of which only
the second halves count. The text is that of `kv_formats`. The run fails if a row exceeds a tolerance.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

from meshinfer.base.units import GIB
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.store import ModelStore
from scripts.bench import assets
from scripts.bench.tables import header, row
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group, instances, wait_for
from tests.tools.real_agents.machines import OneMachine
from tests.tools.small_model import small_model_store

WINDOW_TOKENS = 1024
WINDOW_SECONDS = 600.0
SPLIT_TOLERANCE, LLAMA_TOLERANCE = 0.005, 0.01
KILLED = "MLX, three nodes, one killed"
PLACEMENTS = {
    "MLX, one node": (1, ("mlx",)),
    "MLX, three nodes": (3, ("mlx",)),
    "MLX on two nodes, llama.cpp on the third": (3, ("mlx", "mlx", "llama")),
    KILLED: (3, ("mlx",)),
}
"""The number of nodes, and the engines that they get in turn. A split is compared with the single node above it."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--windows", type=int, default=2, help=f"of {WINDOW_TOKENS} tokens each")
    given, store = parser.parse_args(), small_model_store()
    (file,) = stored_gguf(ModelStore(store).path(MODEL))
    reference, windows = llama_perplexity(file, given.windows)
    header("", "perplexity", "against one node", "against `llama-perplexity`")
    row("`llama-perplexity`", f"{reference:.4f}", "", "")
    alone, failed = math.nan, list[str]()
    with agent_group(OneMachine, store, 3, GIB) as group:
        for title, (nodes, group.engines) in PLACEMENTS.items():
            group.place(group.node_ids()[:nodes])
            values = (scores_with_kill if title == KILLED else scores)(group, windows[0])
            values += [value for window in windows[1:] for value in scores(group, window)]
            found = math.exp(-statistics.fmean(values))
            alone = found if nodes == 1 else alone
            by_split, by_engine = found / alone - 1, found / reference - 1
            row(title, f"{found:.4f}", f"{by_split:+z.2%}" if nodes > 1 else "", f"{by_engine:+z.2%}")
            if abs(by_split) > SPLIT_TOLERANCE or abs(by_engine) > LLAMA_TOLERANCE:
                failed.append(title)
    if failed:
        sys.exit(f"Outside the tolerances: {'; '.join(failed)}")


def llama_perplexity(file: Path, count: int) -> tuple[float, list[list[int]]]:
    """Its result for `count` windows, and their token ids."""
    program = assets.llama_cpp("llama-perplexity") / "llama-perplexity"
    with tempfile.TemporaryDirectory() as directory:
        text, saved = Path(directory, "text"), Path(directory, "logits")
        text.write_text(" ".join(topics["specialnames"].split()), encoding="utf-8")
        sizes = f"-c {WINDOW_TOKENS} -b {WINDOW_TOKENS} --chunks {count} --threads 1".split()
        command = [program, "-m", file, "-f", text, "--save-all-logits", saved, *sizes]
        output = subprocess.check_output(command, stderr=subprocess.STDOUT, encoding="utf-8", errors="replace")
        # The file begins with a mark of 8 bytes and the sizes of window and vocabulary. The number of windows and the ids follow.
        windows, *ids = np.fromfile(saved, np.int32, 1 + count * WINDOW_TOKENS, offset=16).tolist()
    (result,) = re.findall(r"Final estimate: PPL = ([\d.]+)", output)
    return float(result), [ids[index * WINDOW_TOKENS :][:WINDOW_TOKENS] for index in range(windows)]


def scores(group: AgentGroup[OneMachine], window: list[int]) -> list[float]:
    """The log-probabilities of the tokens that `llama-perplexity` counts."""
    body = {"model": MODEL, "prompt": window, "echo": True, "logprobs": 0, "max_tokens": 0}
    response = HTTP.post(f"{group.agents['n0'].url}/v1/completions", json=body, timeout=WINDOW_SECONDS)
    return response.raise_for_status().json()["choices"][0]["logprobs"]["token_logprobs"][WINDOW_TOKENS // 2 + 1 :]


def scores_with_kill(group: AgentGroup[OneMachine], window: list[int]) -> list[float]:
    """As `scores`, but the last stage, which computes them, is killed in the middle of the window."""
    origin, victim = group.agents["n0"], group.agents["n2"]

    def is_halfway() -> bool:
        with HTTP.stream("GET", f"{origin.url}/events") as events:
            requests = json.loads(next(events.iter_lines()).removeprefix("data: "))["changed"]["requests"].values()
        running = (each for each in requests if each["state"] == "running")
        return any(each["phase"] == "prefill" and each["phase_done"] > 0.55 for each in running)

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(scores, group, window)
        wait_for("half of the window is scored", WINDOW_SECONDS, lambda: running.done() or is_halfway())
        group.kill("n2")
        values = running.result()
    if any(seat["node_id"] == victim.node_id for each in instances(origin) for seat in each["placement"]["seats"]):
        sys.exit("The window was complete before the kill. Run the benchmark again.")
    return values


if __name__ == "__main__":
    main()
