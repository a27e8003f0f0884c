"""Images are decoded in a process of their own."""

from __future__ import annotations

import psutil
import pytest

from meshinfer.api.images import process
from meshinfer.api.images.decoding import decode
from meshinfer.api.images.process import ImageProcess
from meshinfer.base.errors import BadInput
from meshinfer.parsers.formats import file_in
from tests.api.images.pictures import data_url


def test_the_process_survives_errors_and_is_replaced_when_it_ends():
    before, decoder, expected = set(psutil.Process().children()), ImageProcess(), decode(file_in(data_url()))
    with pytest.raises(BadInput, match="not valid base64"):
        decoder.decode("cat.png", False)
    assert decoder.decode(data_url(), False) == expected
    (child,) = set(psutil.Process().children()) - before
    child.kill()
    assert decoder.decode(file_in(data_url()), False) == expected


def test_a_decoder_that_takes_too_long_is_ended(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(process, "DECODE_SECONDS", 0.0)  # less than the start of the process
    with pytest.raises(BadInput, match="was not decoded within"):
        ImageProcess().decode(data_url(), False)
