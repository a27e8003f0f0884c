"""Three real agents on an emulated Wi-Fi whose radios doze or pause. `test_firewalls.py` has the short test of filler."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.command import meshinfer
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group, wait_for
from tests.tools.real_agents.wifi import LINUX_DOZE_SECONDS, Radio, WifiLaptops

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(900),
]

Room = AgentGroup[WifiLaptops]
DOZING = Radio(doze_seconds=LINUX_DOZE_SECONDS)


@pytest.fixture(scope="module")
def room(model_store: Path) -> Iterator[Room]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "without_probes"))
        patch.setenv("MESHINFER_THREADS", "1")
        patch.setenv("HF_HUB_OFFLINE", "1")  # `doctor` would contact the hub
        with agent_group(WifiLaptops, model_store, 3) as group:
            yield group


def _doctor(room: Room, radio: Radio) -> list[dict[str, str]]:
    room.machines.medium.radio = radio
    done = meshinfer("doctor", "--json", "--api", room.agents["n0"].url, "--home", str(room.machines.move_in("n0")))
    return [each for each in json.loads(done.stdout) if each["about"] == "wi-fi"]


def test_doctor_passes_an_ordinary_wifi(room: Room) -> None:
    assert [each["state"] for each in _doctor(room, Radio())] == ["good"]


def test_doctor_names_each_radio_that_dozes(room: Room) -> None:
    found = _doctor(room, DOZING)
    assert sorted(each["text"].partition(",")[0] for each in found) == [f"the Wi-Fi of {n} dozes" for n in room.agents]
    assert {each["command"] for each in found} == {"sudo iw dev wlan0 set power_save off"}


def test_doctor_names_periodic_pauses(room: Room) -> None:
    found = _doctor(room, replace(Radio(), stall_seconds=0.08, stall_period_seconds=1.0))
    assert [" pauses for " in each["text"] for each in found] == [True] * 3, found


def test_every_stage_sends_filler_during_a_prefill_and_none_after_its_cancellation(room: Room) -> None:
    wifi, asked = room.machines, room.agents["n0"]
    wifi.medium.radio = DOZING
    room.place(room.node_ids())
    wait_for("the load's filler has ended", 30, partial(wifi.passes_without_filler, 30))
    before = wifi.medium.filler.copy()
    body = {"model": MODEL, "prompt_tokens": 400, "output_tokens": 100, "stream": True}
    with HTTP.stream("POST", f"{asked.url}/bench/completions", json=body, timeout=300):
        wait_for("all stages send filler", 60, lambda: (wifi.medium.filler.copy() - before).keys() == {*room.agents})
    wait_for("the filler has ended", 30, partial(wifi.passes_without_filler, 30))

    HTTP.post(f"{asked.url}/bench/completions", json=body | {"output_tokens": 1}, timeout=300).raise_for_status()
    wait_for("the filler has ended again", 30, partial(wifi.passes_without_filler, 30))
