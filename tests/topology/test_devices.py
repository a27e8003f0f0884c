from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.migrations.renamed_fields import upgraded_card
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import card_to_json
from meshinfer.wire.codec import decode, encode
from tests.tools.machine_cards import gaming_pc, macbook, with_fault, without_llama


def engines_by_device(card: NodeCard) -> list[dict[str, str]]:
    return [{use.engine: use.device_id for use in each.uses} for each in card.devices]


def test_a_card_lists_each_device_once() -> None:
    assert engines_by_device(macbook()) == [{"llama": "CPU"}, {"llama": "MTL0", "mlx": "GPU"}]
    assert engines_by_device(gaming_pc()) == [{"llama": "CPU", "mlx": "CPU"}, {"llama": "Vulkan0"}]
    assert engines_by_device(without_llama(macbook())) == [{"mlx": "GPU"}]
    assert decode(NodeCard, encode(macbook())) == macbook()


def test_a_verdict_holds_for_one_engine_on_a_shared_gpu() -> None:
    mac = with_fault(macbook(), "MTL0", "digest")
    assert [each.avoids("digest") for each in (mac.device("llama", "MTL0"), mac.main_device) if each] == [True, False]


def test_a_card_without_a_main_device_is_refused() -> None:
    sent = msgspec.to_builtins(macbook())
    with pytest.raises(ProtocolError, match="main device"):
        decode(NodeCard, encode(sent | {"devices": sent["devices"][:1]}))


def test_a_card_that_0_10_0_stored_keeps_its_devices_speeds_and_verdicts() -> None:
    mac = replace(with_fault(with_fault(macbook(), "MTL0", "one"), "GPU", "two"), engine_channels=("mlx-ring",))
    fields = "device_id", "name", "backend", "memory_bytes", "shares_ram", "pool", "speeds"
    faults = [{"model_digest": "one", "device_id": "MTL0"}, {"model_digest": "two", "device_id": ""}]
    stored = msgspec.to_builtins(mac) | {
        "accelerator": "Apple M3",
        "computes_float32": False,
        "speeds": msgspec.to_builtins(mac.main_device.speeds),
        "devices": [{it: msgspec.to_builtins(getattr(each, it)) for it in fields} for each in mac.devices_of("llama")],
        "model_faults": faults,
    }
    stored["mlx_channels"] = stored.pop("engine_channels")
    assert msgspec.convert(upgraded_card(stored), NodeCard) == mac
    assert card_to_json(mac)["model_faults"] == [each | {"what": "", "do": ""} for each in faults]
