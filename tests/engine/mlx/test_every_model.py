"""Every model type of the installed mlx-lm gives mlx-lm's tokens, whole, split and in a batch.

After an update of mlx-lm, `MESHINFER_WRITE_DOCS=1 ./scripts/test tests/engine/mlx/test_every_model.py` writes the table in
docs/reference/models.md anew.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.engine.mlx.every_model import SKIPPED, Outcome, model_types, try_model

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "models.md"
HEADER = "| loads | splits | batches | model types |\n|---|---|---|---|\n"


def table(outcomes: Mapping[str, Outcome]) -> str:
    """The types by what works with them, most first."""
    groups: dict[tuple[bool, bool, bool], list[str]] = {}
    for name, outcome in outcomes.items():
        groups.setdefault((outcome.loads, outcome.splits, outcome.batches), []).append(name)
    rows = [
        " | ".join(
            [
                "| " + ("yes" if works[0] else "no"),
                *("yes" if each else "no" for each in works[1:]),
                ", ".join(sorted(names)),
            ]
        )
        for works, names in sorted(groups.items(), reverse=True)
    ]
    return HEADER + "".join(f"{row} |\n" for row in rows)


def test_the_page_lists_every_type_of_mlx_lm() -> None:
    listed = re.findall(
        r"[\w.-]+",
        " ".join(re.findall(r"\| (?:yes|no) \| (?:yes|no) \| (?:yes|no) \| (.+) \|", PAGE.read_text(encoding="utf-8"))),
    )
    assert sorted([*listed, *SKIPPED]) == model_types()


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_type_answers_as_with_mlx_lm(tmp_path: Path) -> None:
    outcomes: dict[str, Outcome] = {}
    for name in model_types():
        if name not in SKIPPED:
            (tmp_path / name).mkdir()
            outcomes[name] = try_model(tmp_path / name, name)
    text = PAGE.read_text(encoding="utf-8")
    if os.environ.get("MESHINFER_WRITE_DOCS"):
        begin = text.index(HEADER)
        end = text.find("\n\n", begin) + 1
        PAGE.write_text(text[:begin] + table(outcomes) + text[end:])
    else:
        assert table(outcomes) in text
