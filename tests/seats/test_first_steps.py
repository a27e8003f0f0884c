"""The first step of each shape may compile kernels for minutes. A GPU that hangs is noticed all the same."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.scheduling.pending_steps import PendingSteps
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.ledger import SeatLedger
from meshinfer.seats.runner_progress import LOOK_SECONDS, OFFLOAD_SECONDS
from meshinfer.topology.compile_times import shape_compile_seconds, step_compile_seconds
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import DeviceLayers, Offload
from meshinfer.wire.messages import SeatRef
from meshinfer.wire.runner_control import Linked, Listening, Loaded, Loading
from meshinfer.wire.steps import StepControl
from tests.seats.test_runner_progress import KEY, PLACEMENT, states

ON_LLAMA = replace(
    PLACEMENT, engine=LLAMA_ENGINE, seats=(replace(PLACEMENT.seats[0], offload=Offload((DeviceLayers("CUDA0", 4),))),)
)
CPU = node_card("a", platform="Linux x86_64", computes_float32=True)
MACHINES = {
    "llama.cpp": (CPU, ON_LLAMA, 200, 65),
    "MLX on CUDA": (card_with(CPU, computes_float32=False), PLACEMENT, 200, 65),
    "MLX on Metal": (card_with(CPU, computes_float32=False, platform="Darwin arm64"), PLACEMENT, 12, 3),
}
"""The node, its placement, the seconds that a first step compiles, and those after which a later step is given up."""
DECODE = StepControl(cache=1, rows=((1, 9, 1),), samples=True)
SHAPES = {
    "prefill": StepControl(cache=1, rows=((1, 0, 300),)),
    "decode": DECODE,
    "verification": replace(DECODE, rows=((1, 9, 4),)),
    "batch": replace(DECODE, rows=((1, 9, 1), (2, 9, 1))),
    "long context": replace(DECODE, rows=((1, 5000, 1),)),
    "MTP head": replace(DECODE, feeds_head=True, wanted_drafts=3),
}


class Watched:
    """A runner's counters, and the ledger that gets their heartbeats."""

    def __init__(self, machine: str) -> None:
        node, self.placement, *_ = MACHINES[machine]
        self.now, self.counters = 0.0, RunnerCounters(clock=lambda: self.now)
        self.ledger = SeatLedger(
            NodeId("a"), 100 * MIB, 15.0, 60.0, step_compile_seconds(node), 0.0, shape_compile_seconds(node)
        )
        self.ledger.lease(KEY, self.placement, 50 * MIB, 0.0)
        self.ledger.commit(SeatRef(KEY.instance_id, 1, self.placement.placement_id), 0.0)
        self.ledger.runner_said(KEY, Listening(7, b"certificate"), 0.0)
        self.ledger.runner_said(KEY, Loading(40 * MIB, 40 * MIB, 0), 0.0)

    def be_ready(self) -> None:
        self.ledger.runner_said(KEY, Loaded(40 * MIB, 50 * MIB, 1.0), self.now)
        self.ledger.runner_said(KEY, Linked(1), self.now)

    def wait(self, seconds: float) -> list[str]:
        for _ in range(int(seconds / LOOK_SECONDS)):
            if states(self.ledger) == ["failed"]:
                break
            self.now += LOOK_SECONDS
            beat = replace(self.counters.heartbeat_with(0, 0), step_seconds=0.02)
            self.ledger.runner_said(KEY, beat, self.now)
            self.ledger.look_at_runners(self.now)
            self.ledger.tick(self.now)
        return states(self.ledger)

    @property
    def blames_gpu(self) -> bool:
        held = HeldRunner(KEY, self.placement, cast("Any", None), heartbeat=self.counters.heartbeat_with(0, 0))
        return held.hangs(OFFLOAD_SECONDS)


@pytest.mark.ci
@pytest.mark.parametrize("machine", MACHINES)
def test_each_shape_may_compile_once(machine: str):
    runner, (_, _, compiling, hanging) = Watched(machine), MACHINES[machine]
    assert runner.wait(compiling) == ["loading"]
    runner.be_ready()
    for name, control in SHAPES.items():
        runner.counters.begin_step(0, control.context_tokens, control)
        assert (runner.wait(compiling), runner.blames_gpu) == (["ready"], False), name
        runner.counters.be_idle()
    runner.counters.begin_step(0, 10, DECODE)
    assert runner.wait(hanging) == ["failed"]
    assert runner.blames_gpu == (machine != "MLX on Metal")


def test_a_gpu_that_hangs_in_its_first_step_is_blamed():
    runner = Watched("llama.cpp")
    runner.be_ready()
    runner.counters.begin_step(0, 10, DECODE)
    assert (runner.wait(305), runner.blames_gpu) == (["failed"], True)


def test_a_cpu_gets_no_time_to_compile():
    assert shape_compile_seconds(CPU) == shape_compile_seconds(card_with(CPU, platform="Darwin arm64")) == 0


def test_the_first_stage_waits_once_for_each_shape():
    pending, waits = PendingSteps(2, 1.0, 60.0, first_use_seconds=300.0), list[bool]()
    for control in [*SHAPES.values()] * 2:
        step = pending.issue(control, 0.0).step
        waits.append(pending.oldest_due()[2] > 300)
        pending.answered(step, 0.01)
    assert waits == [True] * len(SHAPES) + [False] * len(SHAPES)
