"""Gives each GPU of this machine a node, so that the planner treats GPUs as it treats laptops.

    meshinfer up ── the main node: first GPU, the API, the home
        └─ python -m meshinfer.agent ── a further node: `NAME-gpu1`, with its identity in HOME/gpus/UUID

A further node is a whole agent with the main node's settings, mesh key and model store. It offers only its own GPU's
memory, and never falls back to the CPU, whose memory another node may offer. It gets its settings over a socket, and
leaves the mesh when the socket closes. It therefore exits even if the main node is killed.
"""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import DeadlineExceeded, EngineFault, MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.units import GIB
from meshinfer.config import Settings
from meshinfer.machine.verdicts import TrialVerdict, TriedDevice, Verdicts
from meshinfer.models.engine_crashes import is_interruption
from meshinfer.system.async_processes import kill_child, read_lines, send_message, start_child
from meshinfer.system.hardware import nvidia
from meshinfer.system.host import gpu_api
from meshinfer.system.processes import DEVNULL, PIPE, SOCKET_ARGUMENT, MessageSocket, module_command
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.graph import Topology
from meshinfer.transport.addresses import format_address
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE
from meshinfer.wire.large_values import pack, receive_value

log = logging.getLogger(__name__)


LEAST_SHARE_BYTES = GIB
"""An additional GPU gets its own node only if at least this much of a fixed `--memory` limit is left for it.

With less, a runner's CUDA context alone would use half of that GPU's share.
"""
RESTART_SECONDS = (1.0, 300.0)
"""Initial and maximum delay before restarting an additional GPU's failed node. The delay doubles each time."""
JOIN_SECONDS = 30.0
"""How long the main node waits for the other GPUs' nodes before it serves.

Raising it delays the start of a machine with a broken GPU.
"""
END_SECONDS = 60.0
"""Time allowed for an additional GPU's node to exit before it is killed. Its own shutdown limit is 48 s."""


@dataclass(frozen=True, slots=True)
class GpuShare:
    """A GPU, and the memory limit of its node."""

    gpu: nvidia.Gpu
    memory_limit_bytes: int


@dataclass(frozen=True, slots=True)
class FurtherNode:
    """Start-up data for the agent of an additional GPU: that GPU, and the machine's main node."""

    gpu: nvidia.Gpu
    main_node_id: NodeId
    main_home: Path


def gpu_shares(gpus: Sequence[nvidia.Gpu], settings: Settings) -> list[GpuShare]:
    """The GPUs that get a node. A fixed `--memory` applies to all GPUs together, and fills them in order. Pure."""
    left = settings.memory_limit_bytes
    if not left or settings.memory_limit_follows:
        return [GpuShare(gpu, left) for gpu in gpus]
    shares: list[GpuShare] = []
    for gpu in gpus:
        room = int(gpu.free_bytes * (1 - settings.memory_reserve)) if gpu.total_bytes else left
        is_last = gpu == gpus[-1]
        if is_last or room >= min(left, LEAST_SHARE_BYTES):
            shares.append(GpuShare(gpu, left if is_last else min(left, room)))
            left -= shares[-1].memory_limit_bytes
            if left < LEAST_SHARE_BYTES:
                break
    return shares


async def take_device[Facts](
    settings: Settings,
    ask_engine: Callable[[Settings], Awaitable[Facts]],
    on_unused: Callable[[nvidia.UnusedGpu], None],
    further: FurtherNode | None = None,
) -> tuple[Settings, Facts, list[GpuShare]]:
    """Choose the device of all engine processes that this process starts: the first GPU that works, or the CPU.

    Args:
        settings: this node's settings.
        ask_engine: starts the engine on the chosen device. Raises MeshinferError if that fails.
        on_unused: called for each GPU that stays unused.
        further: set for an additional GPU's node, whose GPU is already chosen.

    Returns:
        The settings with this node's memory limit, the engine's report, and the GPUs for further nodes.

    Raises:
        MeshinferError: the engine does not work on the CPU either, or not on the GPU of a further node.
    """

    async def ask_on(device: str, own: Settings) -> Facts:
        os.environ[nvidia.DEVICE_VARIABLE] = device
        try:
            facts = await ask_engine(own)
        except EngineFault as error:
            if not is_interruption(error.what):
                raise
            facts = await ask_engine(own)
        # Record GPU failures only once some device works. If none does, the installation is at fault.
        for gpu, why in failures.items():
            report_failure(trials.record(main_gpu_key(gpu), why))
        return facts

    def report_failure(failed: TrialVerdict) -> None:
        on_unused(nvidia.UnusedGpu(failed.warning.what, failed.warning.do))

    def has_failed(gpu: nvidia.Gpu | None) -> bool:
        if failed := trials.failure(main_gpu_key(gpu)):
            # Lift a temporary ban: an agent that starts without its GPU cannot switch to it later.
            if failed.expires_at:
                with suppress(OSError):
                    trials.forget(failed.device)
                return False
            report_failure(failed)
        return failed is not None

    failures: dict[nvidia.Gpu | None, str] = {}
    trials = Verdicts(further.main_home if further else settings.home)
    if further is not None:
        try:
            return settings, await ask_on(further.gpu.uuid, settings), []
        except EngineFault as error:
            raise trials.record(main_gpu_key(further.gpu), error.what).warning from error
    choice = await trio.to_thread.run_sync(nvidia.choose_gpus, settings.gpus)
    for unused in choice.unused:
        on_unused(unused)
    gpus = [gpu for gpu in choice.used if not has_failed(gpu)]
    while gpus:
        first, *others = gpu_shares(gpus, settings)
        own = replace(settings, memory_limit_bytes=first.memory_limit_bytes)
        try:
            return own, await ask_on(first.gpu.uuid, own), others
        except (EngineFault, DeadlineExceeded) as error:
            failures[first.gpu] = error.what
        except MeshinferError as error:  # for example a full GPU; not recorded, so the next start tries it again
            why = error.what.splitlines()[-1]  # the message may be a whole traceback
            on_unused(nvidia.UnusedGpu(f"{first.gpu} is not used: {why}", "check it with nvidia-smi, then restart"))
        gpus.remove(first.gpu)
    if nvidia.CPU in settings.gpus or has_failed(None) or await trio.to_thread.run_sync(nvidia.cuda_build):
        return settings, await ask_on(nvidia.CPU, settings), []
    try:
        return settings, await ask_on("", settings), []
    except (EngineFault, DeadlineExceeded) as error:
        if gpu_api() != "metal":
            raise
        failures[None] = error.what
    return settings, await ask_on(nvidia.CPU, settings), []


def main_gpu_key(gpu: nvidia.Gpu | None) -> TriedDevice:
    """Return the key of MLX's stored self-test result for an NVIDIA GPU, or for a Mac's GPU if `gpu` is None."""
    if gpu is None:
        return TriedDevice(DEFAULT_ENGINE, "Metal", "this Mac's GPU", "Metal")
    return TriedDevice(DEFAULT_ENGINE, gpu.uuid, gpu.name, "CUDA")


def warn_of_unused(unused: nvidia.UnusedGpu) -> None:
    """Log why a GPU is not used, unless the user has left it out."""
    if unused.do:
        log.warning("%s", MeshinferError(unused.text, do=unused.do))


def further_settings(main: Settings, name: str, port: int, share: GpuShare, number: int) -> Settings:
    """Derive the settings of additional GPU node `number` (from 1). `name` and `port` are the main node's. Pure."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(main.listen_host, main.listen_host)  # noqa: S104 - not a bind
    return replace(
        main,
        home=main.home / "gpus" / share.gpu.uuid,
        models_dir=main.models_path,
        name=f"{name[:120]}-gpu{share.gpu.index}",
        mesh_key_file=None,
        # A fixed port implies a firewall rule, so the additional GPUs' nodes need predictable ports too.
        listen_port=main.listen_port + number if 0 < main.listen_port <= 65535 - number else 0,
        peers=(format_address(host, port), *main.peers),
        api_host="127.0.0.1",
        api_open=False,
        api_port=0,
        api_key=secrets.token_urlsafe(),  # a random key locks this API, because clients use the main node
        api_without_key=False,
        tls_cert=None,
        tls_key=None,
        pinned_models=(),
        memory_limit_bytes=share.memory_limit_bytes,
    )


async def keep_running(settings: Settings, further: FurtherNode, join_code: str | None, leaving: trio.Event) -> None:
    """Run the agent of an additional GPU, restarting it after failures, until `leaving` is set or cancellation."""
    order = pack((asdict(settings), asdict(further), logging.getLogger("meshinfer").getEffectiveLevel()))
    environment = {**os.environ, JOIN_CODE_VARIABLE: join_code or ""}
    backoff = Backoff(*RESTART_SECONDS)
    pauses = backoff.delays()
    failure = partial(Verdicts(further.main_home).failure, main_gpu_key(further.gpu))
    while not leaving.is_set():
        began = trio.current_time()
        try:
            code = await _run(settings.name, order, environment, leaving)
        except OSError as error:
            log.warning("%s: %s", settings.name, error)
            code = 1
        if failure():
            while failure() and not leaving.is_set():  # wait until the GPU's ban expires, or a user lifts it
                with trio.move_on_after(backoff.longest_seconds):
                    await leaving.wait()
            continue
        if code == 0 or leaving.is_set():  # the node exited on purpose, for example on a low battery
            return
        if trio.current_time() > began + backoff.longest_seconds:
            pauses = backoff.delays()
        pause = next(pauses)
        log.warning("the node of %s has ended with code %s; it starts again in %.0f s", further.gpu, code, pause)
        with trio.move_on_after(pause):
            await leaving.wait()


def receive_settings(main_node: MessageSocket) -> tuple[Settings, FurtherNode, int]:
    """Receive the settings, GPU and log level that `keep_running` sends to an additional GPU's node."""
    return msgspec.convert(receive_value(main_node), tuple[Settings, FurtherNode, int], strict=False)


async def wait_for_nodes(count: int, main_node_id: NodeId, topology: Callable[[], Topology]) -> None:
    """Wait until the additional GPUs' nodes have joined, so that the first request is planned with all GPUs."""
    with trio.move_on_after(JOIN_SECONDS):
        await wait_until(lambda: sum(node.main_node_id == main_node_id for node in topology().nodes) >= count, 0.1)


async def _run(name: str, order: bytes, environment: dict[str, str], leaving: trio.Event) -> int | None:
    command = module_command("meshinfer.agent", SOCKET_ARGUMENT)
    process, (stream,) = await start_child(command, sockets=1, stdout=DEVNULL, stderr=PIPE, env=environment)
    stderr = process.stderr
    assert stderr is not None

    async def ask_to_leave() -> None:
        try:
            with suppress(trio.BrokenResourceError):
                await send_message(stream, order)
            # The child leaves together with the main node, so that neither hands its layers to the other.
            await leaving.wait()
        finally:
            await trio.aclose_forcefully(stream)
            waiting.deadline = trio.current_time() + END_SECONDS

    waiting = trio.CancelScope(shield=True)
    async with trio.open_nursery() as nursery, stderr:
        nursery.start_soon(ask_to_leave)
        with waiting:
            await read_lines(stderr, lambda line: _relay_log(name, line))
            await process.wait()
        await kill_child(process)
        nursery.cancel_scope.cancel()
    return process.returncode


def _relay_log(name: str, line: str) -> None:
    """Relay a log line of an additional GPU's node. A line without a level prefix, as from a crash, is a warning."""
    level, _, text = line.partition(" ")
    known = logging.getLevelNamesMapping().get(level)
    log.log(known or logging.WARNING, "%s: %s", name, text if known else line)
