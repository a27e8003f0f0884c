"""Only `meshinfer.system` uses what differs between operating systems. An import contract covers whole modules."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import meshinfer

PACKAGE = Path(meshinfer.__file__).parent
EXEMPT = {"system", "_vendor"}
ATTRIBUTE = re.compile(
    r"sys\.platform|os\.name|host\.is_(linux|macos|windows)"
    r"|mimetypes\.\w+"  # Windows has them in the registry, where some programs make .js text/plain
    r"|os\.(fork|exec[lv]\w*|(posix_)?spawn\w*|system|popen|kill|killpg|setsid|nice|[gs]etpriority|sched_\w+|p(read|write)v?|gete?uid|O_NOFOLLOW)"
    r"|socket\.(socketpair|send_fds|recv_fds|SCM_RIGHTS|AF_UNIX|TCP_(KEEP\w+|INFO|USER_TIMEOUT|WINDOW_CLAMP))"
    r"|lowlevel\.FdStream|lowlevel\.open_process|trio\.(open_signal_receiver|run_process)"
)
ALLOWED = {"engine/mlx/": "host.is_linux", "extras/simulator/": "/dev/shm"}
"""MLX is built differently for each system. The simulator keeps its homes in memory where that folder exists."""
SYSTEMS = {"linux", "darwin", "win32", "windows"}
KEYWORDS = {"pass_fds", "preexec_fn"}
OPENS_FILE = re.compile(r"(read_text|write_text|open|TemporaryFile)\(")
PATH = re.compile(r"/(proc|sys|dev)(/|$)")


def system_uses(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ast.Name(owner) | ast.Attribute(attr=owner), name):
                if ATTRIBUTE.fullmatch(f"{owner}.{name}"):
                    yield f"{owner}.{name}"
            case ast.ImportFrom(str(module), names):
                owner = module.rpartition(".")[2]
                yield from (name for each in names if ATTRIBUTE.fullmatch(name := f"{owner}.{each.name}"))
            case ast.Compare(comparators=[ast.Constant(str(name))]) if name.lower() in SYSTEMS:
                yield name
            case ast.keyword(str(name)) if name in KEYWORDS:
                yield name
            case ast.Constant(str(text)) if PATH.match(text):
                yield text
            case _:
                pass


def default_encodings(source: str) -> Iterator[int]:
    """The lines that open a text file in the system's encoding, which on Windows is not UTF-8."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and all(each.arg != "encoding" for each in node.keywords):
            match node.func, node.args:
                case (ast.Attribute(attr="read_text"), []) | (ast.Attribute(attr="write_text"), [_]):
                    yield node.lineno
                case (ast.Name("open"), [_]) | (ast.Attribute(attr="open"), []) if not node.keywords:
                    yield node.lineno
                case ast.Name(name) | ast.Attribute(attr=name), [*_, ast.Constant(str(mode))]:
                    if OPENS_FILE.search(f"{name}(") and re.fullmatch("[rwaxt+]+", mode):
                        yield node.lineno
                case _:
                    pass


def test_other_packages_use_nothing_specific_to_a_system() -> None:
    found = [
        f"{path.relative_to(PACKAGE)}: {use}"
        for path in PACKAGE.rglob("*.py")
        if path.relative_to(PACKAGE).parts[0] not in EXEMPT
        for use in system_uses(path.read_text(encoding="utf-8"))
        if not any(path.is_relative_to(PACKAGE / place) and use == allowed for place, allowed in ALLOWED.items())
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "sys.platform.startswith('linux')",
        "platform.system() == 'Darwin'",
        "from meshinfer.system.host import is_macos",
        "os.execve(program, [], {})",
        "from os import killpg",
        "Popen(command, pass_fds=(3,))",
        "open(f'/proc/{pid}/stat')",
        "trio.lowlevel.FdStream(0)",
    ],
)
def test_each_kind_of_use_is_found(source: str) -> None:
    assert len(list(system_uses(source))) == 1


def test_text_files_name_their_encoding() -> None:
    """Ruff's PLW1514 overlooks most paths, because it does not infer their type."""
    found = [
        f"{path.relative_to(PACKAGE)}:{line}"
        for path in PACKAGE.rglob("*.py")
        if "_vendor" not in path.parts and OPENS_FILE.search(source := path.read_text(encoding="utf-8"))
        for line in default_encodings(source)
    ]
    assert found == []


def test_each_default_encoding_is_found() -> None:
    wrong = ["(a / b).read_text()", "a.write_text(b)", "open(a)", "a.open()", "a.open('a')", "os.fdopen(a, 'w')"]
    wrong += ["tempfile.NamedTemporaryFile('w')"]
    right = ["a.read_text('ascii')", "a.write_text(b, encoding='utf-8')", "open(a, 'rb')", "channels.open(a)"]
    assert [*default_encodings("\n".join(wrong + right))] == [*range(1, len(wrong) + 1)]
