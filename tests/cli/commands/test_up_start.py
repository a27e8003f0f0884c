"""The first output of `meshinfer up`."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.api.security.sign_in import SignInCookies
from meshinfer.cli.agents.up_output import print_sign_in_link

# Importing trio, the first slow library, fails. So all earlier output came before the slow imports.
WITHOUT_LIBRARIES = "import sys; sys.modules['trio'] = None; from meshinfer.cli import main; main()"


@pytest.mark.ci
def test_first_message_appears_before_slow_imports(tmp_path: Path):
    command = [sys.executable, "-c", WITHOUT_LIBRARIES, "up", "--home", str(tmp_path)]

    result = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, timeout=60)

    first, *_, last = result.stderr.splitlines()
    assert first == "starting: loading libraries …"
    assert "trio" in last


def test_the_printed_link_signs_a_browser_in(capsys: pytest.CaptureFixture[str]):
    print_sign_in_link("http://a-host-with-a-long-name.local:52415", "s3cret")

    link = capsys.readouterr().out.splitlines()[-1]
    address, _, secret = link.partition("#sign-in=")
    assert address == "http://a-host-with-a-long-name.local:52415/"
    assert SignInCookies("s3cret").use_link(secret)
