"""`bench --speculation`: plain and speculative decode of the same prompts, on one instance.

The plain and the speculative request of a round use the same seed, so they should produce the same text. Generation
stops at the end-of-sequence token. Past that token a model repeats itself, which would inflate the acceptance rate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rich.console import Group, RenderableType
from rich.text import Text

from meshinfer import __version__
from meshinfer.base.errors import BadInput, NoChatTemplate, PeerLost
from meshinfer.cli.agent_client import get, instances_of, post
from meshinfer.cli.bench.figures import MeasuredAnswer, Summary, figures_of, summarise
from meshinfer.cli.bench.placing import Need, Workbench
from meshinfer.cli.bench.requests import complete
from meshinfer.cli.bench.steps import Timeline, mean_timeline, stage_names, timelines_shown
from meshinfer.cli.bench.tables import with_spread
from meshinfer.cli.output.speculation import drafts_advice, drafts_text
from meshinfer.cli.output.terminal import Table, printable

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer
    from meshinfer.api.admin.schemas import SpeculationAnswer
    from meshinfer.cli.output.speculation import SpeculatingInstance

_WARM_UP_TOKENS = 32
"""Length of the warm-up response: enough for a few speculative steps, whose shapes need their own kernels."""


@dataclass(frozen=True, slots=True)
class PromptComparison:
    """The results for one prompt over all rounds. `plain` and `speculative` are in generated tokens per second."""

    name: str
    prompt_tokens: int
    output_tokens: int
    plain: Summary
    speculative: Summary
    speedup: float
    proposed: int
    accepted: int
    texts_equal: bool
    steps: Timeline | None = None
    """The mean step of the speculative responses."""


@dataclass(frozen=True, slots=True)
class SpeculationRun:
    model_id: str
    placement: PlacementAnswer
    speculation: SpeculationAnswer | None
    """The speculation statistics from `GET /instance` after the last round. They include earlier requests."""
    repeats: int
    prompts: tuple[PromptComparison, ...]
    version: str = __version__
    temperature: float = 0.0
    stage_names: tuple[str, ...] = ()


def compare_decoding(
    bench: Workbench,
    placement: PlacementAnswer | None,
    prompts: Mapping[str, str],
    output_tokens: int,
    repeats: int,
    temperature: float = 0.0,
    seed: int = 0,
) -> SpeculationRun:
    """Measure plain and speculative decoding of each prompt, in alternating order.

    Raises MeshinferError if the model cannot be placed, a request fails, or a node is lost meanwhile.
    """
    agent = bench.agent.url, bench.agent.api_key
    token_ids = {name: _tokenized(bench, text) for name, text in prompts.items()}
    longest = max(token_ids.values(), key=len)
    # Accept any running instance: its KV cache grows on demand, and replacing it would drop a user's draft model.
    need = Need(1 if instances_of(*agent, bench.model) else len(longest) + output_tokens, 1)
    instance_id = bench.ready(need, placement)["instance_id"]

    def ask(prompt_ids: list[int], tokens: int, turn: int, *, speculates: bool) -> MeasuredAnswer:
        fields = {"prompt_ids": prompt_ids, "output_tokens": tokens, "guesses": speculates, "ignore_eos": False}
        return complete(
            *agent, {"model": bench.model, "temperature": temperature, "seed": (seed + turn) % 2**63, **fields}
        )

    bench.tell("warming up …")
    ask(longest, min(output_tokens, _WARM_UP_TOKENS), 0, speculates=True)
    runs = {(name, speculates): list[MeasuredAnswer]() for name in prompts for speculates in (False, True)}
    for turn in range(repeats):
        for name, prompt_ids in token_ids.items():
            for speculates in (True, False) if turn % 2 else (False, True):
                bench.tell(f"round {turn + 1} of {repeats}: {'speculative' if speculates else 'plain'} decode …")
                answer = ask(prompt_ids, output_tokens, turn, speculates=speculates)
                if len(answer.token_seconds) < 2:
                    raise BadInput(f"the response to {name} is too short to measure", do="choose another prompt")
                runs[name, speculates].append(answer)
    if len({answer.node_ids for answers in runs.values() for answer in answers}) > 1:
        raise PeerLost(f"{bench.model} moved to other nodes during the measurement", do="measure again")
    instance = get(*agent, f"/instance/{instance_id}")
    compared = tuple(compare_answers(name, runs[name, False], runs[name, True]) for name in prompts)
    placed, report = instance["placement"], instance.get("speculation")
    names = stage_names(placed, {node_id: node["name"] for node_id, node in get(*agent, "/topology")["nodes"].items()})
    return SpeculationRun(
        bench.model, placed, report, repeats, compared, temperature=temperature, stage_names=(*names,)
    )


def _tokenized(bench: Workbench, text: str) -> list[int]:
    def tokens(**fields: Any) -> list[int]:
        return post(bench.agent.url, bench.agent.api_key, "/tokenize", {"model": bench.model, **fields})["tokens"]

    try:  # disable thinking, because reasoning text is prose even if the prompt asks for code
        return tokens(messages=[{"role": "user", "content": text}], chat_template_kwargs={"enable_thinking": False})
    except NoChatTemplate:
        return tokens(prompt=text)


def compare_answers(
    name: str, plain: Sequence[MeasuredAnswer], speculative: Sequence[MeasuredAnswer]
) -> PromptComparison:
    before, after = (
        summarise([figures_of([answer]) for answer in side])["generated_tokens_per_second"]
        for side in (plain, speculative)
    )
    return PromptComparison(
        name=name,
        prompt_tokens=plain[0].prompt_tokens,
        output_tokens=len(plain[0].token_seconds),
        plain=before,
        speculative=after,
        speedup=after.median / before.median,
        proposed=sum(answer.proposed for answer in speculative),
        accepted=sum(answer.accepted for answer in speculative),
        texts_equal=all(one.text == other.text for one, other in zip(plain, speculative, strict=False)),
        steps=mean_timeline([answer.steps for answer in speculative]),
    )


def speculation_shown(run: SpeculationRun) -> RenderableType:
    figures = ("TOKENS", "PLAIN", "SPECULATIVE", "SPEED-UP", "ACCEPTED")
    table = Table("PROMPT", *figures, "TEXT", right=figures)
    for each in run.prompts:
        table.add_row(
            Text(printable(each.name)),
            f"{each.prompt_tokens}+{each.output_tokens}",
            with_spread(each.plain),
            with_spread(each.speculative),
            f"{each.speedup:.2f}" if each.proposed else "-",
            f"{each.accepted / each.proposed:.0%} of {each.proposed}" if each.proposed else "no drafts",
            "equal" if each.texts_equal else Text("differs", style="yellow"),
        )
    notes: list[str] = []
    if run.speculation:
        instance: SpeculatingInstance = {"placement": run.placement, "speculation": run.speculation}
        notes += [f"Drafts: {drafts_text(instance)}.", drafts_advice(instance)]
    if not all(each.texts_equal for each in run.prompts):
        notes.append("Texts differ when rounding decides between two almost equally likely tokens.")
    rounds = f"median of {run.repeats} rounds" if run.repeats > 1 else "one round"
    heading = Text.assemble(
        (run.model_id, "bold"), f"  generated tokens/s at temperature {run.temperature:g}, {rounds}"
    )
    steps = timelines_shown({each.name: each.steps for each in run.prompts}, run.stage_names)
    return Group(heading, table, *(Text(note, style="dim") for note in notes if note), *steps)
