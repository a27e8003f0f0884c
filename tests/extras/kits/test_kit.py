"""Copying, serving and installing a kit, with a few bytes in place of its software."""

from __future__ import annotations

import errno
import hashlib
import html
import os
import re
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

import meshinfer
from meshinfer.base import build
from meshinfer.base.errors import BadInput, PeerLost, Refused
from meshinfer.base.ids import ModelId
from meshinfer.cli.app import app
from meshinfer.engine import cross_build
from meshinfer.extras.kits import making, setup_home, sharing
from meshinfer.extras.kits.models import extras_for, model_warnings
from meshinfer.extras.kits.server import ShareServer
from meshinfer.extras.kits.systems import LINUX, MACOS, SYSTEMS, WINDOWS
from meshinfer.models.exports import read_export
from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.node.records.files import read_records, write_records
from meshinfer.planning.model_card import EngineCard
from meshinfer.system.environments import packages_of
from meshinfer.system.kit import installation
from meshinfer.system.kit.contents import JOIN_CODE, KitContents, KitFile, KitSource, kept_kit, kit_in, publish_kit
from meshinfer.system.native.llama_kernels import library_name
from meshinfer.transport import mesh_key
from meshinfer.wire.model_records import OWN, ModelRecord, ModelSettings
from tests.cli.powershell import POWERSHELL, run_powershell
from tests.outside_tools import required_program
from tests.tools.tiny_model import describe_tiny, write_tiny_model

TINY = ModelId("owner/tiny")
WHEEL = "software/wheels/meshinfer-1-py3-none-any.whl"
build_version = cache(build.build_version)


def write_kit(directory: Path, systems: tuple[str, ...] = tuple(SYSTEMS), **scripts: bytes) -> KitContents:
    """A kit with the real scripts, unless they are named by their suffix."""
    files = [(f"software/python-{name}.tar.gz", "python", (name,), name.encode()) for name in systems]
    files.append((WHEEL, "program", systems, b"meshinfer"))
    for name in making.SCRIPTS:
        real = Path(making.__file__).with_name(name).read_bytes()
        files.append((name, "script", systems, scripts.get(name.rpartition(".")[2], real)))
    for path, _, _, content in files:
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content)
    listed = (
        KitFile(path, len(data), hashlib.sha256(data).hexdigest(), role, users) for path, role, users, data in files
    )
    publish_kit(contents := KitContents(build_version(), tuple(listed)), directory)
    return contents


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An offline laptop that keeps a kit, and has a model with two own models."""

    def offline(*_: object) -> None:
        raise PeerLost("the package index does not answer")

    monkeypatch.setattr(sharing, "plan_kit", offline)
    monkeypatch.setattr(sharing, "build_version", build_version)
    write_kit(kept_kit(home := tmp_path / "home"))
    pull(
        str(write_tiny_model(tmp_path / "tiny")),
        ModelStore(home / "models"),
        lambda _: None,
        TINY,
        describe=describe_tiny,
    )
    write_records(
        home, [ModelRecord(OWN, name, TINY, 1, ModelSettings(f"prompt of {name}")) for name in ("clerk", "diary")]
    )
    return home


@pytest.fixture
def stick(tmp_path: Path) -> Path:
    return tmp_path / "Zoë's stick"


def run(home: Path, *arguments: object, code: int = 0) -> str:
    done = CliRunner().invoke(app, [*map(str, arguments), "--home", str(home)], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


def all_bytes(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())


@contextmanager
def serving(directory: Path) -> Generator[ShareServer]:
    with ShareServer(("127.0.0.1", 0), directory, kit_in(directory), "/c0de", lambda _: None) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield server
        server.shutdown()


# --- writing a stick ------------------------------------------------------------------------------


def test_a_kept_kit_goes_onto_a_stick_with_only_the_named_model(home: Path, stick: Path, tmp_path: Path):
    code = mesh_key.join(home, mesh_key.new_join_code().reveal()).code.reveal()

    output = run(home, "share", "--to", stick, "--model", "clerk")

    assert output.index("in all") < output.index("writing the software")
    assert all(file.is_in(stick) for file in kit_in(stick).files)
    assert [each in all_bytes(stick) for each in (b"prompt of clerk", b"diary", code.encode())] == [True, False, False]
    assert "clerk is here, with its settings" in run(tmp_path / "other", "pull", stick / "models" / "owner--tiny")
    assert [each.settings.system for each in read_records(tmp_path / "other") if each.kind == OWN] == [
        "prompt of clerk"
    ]


def test_a_second_run_repairs_the_stick_and_names_earlier_models(home: Path, stick: Path):
    run(home, "share", "--to", stick, "--model", TINY)
    (stick / WHEEL).write_bytes(b"meshinfeR")
    (stick / "kit.txt").write_bytes(b"")
    (outdated := stick / "software" / "wheels" / "old.whl").touch()
    (notes := stick / "notes.txt").touch()

    assert "still has the models of earlier runs: owner--tiny" in run(home, "share", "--to", stick)
    assert all(file.is_in(stick) for file in kit_in(stick).files)
    assert (outdated.exists(), notes.exists()) == (False, True)


def test_a_later_run_only_adds(home: Path, stick: Path):
    run(home, "share", "--to", stick, "--for", "linux", "--model", "clerk")
    assert kit_in(stick).systems == ["linux"]
    run(home, "share", "--to", stick, "--for", "windows", "--model", "diary")
    assert (kit_in(stick).systems, kit_in(kept_kit(home)).systems) == (["linux", "windows"], [*SYSTEMS])
    assert {each.key for each in read_export(stick / "models" / "owner--tiny").records} == {"clerk", "diary"}
    assert "name one of them" in run(home, "pull", stick, code=1).lower()


def test_an_unreachable_index_costs_no_build_of_llama_cpp(stick: Path, unused_url: str):
    path = f"software/llama/cpu/llama_cpp_python-{LLAMA_VERSION}-py3-none-win_amd64.whl"
    contents = write_kit(stick)
    (stick / path).parent.mkdir(parents=True)
    (stick / path).touch()
    wheel = KitFile(path, 0, hashlib.sha256().hexdigest(), "llama", ("windows",))
    publish_kit(replace(contents, files=(*contents.files, wheel)), stick)
    plan = making.KitPlan([WINDOWS], [], {WINDOWS: []}, {WINDOWS: []})

    making._add_llama(plan, unused_url, [stick])

    assert [each.url for each in plan.downloads[WINDOWS]] == [(stick / path).as_uri()]
    assert "Vulkan build is missing. Run this again when" in plan.lacks[0][1]


def test_an_earlier_release_replaces_neither_a_stick_nor_an_installation(home: Path, stick: Path, tmp_path: Path):
    publish_kit(replace(write_kit(stick), build="99.0.0+0000000"), stick)
    assert "has a later release" in run(home, "share", "--to", stick, code=1)

    (packages_of(tmp_path / "app") / "meshinfer-99.0.0.dist-info").mkdir(parents=True)
    with pytest.raises(Refused, match="--downgrade"):
        installation._install(tmp_path / "app", KitSource(str(kept_kit(home))), kept_kit(home), ())


@pytest.mark.posix("links")
@pytest.mark.parametrize("other", ["", ".local/bin", "bin"])
def test_another_installation_on_the_path_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], other: str
):
    for folder in filter(None, ("app/bin", other)):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "meshinfer").touch(0o755)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))

    typed = installation._provide_command(tmp_path / "app")

    assert typed == (str(tmp_path / "app" / "bin" / "meshinfer") if other else "~/.local/bin/meshinfer")
    assert ("still starts another installation" in capsys.readouterr().out) == bool(other)


def test_the_join_code_goes_onto_a_stick_only_on_request_and_no_further(home: Path, stick: Path, tmp_path: Path):
    assert "Anybody who reads it can join" in run(home, "share", "--to", stick, "--join-code", "--model", TINY)
    code, other = mesh_key.remembered_code(home), tmp_path / "other"
    assert setup_home._join(KitSource(str(stick)), other)
    assert mesh_key.remembered_code(other) == code

    KitSource(str(stick)).copy_kit(kit_in(stick), kept_kit(other), lambda *_: None)
    assert code.reveal().encode() not in all_bytes(kept_kit(other))
    with serving(stick) as server:
        paths = (WHEEL, JOIN_CODE, "models/owner--tiny/config.json", "software/", f"software/%2e%2e/{JOIN_CODE}")
        url = f"http://127.0.0.1:{server.server_port}/c0de"
        assert [httpx.get(f"{url}/{path}", trust_env=False).status_code for path in paths] == [200, 404, 404, 404, 404]

    assert "was deleted from the kit" in run(home, "share", "--to", stick)
    assert not (stick / JOIN_CODE).exists()


def test_a_member_of_another_mesh_stays_in_it(home: Path, stick: Path, tmp_path: Path):
    run(home, "share", "--to", stick, "--join-code")
    own = mesh_key.join(tmp_path / "other", mesh_key.new_join_code().reveal()).code
    setup_home._join(KitSource(str(stick)), tmp_path / "other")
    assert mesh_key.remembered_code(tmp_path / "other") == own


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--model", TINY), "--model goes only onto a stick"),
        (("--join-code",), "--join-code goes only onto a stick"),
        (("--for", "linux,amiga"), "there is no system 'amiga'"),
        (("--extra", "rocm"), "there is no extra 'rocm'"),
        (("--extra", "cuda"), "the package index does not answer"),
        (("--kernels", __file__), "is no intact wheel"),
        (("--model", "tyni", "--to", "STICK"), "no model is called 'tyni'"),
    ],
)
def test_a_wish_that_cannot_be_met_is_refused(home: Path, stick: Path, arguments: tuple[str, ...], text: str):
    assert text in run(home, "share", *(stick if each == "STICK" else each for each in arguments), code=1)
    assert not stick.exists()


@pytest.mark.parametrize("name", ["models/mine.gguf", "install.sh", "software/mine.txt"])
def test_a_kit_replaces_no_file_of_the_user(home: Path, stick: Path, name: str):
    (stick / name).parent.mkdir(parents=True)
    (stick / name).write_bytes(b"mine")
    assert "meshinfer did not make it" in run(home, "share", "--to", stick, code=1)
    assert all_bytes(stick) == b"mine"


@pytest.mark.parametrize(
    ("number", "text"),
    [(errno.ENOSPC, "is full"), (errno.EROFS, "write protection"), (errno.EIO, "Connect the disk")],
)
def test_a_failing_stick_keeps_its_earlier_kit(
    home: Path, stick: Path, monkeypatch: pytest.MonkeyPatch, number: int, text: str
):
    earlier = write_kit(stick, ("linux",), sh=b"earlier")

    def fail(_: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fail)
    assert text in run(home, "share", "--to", stick, "--for", "all", code=1)
    assert kit_in(stick) == earlier
    assert all(file.is_in(stick) for file in earlier.files)


def test_a_stick_that_is_too_small_is_refused_before_anything_is_written(
    home: Path, stick: Path, monkeypatch: pytest.MonkeyPatch
):
    nearly_full = shutil.disk_usage(home)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: nearly_full)
    assert "the kit needs" in run(home, "share", "--to", stick, code=1)
    assert not any(stick.iterdir())


def test_a_damaged_kept_kit_is_named_and_not_passed_on(home: Path, stick: Path):
    (kept_kit(home) / WHEEL).write_bytes(b"meshinfeR")
    assert "any.whl is damaged" in run(home, "share", "--to", stick, code=1)
    assert not any(stick.iterdir())


def test_the_kit_of_another_build_is_not_passed_on(home: Path):
    publish_kit(replace(kit_in(kept_kit(home)), build="0.1.0+0000000"), kept_kit(home))
    assert not sharing.uses_full_kit(sharing.KitOptions(), None, home)


def test_a_full_kit_replaces_a_repacked_one_and_never_the_reverse(home: Path, stick: Path, tmp_path: Path):
    publish_kit(replace(write_kit(stick, ("linux",)), repacked_for="3.11"), stick)
    run(home, "share", "--to", stick)
    assert (kit_in(stick).systems, kit_in(stick).repacked_for) == ([*SYSTEMS], "")
    assert sharing.uses_full_kit(sharing.KitOptions(), stick, tmp_path / "home without a kit")


def test_an_export_gets_a_folder_of_its_own_beside_other_files(home: Path, stick: Path):
    stick.mkdir()
    (stick / "config.json").write_bytes(b"mine")
    for _ in range(2):
        assert "owner--tiny" in run(home, "export", "tiny", stick)
    assert sorted(each.name for each in stick.iterdir()) == ["config.json", "owner--tiny"]


def test_an_import_keeps_an_own_model_that_was_changed_since(home: Path, stick: Path):
    run(home, "export", "clerk", stick)
    write_records(home, [changed := ModelRecord(OWN, "clerk", TINY, 2, ModelSettings("changed"))])
    assert "clerk stays as it is defined here" in run(home, "pull", stick)
    assert changed in read_records(home)


# --- what a kit lacks -----------------------------------------------------------------------------


def test_a_system_that_cannot_run_a_model_is_named(home: Path):
    contents, info = kit_in(kept_kit(home)), ModelStore(home / "models").info(TINY)
    assert "Windows runs owner/tiny only on MLX" in next(model_warnings(info, contents))

    card = replace(info.card, engines=(EngineCard("llama", (1,)),))
    llama = KitFile("software/llama/cpu/a.whl", 0, "", "llama", ("linux", "linux-arm", "windows"))
    (warning,) = model_warnings(replace(info, card=card), replace(contents, files=(*contents.files, llama)))
    assert warning.startswith("macOS cannot run owner/tiny without llama.cpp. Add `--extra llama`")
    assert extras_for([card]) == {"llama"}


@pytest.mark.parametrize("has_wheel", [False, True])
def test_kernels_come_from_a_wheel_of_the_same_sources_or_their_lack_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], has_wheel: bool
):
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path))
    monkeypatch.setenv("PATH", "")
    name = library_name("x86-64-v3", ".dll") if has_wheel else "x86-64-v3-0123456789abcdef.dll"
    with zipfile.ZipFile(wheel := tmp_path / "release.whl", "w") as archive:
        archive.writestr(f"meshinfer/engine/llama/cpu/{name}", b"compiled")
    monkeypatch.setattr(sys, "argv", ["", "x86_64", ".dll", str(tmp_path / "out"), "--llama", f"--wheel={wheel}"])

    cross_build.main()

    assert [each.name for each in tmp_path.glob("out/llama/*")] == [name] * has_wheel
    assert ("this laptop has no x86_64-w64-mingw32-g++" in capsys.readouterr().out) != has_wheel


def test_each_system_gets_the_wheels_of_its_oldest_release():
    kinds = ("manylinux_2_28_x86_64", "manylinux_2_39_x86_64", "musllinux_1_2_x86_64", "win_amd64")
    names = [f"a-1-cp314-cp314-{each}.whl" for each in (*kinds, *(f"macosx_{n}_0_arm64" for n in (11, 15, 26)))]
    assert [each.best_wheels(names) for each in (LINUX, WINDOWS, MACOS)] == [[names[0]], [names[3]], [names[4]]]
    assert MACOS.best_wheels(names, for_each_release=True) == names[4:]


# --- installing -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path", ["../outside", "/etc/passwd", "software/../../outside", "models/a/config.json", JOIN_CODE]
)
def test_a_list_names_nothing_outside_its_software(path: str):
    with pytest.raises(BadInput, match="is damaged"):
        KitContents.decode(KitContents("1", (KitFile(path, 0, "", "script", ("linux",)),)).encode(), "kit.txt")


def test_a_copy_tells_a_damaged_file_from_a_lost_source(stick: Path, tmp_path: Path):
    contents = write_kit(stick)
    with serving(stick) as server:
        served = KitSource(f"http://127.0.0.1:{server.server_port}/c0de")
        (stick / WHEEL).write_bytes(b"meshinfeR")
        for source in (served, KitSource(str(stick))):
            with pytest.raises(BadInput, match=r"any\.whl.* is damaged"):
                source.copy_kit(contents, tmp_path / "copy", lambda *_: None)
    stick.rename(tmp_path / "pulled")
    for source in (served, KitSource(str(stick))):
        with pytest.raises(Refused, match="cannot be read"):
            source.copy_kit(contents, tmp_path / "copy", lambda *_: None)
    assert kit_in(tmp_path / "copy") is None


def test_a_bare_python_imports_the_installer():
    start = (
        f"import sys; sys.path.insert(0, {str(Path(meshinfer.__file__).parents[1])!r}); import {installation.__name__}"
    )
    assert subprocess.run([sys.executable, "-I", "-S", "-c", start], check=False).returncode == 0


def break_kit(stick: Path, fault: str, system: str) -> None:
    contents = write_kit(stick, tuple(each for each in SYSTEMS if each != system or fault != "system"))
    python, listing = stick / "software" / f"python-{system}.tar.gz", stick / "kit.txt"
    if fault == "python":
        python.write_bytes(b"damaged")
    elif fault == "missing":
        python.unlink()
    elif fault == "list":
        listing.write_bytes(listing.read_bytes().partition(b"\n")[2])
    elif fault == "version":
        publish_kit(replace(contents, repacked_for="3.99"), stick)


FAULTS = {"system": "This kit has nothing for", "python": ".tar.gz is damaged", "missing": ".tar.gz is missing", "list": "kit.txt is damaged"}  # fmt: skip


@pytest.mark.posix("a shell script")
@pytest.mark.parametrize(("fault", "text"), [*FAULTS.items(), ("version", "`uv python install 3.99`")])
def test_the_shell_script_names_a_fault_and_installs_nothing(stick: Path, tmp_path: Path, fault: str, text: str):
    break_kit(stick, fault, installation.this_system())
    variables = {"HOME": str(tmp_path / "user"), "PATH": f"{os.defpath}:/usr/sbin"}
    done = subprocess.run(["sh", stick / "install.sh"], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, text in done.stderr) == (1, True), done.stderr
    assert all_bytes(tmp_path / "user") == b""


@pytest.mark.slow
@pytest.mark.skipif(POWERSHELL is None, reason="it needs PowerShell 7 (pwsh) on the PATH")
@pytest.mark.parametrize("fault", FAULTS)
def test_the_powershell_script_names_a_fault_and_installs_nothing(stick: Path, tmp_path: Path, fault: str):
    break_kit(stick, fault, "windows")
    done = run_powershell(stick / "install.ps1", OS="Windows_NT", LOCALAPPDATA=str(tmp_path / "user"))
    assert (done.returncode, FAULTS[fault] in done.stdout) == (1, True), done.stdout + done.stderr
    assert all_bytes(tmp_path / "user") == b""


def test_the_address_is_a_page_for_browsers_and_an_installer_for_the_terminal(stick: Path):
    write_kit(stick, ("linux",))
    with serving(stick) as server, httpx.Client(trust_env=False) as client:
        address = f"127.0.0.1:{server.server_port}"
        statuses = [
            client.request(method, f"http://{address}{path}/kit.txt").status_code
            for path in ("/c0de", "", "/c0d")
            for method in ("GET", "HEAD")
        ]
        page = client.get(f"http://{address}/c0de", headers={"accept": "text/html"}).text
        scripts = [
            client.get(f"http://{address}/c0de", headers={"host": "a'; reboot '", "user-agent": each}).text
            for each in ("curl", "Mozilla/5.0 WindowsPowerShell/5.1")
        ]
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EADDRINUSE):
            ShareServer(("127.0.0.1", server.server_port), stick, server.kit, "/c0de", lambda _: None)
    assert statuses == [200, 200, 403, 403, 403, 403]
    assert re.findall(r"<pre>(.*)</pre>", html.unescape(page)) == [server.commands(address)["a terminal on Linux"]]
    assert scripts[0].startswith("kit_address='http://areboot/c0de' ")
    assert scripts[1].startswith("& {\n$KitAddress, $KitDigest = 'http://areboot/c0de', ")


@pytest.mark.posix("the lines for Linux and macOS")
@pytest.mark.parametrize("terminal", ["Linux", "Mac", pytest.param("Windows", marks=pytest.mark.slow)])
def test_a_printed_line_runs_only_the_script_whose_digest_it_has(stick: Path, terminal: str):
    for program in {"Linux": ("sha256sum", "curl"), "Mac": ("shasum", "curl"), "Windows": ("pwsh",)}[terminal]:
        required_program(program)
    kit = write_kit(stick, sh=b'echo "ran $kit_digest"\n', ps1=b'"ran $KitDigest"\r\n')

    def typed(line: str) -> subprocess.CompletedProcess[str]:
        if terminal == "Windows":
            return run_powershell(line, NO_PROXY="*")
        return subprocess.run(
            ["sh", "-c", line], env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False
        )

    with serving(stick) as server:
        address = f"127.0.0.1:{server.server_port}"
        line = next(line for title, line in server.commands(address).items() if terminal in title)
        assert typed(line).stdout == f"ran {hashlib.sha256(kit.encode()).hexdigest()}\n"
        for name in ("install.sh", "install.ps1"):
            (stick / name).write_bytes(b"echo ran\n")
        refused = typed(line)
    assert (refused.returncode, "ran" in refused.stdout, "Wrong digest" in refused.stdout + refused.stderr) == (
        1,
        False,
        True,
    )
