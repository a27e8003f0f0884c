"""Checks that every system gets a prebuilt llama.cpp: the index's wheels, and the CUDA backends of llama.cpp's release.

The index may lack its CUDA wheels, because the release's backends replace them.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator
from functools import partial

import httpx

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.engine.release import fetch_archive, libraries_in
from meshinfer.cli.engine.wheels import INDEX
from meshinfer.extras.kits.packages import llama_wheel
from meshinfer.extras.kits.systems import SYSTEMS
from meshinfer.models.sources.http_download import open_client
from meshinfer.system.native import llama_release


def _check_archive(index: str, archive: llama_release.ReleaseArchive, libraries: int) -> None:
    names = [name for name, _ in libraries_in(fetch_archive(index, archive))]
    if len(names) != libraries:
        raise MeshinferError(f"it should have {libraries} of the libraries that we take, but has {names}")


def _checks(client: httpx.Client, index: str) -> Iterator[tuple[str, Callable[[], object]]]:
    for system in SYSTEMS.values():
        for folder in system.llama_folders:
            yield f"{folder} wheel for {system.title}", partial(llama_wheel, client, index, system, folder)
    for backend in llama_release.BACKENDS:
        yield backend.archive.name, partial(_check_archive, index, backend.archive, 1)
        if backend.runtime:
            yield backend.runtime.name, partial(_check_archive, index, backend.runtime, 3)


def failures(index: str) -> list[str]:
    """Run all checks, and return the names of those that fail."""
    failed = list[str]()
    with open_client() as client:
        for name, check in _checks(client, index):
            try:
                check()
                print(f"ok      {name}", flush=True)
            except MeshinferError as error:
                print(f"FAILED  {name}: {error.what}", flush=True)
                failed.append(name)
    return failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--index", default=INDEX, help="a mirror of the wheel index")
    if failures(parser.parse_args().index):
        sys.exit("Pin a version of llama-cpp-python that has these downloads, or correct llama_release.py.")
