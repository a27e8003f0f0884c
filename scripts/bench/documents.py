"""The time to read a PDF file of 100 pages, and one of ten times as many. Needs Chromium.

    python -m scripts.bench.documents
    python -m scripts.bench.documents --confinement

Each page has 400 words and a table. The time includes the start of the reader's process. `--confinement` instead
compares a warm confined process with a warm unconfined one, in alternating order.
"""

from __future__ import annotations

import argparse
import random
import time
from unittest.mock import patch

from playwright.sync_api import sync_playwright

from meshinfer.extras.documents.process import DocumentProcess
from meshinfer.parsers.process import Confinement, Parser
from meshinfer.system.confinement.process import UNCONFINED
from scripts.bench.assets import chromium
from scripts.bench.tables import header, row, spread

PAGES, ROUNDS = (100, 1000), 3
PAIRS = {1: 101, 100: 7}
"""For `--confinement`: the number of pairs of readings, by the file's pages."""
WORDS = [
    "the",
    "rent",
    "is",
    "due",
    "on",
    "the",
    "first",
    "day",
    "of",
    "each",
    "month",
    "and",
    "nobody",
    "knows",
    "which",
    "invoice",
    "was",
    "paid",
    "before",
]


def page(number: int) -> str:
    chance = random.Random(number)
    first, second = (" ".join(chance.choices(WORDS, k=200)) for _ in range(2))
    rows = "".join(f"<tr><td>{day} May<td>{chance.choice(WORDS)}<td>{chance.randrange(999)}.00" for day in range(1, 6))
    return f"<div style='break-after: page'><p>{first}<table cellpadding=6>{rows}</table><p>{second}</div>"


def seconds_for(reader: DocumentProcess, file: bytes, pages: int) -> float:
    start = time.perf_counter()
    text = reader.read(file, "report.pdf", with_pictures=False).text
    seconds = time.perf_counter() - start
    assert text.count("| 5 May |") == pages
    return seconds


def compare_confinement(files: dict[int, bytes]) -> None:
    confined, free = DocumentProcess(), DocumentProcess()
    header("pages", f"{confined.confinement().mechanism}, ms", "unconfined, ms", "ratio")

    def milliseconds(reader: DocumentProcess, pages: int) -> float:
        chosen = Confinement(UNCONFINED) if reader is free else reader.confinement()
        with patch.object(Parser, "confinement", return_value=chosen):
            return 1000 * seconds_for(reader, files[pages], pages)

    for pages, count in PAIRS.items():
        orders = [(confined, free)[:: (-1) ** index] for index in range(count + 1)]
        _warm_up, *pairs = [{reader: milliseconds(reader, pages) for reader in order} for order in orders]
        times = (spread(pair[reader] for pair in pairs) for reader in (confined, free))
        row(pages, *times, spread((pair[confined] / pair[free] for pair in pairs), 2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--confinement", action="store_true")
    compares = parser.parse_args().confinement
    files = {}
    with sync_playwright() as playwright:
        tab = playwright.chromium.launch(executable_path=chromium()).new_page()
        for pages in PAIRS if compares else PAGES:
            tab.set_content("".join(map(page, range(pages))))
            files[pages] = tab.pdf()
    if compares:
        compare_confinement(files)
        return
    rounds = [[seconds_for(DocumentProcess(), file, pages) for pages, file in files.items()] for _ in range(ROUNDS)]
    header(*(f"{pages:,} pages, s" for pages in PAGES), "ratio")
    row(*(spread(times) for times in zip(*rounds, strict=True)), spread(long / short for short, long in rounds))


if __name__ == "__main__":
    main()
