"""Tunes llama.cpp for this CPU by measurement, and stores the results in the cache directory.

| choice | why no rule suffices | measured |
|---|---|---|
| repacking, for each kind of weights | with AVX2 it speeds up Q4_0, but slows Q4_K's prefill | at the first load |
| our kernels, for each kind of weights | llama.cpp's own kernels gain from VNNI or AMX | at the first load |
| threads for prefill and for decode | efficiency cores and SMT help some processors, and slow others | by the speed probe, when idle |
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.engine.llama.cpu.library import GgmlKernels, loaded_kernels
from meshinfer.engine.llama.cpu.weights import KernelChoice
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.machine.random_model import TYPES, transformer
from meshinfer.engine.llama.machine.random_steps import random_steps
from meshinfer.engine.llama.machine.threads import ThreadCounts
from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.system.files import cache_directory, read_state, write_atomically
from meshinfer.system.hardware.cpu import cpu_timer, possible_thread_counts, processor_name, thread_count
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.wire.speed_probe import LayerShape

log = logging.getLogger(__name__)

LEAST_GAIN = 1.1
"""Speed-up that an alternative needs to replace the default choice. A lower value lets noise decide."""
PREFILL_TOKENS, DECODE_TOKENS = 64, 4
"""Prompt and response lengths for timing repacking and kernels. Their ratio is typical of a coding agent."""
_ROUNDS = 5
_SHAPE = LayerShape(2048, 2048, heads=16, kv_heads=4)
_THREADS_KIND, _THREADS_LAYERS = "q4_k", 5
"""The model for tuning the thread counts has 65 MB of weights, more than the processor's caches hold."""

_Load = tuple[bool, KernelChoice | None]
"""Whether llama.cpp repacks weights, and which weights our kernels adopt."""


def repacks(kind: str) -> bool:
    """Whether llama.cpp should repack a model with this kind of weights. The first call for a kind takes half a second."""
    if kind not in TYPES or "float" in kind:
        return True
    return _chosen(f"repack-{kind}", kind, lambda: {True: (True, None), False: (False, None)})


def kernel_choice() -> KernelChoice | None:
    """Our CPU kernels, for the kinds of weights unless llama.cpp's own are clearly faster. None if this process has none."""
    library = loaded_kernels()
    return library and KernelChoice(library, partial(_keeps_ours, library))


def _keeps_ours(library: GgmlKernels, kind: str) -> bool:
    def loads() -> dict[bool, _Load]:
        # Ours are the default, because they also fuse experts, which the test model lacks.
        return {True: (False, KernelChoice(library)), False: (repacks(kind), KernelChoice(library, lambda _: False))}

    return _chosen(f"{library.path.stem}-{kind}", kind, loads)


def _chosen(name: str, kind: str, loads: Callable[[], Mapping[bool, _Load]]) -> bool:
    """Return the stored choice `name`, or else time each load configuration. The first is the default."""
    if (known := _remembered(name, bool)) is not None:
        return known
    candidates = loads()
    try:
        found = fastest(_load_seconds(kind, candidates))
    except (MeshinferError, OSError) as error:
        log.info("the speed of %s weights cannot be measured: %s", kind, error)
        return next(iter(candidates))
    _remember(name, found)
    # Read the choice back: another runner may have stored its result first.
    return known if (known := _remembered(name, bool)) is not None else found


def thread_counts() -> ThreadCounts:
    """Return the measured thread counts for prefill and decode. Both default to `thread_count()`."""
    return _remembered(_threads_name(), ThreadCounts) or ThreadCounts(thread_count(), thread_count())


def are_threads_due() -> bool:
    return len(possible_thread_counts()) > 1 and _remembered(_threads_name(), ThreadCounts) is None


def measure_threads() -> ThreadCounts:
    """Measure the fastest thread counts, in a second or two. The result is valid only on an idle machine."""
    counts = possible_thread_counts()
    model = transformer(_SHAPE, _THREADS_LAYERS, TYPES[_THREADS_KIND])
    most = ThreadCounts(max(counts), max(counts))
    with random_steps(model, PREFILL_TOKENS, CPU_DEVICE, most, repacks, kernel_choice()) as steps:

        def run(tokens: int, repeats: int, count: int) -> None:
            steps.threads = ThreadCounts(count, count)
            for _ in range(repeats):
                steps.run(tokens)

        prefill, decode = (
            fastest(_least_seconds({count: partial(run, *work, count) for count in counts}, time.perf_counter))
            for work in ((PREFILL_TOKENS, 1), (1, DECODE_TOKENS))
        )
    return ThreadCounts(prefill, decode)


def remember_threads(counts: ThreadCounts) -> None:
    _remember(_threads_name(), counts)


def fastest[T](seconds: Mapping[T, float]) -> T:
    """Return the fastest choice. The first is the default, and wins unless another beats it by `LEAST_GAIN`."""
    usual = next(iter(seconds))
    return min(seconds, key=lambda each: seconds[each] * (1 if each == usual else LEAST_GAIN))


def _load_seconds(kind: str, loads: Mapping[bool, _Load]) -> dict[bool, float]:
    """Time a test model in each load configuration, as CPU time on one thread, which other programs do not affect."""
    model, runs = transformer(_SHAPE, 1, TYPES[kind]), dict[bool, Callable[[], object]]()
    with ExitStack() as loaded:
        for choice, (repack, kernels) in loads.items():
            steps = loaded.enter_context(
                random_steps(model, PREFILL_TOKENS, CPU_DEVICE, ThreadCounts(1, 1), lambda _, its=repack: its, kernels)
            )
            runs[choice] = partial(_each, steps.run, (PREFILL_TOKENS, *[1] * DECODE_TOKENS))
        return _least_seconds(runs, cpu_timer())


def _each(run: Callable[[int], object], sizes: Sequence[int]) -> None:
    for tokens in sizes:
        run(tokens)


def _least_seconds[T](runs: Mapping[T, Callable[[], object]], timer: Callable[[], float]) -> dict[T, float]:
    """Return each run's best time. Runs are interleaved, so that noise and throttling affect all equally."""
    least = dict.fromkeys(runs, math.inf)
    for choice in [*runs] * _ROUNDS:
        began = timer()
        runs[choice]()
        least[choice] = min(least[choice], timer() - began)
    return least


def _threads_name() -> str:
    return "threads-" + "-".join(map(str, possible_thread_counts()))


def _path(name: str) -> Path:
    machine = f"{LLAMA_VERSION}|{processor_name()}|".encode() + lc.llama_print_system_info()
    return cache_directory() / "llama-tuning" / f"{digest_hex(machine)[:16]}-{name}.json"


def _remembered[T](name: str, kind: type[T]) -> T | None:
    path = _path(name)

    def discard(error: Exception) -> None:
        if not isinstance(error, OSError):
            with suppress(OSError):
                path.unlink()

    return read_state(path, kind, on_damage=discard)


def _remember(name: str, choice: object) -> None:
    """Store a tuning result unless one exists, so that all runners on a machine use it and round identically."""
    with suppress(OSError):  # If the write fails, the choice is measured again next time.
        write_atomically(_path(name), msgspec.json.encode(choice), replace=False)
