"""Text in any encoding is decoded, and a guess is named."""

import gzip
import io
import random

import pytest

from meshinfer.base.decoding import decode_with_guess, detect_encoding, guess_notice
from meshinfer.parsers.formats import is_binary


@pytest.mark.parametrize(
    ("codec", "name", "text"),
    [
        ("utf-8-sig", "", "Größe 日本"),
        ("utf-16", "", "Größe 日本"),
        ("cp1250", "Windows-1250", "Paweł Dąbrowski;Łódź"),
        ("cp1252", "Windows-1252", "Niccolò;Forlì;5 €"),
        ("cp1254", "Windows-1254", "Çok güzel, teşekkürler, hızlı"),
        ("cp1257", "Windows-1257", "Jānis Bērziņš;Rīga"),
        ("cp850", "CP850", "Jürgen Müller;Köln;Größe"),
        ("mac_roman", "Mac Roman", "Très bien, déjà reçu"),
        ("koi8-r", "KOI8-R", "Очень хороший товар"),
        ("cp932", "Shift JIS", "とても良い商品です"),
    ],
)
def test_a_short_table_is_read_and_a_guess_is_named(codec: str, name: str, text: str):
    assert decode_with_guess(f"id;text\r\n1;{text}\r\n".encode(codec)) == (f"id;text\n1;{text}\n", name)


@pytest.mark.parametrize(
    "text",
    [
        *("", "a", "é", "ß", "Ж", "中", "🙂", "BMW München", "%PDF-é", "+/v8 +AGE-", "~{<:Ky2;S{#~}", "\x1b(B\x1b[mé"),
        *("id,text\n1,a\0b\n", '<meta charset="iso-8859-1">é', "# coding: cp1251\nÄ"),
        pytest.param("plain " * 100_000 + "é", id="late"),
        pytest.param("日本" * 100_000, id="one line"),
    ],
)
def test_utf8_is_never_a_guess(text: str):
    assert decode_with_guess(text.encode()) == (text, "")


@pytest.mark.parametrize("codec", ["utf-16", "utf-32"])
def test_a_sample_may_end_within_a_character(codec: str):
    text = "ਪੰਜਾਬੀ 上下 🙂\n" * 5000
    assert decode_with_guess(text.encode(codec)) == (text, "")


def test_only_a_guess_from_little_text_is_unsure():
    texts = ("Größe", "Очень хороший товар, доставка была быстрой")
    little, more = (
        detect_encoding(io.BytesIO(text.encode(codec))) for text, codec in zip(texts, ("cp1252", "cp1251"), strict=True)
    )
    assert (little.is_guess, more.is_guess) == (True, True)
    assert (little.is_unsure, more.is_unsure) == (True, False)


@pytest.mark.parametrize(
    "text", ["Größe passt nicht", "Очень хороший товар", "la opción no es válida, número inválido"]
)
def test_a_stray_byte_in_utf8_is_never_a_sure_code_page(text: str):
    content = f"{text}\n".encode() * 5 + b"caf\xe9\n"
    assert detect_encoding(io.BytesIO(content)).is_unsure
    assert decode_with_guess(b"\xef\xbb\xbf" + content) == (f"{text}\n" * 5 + "caf\ufffd\n", "UTF-8")


def test_a_declared_code_page_replaces_a_guess_but_not_utf8():
    assert {decode_with_guess("Vidović".encode(each), "cp1250") for each in ("cp1250", "utf-8")} == {("Vidović", "")}


@pytest.mark.parametrize("start", [b"plain\r\n" * 100_000, b"plain " * 100_000], ids=["lines", "one line"])
def test_a_late_letter_decides(start: bytes):
    assert decode_with_guess(start + "Paweł Dąbrowski".encode("cp1250"))[0].endswith("Paweł Dąbrowski")


def test_truncated_utf8_stays_utf8_and_is_reported():
    text, encoding = decode_with_guess("Größe 日本".encode()[:-1])
    assert (text[:2], text[-1]) == ("Gr", "\ufffd")
    assert "replaced" in guess_notice("a.txt", encoding)


def test_logs_are_text_and_archives_are_not():
    assert not any(
        map(is_binary, [b"", b"\a\b\b\b\x1b[0m\f", "a\n".encode("utf-16"), "a first line\n".encode("utf-16-be")])
    )
    noise = random.Random(0).randbytes(1000).replace(b"\0", b"")
    assert all(map(is_binary, [b"%PDF-1.7", gzip.compress(b"a"), b"MZ\x90\0\3\0\0\0", noise]))
