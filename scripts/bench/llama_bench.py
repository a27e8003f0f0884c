"""Runs the `llama-bench` of llama.cpp or of ik_llama.cpp, and finds its best flags."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from scripts.bench.tables import note

Rates = tuple[float, float]
"""Tokens per second of prefill and decode."""
TRIAL_TOKENS, CACHE_TRIAL_TOKENS = 1024, 4096
"""The longest prompts with which flags are tried: most flags, and those that matter with the context."""
TIE = 1.03
"""A further flag must gain this much. Below it, noise would choose, and the two columns would need a run each."""


@dataclass(frozen=True)
class LlamaBench:
    program: Path
    options: Sequence[str]
    """Options that every run gets, such as threads and RPC servers."""
    answer_tokens: int
    is_ik: bool

    @classmethod
    def at(cls, program: Path, options: Sequence[str], answer_tokens: int) -> LlamaBench:
        usage = subprocess.run([program, "--help"], capture_output=True, text=True, check=False).stdout
        return cls(program, options, answer_tokens, "--run-time-repack" in usage)

    @property
    def name(self) -> str:
        return f"{'ik_' * self.is_ik}llama.cpp"

    def best_flags(self, file: Path, tokens: int, of_other_kind: Sequence[str] = ()) -> tuple[str, str]:
        """For prefill and for decode. Flags are tried one after the other, each on top of those that have gained.

        Given the best flags for another kind of file of the same model, only repacking is tried again.
        """
        repack = "-rtr 1" if self.is_ik else "--repack 0"
        of_weights = (repack, "-muge 1", "-mqkv 1", "-thp 1") if self.is_ik and not of_other_kind else (repack,)
        of_context = () if of_other_kind else ("-ctk q8_0 -ctv q8_0", "-fa 0")
        usual = "-ub 2048" if tokens > 512 else ""  # always faster with experts, and a tie without
        best = [" ".join(each.replace(repack, "").split()) for each in of_other_kind] or [usual, usual]
        for flags, most_tokens in ((of_weights, TRIAL_TOKENS), (of_context, CACHE_TRIAL_TOKENS)):
            tried: dict[str, Rates] = {}
            for flag in flags:
                for column, known in enumerate(best):
                    for each in {known, more := f"{known} {flag}".strip()} - tried.keys():
                        tried[each] = self._rates(file, min(tokens, most_tokens), each) or (0.0, 0.0)
                        note(f"  {min(tokens, most_tokens)} tokens, `{each}`: {tried[each]}")
                    best[column] = more if tried[more][column] > TIE * tried[known][column] else known
        return best[0], best[1]

    def rates(self, file: Path, tokens: int, flags: Sequence[str]) -> Rates:
        """Prefill with the first of `flags`, and decode with the second."""
        runs = {each: self._rates(file, tokens, each) for each in {*flags}}
        if not (prefill := runs[flags[0]]) or not (decode := runs[flags[1]]):
            raise SystemExit(f"{self.program} cannot run {file} with {flags}")
        return prefill[0], decode[1]

    def _rates(self, file: Path, tokens: int, flags: str) -> Rates | None:
        """Decode runs behind the prompt. None: it refuses these flags for this model."""
        count = self.answer_tokens - 1
        sizes = f"-p 0 -n 0 -gp {tokens},{count} -v" if self.is_ik else f"-p {tokens} -n 0"
        if not (done := self._run(file, f"{sizes} {flags}")):
            return None
        if self.is_ik:  # it times only decode, but logs the prompt's time
            (milliseconds,) = re.findall(r"prompt eval time = *([\d.]+) ms", done[1])
            return 1000 * tokens / float(milliseconds), done[0]
        decode = self._run(file, f"-p 0 -n {count} -d {tokens} {flags}")
        return decode and (done[0], decode[0])

    def _run(self, file: Path, options: str) -> tuple[float, str] | None:
        command = [self.program, "-m", file, *self.options, "-r", "1", "-o", "json", *options.split()]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        found = re.search(r'"avg_ts": ([\d.]+)', done.stdout)
        return (float(found[1]), done.stderr) if found and not done.returncode else None


def shown(flags: Sequence[str]) -> str:
    """The command with the flags of prefill and decode, for a table."""
    return f"`{' '.join(('llama-bench', ' / '.join(dict.fromkeys(flags)))).strip()}`"
