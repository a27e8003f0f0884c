"""Units, ids and errors: parsing and formatting."""

import contextlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import ERRORS_BY_CODE, BadInput, MeshinferError, NoRoom
from meshinfer.base.ids import digest_hex, instance_id_for, parse_model_id
from meshinfer.base.units import (
    GIB,
    KIB,
    MIB,
    format_bytes,
    format_rate,
    format_seconds,
    format_wait,
    parse_bytes,
    parse_duration,
    parse_memory,
    parse_rate,
    parse_time_limit,
)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("0", 0), ("512", 512), ("512MiB", 512 * MIB), ("8g", 8 * GIB), ("8 GiB", 8 * GIB), ("1.5 GB", 1_500_000_000),
        (" 2k ", 2 * KIB), ("1TiB", 1024 * GIB), ("3 b", 3),
    ],
)  # fmt: skip
def test_parse_bytes(text, count):
    assert parse_bytes(text) == count


@pytest.mark.parametrize("text", ["", "MiB", "-1", "1e9", "8 apples", "8GiB!", "1,5GB", "0x10", "٣", "nan", "1" * 400])
def test_parse_bytes_rejects_other_text(text):
    with pytest.raises(BadInput):
        parse_bytes(text)


@pytest.mark.parametrize(
    ("text", "count"),
    [("4GB", 4 * 10**9), ("4 GiB", 4 * GIB), ("4Gi", 4 * GIB), ("50%", 5 * GIB), (" 12.5 % ", 1.25 * GIB), ("0", 0),
     ("2147483648", 2 * GIB)],
)  # fmt: skip
def test_parse_memory(text, count):
    assert parse_memory(text, 10 * GIB) == count


@pytest.mark.parametrize("text", ["4", "512", "4.5", "0%", "101%", "%", "half"])
def test_small_numbers_without_a_unit_are_no_memory(text):
    with pytest.raises(BadInput):
        parse_memory(text, 10 * GIB)


@given(st.text(max_size=20))
def test_parse_bytes_raises_only_bad_input(text):
    with contextlib.suppress(BadInput):
        assert parse_bytes(text) >= 0


@given(st.integers(0, 2**60))
def test_formatted_bytes_parse_to_about_the_same(count):
    shown = format_bytes(count)
    assert parse_bytes(shown) == pytest.approx(count, rel=0.06, abs=1)
    assert len(shown) <= 18


@pytest.mark.parametrize(
    ("count", "shown"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (300 * MIB, "300 MiB"), (412.4 * MIB, "412 MiB"),
     (1023.9 * MIB, "1.00 GiB"), (1.25 * GIB, "1.25 GiB"), (-2 * MIB, "-2.0 MiB"), (1024 * KIB - 1, "1.0 MiB")],
)  # fmt: skip
def test_format_bytes(count, shown):
    assert format_bytes(count) == shown


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [(0, "0 µs"), (0.00021, "210 µs"), (0.0021, "2.1 ms"), (0.9, "900.0 ms"), (1.4, "1.40 s"), (0.00099999, "1.0 ms"),
     (0.99999, "1.00 s"), (150, "2.5 min"), (6600, "1 h 50 min")],
)  # fmt: skip
def test_format_seconds(seconds, shown):
    assert format_seconds(seconds) == shown


def test_format_rate_has_no_exponent():
    assert [format_rate(rate) for rate in (0.5812, 17.44, 999.6, 1940.2)] == ["0.581", "17.4", "1000", "1940"]
    assert [format_rate(rate) for rate in (7e-6, 0.000713, 0.0713)] == ["under 0.01", "under 0.01", "0.071"]


@pytest.mark.parametrize("text", ["smollm2-135m", "HuggingFaceTB/SmolLM2-135M-Instruct", "a/b", "Qwen2.5_1-x"])
def test_valid_model_ids(text):
    assert parse_model_id(text) == text


@pytest.mark.parametrize(
    "text",
    ["", "/", "a/", "/a", "a/b/c", "..", "../a", "a/..", ".hidden", "-option", "a b", "a\n", "a\x00", "a/.b", "a..b",
     "a--b", "ä", "C:\\x", "a" * 97, "models--x"],
)  # fmt: skip
def test_invalid_model_ids_are_rejected(text):
    with pytest.raises(BadInput, match="is not a model id"):
        parse_model_id(text)


@given(st.text(max_size=40))
def test_parsed_model_ids_are_safe_in_paths(text):
    try:
        parsed = parse_model_id(text)
    except BadInput:
        return
    assert re.fullmatch(r"[A-Za-z0-9._/-]+", parsed)
    assert all(part and part[0] not in ".-" for part in parsed.split("/"))


@given(st.lists(st.binary(max_size=6), max_size=4), st.lists(st.binary(max_size=6), max_size=4))
def test_digests_of_different_parts_differ(a, b):
    assert (digest_hex(*a) == digest_hex(*b)) == (a == b)
    assert len(digest_hex(*a)) == 32


def test_each_replica_has_its_own_instance_id():
    ids = {instance_id_for(parse_model_id("a/b"), replica) for replica in range(100)}
    assert len(ids) == 100
    assert all(re.fullmatch(r"[0-9a-f]{16}", each) for each in ids)


def test_error_text_has_what_expected_and_do():
    error = NoRoom("412 MiB are needed", expected="at most 300 MiB", do="free memory")
    assert str(error) == "412 MiB are needed; expected at most 300 MiB. Free memory."
    assert str(BadInput("no")) == "no"


def test_every_error_has_its_own_code():
    def with_subclasses(kind):
        return {kind}.union(*(with_subclasses(child) for child in kind.__subclasses__()))

    ours = {kind for kind in with_subclasses(MeshinferError) if kind.__module__ == "meshinfer.base.errors"}
    assert set(ERRORS_BY_CODE.values()) == ours
    assert all(ERRORS_BY_CODE[kind.code] is kind for kind in ours)


@pytest.mark.parametrize(
    ("text", "rate"),
    [("100Mbit/s", 12.5e6), ("50 Mbps", 6.25e6), ("12MB/s", 12e6), ("1.6gbit", 2e8), ("800 kbit/s", 1e5)],
)
def test_speeds_are_parsed_as_providers_write_them(text: str, rate: float):
    assert parse_rate(text) == rate


@pytest.mark.parametrize("text", ["", "fast", "100", "0Mbit/s", "-1Mbit/s", "100M", "1e9bit/s"])
def test_other_texts_are_no_speeds(text: str):
    with pytest.raises(BadInput, match="100Mbit/s or 12MB/s"):
        parse_rate(text)


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.1, "1 s"), (99, "99 s"), (100, "2 min"), (3600, "60 min"), (9000, "2 h 30 min")]
)
def test_waits_are_rounded(seconds: float, text: str):
    assert format_wait(seconds) == text


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90), ("90s", 90), (" 1.5 h", 5400), ("30m", 1800), ("2D", 172800), ("1h30m", 5400), ("2min 500ms", 120.5)],
)
def test_durations_are_parsed(text: str, seconds: float):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "-1", "5 weeks", "m", "1e9h", "1h30"])
def test_other_durations_are_refused(text: str):
    with pytest.raises(BadInput, match="30m"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "seconds"), [("-1", "inf"), ("-1m", "inf"), ("Never", "inf"), ("0", "0"), ("1m", "60")]
)
def test_negative_time_limits_mean_never(text: str, seconds: str):
    assert parse_time_limit(text) == float(seconds)


def test_a_fraction_of_a_byte_is_not_taken_for_no_limit():
    assert parse_memory("0", 100) == 0
    with pytest.raises(BadInput, match="such as 50%"):
        parse_memory("0.5", 100)
