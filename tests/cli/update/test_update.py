"""`meshinfer update` finds a release, says what it changes, and runs nothing unverified. The installers are stand-ins.

`tests/releases/test_update_command.py` has the real ones.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import meshinfer
from meshinfer.base.errors import Refused
from meshinfer.base.ids import NodeId
from meshinfer.cli.agents.agent_lookup import require_updated_agent
from meshinfer.cli.app import app
from meshinfer.cli.update import command, others, sources
from meshinfer.cli.update.others import OtherLaptop, effects, left_behind
from meshinfer.extras.kits.server import ShareServer
from meshinfer.system import checkout, locked_install
from meshinfer.system.kit.contents import KitContents, KitFile, publish_kit
from meshinfer.system.kit.installation import this_system
from meshinfer.transport.mesh_key import new_join_code, store_roster
from meshinfer.wire.codec import PROTOCOL_VERSION
from meshinfer.wire.roster import Roster, RosterEntry
from tests.cli.scripted_agent import ScriptedAgent
from tests.outside_tools import required_program

pytestmark = pytest.mark.posix("on Windows, the installer outlives the command")

NEXT = PROTOCOL_VERSION + 1


def release(version: str, home_format: int = command.HOME_FORMAT) -> dict[str, str]:
    """The files of a release whose installer writes its arguments into the home."""
    note = "open(os.environ['MESHINFER_HOME'] + '/ran', 'w').write(json.dumps(sys.argv[1:]))"
    return {
        "meshinfer/__init__.py": f'__version__ = "{version}"\n',
        "meshinfer/wire/codec.py": f"PROTOCOL_VERSION = {NEXT}\n",
        "meshinfer/config.py": f"HOME_FORMAT = {home_format}\n",
        "meshinfer/cli/update/__init__.py": "",
        "meshinfer/system/staged_update.py": f"import json, os, sys\ndef main(): {note}",
    }


def write_wheel(directory: Path, version: str, tag: str = "any", home_format: int = command.HOME_FORMAT) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(wheel := directory / f"meshinfer-{version}-py3-none-{tag}.whl", "w") as archive:
        for name, text in release(version, home_format).items():
            archive.writestr(name, text)
    return wheel


def git(directory: Path, *arguments: str | Path) -> None:
    identity = "-c", "user.name=a", "-c", "user.email=a@example.org"
    subprocess.run([required_program("git"), "-C", directory, *identity, *arguments], check=True, capture_output=True)


def commit(repository: Path, version: str) -> None:
    for name, text in release(version).items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text, encoding="utf-8")
    git(repository, "init", "--initial-branch=main")
    git(repository, "add", ".")
    git(repository, "commit", "-m", version)


@pytest.fixture
def ran(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (home := tmp_path / "home").mkdir()
    monkeypatch.setenv("MESHINFER_HOME", str(home))
    return home / "ran"


def run(*arguments: str | Path, code: int = 0, typed: str | None = None) -> str:
    result = CliRunner().invoke(app, ["update", *map(str, arguments)], input=typed)
    assert result.exit_code == code, (result.output, result.exception)
    return " ".join(result.output.split())


def test_a_wheel_beside_the_first_is_installed_only_by_name(tmp_path: Path, ran: Path, monkeypatch: pytest.MonkeyPatch):
    first = write_wheel(tmp_path, meshinfer.__version__)
    monkeypatch.setattr(sources, "installed_origin", lambda: {"url": first.as_uri(), "archive_info": {}})
    assert "is up to date" in run("--yes"), "not even a file that has replaced the first is installed"
    wheels = [write_wheel(tmp_path, *each) for each in (("98.0",), ("100.0",), ("101.0", "linux_sparc"))]
    for arguments in (("--yes",), (tmp_path, "--yes")):
        assert f'run `meshinfer update "{wheels[1]}"`' in run(*arguments, code=1)
    assert "has meshinfer 100.0" in run(wheels[1], "--check")
    assert not ran.exists()
    run(wheels[1])
    environment, project, origin = json.loads(ran.read_bytes())
    assert (environment, project, json.loads(origin)["url"]) == (sys.prefix, str(wheels[1]), wheels[1].as_uri())


def test_upgrade_steps_and_a_conversion_of_the_home_come_before_the_question(tmp_path: Path, ran: Path):
    sections = {"99.0": "**Renew** the\n  keys.", "98.0": "Free the disk.", meshinfer.__version__: "Long done."}
    log = "".join(
        f"\n## {name}\n### Upgrade steps\n\n- {text}\n\n### Fixed\n\n- A fault.\n" for name, text in sections.items()
    )
    with zipfile.ZipFile(wheel := write_wheel(tmp_path, "99.0", home_format=99), "a") as archive:
        archive.writestr("meshinfer/CHANGELOG.md", log)
    said = run(wheel, code=1)
    assert "you cannot go back" in said
    assert "Upgrade step: Renew the keys. Upgrade step: Free the disk. meshinfer:" in said
    assert not ran.exists()


def test_going_back_needs_a_release_that_opens_the_home(tmp_path: Path, ran: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert "keeps no previous release" in run("--back", code=1)
    shutil.unpack_archive(write_wheel(tmp_path, "0.1"), tmp_path / "previous", "zip")
    monkeypatch.setattr(sources, "previous_code", lambda _: tmp_path / "previous")
    assert "has meshinfer 0.1" in run("--back", "--check")
    monkeypatch.setattr(command, "HOME_FORMAT", command.HOME_FORMAT + 1)
    assert "cannot open the home" in run("--back", "--yes", code=1)


def test_a_git_url_keeps_its_branch(tmp_path: Path, ran: Path, monkeypatch: pytest.MonkeyPatch):
    commit(repository := tmp_path / "repository", "99.0")
    git(repository, "branch", "stable")
    commit(repository, "100.0")
    assert "has meshinfer 99.0" in run(f"git+{repository.as_uri()}@stable")
    origin = json.loads(json.loads(ran.read_bytes())[2])
    monkeypatch.setattr(sources, "installed_origin", lambda: origin)
    assert "has meshinfer 99.0" in run("--check")
    git(repository, "branch", "--force", "stable", "main")
    assert "has meshinfer 100.0" in run("--check")


@pytest.mark.ci
def test_a_clone_is_up_to_date_only_with_its_packages(tmp_path: Path, ran: Path, monkeypatch: pytest.MonkeyPatch):
    commit(repository := tmp_path / "repository", "98.0")
    git(tmp_path, "clone", repository, clone := tmp_path / "clone")
    monkeypatch.setattr(sources, "_OWN", clone)
    monkeypatch.setattr(sources, "installed_origin", lambda: {"url": clone.as_uri(), "dir_info": {"editable": True}})
    monkeypatch.setattr(sources, "sysconfig", SimpleNamespace(get_path=lambda _: tmp_path))
    (tmp_path / locked_install.STAMP).write_bytes(locked_install._digest(clone))
    assert "is up to date" in run()
    commit(repository, "99.0")
    (clone / "meshinfer" / "__init__.py").write_text("mine", encoding="utf-8")
    assert "git stash" in run(code=1)
    git(clone, "stash")
    git(clone, "pull")
    monkeypatch.setattr(checkout, "version_in", lambda _: "98.0")
    assert ("99.0, and this laptop has 98.0" in run(), json.loads(ran.read_bytes())[3]) == (True, str(clone))
    commit(repository, "100.0"), commit(clone, "99.1")
    assert "has commits that its upstream lacks" in run(code=1)
    git(clone, "checkout", "--detach")
    assert "follows no upstream branch" in run("--check", code=1)


def test_bad_sources_change_nothing(tmp_path: Path, ran: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sources, "installed_origin", dict)
    (damaged := tmp_path / "damaged.whl").write_bytes(b"no archive")
    zipfile.ZipFile(other := tmp_path / "other.whl", "w").close()
    for arguments, reason in (
        ((), "was installed from a kit"),
        ((write_wheel(tmp_path, "0.1.0"),), "`meshinfer update --back` returns"),
        ((tmp_path, "--back"), "takes no source"),
        ((write_wheel(tmp_path, "99.0"), "--digest", "1234"), "verifies only another laptop's kit"),
        ((damaged,), "is no intact wheel"),
        ((other,), "holds no release"),
        ((tmp_path / "missing",), "no release at"),
        (("anna",), "no release at"),
        ((f"git+{tmp_path.as_uri()}/missing",), "`git fetch` fails"),
    ):
        assert reason.casefold() in run(*arguments, code=1).casefold()
    assert not ran.exists()


@pytest.fixture
def share(tmp_path: Path) -> Iterator[ShareServer]:
    kit = tmp_path / "kit"
    wheel = write_wheel(kit / "software", "99.0")
    (kit / "install.sh").write_text('echo "$kit_digest $*" > "$MESHINFER_HOME/ran"', encoding="utf-8")
    files = (KitFile.of(path, kit, role, [this_system()]) for path, role in ((wheel, "program"), (kit / "install.sh", "script")))  # fmt: skip
    publish_kit(contents := KitContents("99.0+0000000", tuple(files)), kit)
    with ShareServer(("127.0.0.1", 0), kit, contents, "/0123456789", lambda _: None) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_another_laptops_kit_runs_only_with_its_digest(share: ShareServer, ran: Path, monkeypatch: pytest.MonkeyPatch):
    _, _, address, option, digest = share.update_command(f"127.0.0.1:{share.server_port}").split()
    assert "has meshinfer 99.0" in run(address, "--check")
    assert "not verified" in run(address, "--yes", code=1)
    for wrong in (digest[:9], digest[::-1]):
        assert "another digest" in run(address, option, wrong, code=1)
    monkeypatch.setattr(command, "is_terminal", lambda _: True)
    assert digest not in run(address, "--yes", typed="y\n", code=1)
    assert not ran.exists()

    run(address, "--yes", typed=f"{digest.upper()}\n")
    assert ran.read_text(encoding="utf-8").startswith(digest.replace("-", ""))

    ran.unlink()
    (share.directory / "install.sh").write_text('touch "$MESHINFER_HOME/ran"', encoding="utf-8")
    assert "damaged" in run(address, option, digest, "--yes", code=1)
    assert not ran.exists()


def test_a_member_is_asked_first(tmp_path: Path, ran: Path, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(others, "api_of", lambda _: agent.url)
    members = [{"node_id": name[0], "name": name} for name in ("anna", "ben", "chris")]
    agent.says("/members", {"members": members, "other_releases": [{"node_id": "c", "protocol": NEXT}]})
    agent.says("/topology", {"nodes": {}})
    agent.says("/node_id", "a")
    wheel = write_wheel(tmp_path, "99.0")
    said = run(wheel, code=1)
    assert ("will work with chris again" in said, "This laptop and ben then count" in said) == (True, True)
    assert not ran.exists()
    assert "Still to update: ben." in run(wheel, "--yes")


def test_a_member_is_asked_first_also_while_its_agent_is_stopped(tmp_path: Path, ran: Path):
    members = tuple(RosterEntry(NodeId(name)) for name in ("anna", "ben"))
    store_roster(ran.parent, Roster(new_join_code().reveal(), members=members))
    assert "The protocol changes" in run(write_wheel(tmp_path, "99.0"), code=1)
    assert not ran.exists()


def test_with_the_same_protocol_only_the_restart_is_noticed():
    laptops = [OtherLaptop("ben", PROTOCOL_VERSION, "1.0"), OtherLaptop("chris", PROTOCOL_VERSION, "2.0")]
    (line,) = effects(laptops, PROTOCOL_VERSION)
    assert "move to ben, chris" in line
    assert left_behind(laptops, "2.0", PROTOCOL_VERSION) == "ben"
    assert left_behind(laptops, "1.5", PROTOCOL_VERSION) == "ben"
    assert (len(effects(None, PROTOCOL_VERSION)), len(effects(None, NEXT))) == (0, 1)


def test_an_agent_of_an_earlier_release_gets_no_command_that_it_may_misread(agent: ScriptedAgent):
    agent.says("/node_id", "a")
    agent.says("/topology", {"nodes": {"a": {"version": f"{meshinfer.__version__}+0000000"}}})
    require_updated_agent(agent.url, "", "delete more")
    agent.says("/topology", {"nodes": {"a": {"version": "0.9.0+0000000"}}})
    with pytest.raises(Refused, match=r"runs 0\.9\.0, which may delete more"):
        require_updated_agent(agent.url, "", "delete more")
