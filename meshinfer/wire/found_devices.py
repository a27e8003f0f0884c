"""The result of `python -m meshinfer.runner devices`: the devices that an offloading engine finds on this machine."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.wire_ids import EngineName
from meshinfer.topology.devices import CPU_DEVICE, Bytes


@dataclass(frozen=True, slots=True)
class FoundDevice:
    """A device as one backend reports it. Another backend may report the same GPU."""

    device_id: Annotated[str, sized(1, 64)]
    name: Annotated[str, sized(0, 128)]
    backend: Annotated[str, sized(0, 32)]
    total_bytes: Bytes
    free_bytes: Bytes
    is_integrated: bool = False
    bus_id: Annotated[str, sized(0, 32)] = ""
    """The device's PCI address, such as `0000:03:00.0`. Empty if the driver reports none."""
    reserved_bytes: Bytes = 0
    """RAM that the firmware has reserved for an integrated GPU. 0 if none or unknown."""
    engine: EngineName = field(kw_only=True)

    @property
    def is_cpu(self) -> bool:
        return self.device_id == CPU_DEVICE
