"""What encoded activations gain on a slow link: the small real model on two machines, half of its layers on each.

    python -m scripts.bench.activations [--rate 4mbit] [--rounds 2]        (needs root, for network namespaces)

The same placement runs with each encoding in turn, with real agents and runners. The link is throttled at both ends, without
the bursts at full speed that `scripts.bench.wires` usually lets through.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, get_args

from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from scripts.bench import assets
from scripts.bench.prediction import CONTEXT, ONE, Client, chosen, machine, split, wait_until
from scripts.bench.tables import spread
from scripts.bench.wires import Cable, machines
from tests.tools.real_agents.agent_group import MODEL

PATIENCE = 60.0
REQUESTS = 2
"""With each encoding in each round."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", default="4mbit", help="of the link, as tc has it")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--prompt", type=int, default=512, help="tokens")
    parser.add_argument("--answer", type=int, default=32, help="tokens")
    options = parser.parse_args()
    assets.pulled()
    environment = {**os.environ, JOIN_CODE_VARIABLE: new_join_code().reveal()}
    with ExitStack() as stack:
        homes = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        spaces = stack.enter_context(machines(ONE, {ONE: Cable(options.rate, burst="1600b")}))
        clients = [
            Client(stack.enter_context(machine(name, space, homes, assets.STORE, environment)), space)
            for name, space in spaces.items()
        ]
        client = clients[0]
        wait_until(lambda: len(client.ask("GET", "/topology")["nodes"]) == 2, PATIENCE, "the machines see each other")
        encodings = get_args(ActivationEncoding)
        measured: dict[str, list[tuple[float, float]]] = {encoding: [] for encoding in encodings}
        for _, encoding in itertools.product(range(options.rounds), encodings):
            measured[encoding] += run(client, encoding, options.prompt, options.answer)
    print("| activations | first token after | tokens/s |\n|---|---|---|")
    for encoding, figures in measured.items():
        firsts, rates = zip(*figures, strict=True)
        print(f"| {encoding} | {spread(firsts)} s | {spread(rates)} |")


def run(client: Client, encoding: str, prompt: int, answer: int) -> list[tuple[float, float]]:
    """(seconds to the first token, tokens per second) of each request."""
    layers = [f"{name}={count}" for name, count in split(ONE).items()]
    wish = {"model_id": MODEL, "context": CONTEXT, "concurrency": 1, "layers": layers, "activations": encoding}
    best = chosen(client.ask("GET", "/instance/previews", **wish))
    instance = client.ask("POST", "/instance", {"placement": best["placement"]})
    path = f"/instance/{instance['instance_id']}"
    wait_until(lambda: client.ask("GET", path)["state"] == "ready", PATIENCE, "the instance is ready")

    def times(prompt_tokens: int, output_tokens: int) -> Any:
        lengths = {"prompt_tokens": prompt_tokens, "output_tokens": output_tokens}
        body = {"model": MODEL, **lengths}
        return client.ask("POST", "/bench/completions", body)["token_seconds"]

    times(8, 4)  # warms up
    found = [times(prompt, answer) for _ in range(REQUESTS)]
    client.ask("DELETE", path)
    return [(each[0], 1 / statistics.median(b - a for a, b in itertools.pairwise(each))) for each in found]


if __name__ == "__main__":
    main()
