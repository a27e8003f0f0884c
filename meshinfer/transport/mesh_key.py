"""The mesh key, which all agents of a mesh share, and the join code from which it is derived.

**Join code.** Six random words of the EFF's long word list. People can read words aloud, and six of them have 6 × log2
7772 = 77.5 bits (of the list's 7776 words, four contain a hyphen and are not used). That is too many to search even
without the key stretching below, so a seventh word would add nothing. `meshinfer up` on the first laptop creates the
code. The code is stored only once the agent is serving, because only then is it shown to the user. `meshinfer join
CODE` stores it on every other laptop. Wherever a code is accepted, it may be followed by addresses (`invitation`).

**Mesh key.** scrypt of the code (32 MiB, about 0.1 s, once per start). Outsiders can observe two values derived from
the key: the mesh id and, if they are dialled, a membership proof. scrypt makes a brute-force search for the code from
these values slow. The key is only used to compute MACs, each with a label for its purpose, so that a membership proof
is never valid as a discovery beacon. It cannot be printed or pickled, and MACs are compared in constant time.

**Removals** change the code (`wire.roster`). The home's roster then maps every earlier code to the current one, so a
code in a file or a variable stays usable on the nodes that were members.

**Open mesh.** Its key is a constant in this file. It uses the same protocol, and anybody can join.
"""

from __future__ import annotations

import difflib
import functools
import hashlib
import hmac
import logging
import os
import re
import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import resources
from pathlib import Path
from typing import Literal, NoReturn

import msgspec

from meshinfer.base.decoding import decode_text, decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId
from meshinfer.base.pasted import bare_value
from meshinfer.system.privacy import exposure, hide_from_parsers
from meshinfer.transport.invitation import split_invitation, store_addresses
from meshinfer.transport.secret_files import MAX_SECRET_BYTES, read_secret, write_secret
from meshinfer.wire.roster import MAX_EARLIER_CODES, Roster

log = logging.getLogger(__name__)

WORDS_PER_CODE = 6
JOIN_CODE_VARIABLE = "MESHINFER_JOIN_CODE"
OPEN_MESH_ID = "open"

_CODE_FILE, _ROSTER_FILE, _REMOVAL_FILE = "join-code", "roster.json", "removed.json"
_MAX_ROSTER_BYTES = 1024**2
# These scrypt parameters use n·r·128 bytes = 32 MiB, which a small laptop can spare but which makes brute force
# expensive.
_SCRYPT_N, _SCRYPT_R, _SCRYPT_P = 2**15, 8, 1
_SALT = b"meshinfer mesh key 1"
_ADVICE = "`meshinfer invite` on a laptop of the mesh prints its code"


class JoinCode:
    """The six words that admit a node to the mesh. They are secret: only `reveal` returns them."""

    __slots__ = ("_words",)

    def __init__(self, words: tuple[str, ...]) -> None:
        self._words = words

    def reveal(self) -> str:
        """The words joined by '-', to be shown only to the person who runs the agent."""
        return "-".join(self._words)

    def __repr__(self) -> str:
        return f"JoinCode({len(self._words)} words)"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, JoinCode) and self._words == other._words

    def __hash__(self) -> int:
        return hash(self._words)


@functools.cache
def word_list() -> tuple[str, ...]:
    """The words for join codes, without those that contain a hyphen, because it separates the words of a code."""
    text = resources.files("xkcdpass").joinpath("static", "eff-long").read_text(encoding="ascii")
    return tuple(word for word in text.split() if word.isalpha())


def new_join_code() -> JoinCode:
    return JoinCode(tuple(secrets.choice(word_list()) for _ in range(WORDS_PER_CODE)))


def parse_join_code(text: str, *, suggest: bool = False) -> JoinCode:
    """Parse a code as people type it: in any case, with any separators.

    Args:
        text: what was typed; it may be a whole invitation.
        suggest: whether the error may suggest corrections of a mistyped word; for interactive use only.

    Raises:
        BadInput: a word is not in the list, or the number of words is not six. The message repeats nothing of `text`,
            because messages are logged and a code with one typing mistake, or without its dashes, is almost the secret.
    """
    typed, _ = split_invitation(text)
    with suppress(BadInput):  # First try without whitespace, because a line break may have split a word.
        return _parse_words("".join(typed.split()), suggest=False)
    return _parse_words(typed, suggest=suggest)


def _parse_words(text: str, *, suggest: bool) -> JoinCode:
    words = tuple(re.findall(r"[^\W\d_]+", text))
    known = frozenset(word_list())
    for position, word in enumerate(words[:WORDS_PER_CODE], start=1):
        if word not in known:
            similar = difflib.get_close_matches(word, word_list(), n=3) if suggest else []
            expected = (
                " or ".join(similar) or f"{WORDS_PER_CODE} words of the EFF long list, with dashes or spaces between"
            )
            raise BadInput(f"word {position} is not a word of a join code", expected=expected, do=_ADVICE)
    if len(words) != WORDS_PER_CODE:
        raise BadInput(f"a join code of {len(words)} words", expected=f"{WORDS_PER_CODE} words", do=_ADVICE)
    return JoinCode(words)


class MeshKey:
    """The secret that all agents of a mesh share. It computes and checks MACs and never exposes its bytes."""

    __slots__ = ("__secret", "mesh_id")

    mesh_id: str
    """Public name of the mesh: 16 hex digits derived from the key, or `open`. Equal ids mean equal keys."""

    def __init__(self, secret: bytes, mesh_id: str | None = None) -> None:
        self.__secret = secret
        self.mesh_id = mesh_id or self.mac(b"mesh id")[:8].hex()

    @classmethod
    def from_join_code(cls, code: JoinCode) -> MeshKey:
        """Derive the key with scrypt; takes about 0.1 s."""
        password = code.reveal().encode()
        memory = 2 * 128 * _SCRYPT_N * _SCRYPT_R
        return cls(hashlib.scrypt(password, salt=_SALT, n=_SCRYPT_N, r=_SCRYPT_R, p=_SCRYPT_P, maxmem=memory, dklen=32))

    @classmethod
    def open_mesh(cls) -> MeshKey:
        """The key of the open mesh, which is public."""
        return cls(hashlib.sha256(b"meshinfer open mesh 1").digest(), OPEN_MESH_ID)

    def mac(self, purpose: bytes, *parts: bytes) -> bytes:
        """HMAC-SHA256 (32 bytes) over `purpose` and `parts`. Each has a length prefix, so that no two splits collide."""
        state = hmac.new(self.__secret, digestmod=hashlib.sha256)
        for part in (purpose, *parts):
            state.update(len(part).to_bytes(8, "big"))
            state.update(part)
        return state.digest()

    def proves(self, mac: bytes, purpose: bytes, *parts: bytes) -> bool:
        """Whether `mac` was computed with this key. Compares in constant time."""
        return hmac.compare_digest(mac, self.mac(purpose, *parts))

    def __repr__(self) -> str:
        return f"MeshKey(mesh {self.mesh_id})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a mesh key cannot be pickled or copied")


@functools.lru_cache(maxsize=4 * MAX_EARLIER_CODES)
def key_of(code: str) -> MeshKey:
    """Derive the mesh key from a stored join code. The first call for each code blocks for 0.1 s."""
    return MeshKey.from_join_code(JoinCode(tuple(code.split("-"))))


@dataclass(frozen=True, slots=True)
class OwnMesh:
    """The mesh that this agent belongs to, and where its code came from."""

    key: MeshKey
    code: JoinCode | None
    """The mesh's join code, or None for the open mesh."""
    source: Literal["made", "home", "file", "environment", "open"]
    """Where the join code came from. If it is newly `made`, the caller must store it with `remember` and show it."""
    addresses: tuple[str, ...] = ()
    """The inviter's addresses, if the code was given as part of an invitation."""
    roster: Roster | None = None
    """The stored member list, or an empty one for a new mesh. None if this node has never stored one."""
    earlier_keys: tuple[MeshKey, ...] = ()


def load_or_make(
    home: Path, *, key_file: Path | None = None, environment: Mapping[str, str] = os.environ, open_mesh: bool = False
) -> OwnMesh:
    """The mesh for `meshinfer up`. Writes nothing, so that a failed start leaves no code that the user never saw.

    The first of these that exists is used: the open mesh (with `open_mesh`), the code in `key_file`, the code in
    MESHINFER_JOIN_CODE, the code stored in `home`, a new code.

    Raises:
        BadInput: the first one that exists contains no join code, or its file in `home` can be read by others.
    """
    if open_mesh:
        return OwnMesh(MeshKey.open_mesh(), None, "open")
    if key_file is not None:
        return _invited(home, _read_key_file(key_file), str(key_file), "file")
    if named := bare_value(environment.get(JOIN_CODE_VARIABLE, "")):
        return _invited(home, named, JOIN_CODE_VARIABLE, "environment")
    if (remembered := remembered_code(home)) is not None:
        return _member(home, remembered, "home")
    return _member(home, new_join_code(), "made")


def remember(home: Path, made: OwnMesh) -> None:
    """Store a newly generated join code for the next start. Does nothing for a code from any other source.

    If `join` has stored another code in the meantime, that one is kept and used from the next start on.

    Raises:
        BadInput: the home is not writable.
    """
    if made.source == "made" and made.code is not None:
        write_secret(home / _CODE_FILE, f"{made.code.reveal()}\n".encode(), replace=False)


def join(home: Path, text: str) -> OwnMesh:
    """Store the code and any addresses in `text` in place of the previous ones, for `meshinfer join CODE`.

    Raises:
        BadInput: `text` is not a join code.
    """
    code = parse_join_code(text, suggest=True)
    with suppress(BadInput):  # a damaged file is replaced
        # When joining another mesh, start an empty member list, so that the old mesh's laptops are not members.
        if _stored_code(home) not in {None, code}:
            write_secret(home / _ROSTER_FILE, msgspec.json.encode(Roster(code.reveal())), replace=False)
    write_secret(home / _CODE_FILE, f"{code.reveal()}\n".encode(), replace=True)
    joined = replace(_member(home, code, "home"), addresses=split_invitation(text)[1])
    if joined.addresses:
        store_addresses(home, joined.key.mesh_id, joined.addresses)
    return joined


def remembered_code(home: Path) -> JoinCode | None:
    """The code that is stored in `home`, for `meshinfer invite`; None if there is none yet.

    Raises:
        BadInput: its file is damaged or can be read by others.
    """
    code = _stored_code(home)
    roster = code and _roster_with(home, code)
    return JoinCode(tuple(roster.code.split("-"))) if roster else code


def store_roster(home: Path, roster: Roster) -> None:
    """Store the member list `roster`, then update an outdated join code file. Blocks.

    Raises:
        BadInput: the home is not writable.
    """
    write_secret(home / _ROSTER_FILE, msgspec.json.encode(roster), replace=True)
    with suppress(BadInput):  # harmless if it fails, because the member list also holds the join code
        if roster.earlier_codes and (stored := _stored_code(home)) and stored.reveal() in roster.earlier_codes:
            write_secret(home / _CODE_FILE, f"{roster.code}\n".encode(), replace=True)


@dataclass(frozen=True, slots=True)
class OwnRemoval:
    """A member's report that this node was removed from the mesh."""

    reporter: NodeId
    mesh_id: str
    """This node's mesh id when it received the report."""

    def is_from(self, keys: Iterable[MeshKey]) -> bool:
        """Whether this node used one of `keys` when it was removed. False after it has joined with a new join code."""
        return any(key.mesh_id == self.mesh_id for key in keys)


def stored_removal(home: Path) -> OwnRemoval | None:
    """Read the stored report of this node's removal; None if it is absent or damaged.

    A lost report is harmless, because the next member that this node contacts reports the removal again.
    """
    try:
        return msgspec.json.decode(read_secret(home / _REMOVAL_FILE) or b"null", type=OwnRemoval | None)
    except BadInput, msgspec.MsgspecError, ValueError:
        return None


def store_removal(home: Path, removal: OwnRemoval | None) -> None:
    """Store or clear the report of this node's removal. Blocks. Raises BadInput if the home is not writable."""
    write_secret(home / _REMOVAL_FILE, msgspec.json.encode(removal), replace=True)


def _stored_code(home: Path) -> JoinCode | None:
    content = read_secret(home / _CODE_FILE)
    return None if content is None else _parse(decode_text(content), str(home / _CODE_FILE))


def _roster_with(home: Path, code: JoinCode) -> Roster | None:
    """The stored member list, if `code` is its mesh's current or an earlier join code. Otherwise None."""
    roster = stored_roster(home)
    return roster if roster and code.reveal() in roster.codes else None


def stored_roster(home: Path) -> Roster | None:
    """The member list in `home`. None if it is missing or damaged."""
    if (content := read_secret(home / _ROSTER_FILE, _MAX_ROSTER_BYTES)) is None:
        return None
    try:
        return msgspec.json.decode(content, type=Roster)
    except msgspec.MsgspecError, ValueError:
        log.warning("%s is damaged; this node gets it again from the other members", home / _ROSTER_FILE)
        return None


def _member(home: Path, code: JoinCode, source: Literal["made", "home", "file", "environment"]) -> OwnMesh:
    roster = _roster_with(home, code)
    codes = roster.codes if roster else (code.reveal(),)
    key, *earlier = map(key_of, codes)
    if roster is None and (source == "made" or (home / _ROSTER_FILE).exists()):
        roster = Roster(codes[0])
    return OwnMesh(key, JoinCode(tuple(codes[0].split("-"))), source, (), roster, tuple(earlier))


def _invited(home: Path, text: str, place: str, source: Literal["file", "environment"]) -> OwnMesh:
    return replace(_member(home, _parse(text, place), source), addresses=split_invitation(text)[1])


def _read_key_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SECRET_BYTES)
            exposed = exposure(path, file.fileno())
        hide_from_parsers(path)
    except OSError as error:
        raise BadInput(f"the key file {path} cannot be read: {error.strerror}", do="check --mesh-key-file") from error
    if exposed and exposed.is_for_everyone:
        # Only a warning, because secrets that an orchestrator mounts into a container often have mode 0444.
        log.warning(
            "%s can be read by every user of this machine; run `%s` unless that is meant", path, exposed.command
        )
    text, encoding = decode_with_guess(content)
    if encoding:
        log.warning("%s", guess_notice(str(path), encoding))
    return text


def _parse(text: str, place: str) -> JoinCode:
    try:
        return parse_join_code(text)
    except BadInput as error:
        raise BadInput(f"{place} holds no join code: {error.what}", expected=error.expected, do=error.do) from None
