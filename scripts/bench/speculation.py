"""What speculative decoding gains for users: sampled text from quantised weights, on two laptops, without flags.

    python -m scripts.bench.speculation [--kinds prose code edit] [--tokens 128] [--against COMMIT]      (needs root)

SmolLM2-1.7B in Q4_K_M is split over two agents with a core each, on an emulated Wi-Fi. SmolLM2-135M is stored, so it becomes the
draft model. A second mesh runs an earlier release. For each prompt, plain decode and both meshes' speculation alternate, with one
seed. The table has the medians over the prompts of a kind. An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.cli.bench.figures import MeasuredAnswer, figures_of
from meshinfer.cli.bench.requests import complete
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import assets, prefill_activations
from scripts.bench.second_laptop import SETTLE_SECONDS, PinnedLaptops
from scripts.bench.speculation_prompts import PROMPTS
from scripts.bench.tables import header, note, row, spread
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import HTTP, agent_group, instances

MODEL = ModelId("bench/smollm2-1.7b-q4")
CLIENTS, CLIENT_TOKENS = 4, 48


class Mesh:
    """A client of the first laptop."""

    def __init__(self, url: str, temperature: float) -> None:
        self._url, self._temperature = url, temperature

    def ask(self, text: str, tokens: int, seed: int, *, speculates: bool) -> MeasuredAnswer:
        chat = {"model": MODEL, "messages": [{"role": "user", "content": text}]}
        prompt = HTTP.post(f"{self._url}/tokenize", json=chat).raise_for_status().json()["tokens"]
        body = {"prompt_ids": prompt, "output_tokens": tokens, "guesses": speculates, "ignore_eos": False}
        return complete(self._url, "", {"model": MODEL, "temperature": self._temperature, "seed": seed, **body})

    def ask_at_once(self, texts: Sequence[str], *, speculates: bool) -> list[MeasuredAnswer]:
        with ThreadPoolExecutor(len(texts)) as threads:
            return list(threads.map(lambda text: self.ask(text, CLIENT_TOKENS, 0, speculates=speculates), texts))


@contextmanager
def mesh(code: Path, temperature: float, *, has_draft: bool = True) -> Generator[Mesh]:
    """Two agents that run the package in `code`, with the model loaded."""

    class Laptops(PinnedLaptops):
        def prefix(self, name: str) -> tuple[str, ...]:
            return (*super().prefix(name), "env", f"PYTHONPATH={code}", "PYTHONSAFEPATH=1")

    file = prefill_activations.quantised(prefill_activations.downloaded("smollm2"), "smollm2")
    store = assets.ASSETS / f"speculation-{'with' if has_draft else 'without'}-draft"
    pull(str(file), ModelStore(store), lambda _: None, MODEL)
    if has_draft:
        pull(assets.SMALL, ModelStore(store), lambda _: None)
    with agent_group(Laptops, store, 2, 3 * GIB) as group:
        group.wait_for_probes()
        group.add(group.node_ids(), MODEL)
        first = group.agents["n0"]
        note(f"{code}: draft model {instances(first)[0]['placement'].get('draft') or 'none'}")
        client = Mesh(first.url, temperature)
        client.ask("Count from one to twenty in words.", 24, 0, speculates=True)
        yield client


def speed(*answers: MeasuredAnswer) -> float:
    return figures_of(answers)["generated_tokens_per_second"]


def compare(title: str, sides: Sequence[Callable[[int], Sequence[MeasuredAnswer]]], rounds: int) -> None:
    """Print a row. The first side is plain decode."""
    speeds = [list[float]() for _ in sides]
    for turn in range(rounds):
        answers = {index: sides[index](turn) for index in range(len(sides))[:: -1 if turn % 2 else 1]}
        for index, own in sorted(answers.items()):
            speeds[index].append(speed(*own))
            is_equal = [each.text for each in own] == [each.text for each in answers[0]]
            drafts = f"{sum(each.accepted for each in own)} of {sum(each.proposed for each in own)} accepted"
            note(f"  {title} {turn}, side {index}: {speed(*own):.1f} tokens/s, {drafts}, equal text: {is_equal}")
    gains = ([own / plain for own, plain in zip(side, speeds[0], strict=True)] for side in speeds[1:])
    row(title, f"{statistics.median(speeds[0]):.1f}", *(spread(each, 2) for each in gains))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kinds", nargs="+", default=[*PROMPTS, "clients"], choices=[*PROMPTS, "clients"])
    parser.add_argument("--tokens", type=int, default=128)
    parser.add_argument("--temperature", type=float, default=0.7)
    parser.add_argument("--against", default=LAST_RELEASE, help="a commit; by default the last release. Empty: none")
    parser.add_argument("--lookup", action="store_true", help="also a mesh without the draft model")
    given = parser.parse_args()
    agents.CONCURRENCY, agents.CONTEXT_TOKENS = CLIENTS, 1024
    with ExitStack() as stack:
        meshes: dict[str, Mesh] = {}
        if given.against:
            earlier = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            unpack_release(given.against, earlier)
            meshes[given.against[:8]] = stack.enter_context(mesh(earlier, given.temperature))
        if given.lookup:
            meshes["prompt lookup alone"] = stack.enter_context(mesh(assets.ROOT, given.temperature, has_draft=False))
        meshes["today"] = today = stack.enter_context(mesh(assets.ROOT, given.temperature))

        def side(kind: str, of: Mesh, *, speculates: bool) -> Callable[[int], Sequence[MeasuredAnswer]]:
            if kind == "clients":
                return lambda _: of.ask_at_once(
                    [PROMPTS["prose"][2], *PROMPTS["code"]][:CLIENTS], speculates=speculates
                )
            return lambda turn: [of.ask(PROMPTS[kind][turn], given.tokens, turn, speculates=speculates)]

        time.sleep(SETTLE_SECONDS)
        header("text", "plain, tokens/s", *(f"speed-up: {name}" for name in meshes))
        for kind in given.kinds:
            sides = [side(kind, today, speculates=False), *(side(kind, it, speculates=True) for it in meshes.values())]
            compare(f"{CLIENTS} clients" if kind == "clients" else kind, sides, len(PROMPTS.get(kind, range(3))))


if __name__ == "__main__":
    main()
