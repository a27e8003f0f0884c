"""Real kits on blank laptops. Making one downloads 0.7 GB, and at first compiles kernels for ten minutes.

On Debian: `apt-get install debootstrap dosfstools fusefat g++-aarch64-linux-gnu`, and `./scripts/test-windows --prepare`.
"""

# Needs llama.cpp.

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.cli.engine.extras import INDEX_VARIABLE
from meshinfer.system.kit.contents import KitFile, kit_in
from scripts.windows.environment import ROOT, has_llama, the_environment
from tests.extras.kits.binaries import check_system
from tests.extras.kits.laptops import ASK, COMMAND, STICK, DebianLaptop, fat32_stick, small_disk, wine_laptop
from tests.extras.kits.llama_index import llama_index
from tests.tools.real_agents.machines import CabledMachines, needs_root
from tests.tools.small_model import link_store, small_model_store
from tests.tools.wine import windows_path

_MISSING = needs_root("debootstrap", "fusefat", "mkfs.vfat", "pwsh", "wine", "aarch64-linux-gnu-g++", "ip")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(_MISSING), reason=_MISSING),
]
INSTALL = f'sh "{STICK}/install.sh"'


@pytest.fixture(scope="module")
def stick(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A FAT32 image with a kit for all systems."""
    if not has_llama(the_environment()):
        pytest.skip("it needs `./scripts/test-windows --prepare`")
    directory = tmp_path_factory.mktemp("kit")
    (home := directory / "home").mkdir()
    link_store(home, small_model_store())
    with fat32_stick(directory) as mount:
        with llama_index(directory / "index") as index:
            share = ["share", "--home", home, "--for", "all", "--model", "smollm2-135m", "--to", mount]
            subprocess.run(
                [sys.executable, "-m", "meshinfer", *share], env=os.environ | {INDEX_VARIABLE: index}, check=True
            )
        yield mount


@pytest.fixture
def room(tmp_path: Path) -> Iterator[tuple[CabledMachines, ExitStack]]:
    with CabledMachines(tmp_path) as machines, ExitStack() as stack:
        yield machines, stack


def debian(room: tuple[CabledMachines, ExitStack], name: str) -> DebianLaptop:
    room[1].callback((laptop := DebianLaptop(room[0], name)).switch_off)
    return laptop


def test_one_stick_equips_debian_and_windows_and_debian_a_third_laptop(stick: Path, room):
    anna = debian(room, "anna")
    assert "llama.cpp is installed" in anna.type(INSTALL, stick)
    assert "Paris" in anna.type(f"{COMMAND} {shlex.join(ASK)}")
    invitation = re.search(r"meshinfer join (\S+)", anna.type(f"{COMMAND} invite"))[1]
    assert "slower" not in anna.type(f"{COMMAND} doctor --verbose || :")

    with anna.start(f"{COMMAND} share") as serving:
        line = next(line for line in serving.stdout if "sha256sum" in line)
        chris = debian(room, "chris")
        assert "meshinfer is installed" in chris.type(line)
        assert next(line for line in serving.stdout if "has all files" in line)
        serving.terminate()
    home = chris.home / ".local" / "share" / "meshinfer"
    assert (kit_in(home / "kit"), list(home.glob("models/*"))) == (kit_in(stick), [])
    chris.type(f"{COMMAND} join {invitation}")
    assert "Paris" in chris.type(f"{COMMAND} {shlex.join(ASK)}")
    chris.type(f"{COMMAND} leave")

    with wine_laptop(room[0], "ben") as ben:
        quoted = str(stick / "install.ps1").replace("'", "''")
        assert "llama.cpp is installed" in ben.powershell(f"& '{quoted}' --no-models --no-keep")
        ben.type("meshinfer", "join", invitation)
        assert "Paris" in ben.type("meshinfer", *ASK)
        # The model fits one laptop, so it is split only on request.
        anna.type(f"{COMMAND} load smollm2-135m --layers anna=20 --layers {socket.gethostname()}=10")
        assert "Paris" in anna.type(f"{COMMAND} {shlex.join(ASK)}")
        assert {"anna", socket.gethostname()} <= {*re.findall(r"[\w.-]+", anna.type(f"{COMMAND} ps"))}


def test_a_failed_update_leaves_the_installation_and_the_next_one_keeps_the_home(stick: Path, room, tmp_path: Path):
    anna, other = debian(room, "anna"), Path(shutil.copytree(stick, tmp_path / "other"))
    subprocess.run(["chmod", "-R", "a+rX", other], check=True)
    anna.type(f"{INSTALL} --no-keep", stick)
    anna.type(f"{COMMAND} {shlex.join(ASK)}")
    code = (join_code := anna.home / ".local" / "share" / "meshinfer" / "join-code").read_bytes()
    (app := anna.home / ".local" / "share" / "meshinfer-app").joinpath("notes.txt").touch()
    contents = kit_in(other)
    numpy = next(each for each in contents.files if "linux" in each.systems and "/numpy-" in each.path)

    (other / numpy.path).write_bytes(b"damaged")
    assert f"{numpy.path} is damaged" in anna.type(INSTALL, other, code=1)
    (other / numpy.path).write_bytes(b"")  # listed as it is, so that only the installation fails
    empty = KitFile.of(other / numpy.path, other, numpy.role, numpy.systems)
    (other / numpy.path).rename(other / (path := numpy.path.replace("/numpy-", "/unknown-")))
    files = tuple(replace(empty, path=path) if each == numpy else each for each in contents.files)
    (other / "kit.txt").write_bytes(replace(contents, files=files).encode())
    assert "nothing was changed" in anna.type(INSTALL, other, code=1)
    with small_disk(anna.home / "small"):
        assert "Free some space" in anna.type(f"XDG_DATA_HOME=~/small {INSTALL}", stick, code=1)
    assert "Paris" in anna.type(f"{COMMAND} {shlex.join(ASK)}")

    before = (app / "lib").stat().st_ino
    anna.type(f"{INSTALL} --no-keep", stick)
    assert ((app / "lib").stat().st_ino != before, (app / "notes.txt").exists()) == (True, True)
    assert "Paris" in anna.type(f"{COMMAND} leave && {COMMAND} {shlex.join(ASK)}")
    assert join_code.read_bytes() == code


def test_a_kit_made_under_wine_equips_linux(stick: Path, room, tmp_path: Path):
    program = next(stick / each.path for each in kit_in(stick).files if each.role == "program")
    made, home = tmp_path / "made", tmp_path / "home"
    options = ["--home", windows_path(home), "--to", windows_path(made), "--kernels", windows_path(program)]
    model = ["--model", windows_path(stick / "models" / "smollm2-135m")]
    share = ["--python", "-m", "meshinfer", "share", "--for", "linux", "--join-code", *options, *model]
    with llama_index(tmp_path / "index") as index:
        subprocess.run(
            [ROOT / "scripts" / "test-windows", *share], env=os.environ | {INDEX_VARIABLE: index}, check=True
        )
    subprocess.run(["chmod", "-R", "a+rX", made], check=True)

    anna = debian(room, "anna")
    assert "has joined the mesh" in anna.type(INSTALL, made)
    assert "Paris" in anna.type(f"{COMMAND} {shlex.join(ASK)}")
    assert "slower" not in anna.type(f"{COMMAND} doctor --verbose || :")


@pytest.mark.parametrize("system", ["macos", "linux-arm"])
def test_an_untried_system_has_every_file_built_for_it(stick: Path, system: str):
    check_system(stick, system)
