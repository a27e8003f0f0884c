"""With this directory on PYTHONPATH, an agent measures no speeds, and planners assume them. See `frugal_agents`."""

import sys

if "meshinfer.cli" in sys.orig_argv and "up" in sys.orig_argv:
    from meshinfer.serving.machine.speed_book import SpeedBook

    SpeedBook.due = lambda self, *arguments: {}
