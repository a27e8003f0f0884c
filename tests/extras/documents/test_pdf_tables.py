"""A table in a PDF file becomes Markdown if its cells are drawn or plain. Any other keeps its positions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import combinations

import pytest

from tests.extras.documents.confined import read
from tests.extras.documents.handmade import at, pdf
from tests.extras.documents.sources import rows_in

_Rows = Sequence[Sequence[str]]
STAFF = (("Employee", "Days"), ("Anna", "12"), ("Ben", "7"), ("Cleo", "21"))
STOCK = (("Product", "Stock"), ("Kettle", "340"), ("Toaster", "15"), ("Mixer", "88"))
BOTH = [(*a, *b) for a, b in zip(STAFF, STOCK, strict=True)]
SHOPS = (("", "Sales", "Costs"), ("North", "900", "700"), ("South", "800", "750"), ("East", "600", "300"))
DONORS = (
    ("Name", "Street"),
    ("Anna", "Mill Lane"),
    ("Matthew and Eliza", "Elm Road"),
    ("Ben", "Quay"),
    ("Cleo", "Ring"),
)
YEARS = (("Shop", "In", "Out", "In", "Out"), ("North", "1", "2", "3", "4"), ("South", "5", "6", "7", "8"))
NESTED = (("Shop", "May In", "May Out", "June In", "June Out"), *YEARS[1:])
LETTERS = (("Year", "Plot", "Yield"), ("2019", "T0", "22.5a"), ("", "T1", "20.1c"), ("2020", "T0", "25.4a"))
PROSE = (
    ("The rent of the second", "It rises by one percent"),
    ("Bonn flat and of all its", "May by May"),
    ("Garages", ""),
)
XS = (50, 150, 250, 350, 450)


def cells(rows: _Rows, xs: Sequence[float] = XS, ys: Sequence[float] = range(700, 0, -20)) -> str:
    """Written row by row across the page, so that the order of the content says nothing."""
    pairs = zip(ys, rows, strict=False)
    return "".join(at(x, y, text) for y, row in pairs for x, text in zip(xs, row, strict=False) if text)


def levels(left: float, right: float, *ys: float) -> str:
    return "".join(f"{left} {y} m {right} {y} l S " for y in ys)


def uprights(bottom: float, top: float, *xs: float) -> str:
    return "".join(f"{x} {bottom} m {x} {top} l S " for x in xs)


def grid(rows: _Rows) -> str:
    """Three columns, with all rules."""
    bottom = 715 - 20 * len(rows)
    return cells(rows) + levels(45, 345, *range(bottom, 716, 20)) + uprights(bottom, 715, 45, 145, 245, 345)


LEDGER = (("Date", "Debit", "Credit"), ("2 May", "9.00", ""), ("3 May", "", "7.00"))
TWO_LINES = (SHOPS[0], ("Deutsche", "9", "7"), ("Bahn", "3", "2"), ("Royal", "8", "6"), ("Mail", "4", "1"))
FORM = (("", "Sales", "Costs"), ("North", "", ""), ("South", "", ""), ("East", "", ""))
HALF_FILLED = (*SHOPS[:2], *FORM[2:])
OWNERS = (("Town", "Shop", "Owner"), *(("Bonn", "north", "al"), ("", "south", "bo")) * 4)
STEPS = (("Step", "Kind", "Result"), ("one", "short", "head"), ("two", "long", "tail"), ("six", "wide", "none"))
NOTES = (("Key", "Use"), ("Size", "Bytes"), ("Name", "Text"), ("Kind", "Code"))
CONTACT = (("Phone:", "496", "Acme"), ("Fax:", "497", "Bonn"), ("Room:", "12", "Germany"))
GROUPS = cells(YEARS) + at(200, 720, "May") + at(400, 720, "June")
PRICES = (("Item", "Price", "Currency", "Stock"), *((name, *"1$2") for name in ("Tea", "Milk", "Rice")))
RIGHT: dict[str, tuple[str, _Rows]] = {
    "two frames": (cells(BOTH) + "45 635 150 80 re S 245 635 150 80 re S", (*STAFF, *STOCK)),
    "empty corner": (cells(SHOPS, ys=(700, 676, 660, 644)) + levels(50, 300, 693), SHOPS),
    "full cell": (cells(DONORS, (50, 149)) + uprights(615, 715, 148), DONORS),
    "merged names": (
        GROUPS
        + levels(45, 545, 735, 695, 675, 655)
        + levels(145, 545, 715)
        + uprights(655, 735, 45, 145, 345, 545)
        + uprights(655, 715, 245, 445),
        NESTED,
    ),
    "header above the frame": (
        cells(SHOPS) + levels(45, 345, 695, 675, 655, 635) + uprights(635, 695, 45, 145, 245, 345),
        SHOPS,
    ),
    "no rules between rows": (cells(STAFF) + levels(45, 245, 715, 695, 635) + uprights(635, 715, 45, 145, 245), STAFF),
    "merged label and amount": (
        cells([("Town", "Shop", "Rent"), ("Bonn", "North", "900"), ("", "South", "")])
        + levels(45, 345, 715, 695, 655)
        + levels(145, 245, 675)
        + uprights(655, 715, 45, 145, 245, 345),
        (("Town", "Shop", "Rent"), ("Bonn", "North", "900"), ("Bonn", "South", "[merged: 900]")),
    ),
    "shaded cells": (
        ".8 g "
        + "".join(f"{x} {y} 99 {height} re f " for x in (45, 145) for y, height in ((695, 19), (651, 43), (629, 21)))
        + "0 g "
        + cells([("Item", "State"), ("Kettle", "Sold"), ("Red", ""), ("Mixer", "Broken")], ys=(700, 678, 658, 634)),
        (("", ""), ("Item", "State"), ("Kettle Red", "Sold"), ("Mixer", "Broken")),
    ),
    "rules that are images": (
        cells(DONORS, (50, 149)) + "q .4 0 0 100 148 615 cm BI /W 1 /H 1 /BPC 8 /CS /G ID A EI Q ",
        DONORS,
    ),
    "text beside the rules": (
        cells([(*row, "and so the text goes on") for row in SHOPS], (50, 150, 250, 320))
        + levels(45, 300, 715, 695, 635),
        SHOPS,
    ),
    "a frame just below another": (
        cells(SHOPS)
        + levels(45, 345, *range(635, 716, 20))
        + uprights(635, 715, 45, 145, 245, 345)
        + cells(STAFF[:2], (150, 250), (615, 595))
        + levels(145, 345, 630, 610, 590)
        + uprights(590, 630, 145, 245, 345),
        (*SHOPS, *STAFF[:2]),
    ),
    "a page's head above the caption": (
        cells([("Report", "17")], (50, 500), [755]) + at(90, 725, "Table 1: Shops") + cells(SHOPS),
        SHOPS,
    ),
    "falling years beside short rules": (
        cells([("Year", "Shop", "Rent"), *[("", *row[:2]) for row in SHOPS[1:3]] * 3], (50, 90, 190))
        + cells([["2022"], ["2021"], ["2020"]], ys=(670, 630, 590))
        + levels(45, 245, 715, 695, 655, 615, 575)
        + levels(85, 245, 674, 634, 594)
        + uprights(575, 715, 45, 85, 185, 245),
        [("Year", "Shop", "Rent"), *((year, *row[:2]) for year in ("2022", "2021", "2020") for row in SHOPS[1:3])],
    ),
    "a blank form in a grid": (
        cells([row[:2] for row in FORM]) + levels(45, 245, *range(635, 716, 20)) + uprights(635, 715, 45, 145, 245),
        [row[:2] for row in FORM],
    ),
    "rows of words in one drawn band": (
        cells(STEPS) + levels(45, 345, 715, 695, 635) + uprights(635, 715, 45, 145, 245, 345),
        STEPS,
    ),
    "a note above the page's last rule": (
        cells(SHOPS) + at(50, 600, "See notes") + at(50, 570, "page 17") + levels(45, 300, 715, 695, 560),
        SHOPS,
    ),
    "a drawn column of currencies": (
        cells(PRICES) + levels(45, 445, *range(635, 716, 20)) + uprights(635, 715, 45, 145, 245, 345, 445),
        PRICES,
    ),
    "turned names in a grid": (
        cells([(), *SHOPS[1:]])
        + "".join(
            f"q 0 1 -1 0 {x} 700 cm {at(0, 0, text)} Q " for x, text in ((170, "Net"), (184, "sales"), (270, "Tax"))
        )
        + levels(45, 345, 745, 695, 675, 655, 635)
        + uprights(635, 745, 45, 145, 245, 345),
        (("", "Net sales", "Tax"), *SHOPS[1:]),
    ),
    "a caption within the frame": (
        at(50, 720, "Table 1: All of our shops") + cells(SHOPS) + levels(45, 300, 735, 695),
        SHOPS,
    ),
    "turned names": (
        cells(SHOPS[1:])
        + "".join(f"q 0 1 -1 0 {x} 715 cm {at(0, 0, name)} Q " for x, name in ((160, "Net"), (260, "Tax"))),
        (("", "Net", "Tax"), *SHOPS[1:]),
    ),
    "no rules": (cells(SHOPS), SHOPS),
    "empty cells below aligned names": (cells(LEDGER), LEDGER),
    "names and values in a grid": (grid(CONTACT), (("", "", ""), *CONTACT)),
}
NO_TABLES = {
    "a chart": cells([["40"], ["30"], ["20"], ["10"]], ys=(500, 470, 440, 410))
    + levels(68, 300, 504, 474, 444, 414)
    + cells([("", "Tea"), ("17", "Milk")], (90, 240), (485, 455))
    + cells([("May", "June", "July")], (90, 170, 240), [398]),
    "a formula": at(50, 500, "f =")
    + at(100, 508, "a + b")
    + at(170, 508, "c")
    + at(111, 492, "2")
    + at(150, 492, "d")
    + at(300, 500, "e"),
    "fractions": "".join(
        at(x, y, text)
        for x, y, text in (
            *((50, 500, "r"), (150, 508, "a + b"), (150, 492, "n + 1"), (250, 500, "=")),
            *((350, 508, "2"), (350, 492, "1 - m"), (450, 500, ".")),
        )
    ),
    "a listing": cells(
        [("1", "if a {"), ("2", "", "b = 1;"), ("3", "", "c = 2;"), ("4", "}")], (50, 80, 130), range(500, 0, -20)
    ),
    "a diagram": cells([("Cache", "", "Disk"), ("", "Bus"), ("hit", "", "miss")], ys=(500, 480, 460))
    + "100 470 m 130 495 l S "
    + at(50, 430, "Figure 1: The parts"),
    "two addresses": cells(
        [("Anna Meier", "Sold by: Ben Ortiz and Sons"), ("Mill Lane", "Quay"), ("", "Kiel"), ("Bonn", "Germany")],
        (50, 300),
        (500, 486, 472, 458),
    ),
    "numbered headings": cells([("4", "Results"), ("4.1", "Details")], (50, 85), (500, 480)),
}
UNCLEAR = {
    "only a label": (cells([*SHOPS, ["West"]])),
    "two wrapped cells": (
        cells(
            [("Item", "Plan"), ("Rent of the", "It rises by one"), ("second flat", "percent"), ("Tax", "None")],
            ys=(700, 680, 666, 646),
        )
    ),
    "groups above short rules": (
        GROUPS + levels(45, 480, 735, 695, 655) + levels(145, 280, 715) + levels(345, 480, 715)
    ),
    "labels centred beside their rows": (
        cells([("Town", "Shop", "Rent"), *(("", *row[:2]) for row in (*SHOPS[1:], *STOCK[1:3]))])
        + cells([["Bonn"], ["Kiel"]], ys=(660, 610))
        + levels(45, 300, 715, 695, 635, 595)
    ),
    "drawn rows that share a label": (
        cells(
            [
                ("Town", "Shop", "Rent"),
                *(("", *row[:2]) for row in SHOPS[1:3]),
                ("Kiel", "East", "6"),
                ("Ulm", "West", "7"),
            ]
        )
        + at(50, 670, "Bonn")
        + levels(45, 345, 715, 695, 655, 635, 615)
        + uprights(615, 715, 45, 145, 245, 345)
    ),
    "lines of a description": (
        cells(
            [("No", "Item", "Sum"), ("1", "Kettle", "30"), ("", "Red"), ("", "Steel"), ("2", "Mixer", "80")],
            ys=(700, 680, 666, 652, 632),
        )
    ),
    "header of two lines above a rule": (
        cells([("Shop", "Net", "Fixed"), ("Name", "Sales", "Costs"), *SHOPS[1:]], ys=(714, 700, 680, 660, 640))
        + levels(45, 300, 695)
    ),
    "currency signs apart from their amounts": (cells(STAFF) + at(120, 680, "$")),
    "centred groups without rules": (GROUPS),
    "units below the names": (cells([("Shop", "Sales", "Costs"), ("", "euros", "pounds"), *SHOPS[1:]])),
    "a group between upright rules": (
        cells([("Shop", "A", "B", "C", "D"), *YEARS[1:]])
        + at(240, 720, "May")
        + levels(45, 545, 695)
        + uprights(655, 735, 145, 445)
        + uprights(655, 715, 245, 345)
    ),
    "values with letters below an empty label": (cells(LETTERS)),
    "wrapped text in all cells between rules": (
        cells([("Item", "Plan")], (50, 200))
        + "".join(cells(PROSE, (50, 200), (y, y - 14, y - 28)) for y in (680, 630, 580, 530))
        + levels(45, 345, 715, 695, 645, 595, 545, 495)
    ),
    "a blank form with a rule below each row": (cells(FORM) + levels(45, 300, *range(635, 716, 20))),
    "a half filled form": (cells(HALF_FILLED) + levels(45, 300, *range(635, 716, 20))),
    "centred names of sections": (cells([SHOPS[0], ("", "Panel A"), *SHOPS[1:3], ("", "Panel B"), SHOPS[3]])),
    "a section's name across two columns": (
        cells([*STAFF[:2], (), *STAFF[2:]], (50, 120)) + at(68, 660, "Part timers")
    ),
    "units below the header's rule": (
        cells([SHOPS[0], ("", "euros", "pounds"), *SHOPS[1:]]) + levels(45, 300, 715, 695, 615)
    ),
    "a second unit in brackets": (
        cells([SHOPS[0], ("North", "9", "7"), ("side", "(3)", "(2)"), *SHOPS[2:]])
        + levels(45, 345, 715, 695, 655, 635, 615)
        + uprights(615, 715, 45, 145, 245, 345)
    ),
    "negative amounts in brackets": (
        cells([SHOPS[0], ("North", "9", "7"), ("West", "(3)", "(2)"), *SHOPS[2:]])
        + levels(45, 345, 715, 695, 655, 635, 615)
        + uprights(615, 715, 45, 145, 245, 345)
    ),
    "no rule below a last row with two paragraphs": (
        cells([*NOTES, ("Date", "Day"), (), ("", "Or week")], ys=(700, 680, 660, 640, 620, 608, 596))
        + levels(45, 300, 695, 675, 655, 635)
    ),
    "a shaded header of two lines": (
        ".8 g 45 695 255 35 re f 0 g "
        + cells([("Shop", "Net", "Fixed"), ("Name", "Sales", "Costs"), *SHOPS[1:]], ys=(714, 700, 680, 660, 640))
    ),
    "a striped statement": (
        ".8 g 45 675 300 20 re f 45 635 300 20 re f 45 595 300 20 re f 0 g "
        + cells(
            [("", "2026", "2025"), ["Assets:"], ("Cash", "31", "-"), ("Stock", "8", "75"), (), ("Total", "39", "75")]
        )
        + at(170, 715, "Year to May 31")
        + at(235, 660, "$")
        + levels(145, 280, 712)
    ),
    "a label across two columns": (cells([*LETTERS, ("The mean of all plots", "", "23")])),
    "the first line of one name": (
        cells([("Shop", "Sales", "Costs"), *SHOPS[1:]]) + at(150, 713, "Net") + levels(45, 300, 695)
    ),
    "a label's second line": (cells([*SHOPS[:2], ["Quay"], *SHOPS[2:]], ys=(700, 680, 667, 647, 627))),
    "numbered rows in one drawn band": (
        cells([("No", "Shop"), ("1", "North"), ("2", "South")])
        + levels(45, 245, 715, 695, 655)
        + uprights(655, 715, 45, 145, 245)
    ),
    "names with their values": (cells(CONTACT)),
    "the end of a row from the previous page": grid([("", "and its lid", ""), *STEPS[1:]]),
    "the end of a row below a repeated header": grid([STEPS[0], ("", "and its lid", ""), *STEPS[1:]]),
    "a group above shaded cells": ".8 g "
    + "".join(f"{x} {y} 99 19 re f " for x in (45, 145, 245) for y in range(635, 700, 20))
    + "0 g "
    + cells(SHOPS)
    + at(183, 720, "Spring"),
    "groups above a shaded header": ".8 g 45 695 450 20 re f 0 g " + GROUPS,
    "labels of two lines with values on each": cells(TWO_LINES, ys=(700, 680, 666, 646, 632)),
    "such labels between rules": cells(TWO_LINES) + levels(45, 300, 715, 695, 655, 615),
    "such labels in a grid": cells(TWO_LINES)
    + levels(45, 345, 715, 695, 655, 615)
    + uprights(615, 715, 45, 145, 245, 345),
    "such labels that are written first": cells(TWO_LINES[:1])
    + "".join(
        cells([[cell] for cell in column], [x], (y, y - 20))
        for y, rows in ((680, TWO_LINES[1:3]), (640, TWO_LINES[3:]))
        for x, column in zip(XS, zip(*rows, strict=True), strict=False)
    ),
    "values that reach below the next name": cells([("Date", "Debit", "Credit")])
    + cells([("May", "9.00"), ("June", "7.00")], (50, 240), (680, 660)),
    "two wrapped names": cells(
        [DONORS[0], ("Deutsche", "New"), ("Bahn", "York"), *DONORS[3:]], ys=(700, 680, 666, 646, 626)
    ),
    "an amount beside two rows": cells([SHOPS[0], SHOPS[1], ("A", "Mill"), ("B", "Quay"), *SHOPS[2:]])
    + at(250, 650, "99"),
    "a label beside two rows of words": cells(
        [
            ("Town", "Shop", "Owner"),
            ("Kiel", "East", "Al"),
            ("", "North", "Bo"),
            ("Bonn",),
            ("", "South", "Cy"),
            ("Ulm", "West", "Di"),
        ],
        ys=(700, 686, 672, 665, 658, 644),
    ),
    "a label in the middle of its rows": cells([("Town", "Shop", "Rent"), *(("", *row[:2]) for row in SHOPS[1:])])
    + at(50, 660, "Bonn"),
    "a second header between rules": cells([*DONORS, ("Firm", "Town"), *DONORS[1:]], (50, 200))
    + levels(45, 300, 715, 695, 615, 595, 515),
    "a rule between groups and their columns": GROUPS + levels(45, 480, 735, 715, 695, 655),
    "prices without a header": cells([("1", "Kettle", "", "30.00"), ("", "Tax", "", "6.00"), ("", "Sum", "", "36.00")])
    + at(250, 700, "red"),
    "side by side": cells(BOTH),
    "a roster with gaps": cells(
        [("", "2025", "2026"), ("Kitchen", "Anna"), ("", "Cleo", "Dan"), ("Bar", "", "Eva"), ("Door", "Gus")]
    ),
    "a curve in a table far above a figure": cells([("", "Sales"), *SHOPS[1:]])
    + levels(45, 345, 715, 695, 635)
    + "200 640 m 220 650 l S "
    + at(50, 200, "Figure 1: Sales by year"),
    "groups of unequal width without rules": cells([("Shop", "A", "B", "C", "D"), *YEARS[1:]])
    + at(150, 720, "May")
    + at(450, 720, "June"),
    "a name above a frame": cells(SHOPS)
    + at(280, 720, "May")
    + levels(45, 345, *range(635, 716, 20))
    + uprights(635, 715, 45, 145, 245, 345),
    "amounts without a header": cells([("Cash", "$ 31", "$ 29"), *SHOPS[1:]]) + levels(45, 300, *range(635, 716, 20)),
    "a name that is not set like the one below": cells(SHOPS) + at(135, 720, "Spring") + levels(45, 300, 735, 695, 635),
    "a blank form without rules": cells([FORM[0], ("", "in May", "in June"), *FORM[1:]]),
    "words that share labels between rules": cells(OWNERS) + levels(45, 300, 715, *range(535, 696, 40)),
    "words that share labels, and empty cells": cells([OWNERS[0], *(("Bonn", "North", "Al"), ("", "South")) * 4])
    + levels(45, 300, 715, *range(535, 696, 40)),
    "words that share labels in a grid": cells(OWNERS)
    + levels(45, 345, 715, *range(535, 696, 40))
    + uprights(535, 715, 45, 145, 245, 345),
    "values that are far from their header": cells([NESTED[0], *YEARS[1:]], ys=(700, 600, 500)),
    "a name in two parts": cells([("Shop", "Sales", "made"), *(row[:2] for row in SHOPS[1:])], (50, 150, 191)),
    "a row of words above the values": cells([SHOPS[0], ("Plan", "none", "none"), *SHOPS[1:]]),
    "clipped cell": cells(DONORS, (50, 120)) + levels(45, 245, *range(615, 716, 20)) + uprights(615, 715, 45, 118, 245),
    "close neighbours below a ruled header": cells(
        [("Item", "Count", "Unit", "Sum"), ("Tea", "", "", "9"), ("Rice", "", "", "7"), ("Milk", "2", "", "4")]
    )
    + cells([("100", "kg"), ("250", "g")], (223, 247), (680, 660))
    + levels(45, 445, *range(635, 716, 20))
    + uprights(695, 715, 145, 245, 345)
    + uprights(635, 715, 45, 445),
    "a tall cell and no header": cells([("A remark", "1", "2"), ("", "3", "4"), ("", "5", "6")])
    + levels(45, 345, 715, 655)
    + levels(145, 345, 695, 675)
    + uprights(655, 715, 45, 145, 245, 345),
    "a row below a merged name": cells([("Key", "Use"), *[("a", "b", "c")] * 2, ("End", "x", "Last")])
    + levels(45, 345, *range(635, 716, 20))
    + uprights(635, 715, 45, 145, 345)
    + uprights(635, 695, 245),
    "one value beside two lines": cells(
        [("Name", "Phone", "Room"), ("Anna", "496", "12"), ("Roth", "497"), ("Ben", "222", "14"), ("Cleo", "333", "15")]
    )
    + levels(45, 345, 715, 695, 655, 635, 615)
    + uprights(615, 715, 45, 145, 245, 345),
}


@pytest.mark.parametrize("name", RIGHT)
def test_rules_and_frames_show_the_cells(name: str):
    content, rows = RIGHT[name]
    found = read(pdf(content), "a.pdf", with_pictures=False)
    assert (rows_in(found.text), found.notices) == (tuple(rows), ())


@pytest.mark.parametrize("name", UNCLEAR)
def test_a_doubtful_table_keeps_its_positions_and_claims_no_cells(name: str):
    found = read(pdf(UNCLEAR[name]), "a.pdf", with_pictures=False)
    assert (rows_in(found.text), found.notices) == ((), ())
    drawn = re.findall(r"12 Tf ([\d.]+) ([\d.]+) Td \((.*?)\) Tj", UNCLEAR[name])
    places = [  # of the texts that appear once: x and y on the page, and the line and the columns in the text
        (float(x), float(y), number, line.index(text), line.index(text) + len(text))
        for x, y, text in drawn
        for number, line in enumerate(found.text.splitlines())
        if text in line and found.text.count(text) == 1
    ]
    assert len(places) > 1
    for (x, y, line, start, end), (other_x, other_y, other_line, other_start, other_end) in combinations(
        sorted(places), 2
    ):
        assert (y > other_y, y < other_y) == (line < other_line, line > other_line)
        assert start < other_start if x < other_x else (start < other_end and other_start < end)


def test_right_aligned_amounts_stay_below_their_names():
    content = cells([("Date", "Debit", "Credit"), ["Week one"]]) + cells(
        [("2 May", "", "7.00"), ("3 May", "9.00")], (50, 154.6, 258.6), (660, 640)
    )
    header, _, credit, debit = read(pdf(content), "a.pdf", with_pictures=False).text.splitlines()
    assert (len(debit), len(credit)) == (header.index("Debit") + len("Debit"), len(header))


def test_hidden_text_is_not_claimed_for_a_cell():
    assert (
        rows_in(read(pdf(grid(SHOPS) + "BT /F 1 Tf 147 680 Td (14) Tj ET "), "a.pdf", with_pictures=False).text) == ()
    )


def test_a_footnotes_mark_is_no_digit_of_the_amount():
    content = cells(STAFF) + "BT /F 7 Tf 143 684 Td (2) Tj ET "
    assert "^2 12" in read(pdf(content), "a.pdf", with_pictures=False).text


@pytest.mark.parametrize("name", NO_TABLES)
def test_labels_that_stand_apart_stay_text(name: str):
    found = read(pdf(cells(STAFF) + NO_TABLES[name]), "a.pdf", with_pictures=False)
    assert (rows_in(found.text), found.notices) == (STAFF, ())
    assert set(re.findall(r"\((.*?)\) Tj", NO_TABLES[name])) <= set(re.split(r"\s{2,}|\n", found.text))


def test_a_drawn_table_keeps_its_empty_columns_on_later_pages():
    pages = SHOPS[:3], (("East", "", "300"), ("West", "", "200")), (("Far east", "", "100"),)
    found = rows_in(read(pdf(*map(grid, pages)), "a.pdf", with_pictures=False).text)
    assert found == (*pages[0], ("", "", ""), *pages[1], ("", "", ""), *pages[2])


def test_a_title_and_a_note_in_the_frame_stay_outside_the_table():
    frame = levels(45, 245, *range(615, 736, 20)) + uprights(615, 735, 45, 245) + uprights(635, 715, 145)
    text = read(
        pdf(at(50, 720, "Holidays") + cells([*STAFF, ["As of May"]]) + frame), "a.pdf", with_pictures=False
    ).text
    assert (text.splitlines()[0], rows_in(text), text.splitlines()[-1]) == ("Holidays", STAFF, "As of May")


def test_a_footnote_keeps_its_number_beside_it():
    lines = [f"the price of shop {name} was reduced by a tenth in" for name in "abcdefghi"]
    content = at(50, 700, "1.") + cells([[line] for line in lines], [80], range(700, 0, -14))
    assert "1. the price" in read(pdf(content), "a.pdf", with_pictures=False).text


def test_a_euro_sign_behind_its_amount_stays_there():
    rows = [("Item", "Price", "", "Stock"), *((name, "12,50", r"\200", "300") for name in ("Tea", "Milk", "Rice"))]
    font = "<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>"
    found = read(pdf(cells(rows, (50, 150, 188, 250)).replace("/F", "/G"), font=font), "a.pdf", with_pictures=False)
    assert re.search("Tea +12,50 +€ {3,}300", found.text)


def test_a_font_with_very_high_boxes_keeps_its_size():
    descriptor = "<</FontName/Cambria/Flags 32/Ascent 3117/Descent -2463/FontBBox[-1475 -2463 2867 3117]>>"
    font = f"<</Type/Font/Subtype/TrueType/BaseFont/Cambria/FontDescriptor{descriptor}>>"
    assert rows_in(read(pdf(cells(STAFF).replace("/F", "/G"), font=font), "a.pdf", with_pictures=False).text) == STAFF
