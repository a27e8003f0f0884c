"""Entry point of the runner process: `python -m meshinfer.runner …`.

    seat --fd N               serve a seat; the agent sends commands over the inherited socket N
    describe DIRECTORY ID     print the model's card, and write a file that lists which stages need each tensor
    check DIRECTORY           check from its config whether a model can run here
    tokenizer DIRECTORY       make tokenizer.json from older tokenizer files
    template FILE             check whether a chat template compiles
    derive DIRECTORY FILE…    write the config and the text files of a GGUF model
    params DIRECTORY          write the config and the text files of a model in Mistral's own layout
    accelerator               print which device this machine computes on
    devices --engine E        print the devices that an engine finds, if its CPU backend passes a test
    trial DEVICE --engine E   compare an engine's results on a GPU with those on the CPU
    layers SIDE DIRECTORY     run one side of the layer check, `reference` or `device`, on the job in DIRECTORY
    speed --kinds K,…         measure this machine's speed and how much memory it can provide
    reference DIRECTORY FILE  print mlx-lm's own results for the self-test's question in FILE
    buffers                   compare limits of Metal's command buffers, for the self-test
    grammar --fd N …          track grammars for structured output; the runner sends commands over the pipe N

All commands except `seat` and `grammar` are short jobs. They print one line of JSON; on failure it is {"error": …} and
the exit code is 1. Seats, `layers` and `speed` use the engine interface. Jobs that belong to one engine are in
`engine.jobs`.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import NoReturn

import msgspec

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.threads import exit_on_thread_resource_error, pause
from meshinfer.engine import jobs
from meshinfer.engine.interface.library import find_engine
from meshinfer.machine.other_programs import probe_loads, wait_for_calm, watching_others
from meshinfer.models.engine_crashes import unexpected_error
from meshinfer.system.hardware.cpu import cpu_timer, thread_count, usable_cores
from meshinfer.system.hardware.disk_speed import mapped_read_rate, parallel_read_rate
from meshinfer.system.native.gpu_backends import hide_gpus
from meshinfer.system.priority import lower_priority, prefer_low_latency
from meshinfer.system.processes import MessageSocket, error_line, parent_socket
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.wire.layer_check import ORDER_FILE, START_FILE, CheckOrder
from meshinfer.wire.records import MAX_RECORD_BYTES
from meshinfer.wire.speed_probe import LayerShape, SpeedReport


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="meshinfer.runner", description="Started by the agent; not meant to be run by hand."
    )
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("seat").add_argument("--fd", type=int, required=True)
    describe = commands.add_parser("describe")
    describe.add_argument("directory", type=Path)
    describe.add_argument("model_id")
    describe.add_argument("--digest", default="", help="of its files, if it is known; otherwise they are all read")
    commands.add_parser("check").add_argument("directory", type=Path)
    commands.add_parser("tokenizer").add_argument("directory", type=Path)
    commands.add_parser("params").add_argument("directory", type=Path)
    commands.add_parser("template").add_argument("file", type=Path)
    derive = commands.add_parser("derive")
    derive.add_argument("directory", type=Path)
    derive.add_argument("files", type=Path, nargs="+")
    commands.add_parser("accelerator")
    devices, trial = commands.add_parser("devices"), commands.add_parser("trial")
    devices.add_argument("--only-cpu", action="store_true")
    trial.add_argument("device")
    for each in (devices, trial):
        each.add_argument("--engine", required=True)
    layers = commands.add_parser("layers")
    layers.add_argument("side", choices=("reference", "device"))
    layers.add_argument("directory", type=Path)
    speed = commands.add_parser("speed")
    speed.add_argument("--kinds", default="")
    speed.add_argument("--shapes", default="", help="one for each kind, such as 576x1536x9x3x49152")
    speed.add_argument("--seconds", type=float, default=5.0)
    speed.add_argument("--memory-bytes", type=int, default=0, help="0: do not test memory")
    speed.add_argument("--engine", default=DEFAULT_ENGINE)
    speed.add_argument("--device", default="", help="one of the devices that the engine has listed")
    speed.add_argument("--disk", type=Path, help="measure the disk of this directory; alone, it needs no engine")
    reference = commands.add_parser("reference")
    reference.add_argument("directory", type=Path)
    reference.add_argument("question", type=Path)
    commands.add_parser("buffers")
    grammar = commands.add_parser("grammar")
    grammar.add_argument("--fd", type=int, required=True)
    grammar.add_argument("--vocabulary", type=int, required=True, help="number of token ids")
    grammar.add_argument("directory", type=Path)
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(name)s: %(message)s", stream=sys.stderr)
    if given.command in {"seat", "grammar", "speed"}:
        prefer_low_latency()
    match given.command:
        case "seat":
            from meshinfer.runner.seat_process import be_seat  # noqa: PLC0415 - would double other commands' start-up

            exit_on_thread_resource_error()
            be_seat(parent_socket(given.fd))
        case "describe":
            _job(lambda: jobs.describe(given.directory, given.model_id, given.digest))
        case "check":
            _job(lambda: jobs.check(given.directory))
        case "tokenizer":
            _job(lambda: jobs.tokenizer(given.directory))
        case "params":
            _job(lambda: jobs.params(given.directory))
        case "template":
            _job(lambda: _template(given.file))
        case "derive":
            _job(lambda: _derive(given.files, given.directory))
        case "grammar":
            from meshinfer.text.grammar.process import follow_grammars  # noqa: PLC0415 - loads llguidance

            follow_grammars(MessageSocket(parent_socket(given.fd), MAX_RECORD_BYTES), given.directory, given.vocabulary)
            os._exit(0)
        case "reference":
            _job(lambda: jobs.reference(given.directory, given.question))
        case "buffers":
            _job(jobs.buffers)
        case "devices":
            _job(lambda: jobs.devices(given.engine, only_cpu=given.only_cpu))
        case "trial":
            _job(lambda: jobs.trial(given.engine, given.device))
        case "layers":
            _job(lambda: _layers(given.directory, is_reference=given.side == "reference"))
        case "speed":
            asked = given.kinds, given.shapes, given.seconds, given.memory_bytes
            _job(lambda: _speed(*asked, given.engine, given.device, given.disk))
        case _:
            _job(jobs.accelerator)


def _job(work: Callable[[], str]) -> NoReturn:
    """Run `work`, print its result or error as one line (see `system.processes`), and exit."""
    try:
        line, code = work(), 0
    except MeshinferError as error:
        line, code = error_line(error), 1
    except OSError as error:
        line, code = error_line(BadInput(str(error), expected="files that can be read and written")), 1
    except Exception as error:  # noqa: BLE001 - any error ends this process, and the caller must learn which
        traceback.print_exc()
        line, code = error_line(unexpected_error(error)), 1
    print(line, flush=True)  # noqa: T201 - the job's result
    sys.stderr.flush()
    os._exit(code)  # skip Python's shutdown, during which MLX's threads may abort the process


def _derive(files: list[Path], directory: Path) -> str:
    from meshinfer.engine.gguf_model import derive_files  # noqa: PLC0415 - loads tokenizers
    from meshinfer.text.gguf.templates import TemplateNote  # noqa: PLC0415

    hide_gpus()  # llama.cpp may be loaded to check the model, which needs no GPU.
    extra, weight_bytes, notes = derive_files(files, directory)
    on_template = [note for note in notes if isinstance(note, TemplateNote)]
    return json.dumps({"extra": extra, "weight_bytes": weight_bytes, "notes": notes, "template_notes": on_template})


def _template(file: Path) -> str:
    from meshinfer.text.templates.chat_template import ChatTemplate  # noqa: PLC0415 - loads Jinja

    try:
        ChatTemplate(file.read_text(encoding="utf-8"), {}, datetime.now)
    except (MeshinferError, UnicodeDecodeError) as error:
        raise BadInput(error.what if isinstance(error, MeshinferError) else "it is not text") from error
    return json.dumps({"compiles": True})


def _layers(directory: Path, *, is_reference: bool) -> str:
    from meshinfer.engine import embedder_check, layer_check  # noqa: PLC0415 - loads NumPy

    order = msgspec.json.decode((directory / ORDER_FILE).read_bytes(), type=CheckOrder)
    engine = find_engine(order.engine)
    model = None if order.embedder else engine.checked_model(order, is_reference=is_reference)
    while not (is_reference or (directory / START_FILE).exists()):
        if not directory.exists():
            raise BadInput("the check was abandoned")
        pause(0.05)
    if model:
        (layer_check.write_reference if is_reference else layer_check.compare_with_reference)(model, order, directory)
    else:
        side = embedder_check.write_reference if is_reference else embedder_check.compare_with_reference
        with engine.reporting_out_of_memory():
            side(engine.checked_embedder(order, is_reference=is_reference), order, directory)
    return json.dumps({"checked": True})


def _speed(
    kinds: str, shapes: str, seconds: float, memory_bytes: int, engine_name: str, device: str, disk: Path | None
) -> str:
    # Lower the probe's priority so that other programs get the CPU first. This has no effect where Linux gives each
    # process session an equal CPU share. The session's own priority is left alone, because the probe would then starve
    # on a machine that is never idle. It cannot delay runners, since it is killed when one has work.
    lower_priority(10)
    named = [kind for kind in kinds.split(",") if kind]
    given = [LayerShape.parse(shape) for shape in shapes.split(",") if shape] or [LayerShape()] * len(named)
    if len(given) != len(named):
        raise BadInput(f"{len(given)} shapes for {len(named)} kinds", expected="one for each, or none")
    began = time.monotonic()
    disk_rates = (mapped_read_rate(disk), parallel_read_rate(disk)) if disk else (0.0, 0.0)
    if disk and not named and not memory_bytes:
        return msgspec.json.encode(SpeedReport((), None, time.monotonic() - began, *disk_rates)).decode()
    engine = find_engine(engine_name)
    engine.choose_gpus(only_cpu=device == CPU_DEVICE)
    engine.prepare()
    # Wait for the CPU load to drop before measuring: a newly started agent is also pre-starting a runner process.
    wait_for_calm(seconds)
    if device == CPU_DEVICE:
        engine.tune_cpu(_unless_disturbed)
    began = time.monotonic()
    with watching_others() as shares:
        measured, memory = engine.measure(list(zip(named, given, strict=True)), seconds, memory_bytes, device)
    peak, usual = probe_loads(shares, usable_cores())
    # Record how much load from other programs has slowed the measurement. A single thread that is timed by its CPU time
    # is unaffected by that load.
    included = 0.0 if thread_count() == 1 and cpu_timer() is time.process_time else usual
    measured = tuple(replace(each, peak_load=peak, included_load=included) for each in measured)
    return msgspec.json.encode(SpeedReport(measured, memory, time.monotonic() - began, *disk_rates)).decode()


def _unless_disturbed[T](measure: Callable[[], T]) -> T | None:
    """Return the result of `measure`, or None if other programs have interfered."""
    with watching_others() as shares:
        result = measure()
    return None if probe_loads(shares, usable_cores())[0] else result
