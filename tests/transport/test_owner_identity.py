"""The owner's identity outlives the node's, and a full disk."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.transport import secret_files
from meshinfer.transport.libp2p.identity import load_or_make_identity, replace_identity
from meshinfer.transport.owner_identity import provide_owner
from meshinfer.transport.secret_files import OWNER_FILE


def test_a_full_disk_prevents_a_new_node_identity_but_no_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    load_or_make_identity(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(secret_files, "write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        unsaved = provide_owner(tmp_path, "first")
        with pytest.raises(BadInput, match=OWNER_FILE):
            replace_identity(tmp_path)
    assert provide_owner(tmp_path, "first") == unsaved
    replace_identity(tmp_path)
    assert provide_owner(tmp_path, "second") == unsaved


@pytest.mark.posix("it changes a file's mode")
def test_an_exposed_secret_is_replaced_only_together_with_its_source(tmp_path: Path) -> None:
    load_or_make_identity(tmp_path)
    provide_owner(tmp_path, "first")
    (tmp_path / OWNER_FILE).chmod(0o644)
    with pytest.raises(BadInput, match=r"delete it and identity\.key"):
        provide_owner(tmp_path, "first")
