"""The self-test's report for a bug tracker, without anything that identifies the user or gives access."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.output.terminal import printable
from meshinfer.system.redaction import redacted

LOG_LINES = 20
"""Number of final log lines that the report includes for each process."""
_LINE_CHARACTERS = 400
_MARKS = {"good": "ok", "notice": "warning", "bad": "FAILED"}


@dataclass(frozen=True, slots=True)
class SelfTestReport:
    """The result of a self-test. `--json` prints these fields."""

    passed: bool
    machine: Mapping[str, str]
    findings: Sequence[Finding]
    logs: Mapping[str, str] = field(default_factory=dict[str, str])
    """The last log lines of each process in each failed part of the test."""
    is_complete: bool = True
    """False if the test has found no fault, but has not passed because a part of it could not run."""

    def text(self) -> str:
        """Format the report as a Markdown code block, which is also readable in a terminal."""
        width = max(len(name) for name in (*self.machine, *(each.about for each in self.findings)))
        lines = [f"{name:<{width}}  {value}" for name, value in self.machine.items()]
        lines += ["", *finding_lines(self.findings, width)]
        for name, log in self.logs.items():
            lines += ["", f"--- {name} ---", log]
        verdict = "passed" if self.passed else "FAILED" if self.is_complete else "INCOMPLETE"
        return "\n".join(("```text", f"meshinfer self-test: {verdict}", "", *lines, "```"))


def finding_lines(findings: Iterable[Finding], width: int) -> list[str]:
    """The findings without their remedies. `width` is that of the column of subjects."""
    return [f"{each.about:<{width}}  {_MARKS[each.state]:<7}  {each.text}" for each in findings]


def make_report(
    machine: Mapping[str, str], findings: Sequence[Finding], logs: Mapping[str, str], private: Mapping[str, str]
) -> SelfTestReport:
    """Build the report, redacting network addresses and replacing each key of `private` with its placeholder."""

    def public(text: str) -> str:
        return printable(redacted(text, private)).replace("```", "'''")

    def end_of(log: str) -> str:  # redact before truncating, because half a secret would not be recognised
        return "\n".join(line[:_LINE_CHARACTERS] for line in public(log).splitlines()[-LOG_LINES:])

    return SelfTestReport(
        passed=all(each.state != "bad" for each in findings),
        machine={name: public(value) for name, value in machine.items()},
        findings=[replace(each, text=" ".join(public(each.text).split())[:_LINE_CHARACTERS]) for each in findings],
        logs={name: end_of(log) for name, log in logs.items()},
    )
