"""Gives stored node cards, records and manifests today's layout. Pure.

They are not written back at once, because commands read them while the agent writes.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec

from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.devices import EngineDevice, listed, main_device
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.speed import KindSpeed
from meshinfer.wire.model_records import KEY_EXPIRY, LAPTOP, SIGN_OUTS, USAGE, ModelRecord, ModelSettings
from meshinfer.wire.record_facts import EARLIER, KeyExpiry, KeyUsage, LaptopFacts, SignedOut


def upgraded_record(record: ModelRecord) -> ModelRecord:
    """Move the facts that releases up to 0.11.0 stored as a model's parameters to their typed field."""
    kind = {KEY_EXPIRY: KeyExpiry, USAGE: KeyUsage, LAPTOP: LaptopFacts, SIGN_OUTS: SignedOut}.get(record.kind)
    if record.facts or kind is None:
        return record
    parameters, facts = record.settings.parameters, None
    with suppress(msgspec.ValidationError):
        facts = msgspec.convert({"months": {EARLIER: parameters}} if kind is KeyUsage else parameters, kind)
    return replace(record, settings=ModelSettings(), facts=facts)


def upgraded_manifest(stored: Any) -> Any:
    """Migrate the card in a parsed manifest or description of a part, in place. Validation is left to the caller.

    Cards stored up to 0.9.0 have some MTP heads in `extended_mtp`, and call MLX `mlx-hybrid` for hybrid GGUF files.
    """
    match stored:
        case {"info": {"card": dict(card)}}:
            engines = card.get("engines")
            for each in (card, *(engines if isinstance(engines, list) else ())):
                if isinstance(each, dict) and (head := each.get("extended_mtp")):
                    each["mtp"] = head
                if isinstance(each, dict) and each.get("engine") == "mlx-hybrid":
                    each["engine"] = "mlx"
        case _:
            pass
    return stored


def upgraded_card(stored: dict[str, Any]) -> dict[str, Any]:
    """An absent node's stored card in today's layout. Raises KeyError or msgspec.ValidationError if it is damaged."""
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
