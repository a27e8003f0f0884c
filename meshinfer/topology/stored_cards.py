"""Reads the node cards that earlier releases have stored for absent nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.devices import EngineDevice, listed, main_device
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.speed import KindSpeed


def upgraded_card(stored: dict[str, Any]) -> dict[str, Any]:
    """A stored card in today's layout. Raises KeyError or msgspec.ValidationError if it is damaged."""
    # Up to 0.9.0, fields that now have a default were null.
    card = {name: value for name, value in stored.items() if value is not None}
    if "accelerator" not in card:
        return card

    # Up to 0.10.0, the card itself described MLX's device, whose id was empty, and `devices` were llama.cpp's.
    def converted(device: dict[str, Any], device_id: str) -> EngineDevice:
        faults = [each for each in card.get("model_faults", ()) if each["device_id"] == device_id]
        return msgspec.convert({"engine": LLAMA_ENGINE, **device, "faults": faults}, EngineDevice)

    arithmetic = Arithmetic.of(card["computes_float32"], card.get("keeps_weights", False))
    main = main_device(card["accelerator"], arithmetic, card["platform"], card.get("compute_capability", 0.0))
    main = replace(main, speeds=msgspec.convert(card.get("speeds", ()), tuple[KindSpeed, ...]))
    others = (converted(each, each["device_id"]) for each in card.get("devices", ()))
    devices = listed((converted(msgspec.to_builtins(main), ""), *others))
    return card | {"devices": msgspec.to_builtins(devices), "engine_channels": card.get("mlx_channels", ())}
