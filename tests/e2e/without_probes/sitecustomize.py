"""With this directory on PYTHONPATH, an agent measures no speeds, and planners assume them. See `frugal_agents`.

With the directory TEST_ENGINE_REPORTS, agents also share what the engines report about this machine. Each start would
otherwise run two processes for that. With TEST_HIDES_LOAD, they never announce the load of other programs. With
TEST_IS_PATIENT, they wait as long for a silent neighbour as for an overloaded one.
"""

import os
import sys

if "meshinfer.cli" in sys.orig_argv and "up" in sys.orig_argv:
    import hashlib
    import pickle
    from contextlib import suppress
    from pathlib import Path

    import trio.lowlevel

    from meshinfer.machine import devices, facts, other_programs
    from meshinfer.machine.disk_probe import DiskProbe
    from meshinfer.machine.speed_book import SpeedBook
    from meshinfer.models.engine_jobs import run_engine
    from meshinfer.system.files import read_file, write_atomically

    async def shared_report(arguments, seconds):
        causes = ("PATH", "PYTHONPATH", "GGML_", "CUDA_", "VK_", *facts.ENGINE_VARIABLES)
        key = sys.executable, arguments, sorted(each for each in os.environ.items() if each[0].startswith(causes))
        path = Path(os.environ["TEST_ENGINE_REPORTS"], hashlib.sha256(repr(key).encode()).hexdigest())
        with suppress(FileNotFoundError):
            return pickle.loads(read_file(path))
        done = await run_engine(arguments, seconds)
        if done and done.returncode == 0:
            write_atomically(path, pickle.dumps(done))
        return done

    SpeedBook.due = lambda self, *arguments: {}
    DiskProbe.run = staticmethod(trio.lowlevel.checkpoint)
    if "TEST_HIDES_LOAD" in os.environ:
        other_programs.is_news = lambda card, load: False
    if "TEST_IS_PATIENT" in os.environ:
        from meshinfer.mesh import patience

        patience.Patience.seconds = lambda self, now: patience.MOST_SECONDS
    if "TEST_ENGINE_REPORTS" in os.environ and "GGML_BACKEND_PATH" not in os.environ:  # a test GPU's report changes
        facts.run_engine = devices.run_engine = shared_report
