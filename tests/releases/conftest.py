import os
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import msgspec

from meshinfer.system.privacy import make_private, make_private_directory
from tests.e2e.conftest import frugal_agents, model_store

__all__ = ["frugal_agents", "model_store"]

DATA = Path(__file__).parent / "data"
"""A folder for each release, by version. Two releases called themselves 0.1.0, so the later one adds its commit."""


def copy_home(release: str, directory: Path) -> Path:
    """A copy of the home that a release has written."""
    make_private_directory(home := directory / "home")
    shutil.copytree(DATA / release / "home", home, dirs_exist_ok=True)
    for path in filter(Path.is_file, home.iterdir()):  # git keeps neither modes nor access control lists
        make_private(path)
    return home


def home_with_batches(release: str, directory: Path) -> Path:
    """Release 0.5.0's home with what `release` has added. Batches and responses are dated today, because they expire."""
    home = copy_home("0.5.0", directory)
    shutil.copytree(DATA / release / "home", home, dirs_exist_ok=True)
    for path in filter(Path.is_file, home.iterdir()):
        make_private(path)
    for job in home.glob("batch-jobs/*"):
        os.utime(job)
    for path in home.glob("*/*.sqlite"):
        if path.stem in ("batches", "responses"):
            _date_today(path)
    return home


def _date_today(path: Path) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        for key, state in database.execute("SELECT id, state FROM requests").fetchall():
            dated = msgspec.msgpack.encode(msgspec.msgpack.decode(state) | {"touched_at": time.time()})
            database.execute("UPDATE requests SET state = ? WHERE id = ?", (dated, key))
