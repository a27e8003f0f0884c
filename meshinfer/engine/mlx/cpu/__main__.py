"""Builds the CPU kernels with progress, if this machine needs them: `python -m meshinfer.engine.mlx.cpu`.

With `--check` it builds nothing, and exits with 1 if there is something to build.
"""

from __future__ import annotations

import sys
from functools import partial

from meshinfer.engine.mlx.cpu.build import CannotBuild, build_library, built_library, targets

if __name__ == "__main__" and targets() and built_library() is None:
    if "--check" in sys.argv:
        sys.exit(1)
    try:
        build_library(partial(print, file=sys.stderr, flush=True))
    except CannotBuild as error:
        sys.exit(f"A CPU computes about ten times slower, because {error}.")
