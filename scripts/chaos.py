"""Plays every fault many times, measures what churn costs, and writes a table to build/chaos/.

    ./scripts/chaos                                   everything: many hours
    ./scripts/chaos --real-runs 0                     simulation only
    ./scripts/chaos --sample 30 --real-runs 1         30 scenarios, on real agents only
    ./scripts/chaos --only "kill middle" --seed 7     one run again, with the agents' log

A run that was interrupted or has failed resumes: scenarios that have passed with the same code are not played again.

A simulated pause consists of the protocol's own waits (none for a broken channel, two seconds for a silent node) and of the stated
times to load layers and to read the prompt again. Real agents share the cores of this machine with their runners and this
script, so their pauses are longer than those of separate laptops.

Words in the names of faults:

    first, middle, last      the nodes of the first, a middle and the last stage
    origin, planner          the node that was asked; the node that places the model
    bystander, replacement   a node without a seat; the node that takes over the lost seat
    hang, freeze             the computing thread stands still; the whole process does
    stop                     the node is suspended
    deafen, mute, bridge     a node receives nothing, or sends nothing; two nodes cannot reach each other, but others reach both
    connections, channels    connections between agents, between runners

Exit code 0 only if there were runs, and every promise held in each. With CI=true, no environment may be skipped. The last line is JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import math
import os
import platform
import random
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path

import platformdirs
import psutil

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.extras.simulator import churn
from meshinfer.extras.simulator.guarantees import percentile
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.passes import Passes, code_version
from tests.tools import chaos_simulation, failing_stages
from tests.tools.chaos import (
    IN_OTHER_FORMS,
    MIXED_ENGINES,
    OTHER_FORMS,
    PIPELINE,
    Form,
    Outcome,
    Scenario,
    cache_scenarios,
    change_scenarios,
    disk_scenarios,
    dormant_scenarios,
    firewall_scenarios,
    gap_scenarios,
    machine_scenarios,
    memory_scenarios,
    scenarios,
    sleep_scenarios,
)
from tests.tools.real_agents import chaos_agents, neighbours
from tests.tools.real_agents.agent_group import LITTLE_MEMORY_BYTES, MEMORY_BYTES, MODEL, AgentGroup, agent_group
from tests.tools.real_agents.agent_witness import idle_cpu
from tests.tools.real_agents.faulty_channels import FaultyChannels
from tests.tools.real_agents.faulty_connections import FaultyConnections
from tests.tools.real_agents.machines import CabledMachines, OneMachine, SkewedClocks, SmallDisks

LOG = Path("build/chaos")
REAL_AGENTS = 5
"""Three seats as in the simulation, and two spare agents. With fewer cores than agents, pauses also depend on the cores."""

WITH_SKEWED_CLOCKS = frozenset(("kill runner of first at token k", "stop last for 2 s"))
"""Scenarios that are played with wrong clocks, too. Those about clocks are played only there."""

IDLE_SECONDS, IDLE_SHARE, IDLE_WAIT_SECONDS = 10.0, 0.02, 60.0


@dataclass
class Row:
    scenario: Scenario
    outcomes: list[Outcome] = field(default_factory=list[Outcome])
    crashed: list[str] = field(default_factory=list[str])
    """Runs that ended with an exception: a bug in the product or in the test tools."""

    @property
    def broken(self) -> int:
        return len(self.crashed) + sum(bool(outcome.violations) for outcome in self.outcomes)

    def worst(self) -> str:
        """The phases of the longest pause; empty if they are not known."""
        told = [outcome for outcome in self.outcomes if outcome.phases]
        if not told:
            return ""
        worst = max(told, key=lambda outcome: outcome.answers[0].pause_seconds)
        phases = ", ".join(f"{phase} {at:.2f}" for phase, at in worst.phases)
        return f"- {self.scenario.name}, {worst.answers[0].pause_seconds:.2f} s: {phases}"

    def cells(self) -> str:
        first = [outcome.answers[0] for outcome in self.outcomes]
        pauses = [answer.pause_seconds for answer in first]
        again = [(o.answers[0].pause_seconds, o.recompute_seconds) for o in self.outcomes]
        apart = [pause - (0.0 if math.isnan(reading) else min(pause, reading)) for pause, reading in again]
        everyone = [answer for o in self.outcomes for answer in o.answers if not answer.origin_was_lost]
        good = sum(answer.succeeded for answer in everyone)
        kept = sum(not outcome.violations for outcome in self.outcomes)
        runs = len(self.outcomes) + len(self.crashed)
        tokens = sum(outcome.recomputed_tokens for outcome in self.outcomes) / max(1, len(self.outcomes))
        return (
            f"| {self.scenario.name} | {runs} | {kept}/{runs} | {100 * good / max(1, len(everyone)):.0f} % "
            f"| {percentile(pauses, 0.5):.2f} | {percentile(pauses, 0.95):.2f} | {percentile(pauses, 1.0):.2f} "
            f"| {percentile(apart, 0.5):.2f} | {percentile(apart, 0.95):.2f} | {_figure(tokens, 0)} |"
        )


def _figure(value: float, digits: int) -> str:
    """A dash if the value is not known."""
    return "–" if math.isnan(value) else f"{value:.{digits}f}"


HEADER = (
    "| fault | runs | all promises kept | clients answered | pause p50 s | p95 s | worst s | without reading again p50 s "
    "| p95 s | tokens recomputed |\n|---|---|---|---|---|---|---|---|---|---|"
)


class Report:
    """Counts the runs, prints lines, and writes them to a file at the end. Scenarios that pass are added to `passes`."""

    def __init__(self, passes: Passes | None = None) -> None:
        self.lines: list[str] = []
        self.passes = passes
        self.runs = self.earlier_runs = self.broken = self.skipped = 0

    def say(self, text: str = "") -> None:
        self.lines.append(text)
        print(text, flush=True)

    def write(self, directory: Path, name: str) -> Path:
        """Write a new file. If one of this name exists, add a number."""
        directory.mkdir(parents=True, exist_ok=True)
        for number in count(1):
            path = directory / (f"{name}.md" if number == 1 else f"{name}-{number}.md")
            with contextlib.suppress(FileExistsError), path.open("x") as file:
                file.write("\n".join(self.lines) + "\n")
                return path
        raise AssertionError


@dataclass(frozen=True)
class Setting:
    """An environment for real agents."""

    title: str
    machines: type[OneMachine]
    agents: int = REAL_AGENTS
    memory_bytes: int = MEMORY_BYTES
    """Of each agent."""
    form: Form = PIPELINE

    def can_play(self, scenario: Scenario) -> bool:
        return chaos_agents.can_play(scenario, self.machines, self.agents)


SETTINGS = (
    Setting("real small model", OneMachine),
    Setting("too few for the model", OneMachine, 3, LITTLE_MEMORY_BYTES),
    Setting("with a cable each", CabledMachines),
    Setting("with small disks", SmallDisks),
    Setting("with control connections over fault proxies", FaultyConnections),
    Setting("with channels over fault proxies", FaultyChannels),
)
"""A scenario is played in the first one that allows it."""
WRONG_CLOCKS = Setting("with wrong clocks", SkewedClocks)


def named(title: str, chosen: Iterable[Scenario], seeds: Sequence[int]) -> dict[str, Scenario]:
    """The scenarios of a section, by their names in the record of passes."""
    return {f"{title} / {scenario.name} / {len(seeds)} runs": scenario for scenario in chosen}


def not_passed(chosen: Mapping[str, Scenario], seeds: Sequence[int], report: Report) -> dict[str, Scenario]:
    """Report the scenarios that have passed before, and return the others."""
    passes = report.passes
    if passes is None or not (passed := [name for name in chosen if name in passes]):
        return dict(chosen)
    report.say("\n".join(("From an earlier run of this code:\n", HEADER, *map(passes.result, passed), "")))
    report.earlier_runs += len(passed) * len(seeds)
    return {name: scenario for name, scenario in chosen.items() if name not in passed}


def play_all(
    chosen: Mapping[str, Scenario], seeds: Sequence[int], play: Callable[[Scenario, int], Outcome], report: Report
) -> list[Row]:
    rows: list[Row] = []
    if chosen:
        report.say(HEADER)
    for name, scenario in chosen.items():
        row = Row(scenario)
        for seed in seeds:
            try:
                outcome = play(scenario, seed)
            except Exception as error:  # noqa: BLE001 - one run that cannot be played must not end the others
                row.crashed.append(f"{error!r}")
                print(f"  crashed: {scenario.name!r} --seed {seed}: {error!r}"[:2000], file=sys.stderr, flush=True)
                continue
            row.outcomes.append(outcome)
            for violation in outcome.violations:
                print(f"  {outcome.replay}\n    {violation}", file=sys.stderr, flush=True)
        rows.append(row)
        report.say(row.cells())
        report.runs, report.broken = report.runs + len(seeds), report.broken + row.broken
        if report.passes and not row.broken:
            report.passes.add(name, row.cells())
    return rows


def poisson(report: Report) -> bool:
    report.say("\n## Goodput under Poisson churn\n")
    report.say(
        "Eight nodes, of which the model needs three, and four clients that ask without a pause. Each node is killed after an "
        "exponentially distributed time with the given mean, and restarted 10 s later. If a client's origin dies, it asks another "
        "node. At the end all nodes run again and are checked. An error breaks a promise, unless fewer than three nodes lived, or "
        "the origin had just restarted and knew fewer.\n"
    )
    report.say("| mean life of a node | good tokens/s | answers | errors | lost with their origin | deaths |")
    report.say("|---|---|---|---|---|---|")
    fine = True
    for life in (math.inf, 300.0, 60.0):
        found = churn.goodput(life, 1)
        fine = fine and not found.violations
        for violation in found.violations:
            print(f"  Poisson churn, mean life {life:.0f} s: {violation}", file=sys.stderr, flush=True)
        errors = ", ".join(f"{count} {code}" for code, count in sorted(found.errors.items())) or "none"
        report.say(
            f"| {'no churn' if math.isinf(life) else f'{life:.0f} s'} | {found.tokens_per_second:.1f} | {found.answers} "
            f"({found.wrong} wrong) | {errors} | {found.with_their_origin} | {found.deaths} |"
        )
    return fine


def unrelated(report: Report) -> None:
    report.say("\n## A request on other nodes\n")
    without = [gap for seed in range(5) for gap in churn.gaps(seed, failure=False)]
    with_failure = [gap for seed in range(5) for gap in churn.gaps(seed, failure=True)]
    report.say(
        f"Inter-token p99 of an answer while a node of another model's instance is killed (virtual time): "
        f"{1000 * percentile(with_failure, 0.99):.1f} ms; without the failure {1000 * percentile(without, 0.99):.1f} ms. "
        "Simulated nodes share no cores and no links, so this shows only whether an answer waits for the repair of another model. "
        "The next table has real agents, which share the cores."
    )


def real(
    report: Report, setting: Setting, chosen: Mapping[str, Scenario], seeds: Sequence[int], *, logs: bool, figures: bool
) -> None:
    """Play all of `chosen` in one setting."""
    if why := setting.machines.why_not():
        report.say(f"Skipped: {why}.")
        report.skipped += len(chosen)
        return
    store = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / "gguf-models"
    pull(MODEL, ModelStore(store), lambda _: None)
    report.say(
        f"{setting.agents} agents, {MODEL} over three of them, {psutil.cpu_count()} cores for everything, load "
        f"{os.getloadavg()[0]:.1f} at the beginning. Clients stream over HTTP; a time is that at which a character arrived.\n"
    )
    with agent_group(setting.machines, store, setting.agents, setting.memory_bytes) as group:
        group.form = setting.form
        rows = play_all(chosen, seeds, chaos_agents.AgentChaos(group).play, report)
        group.keeps_logs = logs or any(row.broken for row in rows)
        if group.keeps_logs:
            print(f"  logs: {group.machines.directory}", file=sys.stderr, flush=True)
        shares, seconds = idle_share(group) if figures else ({}, 0.0)
    if worst := [line for row in rows if (line := row.worst())]:
        report.say(
            "\nThe phases of the longest pause of each scenario, in seconds after the fault, from the agents' logs:\n"
        )
        report.say("\n".join(worst))
    if told := ", ".join(f"{name} {100 * share:.1f} %" for name, share in shares.items()):
        report.say(
            f"\nAfter {seconds:.0f} s without requests, agent and runners together use this share of one core: {told}."
        )
    report.say(f"Load {os.getloadavg()[0]:.1f} at the end.")


def real_neighbours(report: Report, rounds: int) -> None:
    """Measure an answer while other nodes fail, on real agents. Rounds with and without a failure alternate."""
    report.say("\n## A request on other nodes, real agents\n")
    assets = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets"
    pull(MODEL, ModelStore(assets / "models"), lambda _: None)
    store = neighbours.two_models(assets / "models" / MODEL, assets / "two-models")
    report.say(
        f"{neighbours.AGENTS} agents, two models on two of them each, and a spare agent. {psutil.cpu_count()} cores for "
        f"everything, load {os.getloadavg()[0]:.1f} at the beginning. One pair of agents streams an answer of {neighbours.TOKENS} "
        f"tokens while the other pair streams another one. In half of the {2 * rounds} rounds, an agent of the other pair is "
        "killed. Gaps are those between tokens after that moment, as medians of the rounds. All agents share the cores, so loading layers slows down the steps of others.\n"
    )
    with agent_group(OneMachine, store, neighbours.AGENTS) as group:
        found: list[neighbours.DisturbanceRound] = []
        for fails in (False, True) * rounds:
            try:
                found.append(neighbours.play(group, fails=fails))
            except Exception as error:  # noqa: BLE001 - as in play_all
                report.say(f"A round could not be played: {error!r}"[:500])
                report.runs, report.broken = report.runs + 1, report.broken + 1
    report.say(
        "| agent of the other pair | gap p50 ms | p99 ms | longest ms | CPU in use | all cores busy | its own pause s |"
    )
    report.say("|---|---|---|---|---|---|---|")
    for fails, name in ((False, "goes on"), (True, "is killed")):
        if not (ours := [one for one in found if one.fails == fails]):
            continue
        each = neighbours.summary(ours)
        report.say(
            f"| {name} | {1000 * each.p50:.0f} | {1000 * each.p99:.0f} | {1000 * each.longest:.0f} "
            f"| {each.cpu_percent:.0f} % | {100 * each.busy_share:.0f} % of the time | {each.pause_seconds:.2f} |"
        )
    report.say(f"\nLoad {os.getloadavg()[0]:.1f} at the end.")


def idle_share(group: AgentGroup[OneMachine]) -> tuple[dict[str, float], float]:
    """The share of a core that each node uses, after all measurements of links and machines are over; and how long they took."""
    group.wait_settled()
    began = time.monotonic()
    while True:
        shares = idle_cpu(group, IDLE_SECONDS)
        if max(shares.values(), default=0.0) < IDLE_SHARE or time.monotonic() - began > IDLE_WAIT_SECONDS:
            return shares, time.monotonic() - began


def real_sections(chosen: Sequence[Scenario]) -> Iterable[tuple[Setting, list[Scenario]]]:
    """Each scenario in the first setting that can play it, and some with wrong clocks, too."""
    left = list(chosen)
    for setting in SETTINGS:
        playable = [scenario for scenario in left if setting.can_play(scenario)]
        left = [scenario for scenario in left if scenario not in playable]
        yield setting, playable
    with_clocks = [one for one in chosen if one.name in WITH_SKEWED_CLOCKS or one in left]
    yield WRONG_CLOCKS, [one for one in with_clocks if WRONG_CLOCKS.can_play(one)]
    for form in OTHER_FORMS:
        yield Setting(f"as {form.title}", OneMachine, form=form), [one for one in chosen if one.name in IN_OTHER_FORMS]


def simulated_sections(chosen: Sequence[Scenario]) -> Iterable[tuple[Form, list[Scenario]]]:
    yield PIPELINE, list(chosen)
    for form in (*OTHER_FORMS, MIXED_ENGINES):
        yield form, [one for one in chosen if one.name in IN_OTHER_FORMS]


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="./scripts/chaos", description="Plays every fault that meshinfer must survive, many times."
    )
    parser.add_argument("--sim-runs", type=int, default=30, help="runs of each scenario in simulation")
    parser.add_argument("--real-runs", type=int, default=5, help="runs of each scenario on real agents")
    parser.add_argument(
        "--only",
        action="append",
        metavar="NAME",
        help="scenarios whose name contains this, or another --only; no figures",
    )
    parser.add_argument(
        "--machines", default="", metavar="TITLE", help="only environments of real agents whose title contains this"
    )
    parser.add_argument("--sample", type=int, metavar="N", help="only so many scenarios, on real agents; no figures")
    parser.add_argument("--sample-seed", type=int, default=0, metavar="N", help="chooses the sample")
    parser.add_argument("--restart", action="store_true", help="also play the scenarios that have passed")
    parser.add_argument("--seed", type=int, help="only the run with this seed, with its log")
    parser.add_argument(
        "--logs", action="store_true", help="keep the logs of all real agents, not only after a broken promise"
    )
    parser.add_argument("--no-figures", action="store_true")
    parser.add_argument("--out", type=Path, help="directory for the table; default: build/chaos, and none with --only")
    return parser


def main() -> int:
    parser = options()
    given = parser.parse_args()
    one = given.seed is not None
    logging.basicConfig(level=logging.INFO if one else logging.ERROR, format="%(name)s: %(message)s")
    logging.getLogger("httpx").setLevel(logging.WARNING)
    on_agents = (*scenarios(), *machine_scenarios())
    simulated = (
        *scenarios(),
        *memory_scenarios(),
        *cache_scenarios(),
        *gap_scenarios(),
        *disk_scenarios(),
        *sleep_scenarios(),
        *dormant_scenarios(),
        *firewall_scenarios(),
        *change_scenarios(),
    )

    def chosen(among: Sequence[Scenario], runs: int) -> list[Scenario]:
        return [each for each in among if runs > 0 and any(part in each.name for part in given.only or [""])]

    sim_seeds, real_seeds = ((given.seed,) if one else range(runs) for runs in (given.sim_runs, given.real_runs))
    forms = {
        form: named(f"simulated as {form.title}", playable, sim_seeds)
        for form, playable in simulated_sections(chosen(simulated, given.sim_runs * (given.sample is None)))
    }
    settings = {
        setting: named(setting.title, playable, real_seeds)
        for setting, playable in real_sections(chosen(on_agents, given.real_runs))
        if given.machines in setting.title
    }
    if given.sample is not None:
        names = [name for section in settings.values() for name in section]
        sample = random.Random(given.sample_seed).sample(names, max(0, min(given.sample, len(names))))
        settings = {
            key: {name: each for name, each in section.items() if name in sample} for key, section in settings.items()
        }
    planned = {name: each for section in (*forms.values(), *settings.values()) for name, each in section.items()}
    if given.machines and not any(settings.values()):
        parser.error(f"these options choose no real agents whose title contains {given.machines!r}")
    for part in given.only or [""]:
        if not any(part in each.name for each in planned.values()):
            parser.error(f"these options choose no scenario{part and f' whose name contains {part!r}'}")
    passes = None if one or given.only else Passes(LOG / "passed.tsv", code_version())
    whole_run = f"all of {digest_hex(*map(str.encode, planned))}"
    if passes and (given.restart or whole_run in passes):
        passes.forget({*planned, whole_run})
    figures = not (given.only or given.no_figures or given.sample)
    report, began = Report(passes), time.monotonic()
    now = datetime.now(UTC)
    report.say(f"# Chaos, {now:%Y-%m-%d %H:%M} UTC, at {code_version()}\n")
    report.say(f"{platform.platform()}, {psutil.cpu_count()} cores, Python {platform.python_version()}. Made by `{' '.join(['./scripts/chaos', *sys.argv[1:]])}`.")  # fmt: skip
    report.say(
        "The promises are those of `tests/tools/chaos.py`. A pause is the longest time that the first client waited "
        "for a token. 'Clients answered' leaves out those whose origin died."
    )
    fine = True
    for form, section in forms.items():
        if section:
            report.say(f"\n## Simulated agents, exact engine, virtual time, as {form.title}\n")
            play_all(
                not_passed(section, sim_seeds, report), sim_seeds, partial(chaos_simulation.play, form=form), report
            )
    if given.sim_runs and figures:
        report.say("\n## One answer while stages fail: steps a second\n")
        fine = failing_stages.figure(report.say)
        fine = poisson(report) and fine
        unrelated(report)
    for setting, section in settings.items():
        if section:
            report.say(f"\n## Real agents, {setting.title}\n")
            if left := not_passed(section, real_seeds, report):
                real(report, setting, left, real_seeds, logs=given.logs, figures=figures)
    if given.real_runs and figures and not given.machines:
        real_neighbours(report, rounds=given.real_runs)
    runs, broken = report.runs + report.earlier_runs, report.broken
    report.say(f"\n{runs} runs, {runs - broken} with every promise kept, in {(time.monotonic() - began) / 60:.0f} min.")
    if report.earlier_runs:
        report.say(f"{report.earlier_runs} of them were played earlier.")
    if report.skipped:
        report.say(f"{report.skipped} scenarios were skipped.")
    if given.out or not (one or given.only):
        print(f"  the table: {report.write(given.out or LOG, f'{now:%Y-%m-%d}-chaos')}", file=sys.stderr, flush=True)
    print(json.dumps({"runs": runs, "broken": broken, "skipped": report.skipped}))
    may_skip = os.environ.get("CI", "").lower() not in {"true", "1"}
    if not (fine and runs) or broken or (report.skipped and not may_skip):
        return 1
    if passes:
        passes.add(whole_run)
    return 0


if __name__ == "__main__":
    # SIGTERM then does the same as Ctrl-C: the agents end, and namespaces and mounts are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except (KeyboardInterrupt, BaseExceptionGroup) as error:
        if isinstance(error, BaseExceptionGroup) and not error.subgroup(KeyboardInterrupt):  # trio wraps it
            raise
        sys.exit("Interrupted. The same command resumes.")
    except MeshinferError as error:  # the small model cannot be pulled
        sys.exit(str(error))
