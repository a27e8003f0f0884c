from __future__ import annotations

from typing import Any

from rich.console import Console

from meshinfer.cli.commands.models import _by_fit


def row(alias: str, **more: Any) -> dict[str, Any]:
    listed = {"id": alias, "alias": alias, "size_bytes": 1, "held": False, "partial_bytes": 0, "nodes": [], "about": ""}
    chosen = {"runs": True, "context_tokens": 4096, "reduced_bits": 0, "from_disk": False, "needs_llama": ()}
    return listed | chosen | {"transfers": []} | more


def test_a_crawl_is_no_fit_and_absent_laptops_are_named() -> None:
    rows = [
        row("quick", tokens_per_second=20),
        row("crawler", tokens_per_second=0.08),
        row("large", runs=False, fits_with=("ben",)),
    ]
    with (console := Console(width=120)).capture() as shown:
        console.print(_by_fit(rows, {}, verbose=False))
    fitting, costly, large, absent = shown.get().strip().split("\n\n")
    assert "quick" in fitting
    assert "crawler" not in fitting
    assert costly.startswith("RUNS AT A COST")
    assert "crawler" in costly
    assert large.startswith("NEEDS MORE MEMORY")
    assert absent == "With ben back, these would fit: large."
