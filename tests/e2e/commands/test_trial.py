"""`meshinfer report --trial` with real weights: it passes on sound laptops, and each fault fails in its own row."""

# Needs llama.cpp.

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.doctor.test_report import trial_rows
from tests.e2e.command import meshinfer
from tests.e2e.machine.test_layer_check import two_laptops
from tests.e2e.mesh import MODEL, PLACE_SECONDS, get, instances, local_mesh, wait_until
from tests.engine.llama.faulty_gpu import linux_only
from tests.tools.real_agents.agent_group import agent_group
from tests.tools.real_agents.machines import SmallDisks
from tests.tools.real_agents.wifi import WifiLaptops

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
needs_wifi = pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not())

TRIAL = ("report", "--trial", "--no-self-test")
ACROSS = ("split across the laptops", "failover across the laptops")
ANYWHERE = ("speed, with the time line of a token", "second turn from the prefix cache")


@pytest.fixture(autouse=True)
def _offline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def trial(directory: Path, home: Path, *options: str) -> tuple[set[str], dict[str, str]]:
    """The parts that have passed, and the reason for each that has failed, except for its speed."""
    done = meshinfer(*TRIAL, "-o", str(file := directory / "report.md"), *options, home=home, seconds=1500)
    assert done.returncode == 0, done.stderr
    rows = trial_rows(file.read_text(encoding="utf-8"))
    failed = {part: text for part, (result, text) in rows.items() if result == "failed" and "the plan" not in part}
    return {part for part, (result, _) in rows.items() if result == "passed"}, failed


@needs_wifi
@pytest.mark.root
def test_two_laptops_pass_over_wifi(tmp_path: Path, model_store: Path) -> None:
    with agent_group(WifiLaptops, model_store, 2) as group:
        passed, failed = trial(tmp_path, group.agents["n0"].home, "--api", group.agents["n0"].url)
        assert not instances(group.agents["n1"].url)
    assert not failed
    assert {*ACROSS, *ANYWHERE, "speculative decoding"} <= passed
    assert len([part for part in passed if part.startswith("laptop ")]) == 4


@needs_wifi
@pytest.mark.root
def test_blocked_data_channels_fail_the_split(tmp_path: Path, model_store: Path) -> None:
    with agent_group(WifiLaptops, model_store, 2) as group:
        for name in group.agents:  # the agents keep their connection
            group.machines.block_inbound(name)
        passed, failed = trial(tmp_path, group.agents["n0"].home, "--api", group.agents["n0"].url)
    assert "cannot open a data channel" in " ".join(failed.values())
    assert ACROSS[0] in failed
    assert {*ANYWHERE} <= passed


@linux_only
@pytest.mark.parametrize(("fault", "reason"), [("type 0", "wrong"), ("abort 0", "invalid device function")])
def test_a_faulty_gpu_fails_only_its_row(tmp_path: Path, model_store: Path, fault: str, reason: str) -> None:
    with two_laptops(tmp_path, model_store, "none") as (_, file):
        file.write_text(fault)
        passed, failed = trial(tmp_path, tmp_path / "anna")
    assert [*failed] == ["laptop 2: llama.cpp on Test GPU (Faulty)"]
    assert reason in " ".join(failed.values())
    assert {*ACROSS, *ANYWHERE} <= passed


@pytest.mark.root
@pytest.mark.skipif(bool(SmallDisks.why_not()), reason=SmallDisks.why_not())
def test_a_full_disk_fails_its_laptop(tmp_path: Path, model_store: Path) -> None:
    with agent_group(SmallDisks, model_store, 1) as group:
        (group.machines.move_in("n1") / "models").mkdir()
        group.start("n1")
        group.machines.fill("n1")
        group.wait_settled()
        passed, failed = trial(tmp_path, group.agents["n0"].home)
    assert {part.partition(":")[0] for part in failed} == {"laptop 2", ACROSS[0]}
    assert all("disk" in text for text in failed.values())
    assert {*ANYWHERE} <= passed


def test_a_new_installation_tries_two_local_nodes(tmp_path: Path) -> None:
    (home := tmp_path / "home").mkdir()
    (home / "settings.toml").write_text('loopback = true\nlisten_host = "127.0.0.1"\n', encoding="utf-8")
    passed, failed = trial(tmp_path, home)
    assert not failed
    assert {"model", "split across two local nodes", "failover across two local nodes", *ANYWHERE} <= passed
    assert "  engines: MLX" in (tmp_path / "report.md").read_text(encoding="utf-8")


@linux_only
def test_ctrl_c_restores_the_loads_and_a_paused_laptop_is_left_alone(tmp_path: Path, model_store: Path) -> None:
    with local_mesh(tmp_path, model_store, ("anna", "ben"), "--set", "standby=false") as mesh:
        url, home = mesh.url("anna"), tmp_path / "anna"
        assert meshinfer("pause", home=tmp_path / "ben").returncode == 0
        wait_until(lambda: get(url, "/topology")["nodes"][mesh.node_id("ben")]["paused"], PLACE_SECONDS, "it is paused")
        assert meshinfer("load", MODEL, "--context", "300", home=home).returncode == 0
        (before,), loads = instances(url), (home / "loads.json").read_bytes()
        command = [sys.executable, "-m", "meshinfer", *TRIAL, "--home", str(home), "-o", str(tmp_path / "report.md")]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as running:
            assert running.stderr is not None
            said = "".join(iter(lambda: "" if "llama.cpp on" in (line := running.stderr.readline()) else line, ""))
            running.send_signal(signal.SIGTERM)
            said += running.stderr.read()
        assert "A copy stays on anna." in said
        (after,) = instances(url)
        assert (after["placement"], after.get("chosen_by_user")) == (before["placement"], None), said
        assert after["epoch"] > before["epoch"]
        assert (home / "loads.json").read_bytes() == loads
