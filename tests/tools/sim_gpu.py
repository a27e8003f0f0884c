"""Gives a simulated agent a GPU whose layer check fails on demand. Its runners still compute exactly."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import trio

from meshinfer.extras.simulator.cluster import SimNode
from meshinfer.machine.layer_checks import CheckPorts
from meshinfer.machine.layer_jobs import DeviceCheck
from meshinfer.machine.verdicts import TriedDevice, Verdicts
from meshinfer.topology.devices import MAIN_GPU
from meshinfer.wire.layer_check import LM_HEAD, CheckedPart, CheckOrder, StepError

FAULT = "layer 1 (attention) differs from the CPU by 90% in a decode step"


@dataclass
class SimGpu:
    """The GPU of one home. It stays when the agent restarts."""

    seconds: float = 0.5
    is_faulty: bool = False
    can_be_checked: bool = True
    lacks_memory: bool = False
    most_tokens: int = 2**20
    """A check with a larger chunk lacks memory."""
    driver: str = "1"
    checks: list[CheckOrder] = field(default_factory=list[CheckOrder])
    """The checks that have ended."""

    def plug_into(self, node: SimNode) -> None:
        assert node.services.layer_checks is not None
        device = TriedDevice("mlx", "Metal", "a simulated GPU", "Metal")
        node.services.layer_checks.ports = CheckPorts(
            self.verdicts(node.home), lambda _engine, device_id: device if device_id == MAIN_GPU else None, self._check
        )

    def verdicts(self, home: Path) -> Verdicts:
        return Verdicts(home, lambda: self.driver)

    async def _check(self, order: CheckOrder, _seconds: float) -> DeviceCheck:
        await trio.sleep(self.seconds)
        self.checks.append(order)
        if self.lacks_memory or order.chunk_tokens > self.most_tokens:
            return DeviceCheck((CheckedPart(1, 2, "layer 1", skipped="memory is short", may_succeed_later=True),))
        if not self.can_be_checked:
            return DeviceCheck((CheckedPart(order.start, order.end, "layer 1", skipped="there is no reference"),))
        errors = (StepError("a decode step", 0.9 if self.is_faulty else 0.01),)
        passed = () if self.is_faulty else (LM_HEAD, *range(64))
        return DeviceCheck((CheckedPart(1, 2, "layer 1", errors, 0.2, passed),), FAULT * self.is_faulty)
