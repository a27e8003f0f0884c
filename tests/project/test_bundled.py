"""The build fetches bundled libraries as the user's pip and npm settings say. The registries are a server of this test."""

from __future__ import annotations

import base64
import hashlib
import io
import os
import runpy
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

BUNDLED = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "bundled.py"))
unpack_all, CannotFetch = BUNDLED["unpack_all"], BUNDLED["CannotFetch"]
WHEEL, TARBALL = "lib-1.0-py3-none-any.whl", "widget-2.0.tgz"


def wheel() -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("lib/__init__.py", "")
        archive.writestr("examples/demo.py", "")
        archive.writestr("lib-1.0.dist-info/LICENSE", "MIT")
        archive.writestr("lib-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: lib\nVersion: 1.0\n")
        archive.writestr("lib-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
    return content.getvalue()


def tarball() -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz") as archive:
        for name, text in {"LICENSE": b"BSD", "w.mjs": b'import{h}from"core";\n//# sourceMappingURL=w.map'}.items():
            member = tarfile.TarInfo(f"package/{name}")
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text))
    return content.getvalue()


class Registry(ThreadingHTTPServer):
    """Serves `files` by the last part of a path, and notes each path with its credentials."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = {WHEEL: wheel(), TARBALL: tarball(), "": f'<a href="{WHEEL}">{WHEEL}</a>'.encode()}
        self.asked: list[tuple[str, str | None]] = []
        self.host = f"127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        self.server.asked.append((self.path, self.headers["authorization"]))
        content = self.server.files.get(self.path.rpartition("/")[2])
        self.send_response(404 if content is None else 200)
        self.send_header("content-type", "text/html" if self.path.endswith("/") else "application/octet-stream")
        self.end_headers()
        self.wfile.write(content or b"")

    def log_message(self, *_arguments: object) -> None: ...


@pytest.fixture
def registry() -> Iterator[Registry]:
    with Registry() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def project(tmp_path: Path, registry: Registry, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project with one library of each registry, on a machine without Node. The wheel is downloaded already."""
    for name in list(os.environ):
        if name.lower().startswith(("pip_", "uv_", "npm_config_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    (tmp_path / ".npmrc").write_text(f"registry=http://{registry.host}/\n")
    (tmp_path / "pyproject.toml").write_text(f"""
        [tool.meshinfer.bundled.pypi.lib]
        version = "1.0"
        hash = "sha256:{hashlib.sha256(registry.files[WHEEL]).hexdigest()}"
        [tool.meshinfer.bundled.npm."@acme/widget"]
        version = "2.0"
        hash = "sha512-{base64.b64encode(hashlib.sha512(registry.files[TARBALL]).digest()).decode()}"
        files = {{ "widget.js" = "w.mjs" }}
        imports = {{ core = "./core.js" }}
    """)
    (tmp_path / "build" / "archives").mkdir(parents=True)
    (tmp_path / "build" / "archives" / WHEEL).write_bytes(registry.files[WHEEL])
    return tmp_path


def unpacked(target: Path) -> dict[str, str]:
    package = target / "meshinfer"
    return {path.relative_to(package).as_posix(): path.read_text() for path in package.rglob("*") if path.is_file()}


@pytest.mark.ci
@pytest.mark.parametrize("variable", ["PIP_INDEX_URL", "UV_DEFAULT_INDEX"])
def test_libraries_come_from_the_users_registries_with_their_licences(
    project: Path, registry: Registry, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    (project / "build" / "archives" / WHEEL).write_bytes(b"cut off")
    monkeypatch.setenv(variable, f"http://{registry.host}/simple")
    unpack_all(project, project)
    files = unpacked(project)
    assert files["api/web/vendor/widget.js"] == 'import{h}from"./core.js";'
    assert files["api/web/vendor/LICENSES.txt"] == "=== @acme/widget 2.0 ===\n\nBSD"
    assert files["_vendor/lib-1.0.dist-info/LICENSE"] == "MIT"
    assert "_vendor/lib/__init__.py" in files
    assert "_vendor/examples/demo.py" not in files


@pytest.mark.parametrize(
    ("npmrc", "variables", "path", "credentials"),
    [
        ('\ufeff; mirror\r\nregistry = "http://HOST/npm" \r\n', {}, "/npm", None),
        ("registry=http://HOST/all/\n@acme:registry=http://HOST/acme/ # ours", {}, "/acme", None),
        ("registry=http://HOST/file/", {"NPM_CONFIG_REGISTRY": "http://HOST/variable"}, "/variable", None),
        ("registry=http://HOST/a/b/\n//HOST/a/:_authToken=${TOKEN}", {"TOKEN": "t0k"}, "/a/b", "Bearer t0k"),
        ("registry=http://HOST\n//HOST/:username=u\n//HOST/:_password=cA==", {}, "", "Basic dTpw"),
        ("registry=http://HOST\n//HOST/other/:_authToken=t0k\n//example.test/:_authToken=t0k", {}, "", None),
        ("registry=http://registry.test\nproxy=http://HOST", {}, "http://registry.test", None),
    ],
)
def test_npm_settings_apply_without_node(
    project: Path,
    registry: Registry,
    monkeypatch: pytest.MonkeyPatch,
    npmrc: str,
    variables: dict[str, str],
    path: str,
    credentials: str | None,
) -> None:
    (project / ".npmrc").write_text(npmrc.replace("HOST", registry.host), encoding="utf-8")
    for name, value in variables.items():
        monkeypatch.setenv(name, value.replace("HOST", registry.host))
    unpack_all(project, project)
    assert registry.asked == [(f"{path}/@acme/widget/-/{TARBALL}", credentials)]


def test_the_next_build_needs_no_registry_and_removes_older_files(project: Path, registry: Registry) -> None:
    unpack_all(project, project)
    first = unpacked(project)
    (project / "meshinfer" / "_vendor" / "old.py").touch()
    registry.files.clear()
    unpack_all(project, project)
    assert unpacked(project) == first


def test_an_archive_with_another_hash_is_refused(project: Path, registry: Registry) -> None:
    registry.files[TARBALL] += b"\0"
    with pytest.raises(CannotFetch, match=f"{TARBALL} does not have the hash"):
        unpack_all(project, project)
    assert not unpacked(project)


def test_a_missing_archive_is_named_without_the_password(project: Path, registry: Registry) -> None:
    (project / ".npmrc").write_text(f"registry=http://user:s3cret@{registry.host}/\n")
    del registry.files[TARBALL]
    with pytest.raises(
        CannotFetch, match=f"(?s){TARBALL} cannot be downloaded: HTTP 404.*copy build/archives"
    ) as caught:
        unpack_all(project, project)
    assert "s3cret" not in str(caught.value)
