"""Values as a spreadsheet shows them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.extras.documents.number_formats import displayed

ACCOUNTING = '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)'


@pytest.mark.parametrize(
    ("value", "code", "text"),
    [
        (0.1 + 0.2, "General", "0.3"),
        (4006381333931, "General", "4006381333931"),
        (2.675, "0.00", "2.68"),
        (-1234567.891, "#,##0.00", "-1,234,567.89"),
        (1234567, '#,##0.0,,"M"', "1.2M"),
        (0.5, "#.##", ".5"),
        (0.256, "0.0%", "25.6%"),
        (501, "00000", "00501"),
        (5551234567, "[<=9999999]###-####;(###) ###-####", "(555) 123-4567"),
        (99999, "0.00E+00", "1.00E+05"),
        (0.00012, "##0.0E+0", "120.0E-6"),
        (-1.75, "# ?/?", "-1 3/4"),
        (0.5, "?/16", "8/16"),
        (9.5, "#,##0.00\\ [$€-407]", "9.50 €"),
        (-5, ACCOUNTING, "$ (5.00)"),
        (0, ACCOUNTING, "$ -"),
        (-3, "[Red]0.00;[Blue]0.00", "-3.00"),
        (-3, '0.00 "€";[Red]0.00', "-3.00"),
        (-3, '0" Dr";0" Cr"', "3 Cr"),
        (-3, "[>100]0.0;0", "-3"),
        (1, '"yes";;"no"', "yes"),
        (5, ";;;", ""),
        (7, "@", "7"),
        ("Smith", '"Dr. "@', "Dr. Smith"),
        ("n/a", "0.00", "n/a"),
        (46023, "mmm\\ yyyy", "Jan 2026"),
        (46023.75, "dddd, DD.MM.YY h:mm AM/PM", "Thursday, 01.01.26 6:00 PM"),
        (46023, '[$-411]ggge"年"m"月"d"日"', "令和8年1月1日"),
        (46023, "[$-404]e/m/d", "115/1/1"),
        (46023, "d/m/bbbb", "1/1/2569"),
        (-1.5, "[h]:mm", "-36:00"),
        (61.25 / 86400, "mm:ss.00", "01:01.25"),
    ],
)
def test_a_value_is_shown_by_its_format(value: float | str, code: str, text: str):
    assert displayed(value, code) == text


def test_dates_may_count_from_1904():
    assert displayed(1, "yyyy-mm-dd", is_1904=True) == "1904-01-02"


@given(st.floats(), st.text('0#?.,%/@Ee+-ymdhsgb[]<=$;"\\_* 19', max_size=14))
def test_no_format_fails(value: float, code: str):
    displayed(value, code)
