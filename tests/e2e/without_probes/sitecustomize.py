"""With this directory on PYTHONPATH, an agent measures no speeds, and planners assume them. See `frugal_agents`."""

import sys

import trio.lowlevel

if "meshinfer.cli" in sys.orig_argv and "up" in sys.orig_argv:
    import trio

    from meshinfer.serving.machine.disk_probe import DiskProbe
    from meshinfer.serving.machine.speed_book import SpeedBook

    SpeedBook.due = lambda self, *arguments: {}
    DiskProbe.run = staticmethod(trio.lowlevel.checkpoint)
