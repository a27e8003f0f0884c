"""What `meshinfer doctor` concludes from the agent's state and from the system's answers."""

from __future__ import annotations

import errno
import logging
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.admin.recent_warnings import KEPT_WARNINGS, RecentWarnings
from meshinfer.cli.doctor.machine import clock, disk, power, settings, versions
from meshinfer.cli.doctor.mesh import findings, incomplete_models
from meshinfer.node.reachability import ALLOW_RUNNERS
from meshinfer.system.hardware.power import Battery, minutes_of_gnome, minutes_of_macos
from meshinfer.system.network.local_network import NO_PATH, REFUSED, advice
from meshinfer.wire.warning_topics import WarningTopic

NOW = 1_800_000_000.0


def node(name: str, **changes: Any) -> dict[str, Any]:
    return {
        "name": name,
        "version": "1",
        "leaving": False,
        "memory_bytes": 2**30,
        "accelerator": "cpu",
        "warning": "",
        "addresses": ["192.0.2.1:4001"],
        **changes,
    }


def state(**sections: dict[str, Any]) -> dict[str, Any]:
    usual = {name: {} for name in ("links", "members", "instances", "warnings", "other_releases")}
    changed = {**usual, "nodes": {"a": node("anna")}, "models": {"m": {}}, **sections}
    return {"node_id": "a", "time": NOW, "changed": changed}


def told(event: dict[str, Any], **options: Any) -> dict[str, tuple[str, str]]:
    """The findings that need a look: their subject, and text with remedy."""
    found = findings(event, "1", **options)
    return {one.about: (one.text, one.do) for one in found if one.state != "good"}


def test_a_healthy_mesh_needs_nothing():
    link = {"source": "a", "target": "b", "blocked": False, "latency_us": 100.0}
    event = state(nodes={"a": node("anna"), "b": node("ben")}, links={"a b": link})

    assert told(event) == {}
    assert any("ben is connected, at 192.0.2.1:4001: round trip 200 µs" in one.text for one in findings(event, "1"))


def test_a_lonely_node_is_told_of_the_vpn():
    _, do = told(state(), tunnels=["tun0"])["nodes"]
    assert "switch off the VPN (tun0)" in do
    assert "--peer" in do


def test_each_problem_of_the_mesh_has_its_remedy():
    link = {"source": "a", "target": "b", "blocked": True, "latency_us": 100.0}
    lost = {"name": "carol", "state": "dead", "cause": "no answer for 5 s", "since": NOW - 120}
    event = state(
        nodes={"a": node("anna"), "b": node("ben")},
        links={"a b": link},
        members={"c": lost, "d": {**lost, "name": "dora"}},
        other_releases={"d": {"summary": "dora runs a newer meshinfer", "remedy": "update this laptop"}},
        warnings={"x": {"text": "another mesh is nearby", "last": NOW - 60}},
    )
    found = told(event)

    assert found["firewall"] == ("anna reaches ben, but not its runners", ALLOW_RUNNERS)
    assert found["node"][0] == "carol was lost 2 min ago"
    assert found["versions"] == ("dora runs a newer meshinfer", "update this laptop")
    assert found["warning"][0] == "60 s ago: another mesh is nearby"


def test_an_overload_and_a_lossy_link_have_different_remedies():
    link = {"source": "a", "target": "b", "blocked": False, "latency_us": 100.0}
    busy = state(nodes={"a": node("anna"), "b": node("ben", overloaded=True, load=1.0)}, links={"a b": link})
    lossy = state(nodes={"a": node("anna"), "b": node("ben")}, links={"a b": link | {"loss": 0.2}})

    ((text, do),) = told(busy).values()
    assert (text.startswith("ben is overloaded: other programs"), do.startswith("close programs on ben")) == (
        True,
        True,
    )
    ((text, do),) = told(lossy).values()
    assert (text, "cable" in do) == ("the link between anna and ben loses 20% of its pings", True)


def test_losses_are_counted_by_cause_and_old_ones_are_no_problem():
    def loss(ago: float, cause: str, why: str) -> dict[str, Any]:
        times = {"lost_at": NOW - ago, "back_at": NOW - ago + 12}
        return {"node_id": "b", "name": "ben", "cause": cause, "why": why, "is_own_fault": False, **times}

    losses = [loss(7200, "network", "no network"), *(loss(ago, "asleep", "it was asleep") for ago in (600, 120))]
    found = findings(state(dropouts={str(at): each for at, each in enumerate(losses)}), "1")

    assert [(each.state, each.text, each.do[:13]) for each in found if each.about == "losses"] == [
        ("good", "ben was lost 2 h 0 min ago, for 12 s: no network", ""),
        ("notice", "ben was lost 2 times, last 2 min ago, for 12 s: it was asleep", "keep ben open"),
    ]


def test_an_agent_that_runs_an_older_build_is_to_be_restarted():
    found = {one.about: one for one in findings(state(), "2")}
    assert "start it again" in found["agent"].do


@pytest.mark.parametrize(("behind", "expected"), [(0, "right"), (300, "5 min behind"), (-7200, "2 h 0 min ahead")])
def test_the_clock_is_compared_with_that_of_the_hub(behind: int, expected: str):
    headers = {"Date": format_datetime(datetime.fromtimestamp(NOW + behind, UTC), usegmt=True)}
    (found,) = clock(headers, NOW)
    assert found.text.endswith(expected)


def test_an_answer_without_a_time_says_nothing_about_the_clock():
    assert clock({}, NOW) == clock({"Date": "noon"}, NOW) == []


def test_the_time_until_sleep_is_read_from_the_systems_answers():
    assert minutes_of_macos(" standby 1\n sleep                10 (sleep prevented by caffeinate)\n") == 10
    assert minutes_of_macos(" sleep 0\n") == 0
    assert minutes_of_macos("") is None
    assert minutes_of_gnome("'suspend'\n", "900\n") == 15
    assert minutes_of_gnome("'nothing'\n", "900\n") == 0
    assert minutes_of_gnome("", "") is None


def test_the_libraries_of_this_environment_are_right():
    assert versions().state == "good"


def test_each_warning_is_kept_once_and_the_oldest_is_dropped():
    kept = RecentWarnings()
    with kept.listening():
        log = logging.getLogger("meshinfer.some")
        for number in (0, *range(KEPT_WARNINGS + 1), KEPT_WARNINGS):
            log.warning("problem %d", number)
        log.info("no problem")
    log.warning("later")

    assert [one.text for one in kept.all()] == [f"problem {number}" for number in range(1, KEPT_WARNINGS + 1)]
    assert kept.all()[-1].count == 2


def test_lost_layers_are_named_with_their_remedies():
    (found,) = incomplete_models({"mine": [[3, 4], [7, 9]]})
    assert found.text.startswith("No live node has the files of layers 3 and 7 to 8 of mine")
    assert all(remedy in found.text + found.do for remedy in ("pull mine --spread", "--as mine", "models rm mine"))


def test_a_warning_that_only_quotes_a_network_warning_is_shown() -> None:
    text = f"the pull has failed: {NO_PATH} anna and ben"
    found = findings(state(warnings={text: {"text": text, "last": NOW - 30}}), "1")
    assert [one.about for one in found if text in one.text] == ["warning"]


def test_a_warning_is_recognised_by_its_topic() -> None:
    text, topic = "reworded. Allow it", WarningTopic.LAN_ACCESS
    found = findings(state(nodes={"a": node("anna", warning=text, warning_topic=topic)}), "1")
    assert [one.about for one in found if "reworded" in one.text] == ["network"]
    logged = {text: {"text": text, "last": NOW - 30, "topic": topic}}
    assert findings(state(warnings=logged), "1") == findings(state(), "1")


def test_a_refused_lan_is_reported_only_while_it_lasts() -> None:
    text = advice("linux", (), "192.168.1.0/24", is_service=False)
    logged = {text: {"text": text, "last": NOW - 30, "topic": WarningTopic.LAN_ACCESS}}
    during = findings(
        state(nodes={"a": node("anna", warning=text, warning_topic=WarningTopic.LAN_ACCESS)}, warnings=logged), "1"
    )
    assert [(one.about, one.state, "ufw allow out" in one.do) for one in during if REFUSED in one.text] == [
        ("network", "bad", True)
    ]
    assert not [one for one in findings(state(warnings=logged), "1") if REFUSED in one.text]


@pytest.mark.posix("a symbolic link needs a privilege")
def test_the_disk_of_the_models_is_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    external = tmp_path / "external"
    external.symlink_to(tmp_path / "disk")
    assert "is missing" in disk(tmp_path, external).text
    (tmp_path / "disk").mkdir()
    monkeypatch.setattr("meshinfer.cli.doctor.machine.LITTLE_DISK_BYTES", 2**70)
    full = disk(tmp_path, external)
    assert str(external) in full.text
    assert "`meshinfer config set models_dir PATH`" in full.do


def test_the_disk_check_leaves_nothing_and_reports_a_denied_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "free for models" in disk(tmp_path).text
    assert not list(tmp_path.iterdir())

    def deny(*_: object) -> int:
        raise PermissionError(errno.EACCES, "Access is denied")

    with monkeypatch.context() as patch:
        patch.setattr("os.open", deny)
        patch.setattr("meshinfer.system.privacy.create_private", deny)
        found = disk(tmp_path)
    assert (found.state, found.text) == ("bad", f"cannot write in {tmp_path}: Access is denied")


@pytest.mark.parametrize(("setting", "end"), [(20, "40 %: an agent leaves the mesh at 20 %"), (0, "40 %")])
def test_the_battery_finding_follows_the_setting(monkeypatch: pytest.MonkeyPatch, setting: float, end: str) -> None:
    monkeypatch.setattr("meshinfer.cli.doctor.machine.battery", lambda: Battery(percent=40, plugged_in=False))
    found = power(setting)
    assert found
    assert found.text == f"on battery, {end}"


def test_an_invalid_settings_file_is_a_finding(tmp_path: Path) -> None:
    (tmp_path / "settings.toml").write_text("memory = [")
    defaults, (found,) = settings(tmp_path)
    assert (defaults.home, found.state) == (tmp_path, "bad")
    assert "settings.toml" in found.text


def test_a_member_behind_a_stalled_link_is_not_called_asleep() -> None:
    anna = node("anna", warning="the link stalls. Check the VPN", warning_topic=WarningTopic.STALLED_LINK)
    ben = {"name": "ben", "state": "dead", "cause": "it runs", "since": NOW - 5, "stalls": True}
    found = told(state(nodes={"a": anna}, members={"b": ben}))
    assert found["network"] == ("the link stalls", "Check the VPN")
    assert "awake" not in found["node"][1]
