"""Checks of this machine. Each returns its findings and raises nothing."""

from __future__ import annotations

import errno
import os
import platform
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from email.utils import parsedate_to_datetime
from importlib import metadata
from pathlib import Path

import httpx
import trio
from packaging.requirements import InvalidRequirement, Requirement

from meshinfer import __version__
from meshinfer.base.errors import MeshinferError
from meshinfer.base.https import rejected_certificate
from meshinfer.base.units import GIB, format_bytes, format_wait
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.network import finding_of
from meshinfer.config import Settings
from meshinfer.mesh.address_book import FILE_NAME, AddressBook
from meshinfer.mesh.lan_access import refusal
from meshinfer.models.disk import ModelsDirectory, free_for_models
from meshinfer.models.formats.extras import LLAMA, installed_build, installed_extras
from meshinfer.system.files import remove, temporary_directory
from meshinfer.system.hardware.memory import available_bytes, is_commit_limited, total_bytes
from meshinfer.system.hardware.nvidia import UnusedGpu
from meshinfer.system.hardware.power import battery, idle_sleep, leaving_percent
from meshinfer.system.host import has_smart_app_control
from meshinfer.system.locked_install import needs_macos_update
from meshinfer.system.native import llama_kernels
from meshinfer.system.network.local_network import port_obstacle
from meshinfer.system.privacy import private_temporary
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.engines import LLAMA_ENGINE, profile_of

LITTLE_DISK_BYTES = 5 * GIB
"""Free disk space below which a notice is shown. A model of 8 billion parameters at 4 bits takes 4.5 GiB."""
LITTLE_MEMORY_BYTES = GIB
HUB_SECONDS = 10.0
CLOCK_SECONDS = 60.0
"""Tolerated clock error. A larger error can fail TLS, because a new server's certificate may be minutes old."""
_OFFLINE = "models come from other laptops and from disks"
_MOVE_MODELS = "name a directory on another disk with `meshinfer config set models_dir PATH`"


def versions() -> Finding:
    """Check that the installed libraries have the versions with which this release was tested."""
    wrong: list[str] = []
    for line in metadata.requires("meshinfer") or ():
        try:
            needed = Requirement(line)
            if needed.marker and not needed.marker.evaluate({"extra": ""}):
                continue
            found = metadata.version(needed.name)
        except (InvalidRequirement, metadata.PackageNotFoundError) as error:
            wrong.append(f"{error} is missing")
            continue
        if not needed.specifier.contains(found, prereleases=True):
            wrong.append(f"{needed.name} {found} instead of {needed.specifier}")
    here = f"meshinfer {__version__} on Python {platform.python_version()}"
    if wrong:
        return Finding("versions", f"{here} has other libraries: {', '.join(wrong)}", "install meshinfer again", "bad")
    return Finding("versions", f"{here}, with the libraries that it needs")


def system() -> Finding | None:
    """A notice if the operating system is known to obstruct an engine."""
    if needs_macos_update():
        text = "macOS before 26.2 cannot run MLX's build for macOS 26, which pip installs and an M5 needs for its full speed"
        return Finding("system", text, "update macOS, and install meshinfer again", "notice")
    if has_smart_app_control():
        text = "Smart App Control is on, and may block meshinfer's unsigned programs, above all without internet"
        do = "if an engine does not start, switch it off in Windows Security, under App & browser control"
        return Finding("system", text, do, "notice")
    return None


def settings(home: Path) -> tuple[Settings, list[Finding]]:
    """Read a home's settings. If its settings file is invalid, return the defaults and a finding with the error."""
    try:
        return settings_of(home), []
    except MeshinferError as error:
        return Settings(home=home), [Finding("settings", error.what, error.do, "bad")]


def disk(home: Path, models_dir: Path | None = None) -> Finding:
    """Check that the models directory, by default in the home, is writable and has enough free space."""
    models = Settings(home=home, models_dir=models_dir).models_path
    try:
        ModelsDirectory(models, home).require()
    except MeshinferError as error:
        return Finding("disk", error.what, error.do, "notice")
    place = next((each for each in (models, *models.parents) if os.path.isdir(each)), Path("/"))  # noqa: PTH112
    try:
        # Avoid `tempfile`, which keeps retrying on Windows when access is denied.
        descriptor, probe = private_temporary(place / "doctor")
        os.close(descriptor)
        remove(probe)
        free = free_for_models(place)
    except OSError as error:
        other_home = "" if models_dir else ", or another home with --home or MESHINFER_HOME"
        do = f"free some space, or {_MOVE_MODELS}{other_home}"
        return Finding("disk", f"cannot write in {place}: {error.strerror}", do, "bad")
    text = f"{format_bytes(free)} free for models in {models_dir or home}"
    if free < LITTLE_DISK_BYTES:
        return Finding("disk", text, f"delete models with `meshinfer models rm MODEL`, or {_MOVE_MODELS}", "notice")
    return Finding("disk", text)


def memory() -> Finding:
    """Check how much main memory is available. GPU memory is checked by `devices`."""
    free = available_bytes()
    text = f"{format_bytes(free)} of {format_bytes(total_bytes())} available"
    if is_commit_limited():
        do = "close other programs, or let Windows manage the page file: run SystemPropertiesPerformance.exe, tab Advanced"
        return Finding("memory", f"{text}, because Windows' commit limit is near", do, "notice")
    if free < LITTLE_MEMORY_BYTES:
        return Finding("memory", text, "close other programs: even a small model needs 1 GiB", "notice")
    return Finding("memory", text)


def power(leave_at_percent: float = Settings.leave_at_battery_percent) -> Finding | None:
    """A notice if the machine runs on battery, else None. An agent leaves the mesh at `leave_at_percent`."""
    found = battery()
    if found is None or found.plugged_in:
        return None
    text = f"on battery, {found.percent:.0f} %"
    if leave_at_percent > 0:
        text += f": an agent leaves the mesh at {leaving_percent(leave_at_percent):g} %"
    return Finding("battery", text, "plug the machine in: it also computes faster then", "notice")


def engine(home: Path) -> Finding:
    """Check which device the engine computes on. The first call compiles the CPU kernels, as `up` does."""
    return devices(home)[0]


def devices(home: Path) -> list[Finding]:
    """Findings for the engine's compute device and for each other GPU, with the reason for any unused GPU."""
    from meshinfer.machine.facts import EngineFacts, engine_facts  # noqa: PLC0415 - takes a second
    from meshinfer.machine.gpu_nodes import take_device  # noqa: PLC0415

    async def ask_engine(own: Settings) -> EngineFacts:
        return await engine_facts(own.home)

    unused: list[UnusedGpu] = []
    with temporary_directory() as nowhere:  # used as the home if none exists, so that no home is created
        here = replace(settings(home)[0], home=home if home.is_dir() else nowhere)
        try:
            _, facts, others = trio.run(take_device, here, ask_engine, unused.append)
        except MeshinferError as error:
            found = [Finding("engine", error.what, error.do, "bad")]
        else:
            slow = Finding("engine", facts.slow_because, "", "notice")
            text = f"computes on {facts.accelerator}"
            if facts.device_memory_bytes:
                size = format_bytes(facts.device_memory_bytes)
                text += f", which has {size} free" if facts.is_discrete else f", which may use {size} of the memory"
            found = [slow if facts.slow_because else Finding("engine", text)]
            found += [Finding("gpu", f"{share.gpu} computes too, as a further node") for share in others]
    return found + [Finding("gpu", each.text, each.do, "notice" if each.do else "good") for each in unused]


def llama_devices(home: Path) -> list[Finding]:
    """Findings for the devices on which llama.cpp would compute. Also names a faster build for an NVIDIA GPU."""
    from meshinfer.cli.engine.install import faster_build, lacks_mtmd  # noqa: PLC0415
    from meshinfer.machine.device_choice import choose_devices, with_reserved_memory  # noqa: PLC0415
    from meshinfer.machine.devices import device_rules, find_devices  # noqa: PLC0415 - takes a second

    here = settings(home)[0]
    if LLAMA_ENGINE not in here.offered_engines((LLAMA,)):
        return []
    found, warning = trio.run(find_devices, LLAMA_ENGINE) if LLAMA in installed_extras() else ((), None)
    findings = [Finding("llama.cpp", warning.what, warning.do, "notice" if found else "bad")] if warning else []
    wants_gpu = "none" not in here.gpus and os.environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1")
    if wants_gpu and (faster := faster_build(home, {each.backend for each in found})):
        findings.append(Finding("llama.cpp", faster.what, faster.do, "notice"))
    if lacks_mtmd():
        findings.append(
            Finding("llama.cpp", "this build cannot read images", "run `meshinfer engine install`", "notice")
        )
    free = {each.device_id: each.free_bytes for each in with_reserved_memory(found)}
    for device in choose_devices(found, device_rules(here)):
        if failure := _llama_failure(home, device):
            findings.append(Finding("llama.cpp", failure.what, failure.do, "notice"))
            continue
        text = f"computes on {device.name} ({device.backend})"
        if not device.is_cpu:
            size = format_bytes(device.memory_bytes)
            own = f"has {format_bytes(free[device.device_id])} of {size} free"
            text += f", which {f'may use {size} of the RAM' if device.shares_ram else own}"
        findings.append(Finding("llama.cpp", text))
    return findings + (_llama_kernels(here) if found else [])


def _llama_kernels(here: Settings) -> list[Finding]:
    if not llama_kernels.is_supported():
        return []
    if not here.llama_kernels:
        return [Finding("llama.cpp", "uses its own CPU kernels, because the setting llama_kernels is off")]
    if problem := llama_kernels.problem():
        return [Finding("llama.cpp", problem.what, problem.do, "notice")]
    return [Finding("kernels", f"llama.cpp has meshinfer's CPU kernels for {llama_kernels.last_build().level}")]


def _llama_failure(home: Path, device: EngineDevice) -> MeshinferError | None:
    """Why an agent would not use the device, or None. A GPU without a stored trial result is tested first."""
    from meshinfer.machine.device_trials import run_trial  # noqa: PLC0415
    from meshinfer.machine.verdicts import TrialVerdict, TriedDevice, Verdicts  # noqa: PLC0415

    tried = TriedDevice.of(device, installed_build(profile_of(device.engine).extra))
    verdict = Verdicts(home).verdict(tried)
    if verdict is None and not device.is_cpu:
        try:
            verdict = TrialVerdict(tried, "", trio.run(run_trial, device.engine, device.device_id))
        except MeshinferError as error:
            return MeshinferError(f"{device.name} cannot be tried now: {error.what}", do=error.do)
    return verdict.warning if verdict and verdict.failure else None


def api_port(home: Path) -> Finding | None:
    """A finding if an agent could not listen on its API port, otherwise None."""
    from meshinfer.api.app import listen  # noqa: PLC0415 - takes half a second

    here = settings(home)[0]
    try:
        listen(here).close()
    except MeshinferError as error:
        is_taken = getattr(error.__cause__, "errno", None) == errno.EADDRINUSE
        if is_taken and (obstacle := port_obstacle(here.api_port)):
            return finding_of("port", obstacle, "bad")
        return Finding("port", error.what, error.do, "bad")
    return None


def local_network(home: Path) -> Finding | None:
    """A finding if the operating system would block an agent's access to its known nodes, otherwise None."""
    known = [address for addresses in AddressBook(home / FILE_NAME).entries().values() for address in addresses]
    text, _, do = trio.run(refusal, [*settings(home)[0].peers, *known]).partition(". ")
    return Finding("network", text, do, "bad") if text else None


def hub() -> list[Finding]:
    """Check that the hub is reachable, and compare this machine's clock with the hub's."""
    from meshinfer.models.sources.http_download import open_client  # noqa: PLC0415 - the hub's library takes half a second
    from meshinfer.models.sources.hub_errors import endpoint, hub_errors  # noqa: PLC0415

    try:
        with hub_errors("models"), open_client(silence_seconds=HUB_SECONDS) as client:
            from huggingface_hub import constants  # noqa: PLC0415

            if constants.HF_HUB_OFFLINE:
                return [Finding("offline", f"HF_HUB_OFFLINE is set: {_OFFLINE}")]
            asked = time.time()
            answer: httpx.Response = client.head(constants.ENDPOINT)
    except MeshinferError as error:
        if rejected_certificate(error.__cause__ or error):
            date = f"{datetime.now().astimezone():%Y-%m-%d %H:%M}"  # a wrong clock invalidates certificates
            return [Finding("hub", error.what, f"check this machine's clock, which says {date}; {error.do}", "notice")]
        if isinstance(error.__cause__, httpx.NetworkError | httpx.TimeoutException):
            return [Finding("offline", f"no internet: {_OFFLINE}")]
        return [Finding("hub", error.what, "check HTTPS_PROXY and HF_ENDPOINT; only downloads need the hub", "notice")]
    return [Finding("hub", f"{endpoint()} answers"), *clock(answer.headers, (asked + time.time()) / 2)]


def clock(headers: Mapping[str, str], now: float) -> list[Finding]:
    """Check the local time `now` against a response's Date header. Returns no finding if the header is unusable."""
    try:
        ahead = now - parsedate_to_datetime(headers.get("Date", "")).timestamp()
    except ValueError, TypeError:
        return []
    if abs(ahead) < CLOCK_SECONDS:
        return [Finding("clock", "right")]
    text = f"this machine's clock is {format_wait(abs(ahead))} {'ahead' if ahead > 0 else 'behind'}"
    do = "let the system set the time: downloads fail with a wrong clock. The mesh itself does not need it"
    return [Finding("clock", text, do, "notice")]


def sleep(stay_awake: bool = True) -> Finding | None:
    """Check whether idle sleep can interrupt the mesh. None if the machine's sleep settings are unknown."""
    minutes, is_preventable, do = idle_sleep()
    if minutes is None:
        return None
    if minutes == 0:
        return Finding("sleep", "this machine stays awake while it is plugged in")
    text = f"this machine falls asleep after {minutes} min without input"
    if not is_preventable:
        return Finding("sleep", f"{text}, even during a response", f"{do} while others need this machine", "notice")
    if not stay_awake:
        do = "`meshinfer config set stay_awake true` keeps it awake during responses"
        return Finding("sleep", f"{text}, even during a response", do, "notice")
    do = f"if others need this machine between responses too, {do}"
    return Finding("sleep", f"{text}, but not during a response while its lid is open", do, "notice")
