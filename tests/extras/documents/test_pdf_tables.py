"""A table in a PDF file is read rightly, or a notice names its page."""

from __future__ import annotations

import re
from collections.abc import Sequence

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
    "one name": (cells([row[:2] for row in SHOPS]), [row[:2] for row in SHOPS]),
    "full cell": (cells(DONORS, (50, 149)) + uprights(615, 715, 148), DONORS),
    "only a label": (cells([*SHOPS, ["West"]]), (*SHOPS, ("West", "", ""))),
    "two wrapped cells": (
        cells(
            [("Item", "Plan"), ("Rent of the", "It rises by one"), ("second flat", "percent"), ("Tax", "None")],
            ys=(700, 680, 666, 646),
        ),
        (("Item", "Plan"), ("Rent of the second flat", "It rises by one percent"), ("Tax", "None")),
    ),
    "groups above short rules": (
        GROUPS + levels(45, 480, 735, 695, 655) + levels(145, 280, 715) + levels(345, 480, 715),
        NESTED,
    ),
    "merged names": (
        GROUPS
        + levels(45, 545, 735, 695, 675, 655)
        + levels(145, 545, 715)
        + uprights(655, 735, 45, 145, 345, 545)
        + uprights(655, 715, 245, 445),
        NESTED,
    ),
    "header above the frame": (
        cells(STAFF) + levels(45, 245, 695, 675, 655, 635) + uprights(635, 695, 45, 145, 245),
        STAFF,
    ),
    "no rules between rows": (cells(STAFF) + levels(45, 245, 715, 695, 635) + uprights(635, 715, 45, 145, 245), STAFF),
    "merged label and amount": (
        cells([("Town", "Shop", "Rent"), ("Bonn", "North", "900"), ("", "South", "")])
        + levels(45, 345, 715, 695, 655)
        + levels(145, 245, 675)
        + uprights(655, 715, 45, 145, 245, 345),
        (("Town", "Shop", "Rent"), ("Bonn", "North", "900"), ("Bonn", "South", "")),
    ),
    "shaded cells": (
        ".8 g "
        + "".join(f"{x} {y} 99 {height} re f " for x in (45, 145) for y, height in ((695, 19), (651, 43), (629, 21)))
        + "0 g "
        + cells([("Item", "State"), ("Kettle", "Sold"), ("Red", ""), ("Mixer", "Broken")], ys=(700, 678, 658, 634)),
        (("Item", "State"), ("Kettle Red", "Sold"), ("Mixer", "Broken")),
    ),
    "rules that are images": (
        cells(DONORS, (50, 149)) + "q .4 0 0 100 148 615 cm BI /W 1 /H 1 /BPC 8 /CS /G ID A EI Q ",
        DONORS,
    ),
    "a heading below the last rule": (
        cells(SHOPS) + levels(45, 300, 715, 695, 635) + cells([("4.3", "Samples")], (10, 50), [612]),
        SHOPS,
    ),
    "text beside the rules": (
        cells([(*row, "and so the text goes on") for row in SHOPS], (50, 150, 250, 320))
        + levels(45, 300, 715, 695, 635),
        SHOPS,
    ),
    "centred names of groups": (
        cells(YEARS) + at(198, 720, "May") + at(397, 720, "June") + levels(45, 480, 735, 695, 655),
        NESTED,
    ),
    "labels centred beside their rows": (
        cells([("Town", "Shop", "Rent"), *(("", *row[:2]) for row in (*SHOPS[1:], *STOCK[1:3]))])
        + cells([["Bonn"], ["Kiel"]], ys=(660, 610))
        + levels(45, 300, 715, 695, 635, 595),
        (("Town", "Shop", "Rent"), *(("Bonn", *row[:2]) for row in SHOPS[1:]), *(("Kiel", *row) for row in STOCK[1:3])),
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
        + uprights(615, 715, 45, 145, 245, 345),
        (
            ("Town", "Shop", "Rent"),
            ("Bonn", "North", "900"),
            ("Bonn", "South", "800"),
            ("Kiel", "East", "6"),
            ("Ulm", "West", "7"),
        ),
    ),
    "lines of a description": (
        cells(
            [("No", "Item", "Sum"), ("1", "Kettle", "30"), ("", "Red"), ("", "Steel"), ("2", "Mixer", "80")],
            ys=(700, 680, 666, 652, 632),
        ),
        (("No", "Item", "Sum"), ("1", "Kettle Red Steel", "30"), ("2", "Mixer", "80")),
    ),
    "header of two lines above a rule": (
        cells([("Shop", "Net", "Fixed"), ("Name", "Sales", "Costs"), *SHOPS[1:]], ys=(714, 700, 680, 660, 640))
        + levels(45, 300, 695),
        (("Shop Name", "Net Sales", "Fixed Costs"), *SHOPS[1:]),
    ),
    "rows in lower case": (
        cells([[each.lower() for each in row] for row in DONORS], (50, 200))
        + levels(45, 345, 695)
        + uprights(615, 715, 195),
        [tuple(map(str.lower, row)) for row in DONORS],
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
    "currency signs apart from their amounts": (
        cells(STAFF) + at(120, 680, "$"),
        (STAFF[0], ("Anna", "$12"), *STAFF[2:]),
    ),
    "centred groups without rules": (GROUPS, NESTED),
    "units below the names": (
        cells([("Shop", "Sales", "Costs"), ("", "euros", "pounds"), *SHOPS[1:]]),
        (("Shop", "Sales euros", "Costs pounds"), *SHOPS[1:]),
    ),
    "one centred group": (
        cells([row[:3] for row in YEARS]) + at(198, 720, "May") + levels(45, 300, 735, 695, 655),
        [row[:3] for row in NESTED],
    ),
    "a group between upright rules": (
        cells([("Shop", "A", "B", "C", "D"), *YEARS[1:]])
        + at(240, 720, "May")
        + levels(45, 545, 695)
        + uprights(655, 735, 145, 445)
        + uprights(655, 715, 245, 345),
        (("Shop", "May A", "May B", "May C", "D"), *YEARS[1:]),
    ),
    "a group between the only upright rules": (
        cells([("Shop", "A", "B", "C", "D"), *YEARS[1:]])
        + at(240, 720, "May")
        + levels(45, 480, 735, 695, 655)
        + uprights(655, 735, 145, 445)
        + uprights(655, 715, 345),
        (("Shop", "May A", "May B", "May C", "D"), *YEARS[1:]),
    ),
    "values with letters below an empty label": (cells(LETTERS), LETTERS),
    "evenly spaced names": (
        cells([("Shop", "In", "Out", "It", "Our"), *YEARS[1:]], (50, 90, 112, 143, 162)),
        (("Shop", "In", "Out", "It", "Our"), *YEARS[1:]),
    ),
    "a page's head above the caption": (
        cells([("Report", "17")], (50, 500), [755]) + at(90, 725, "Table 1: Shops") + cells(SHOPS),
        SHOPS,
    ),
    "a note among the rows": (
        cells([*STAFF[:2], ["Note: ill"], *STAFF[2:]]),
        (*STAFF[:2], ("Note: ill", ""), *STAFF[2:]),
    ),
    "wrapped text in all cells between rules": (
        cells([("Item", "Plan")], (50, 200))
        + "".join(cells(PROSE, (50, 200), (y, y - 14, y - 28)) for y in (680, 630, 580, 530))
        + levels(45, 345, 715, 695, 645, 595, 545, 495),
        [("Item", "Plan"), *[tuple(" ".join(cell).strip() for cell in zip(*PROSE, strict=True))] * 4],
    ),
    "falling years beside short rules": (
        cells([("Year", "Shop", "Rent"), *[("", *row[:2]) for row in SHOPS[1:3]] * 3], (50, 90, 190))
        + cells([["2022"], ["2021"], ["2020"]], ys=(670, 630, 590))
        + levels(45, 245, 715, 695, 655, 615, 575)
        + levels(85, 245, 674, 634, 594)
        + uprights(575, 715, 45, 85, 185, 245),
        [("Year", "Shop", "Rent"), *((year, *row[:2]) for year in ("2022", "2021", "2020") for row in SHOPS[1:3])],
    ),
    "thin bars beside sorted values": (
        cells([row[:2] for row in SHOPS]) + levels(175, 260, 684, 664, 644),
        [row[:2] for row in SHOPS],
    ),
    "a blank form in a grid": (
        cells([row[:2] for row in FORM]) + levels(45, 245, *range(635, 716, 20)) + uprights(635, 715, 45, 145, 245),
        [row[:2] for row in FORM],
    ),
    "a blank form with a rule below each row": (cells(FORM) + levels(45, 300, *range(635, 716, 20)), FORM),
    "a blank form with three rules": (cells(FORM) + levels(45, 300, 715, 695, 635), FORM),
    "a half filled form": (cells(HALF_FILLED) + levels(45, 300, *range(635, 716, 20)), HALF_FILLED),
    "centred names of sections": (
        cells([SHOPS[0], ("", "Panel A"), *SHOPS[1:3], ("", "Panel B"), SHOPS[3]]),
        (SHOPS[0], ("Panel A", "", ""), *SHOPS[1:3], ("Panel B", "", ""), SHOPS[3]),
    ),
    "a section's name across two columns": (
        cells([*STAFF[:2], (), *STAFF[2:]], (50, 120)) + at(68, 660, "Part timers"),
        (*STAFF[:2], ("Part timers", ""), *STAFF[2:]),
    ),
    "a rule inside a header": (
        cells([("Bytes", "Clocks", "Clocks"), ("copied", "before", "after"), ("4", "68", "77"), ("10", "41", "42")])
        + levels(45, 345, *range(635, 716, 20))
        + uprights(635, 715, 45, 145, 245, 345),
        (("Bytes copied", "Clocks before", "Clocks after"), ("4", "68", "77"), ("10", "41", "42")),
    ),
    "units below the header's rule": (
        cells([SHOPS[0], ("", "euros", "pounds"), *SHOPS[1:]]) + levels(45, 300, 715, 695, 615),
        (("", "Sales euros", "Costs pounds"), *SHOPS[1:]),
    ),
    "a second unit in brackets": (
        cells([SHOPS[0], ("North", "9", "7"), ("side", "(3)", "(2)"), *SHOPS[2:]])
        + levels(45, 345, 715, 695, 655, 635, 615)
        + uprights(615, 715, 45, 145, 245, 345),
        (SHOPS[0], ("North side", "9 (3)", "7 (2)"), *SHOPS[2:]),
    ),
    "negative amounts in brackets": (
        cells([SHOPS[0], ("North", "9", "7"), ("West", "(3)", "(2)"), *SHOPS[2:]])
        + levels(45, 345, 715, 695, 655, 635, 615)
        + uprights(615, 715, 45, 145, 245, 345),
        (SHOPS[0], ("North", "9", "7"), ("West", "(3)", "(2)"), *SHOPS[2:]),
    ),
    "rows of words in one drawn band": (
        cells(STEPS) + levels(45, 345, 715, 695, 635) + uprights(635, 715, 45, 145, 245, 345),
        STEPS,
    ),
    "no rule below a last row with two paragraphs": (
        cells([*NOTES, ("Date", "Day"), (), ("", "Or week")], ys=(700, 680, 660, 640, 620, 608, 596))
        + levels(45, 300, 695, 675, 655, 635),
        (*NOTES, ("Date", "Day Or week")),
    ),
    "a note above the page's last rule": (
        cells(SHOPS) + at(50, 600, "See notes") + at(50, 570, "page 17") + levels(45, 300, 715, 695, 560),
        SHOPS,
    ),
    "a shaded header of two lines": (
        ".8 g 45 695 255 35 re f 0 g "
        + cells([("Shop", "Net", "Fixed"), ("Name", "Sales", "Costs"), *SHOPS[1:]], ys=(714, 700, 680, 660, 640)),
        (("Shop Name", "Net Sales", "Fixed Costs"), *SHOPS[1:]),
    ),
    "left-aligned groups above names that repeat": (cells(YEARS) + at(150, 720, "May") + at(350, 720, "June"), NESTED),
    "a striped statement": (
        ".8 g 45 675 300 20 re f 45 635 300 20 re f 45 595 300 20 re f 0 g "
        + cells(
            [("", "2026", "2025"), ["Assets:"], ("Cash", "31", "-"), ("Stock", "8", "75"), (), ("Total", "39", "75")]
        )
        + at(170, 715, "Year to May 31")
        + at(235, 660, "$")
        + levels(145, 280, 712),
        (
            ("", "Year to May 31 2026", "Year to May 31 2025"),
            *(("Assets:", "", ""), ("Cash", "31", "$-"), ("Stock", "8", "75"), ("Total", "39", "75")),
        ),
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
    "numbers that fill their columns": (
        cells([("Shop", "In", "Out"), *SHOPS[1:], ("All", "23000 17500")], (50, 150, 190)),
        (("Shop", "In", "Out"), *SHOPS[1:], ("All", "23000", "17500")),
    ),
    "a label across two columns": (
        cells([*LETTERS, ("The mean of all plots", "", "23")]),
        (*LETTERS, ("The mean of all plots", "", "23")),
    ),
    "a heading below a table without rules": (
        cells(SHOPS) + cells([("4.3", "The samples and the results of all shops")], (50, 85), [606]),
        SHOPS,
    ),
    "the first line of one name": (
        cells([("Shop", "Sales", "Costs"), *SHOPS[1:]]) + at(150, 713, "Net") + levels(45, 300, 695),
        (("Shop", "Net Sales", "Costs"), *SHOPS[1:]),
    ),
    "a label's second line": (
        cells([*SHOPS[:2], ["Quay"], *SHOPS[2:]], ys=(700, 680, 667, 647, 627)),
        (SHOPS[0], ("North Quay", "900", "700"), *SHOPS[2:]),
    ),
    "numbered rows in one drawn band": (
        cells([("No", "Shop"), ("1", "North"), ("2", "South")])
        + levels(45, 245, 715, 695, 655)
        + uprights(655, 715, 45, 145, 245),
        (("No", "Shop"), ("1", "North"), ("2", "South")),
    ),
    "a caption within the frame": (
        at(50, 720, "Table 1: All of our shops") + cells(SHOPS) + levels(45, 300, 735, 695),
        SHOPS,
    ),
    "a label in lower case between rules": (
        cells([*NOTES[:2], ("others", ""), *NOTES[2:]]) + levels(45, 300, *range(615, 716, 20)),
        (*NOTES[:2], ("others", ""), *NOTES[2:]),
    ),
    "names with their values": (cells(CONTACT), CONTACT),
    "a footnote's mark before an amount": (
        cells(STAFF) + "BT /F 7 Tf 143 684 Td (2) Tj ET ",
        (STAFF[0], ("Anna", "^2 12"), *STAFF[2:]),
    ),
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
    "hidden text": cells(STAFF)
    + "BT /F 1 Tf 147 680 Td (14) Tj ET "
    + levels(45, 245, *range(635, 716, 20))
    + uprights(635, 715, 45, 145, 245),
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
    "one value beside two lines": cells(
        [("Name", "Phone", "Room"), ("Anna", "496", "12"), ("Roth", "497"), ("Ben", "222", "14"), ("Cleo", "333", "15")]
    )
    + levels(45, 345, 715, 695, 655, 635, 615)
    + uprights(615, 715, 45, 145, 245, 345),
    "turned names": cells(SHOPS[1:]) + "".join(f"q 0 1 -1 0 {x} 715 cm {at(0, 0, 'Sum')} Q " for x in (160, 260)),
}


@pytest.mark.parametrize("name", RIGHT)
def test_rules_and_frames_show_the_cells(name: str):
    content, rows = RIGHT[name]
    found = read(pdf(content), "a.pdf", with_pictures=False)
    assert (rows_in(found.text), found.notices) == (tuple(rows), ())


@pytest.mark.parametrize("name", UNCLEAR)
def test_the_page_of_an_unclear_table_is_named(name: str):
    (notice,) = read(pdf(cells(STAFF), UNCLEAR[name]), "a.pdf", with_pictures=False).notices
    assert "table on page 2 of a.pdf" in notice


@pytest.mark.parametrize("name", NO_TABLES)
def test_labels_that_stand_apart_stay_text(name: str):
    found = read(pdf(cells(STAFF) + NO_TABLES[name]), "a.pdf", with_pictures=False)
    assert (rows_in(found.text), found.notices) == (STAFF, ())
    assert set(re.findall(r"\((.*?)\) Tj", NO_TABLES[name])) <= set(re.split(r"\s{2,}|\n", found.text))


def test_a_drawn_table_keeps_its_empty_columns_on_later_pages():
    pages = SHOPS[:3], (("East", "", "300"), ("West", "", "200")), (("Far east", "", "100"),)

    def drawn(rows: _Rows) -> str:
        bottom = 715 - 20 * len(rows)
        return cells(rows) + levels(45, 345, *range(bottom, 716, 20)) + uprights(bottom, 715, 45, 145, 245, 345)

    assert rows_in(read(pdf(*map(drawn, pages)), "a.pdf", with_pictures=False).text) == sum(pages, ())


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
    assert rows_in(found.text)[1] == ("Tea", "12,50 €", "300")


def test_a_font_with_very_high_boxes_keeps_its_size():
    descriptor = "<</FontName/Cambria/Flags 32/Ascent 3117/Descent -2463/FontBBox[-1475 -2463 2867 3117]>>"
    font = f"<</Type/Font/Subtype/TrueType/BaseFont/Cambria/FontDescriptor{descriptor}>>"
    assert rows_in(read(pdf(cells(STAFF).replace("/F", "/G"), font=font), "a.pdf", with_pictures=False).text) == STAFF
