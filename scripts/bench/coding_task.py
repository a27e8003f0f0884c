"""A coding agent's conversation as token ids, which the emulated GPU can say (`paced_script.h`).

    python -m scripts.bench.coding_task FILE [--commits 40] [--until COMMIT]

makes one from this repository's history. For each commit, the agent reads the changed passages, edits them with tool calls,
and sums up with the commit's message. The file is JSON: `{"turns": [[input ids, generated ids], …]}`. Its ids are
renumbered into the range that the benchmark's model spells as `word49152`, `word49153` and so on.
"""

from __future__ import annotations

import argparse
import json
import random
import re
from array import array
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path

from scripts.bench import assets
from scripts.passes import git

Turn = tuple[list[int], list[int]]

COMMITS, UNTIL = 40, "043b1e45"
FIRST_ID = 49_152
HEAD_ON_COPIES, HEAD_ELSEWHERE = 0.95, 0.7
"""How often the MTP head is assumed to be right, at any depth: in a repeated passage, and in new text."""
_COPY_TOKENS = 4
_READ_LINES, _EDITED_LINES, _MOST_EDITS = 25, 2, 3
"""The lines around a change that the agent reads, and that its edit repeats; and its edits for each commit."""


def read_task(path: Path | None, turns: int = 0) -> list[Turn]:
    """The first `turns` of a task's file, or all. Without a path, those of this repository's task."""
    if path is None and not (path := assets.ASSETS / f"task-{UNTIL}-{COMMITS}.json").exists():
        write_task(path, COMMITS, UNTIL)
    return [(new, answer) for new, answer in json.loads(path.read_text(encoding="utf-8"))["turns"]][: turns or None]


def script_of(turns: Sequence[Turn]) -> bytes:
    """Each position's token, and the head's draft for it."""
    tokens = [token for turn in turns for part in turn for token in part]
    seen, chance, script = set[tuple[int, ...]](), random.Random(0), array("i")
    for index, token in enumerate(tokens):
        passage = tuple(tokens[max(0, index - _COPY_TOKENS) : index + 1])
        is_right = chance.random() < (HEAD_ON_COPIES if passage in seen else HEAD_ELSEWHERE)
        script.extend((token, token if is_right else token + 1))
        seen.add(passage)
    return script.tobytes()


def text_of(token_ids: Sequence[int]) -> str:
    return "".join(f"word{each}" for each in token_ids)


def write_task(path: Path, commits: int, until: str) -> None:
    from llama_cpp import Llama  # noqa: PLC0415 - starts the GPU's driver

    vocabulary = assets.llama_cpp_source() / "vendor/llama.cpp/models/ggml-vocab-qwen35.gguf"
    tokenizer, numbers, ids = Llama(str(vocabulary), vocab_only=True, verbose=False), dict[int, int](), count(FIRST_ID)

    def encode(text: str) -> list[int]:
        tokens = tokenizer.tokenize(text.encode(), add_bos=False, special=True)
        return [numbers[each] if each in numbers else numbers.setdefault(each, next(ids)) for each in tokens]

    hashes = _git("rev-list", "--reverse", "--no-merges", f"-{commits}", until).split()
    turns = [
        (encode(f"<|im_start|>user\n{given}<|im_end|>\n<|im_start|>assistant\n"), encode(f"{answer}<|im_end|>\n"))
        for commit in hashes
        for given, answer in _conversation(commit)
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"turns": turns}), encoding="utf-8")


def _conversation(commit: str) -> Iterator[tuple[str, str]]:
    given, _, summary = _git("show", "--no-patch", "--format=%B", commit).partition("\n")
    for file, first, old, new in list(_edits(commit))[:_MOST_EDITS]:
        lines, start = _git("show", f"{commit}^:{file}").splitlines(), max(1, first - _READ_LINES)
        read = lines[start - 1 : first + old.count("\n") + _READ_LINES]
        yield given, _call("Read", file_path=file, offset=start, limit=len(read))
        shown = "\n".join(f"{number:6}\t{line}" for number, line in enumerate(read, start))
        yield _result(shown), _call("Edit", file_path=file, old_string=old, new_string=new)
        given = _result(f"The file {file} has been updated.")
    yield given, summary.strip() or "Done."


def _edits(commit: str) -> Iterator[tuple[str, int, str, str]]:
    """The file, the first line, and the old and the new text of each change."""
    diff = _git("show", "--format=", "--diff-filter=M", f"--unified={_EDITED_LINES}", commit)
    for file, hunks in re.findall(r"(?ms)^\+\+\+ b/(.+?)\n(.*?)(?=^diff |\Z)", diff):
        for first, body in re.findall(r"(?ms)^@@ -(\d+).*?\n(.*?)(?=^@@ |\Z)", hunks):
            old, new = ("\n".join(line[1:] for line in body.splitlines() if line[:1] != other) for other in "+-")
            yield file, int(first), old, new


def _call(name: str, **arguments: object) -> str:
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def _result(text: str) -> str:
    return f"<tool_response>\n{text}\n</tool_response>"


def _git(*words: str) -> str:
    return git(assets.ROOT, *words).decode(errors="replace")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("--commits", type=int, default=COMMITS)
    parser.add_argument("--until", default=UNTIL, help="the last commit")
    options = parser.parse_args()
    write_task(options.file, options.commits, options.until)
