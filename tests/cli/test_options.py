"""Values that options accept in every form that people have."""

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.cli.options import api_url, peer_addresses


@pytest.mark.parametrize(
    ("given", "url"),
    [
        ("http://127.0.0.1:52415/v1", "http://127.0.0.1:52415"),  # as `up` prints it
        ("http://10.0.0.5:52415/", "http://10.0.0.5:52415"),
        ("10.0.0.5:8000", "http://10.0.0.5:8000"),
        ("10.0.0.5:8000/v1/", "http://10.0.0.5:8000"),
        ("anna.local", "http://anna.local:52415"),
        ("8000", "http://127.0.0.1:8000"),
        (":8000", "http://127.0.0.1:8000"),
        ("::1", "http://[::1]:52415"),
        ("[::1]:8000", "http://[::1]:8000"),
        ("https://models.example/mesh/v1", "https://models.example/mesh"),
        ("", ""),
    ],
)
def test_api_address_is_read_in_any_form(given: str, url: str):
    assert api_url(given) == url


@pytest.mark.parametrize("given", ["not an address", "anna:99999", "anna:port", "ftp://anna", "http://", "[::1", "0"])
def test_other_text_is_no_api_address(given: str):
    with pytest.raises(BadInput, match="expected http://HOST:PORT"):
        api_url(given)


def test_peer_takes_the_addresses_as_up_prints_them():
    printed = "192.168.1.20:52416, [fd00::20]:52416"
    assert peer_addresses([printed, "anna.local:7001"]) == ("192.168.1.20:52416", "[fd00::20]:52416", "anna.local:7001")
