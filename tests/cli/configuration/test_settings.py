"""`meshinfer up --set` reaches every setting."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import BadInput
from meshinfer.cli.app import app
from meshinfer.cli.commands import up
from meshinfer.cli.configuration.settings import with_values
from meshinfer.config import Settings
from meshinfer.prefix_cache.limits import CacheLimits

USUAL = Settings(home=Path("/home"))


def test_values_get_the_type_of_their_setting() -> None:
    given = (
        "lease_seconds=9",
        "spare-runner=no",
        "request_queue_limit=7",
        "runner_overhead_bytes=200MiB",
        "name=a=b",
        "activations=auto",
    )
    changed = with_values(USUAL, given)
    assert changed == Settings(
        home=Path("/home"),
        lease_seconds=9.0,
        spare_runner=False,
        request_queue_limit=7,
        runner_overhead_bytes=200 * 1024**2,
        name="a=b",
        activations="auto",
    )


@pytest.mark.parametrize("wrong", ["lease=1", "lease_seconds", "lease_seconds=soon", "lease_seconds=nan",
                                   "request_queue_limit=1.5", "discovery=maybe", "home=/tmp", "lease_seconds=-1", "activations=int8"])  # fmt: skip
def test_wrong_names_and_values_are_refused(wrong: str) -> None:
    with pytest.raises(BadInput, match="expected"):
        with_values(USUAL, [wrong])


@pytest.mark.parametrize(
    ("file", "variable", "options", "stays_awake"),
    [
        ("", "", [], True),
        ("stay_awake = false", "", [], False),
        ("", "false", [], False),
        ("", "", ["--no-stay-awake"], False),
        ("stay_awake = false", "0", ["--stay-awake"], True),
    ],
)
def test_the_owner_can_let_the_machine_sleep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, variable: str, options: list[str], stays_awake: bool
) -> None:
    (tmp_path / "settings.toml").write_text(file)
    monkeypatch.setenv("MESHINFER_STAY_AWAKE", variable)
    monkeypatch.setattr(up, "_run", run := Mock())
    monkeypatch.setattr(up, "log_to_stderr", Mock())
    assert CliRunner().invoke(app, ["up", "--home", str(tmp_path), *options]).exit_code == 0
    assert run.call_args.args[0].stay_awake is stays_awake


@pytest.mark.parametrize(
    ("variables", "options", "limits"),
    [
        ({}, [], CacheLimits()),
        ({"": "off", "_SIZE": "2GiB", "_AGE": "never"}, [], CacheLimits(False, 2 * 1024**3, 0)),
        (
            {"": "off"},
            ["--disk-cache", "--disk-cache-size", "5MiB", "--disk-cache-age", "2d"],
            CacheLimits(True, 5 * 1024**2, 172800),
        ),
        ({}, ["--no-disk-cache", "--disk-cache-size", "0"], CacheLimits(enabled=False)),
        ({}, ["--disk-cache-size", "20"], None),
        ({}, ["--disk-cache-age", "soon"], None),
        ({}, ["--disk-cache-age", "7"], None),
        ({}, ["--disk-cache-age", "0"], CacheLimits(max_age_seconds=0)),
    ],
)
def test_the_owner_can_limit_the_cache_on_disk(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    variables: dict[str, str],
    options: list[str],
    limits: CacheLimits | None,
) -> None:
    for suffix, value in variables.items():
        monkeypatch.setenv(f"MESHINFER_DISK_CACHE{suffix}", value)
    monkeypatch.setattr(up, "_run", run := Mock())
    monkeypatch.setattr(up, "log_to_stderr", Mock())
    assert CliRunner().invoke(app, ["up", "--home", str(tmp_path), *options]).exit_code == (0 if limits else 2)
    assert [call.args[0].cache_limits for call in run.call_args_list] == ([limits] if limits else [])
