"""`meshinfer simulate`: compares planners on simulated networks, or simulates whole agents. Uses no real agent."""

from __future__ import annotations

import math
from typing import Annotated

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput
from meshinfer.cli.options import JsonOption, bounds, token_count
from meshinfer.cli.output.terminal import Table, out, print_json
from meshinfer.planning.defaults import DEFAULT_CONTEXT_TOKENS

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def simulate(
    phantom: Annotated[
        list[str] | None,
        typer.Option("--phantom", metavar="NAME", help="Only this simulated network; may be repeated."),
    ] = None,
    model: Annotated[
        list[str] | None, typer.Option("--model", metavar="NAME", help="Only this model size; may be repeated.")
    ] = None,
    seeds: Annotated[int, typer.Option("--seeds", **bounds(1, 1000), help="Number of networks of each kind.")] = 3,
    noise: Annotated[
        float, typer.Option("--noise", **bounds(0, 0.9), help="Maximum relative error of measurements.")
    ] = 0.0,
    objective: Annotated[
        str, typer.Option("--objective", metavar="latency|throughput", help="What the planners optimise for.")
    ] = "latency",
    prompt: Annotated[
        int, typer.Option("--prompt", parser=token_count, help="Length of a typical prompt, in tokens.")
    ] = 256,
    output: Annotated[
        int, typer.Option("--output", parser=token_count, help="Length of a typical response, in tokens.")
    ] = 256,
    context: Annotated[
        int, typer.Option("--context", parser=token_count, help="Context to reserve per conversation, in tokens.")
    ] = DEFAULT_CONTEXT_TOKENS,
    concurrency: Annotated[
        int, typer.Option("--concurrency", **bounds(1), help="Number of conversations to reserve memory for.")
    ] = 1,
    agents: Annotated[
        int,
        typer.Option(
            "--agents", **bounds(0), help="Simulate this many whole agents, in virtual time, instead of planners."
        ),
    ] = 0,
    churn: Annotated[
        float,
        typer.Option(
            "--churn", **bounds(0), help="With --agents: mean time until a node fails, in seconds. 0: no failures."
        ),
    ] = 0.0,
    clients: Annotated[
        int, typer.Option("--clients", **bounds(1, 64), help="With --agents: number of concurrent clients.")
    ] = 4,
    seconds: Annotated[
        float, typer.Option("--seconds", **bounds(1, 3600), help="With --agents: duration, in virtual time.")
    ] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Compare planners on the same simulated networks: ours, the true optimum, and the rules of other systems.

    With --agents: show which responses clients get while nodes fail and return.
    """
    if agents:
        from meshinfer.extras.simulator.simulate_agents import simulate_agents

        simulate_agents(agents, churn or math.inf, clients, seconds, range(seeds), as_json=as_json)
        return
    if churn:
        raise BadInput("--churn without --agents", expected="both, because only agents can fail")

    from meshinfer.extras.simulator.phantoms import SMALL_PHANTOMS
    from meshinfer.extras.simulator.simulate import COLUMNS, MODELS, against_best, rounds, table, worse_than
    from meshinfer.planning.workload import Workload

    if objective not in ("latency", "throughput"):
        raise BadInput(f"--objective {objective!r}", expected="latency or throughput")
    workload = Workload(context, concurrency, prompt, output, objective)
    phantoms = {name: SMALL_PHANTOMS[_known(name, SMALL_PHANTOMS, "network")] for name in phantom or SMALL_PHANTOMS}
    models = {name: MODELS[_known(name, MODELS, "model")] for name in model or MODELS}
    results = rounds(range(seeds), noise, workload, phantoms, models)
    rows = table(results, workload)
    worse = worse_than(results, objective)
    if as_json:
        print_json(
            {
                "rows": [{"phantom": name, "model": size, "tokens_per_second": rates} for name, size, rates in rows],
                "worse": [{"phantom": r.phantom, "seed": r.seed, "than": p, "by": by} for r, p, by in worse],
            }
        )
        return
    columns = [column.upper() for column in COLUMNS]
    shown = Table("NETWORK", "MODEL", *columns, right=columns)
    for name, size, rates in rows:
        best = max((rate for column, rate in rates.items() if rate and column != "optimum"), default=0.0)
        cells = (_cell(rate, best, column) for column, rate in rates.items())
        shown.add_row(name, size, *cells)
    out.print(shown, crop=False)
    what = f"{concurrency} conversations at once" if objective == "throughput" else "one conversation"
    out.print(
        Text(
            f"Tokens per second of {what}, including the time for a prompt of {prompt} tokens. Medians of {seeds} "
            f"networks of each kind, at their true speeds; the planners saw errors of up to {noise:.0%}. "
            "–: no placement.",
            style="dim",
        )
    )
    most = max((by for _, _, by in worse), default=0.0)
    verdict = f"in {len(worse)}, by at most {most:.1%}" if worse else "in none"
    out.print(Text(f"Of {len(results)} cases, ours is worse than memory, even or flops {verdict}."))
    for name, (mean, worst) in against_best(results, objective).items():
        out.print(
            Text(f"{name}: ours takes {mean:.3f} times as long as the best other planner, at worst {worst:.3f} times.")
        )


def _cell(rate: float | None, best: float, column: str) -> Text:
    style = "bold" if rate and column != "optimum" and rate >= best * (1 - 1e-9) else ""
    return Text("–" if rate is None else f"{rate:.3g}", style=style)


def _known(name: str, among: object, what: str) -> str:
    assert isinstance(among, dict)
    if name not in among:
        raise BadInput(f"no simulated {what} is called {name!r}", expected=f"one of {', '.join(among)}")
    return name
