"""The index of a block store: one SQLite row for each file, and the order of eviction.

Blocks form trees, because conversations share prefixes. Only a *leaf* is evicted, which is a block with no child in any
of its layers. A chain therefore shrinks from its end, and a shared prefix stays cached while any continuation does.

The blocks of another mesh are *hidden*: their `kind_key` and `model_digest` begin with `/MESH_ID/`, so no lookup or listing
finds them. They expire and are evicted like the others.
"""

from __future__ import annotations

import hashlib
import math
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import starmap
from types import GenericAlias
from typing import Any

import msgspec

from meshinfer.base.ids import ModelId
from meshinfer.prefix_cache.blocks import (
    BLOCK_TOKENS,
    DIGEST_BYTES,
    TAG_BYTES,
    BlockName,
    BlockNames,
    CacheKind,
    KvBlock,
)

SERIES_LENGTH = 2
"""Number of a session's periodic (rolling) state snapshots that stay on disk.

The previous snapshot is needed too, because the latest may not have reached all stages or replicas.
"""

_SCHEMA = """
CREATE TABLE blocks (
    serial INTEGER PRIMARY KEY AUTOINCREMENT, kind_key BLOB, kind BLOB, model_id TEXT, model_digest TEXT,
    end_position INTEGER, digest BLOB, parent BLOB, with_state INTEGER,
    first_layer INTEGER, end_layer INTEGER, size_bytes INTEGER, series TEXT, used_at REAL
);
CREATE INDEX by_digest ON blocks (kind_key, digest);
CREATE INDEX by_parent ON blocks (kind_key, parent);
CREATE INDEX by_series ON blocks (kind_key, series);
CREATE INDEX by_model ON blocks (model_digest);
CREATE INDEX by_use ON blocks (used_at, end_position DESC);
CREATE TABLE total (size_bytes INTEGER);
INSERT INTO total VALUES (0);
CREATE TRIGGER added AFTER INSERT ON blocks BEGIN UPDATE total SET size_bytes = size_bytes + new.size_bytes; END;
CREATE TRIGGER removed AFTER DELETE ON blocks BEGIN UPDATE total SET size_bytes = size_bytes - old.size_bytes; END;
"""
_ENTRY = "serial, kind, end_position, digest, parent, with_state, first_layer, end_layer, size_bytes, series, used_at"
_NAMED = "kind_key = ? AND digest = ? AND with_state = ?"
_IS_VISIBLE = "model_digest NOT LIKE '/%'"
_IS_ENCRYPTED = f"length(digest) = {DIGEST_BYTES}"
_IS_LEAF = """(with_state OR NOT EXISTS (
    SELECT 1 FROM blocks AS child INDEXED BY by_parent WHERE child.kind_key = blocks.kind_key
    AND child.parent = blocks.digest AND child.first_layer < blocks.end_layer AND child.end_layer > blocks.first_layer))"""

_Continuation = tuple[int, bool, bytes, int, int]


@dataclass(frozen=True, slots=True)
class BlockEntry:
    """The index entry for one file, which holds consecutive layers of a block. A block may span several files."""

    serial: int
    """The entry's id, below 2**63. It increases with each new entry, even after the store's index is replaced."""
    kind: CacheKind
    name: BlockName
    first_layer: int
    end_layer: int
    size_bytes: int
    series: str
    used_at: float

    @property
    def layers(self) -> range:
        return range(self.first_layer, self.end_layer)


@dataclass(frozen=True, slots=True)
class ModelUsage:
    model_id: ModelId
    size_bytes: int
    blocks: int
    """Number of blocks, excluding snapshots."""
    snapshots: int
    used_at: float


class DamagedIndex(sqlite3.DatabaseError):
    """A row has impossible values. SQLite has no checksums, so it does not detect such corruption itself."""


def error_code(error: sqlite3.Error) -> int:
    """SQLite's primary result code. An error without a code means an unreadable value, and counts as corruption."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF


def is_damage(error: sqlite3.Error) -> bool:
    """Whether the error means a corrupt index that must be replaced, rather than a full disk or a busy index."""
    return error_code(error) in {
        sqlite3.SQLITE_CORRUPT,
        sqlite3.SQLITE_NOTADB,
        sqlite3.SQLITE_ERROR,
        sqlite3.SQLITE_CONSTRAINT,
    }


def create_tables(connection: sqlite3.Connection, last_serial: int) -> None:
    connection.executescript(f"BEGIN; {_SCHEMA}")
    connection.execute("INSERT INTO sqlite_sequence VALUES ('blocks', ?)", (last_serial,))
    connection.execute("COMMIT")


def gaps(layers: range, stored: Iterable[range]) -> list[range]:
    """The sub-ranges of `layers` that no range in `stored` covers."""
    found: list[range] = []
    start = layers.start
    for each in sorted(stored, key=lambda each: each.start):
        found.append(range(start, min(each.start, layers.stop)))
        start = max(start, each.stop)
    return [gap for gap in (*found, range(start, layers.stop)) if gap]


@cache
def _decoder(row_type: Any) -> msgspec.msgpack.Decoder[Any]:
    """A cached decoder for lists of rows.

    `msgspec.convert` would analyse the type on every call, which takes longer than the query itself. That matters
    because looking up a prompt of 128,000 tokens takes a thousand queries.
    """
    return msgspec.msgpack.Decoder(GenericAlias(list, row_type), strict=False)


class BlockIndex:
    """Queries and updates the block index within one SQLite transaction."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self.removed: list[int] = []
        """The serial numbers of the removed entries. Their files are deleted after the transaction commits."""

    def find(self, kind: CacheKind, name: BlockName) -> list[BlockEntry]:
        return self._entries(_NAMED, _key(kind), name.digest, name.with_state)

    def missing(self, kind: CacheKind, name: BlockName, layers: range) -> list[range]:
        query = f"SELECT first_layer, end_layer FROM blocks WHERE {_NAMED}"  # noqa: S608 - a constant
        return gaps(
            layers, starmap(range, self._rows(tuple[int, int], query, _key(kind), name.digest, name.with_state))
        )

    def ends(
        self, kind: CacheKind, layers: range, names: BlockNames, *, with_state: bool, with_plain: bool = False
    ) -> list[int]:
        def digests_at(end: int) -> list[bytes]:
            return [names.digest(end), names.digest(end, is_plain=True)] if with_plain else [names.digest(end)]

        key, length = _key(kind), len(names.tokens)
        found: list[int] = []
        parents = [b""]
        for start in range(0, length, BLOCK_TOKENS):
            full = start + BLOCK_TOKENS
            possible = range(start + 1, min(full, length) + 1)
            rows = self._continuations(key, parents, digests_at, possible)
            digests = {end: digests_at(end) for end in {row[0] for row in rows} if end in possible}
            stored: dict[tuple[int, bool], list[range]] = {}
            for end, has_state, digest, first_layer, end_layer in rows:
                if digest in digests.get(end, ()):
                    stored.setdefault((end, has_state), []).append(range(first_layer, end_layer))
            whole = {each for each, ranges in stored.items() if not gaps(layers, ranges)}
            found += sorted(end for end, has_state in whole if has_state == with_state)
            if (full, False) not in whole:
                break
            parents = digests[full]
        return found

    def _continuations(
        self, key: bytes, parents: list[bytes], digests_at: Callable[[int], list[bytes]], ends: range
    ) -> list[_Continuation]:
        """Find the stored blocks that directly follow one of the blocks `parents`, and so may extend a cache hit.

        Normally all children are returned. A system prompt, however, has a child for each request that has used it.
        With `BLOCK_TOKENS` or more children, it is faster to look up the digests for each end position in `ends`.
        """
        query = "SELECT end_position, with_state, digest, first_layer, end_layer FROM blocks"
        where = f"INDEXED BY by_parent WHERE kind_key = ? AND parent IN ({','.join('?' * len(parents))}) LIMIT ?"
        rows = self._rows(_Continuation, f"{query} {where}", key, *parents, BLOCK_TOKENS)
        if len(rows) < BLOCK_TOKENS:
            return rows
        digests = [digest for end in ends for digest in digests_at(end)]
        where = f"INDEXED BY by_digest WHERE kind_key = ? AND digest IN ({','.join('?' * len(digests))})"
        return self._rows(_Continuation, f"{query} {where}", key, *digests)

    def entries(self, model_digest: str, layers: range, after: int, most: int) -> list[BlockEntry]:
        where = f"""model_digest = ? AND serial > ? AND first_layer < ? AND end_layer > ? AND {_IS_ENCRYPTED}
            ORDER BY serial LIMIT ?"""
        return self._entries(where, model_digest, after, layers.stop, layers.start, most)

    def usage(self) -> list[ModelUsage]:
        query = f"""SELECT model_id, SUM(size_bytes), COUNT(DISTINCT CASE WHEN NOT with_state THEN digest END),
            COUNT(DISTINCT CASE WHEN with_state THEN digest END), MAX(used_at) FROM blocks
            WHERE {_IS_VISIBLE} GROUP BY model_id"""  # noqa: S608 - a constant
        return [ModelUsage(*row) for row in self._rows(tuple[ModelId, int, int, int, float], query)]

    def bytes_within(self, model_digest: str, layers: range) -> int:
        query = """SELECT COALESCE(SUM(size_bytes), 0) FROM blocks
            WHERE model_digest = ? AND first_layer >= ? AND end_layer <= ?"""
        return self._rows(tuple[int], query, model_digest, layers.start, layers.stop)[0][0]

    def models(self) -> list[tuple[ModelId, str]]:
        query = f"SELECT DISTINCT model_id, model_digest FROM blocks WHERE {_IS_VISIBLE}"  # noqa: S608 - a constant
        return self._rows(tuple[ModelId, str], query)

    def size_bytes(self) -> int:
        if not (rows := self._rows(tuple[int], "SELECT size_bytes FROM total")):
            raise DamagedIndex("the total is missing")
        return rows[0][0]

    def serials(self) -> set[int]:
        return {serial for (serial,) in self._connection.execute("SELECT serial FROM blocks")}

    def add(self, block: KvBlock, now: float) -> int:
        """Insert an entry for `block` and return its serial number."""
        kind, name, layers = block.kind, block.name, block.layers
        of_kind = (_key(kind), msgspec.json.encode(kind), kind.model_id, kind.model_digest)
        of_name = (name.end, name.digest, name.parent, name.with_state)
        row = (*of_kind, *of_name, layers.start, layers.stop, block.size_bytes, block.series, now)
        serial = self._connection.execute("INSERT INTO blocks VALUES (NULL,?,?,?,?,?,?,?,?,?,?,?,?,?)", row).lastrowid
        assert serial is not None
        return serial

    def touch(self, kind: CacheKind, names: Iterable[BlockName], now: float) -> None:
        key = _key(kind)
        rows = ((now, key, name.digest, name.with_state) for name in names)
        self._connection.executemany(f"UPDATE blocks SET used_at = MAX(used_at, ?) WHERE {_NAMED}", rows)  # noqa: S608 - constants

    def share(self, block: KvBlock) -> None:
        """If another session has stored the same snapshot as a periodic one, exempt it from that session's rotation.

        Otherwise that session's newer snapshots would delete the stored copy, which `block`'s session needs too.
        """
        query = f"UPDATE blocks SET series = '' WHERE {_NAMED} AND series NOT IN ('', ?)"  # noqa: S608 - constants
        self._connection.execute(query, (_key(block.kind), block.name.digest, block.name.with_state, block.series))

    def remove(self, serials: Iterable[int]) -> None:
        for serial in serials:
            self._connection.execute("DELETE FROM blocks WHERE serial = ?", (serial,))
            self.removed.append(serial)

    def remove_model(self, model_id: ModelId | None, model_digest: str | None, *, keeps_hidden: bool = False) -> None:
        """Remove the entries that match a model id and digest. None matches any value."""
        query = (
            "SELECT serial FROM blocks WHERE model_id = IFNULL(?, model_id) AND model_digest = IFNULL(?, model_digest)"
        )
        query += f" AND {_IS_VISIBLE}" if keeps_hidden else ""
        self.remove(serial for (serial,) in self._rows(tuple[int], query, model_id, model_digest))

    def remove_chats(self, tags: Sequence[bytes]) -> None:
        """Remove the entries of the chats with these tags (`blocks.chat_tag`), hidden ones too."""
        query = f"SELECT serial FROM blocks WHERE substr(digest, 1, ?) IN ({','.join('?' * len(tags))})"  # noqa: S608 - placeholders
        self.remove(serial for (serial,) in self._rows(tuple[int], query, TAG_BYTES, *tags))

    def hide(self, mesh_id: str) -> None:
        """Hide all entries from lookups, and tag them with `mesh_id`, until this node rejoins that mesh."""
        prefix = f"/{mesh_id}/"
        for key, _, digest in self._kinds():
            if not digest.startswith("/"):
                self._rename(key, prefix.encode() + key, prefix + digest)

    def reveal(self, mesh_id: str, is_cleared: Callable[[ModelId], bool]) -> None:
        """Undo `hide` after rejoining a mesh. Remove a model's entries if that mesh has since cleared its cache."""
        prefix = f"/{mesh_id}/"
        for key, model_id, digest in self._kinds():
            if not digest.startswith(prefix):
                continue
            if is_cleared(model_id):
                self.remove_model(model_id, digest)
            else:
                self._rename(key, key.removeprefix(prefix.encode()), digest.removeprefix(prefix))

    def _kinds(self) -> list[tuple[bytes, ModelId, str]]:
        return self._rows(tuple[bytes, ModelId, str], "SELECT DISTINCT kind_key, model_id, model_digest FROM blocks")

    def _rename(self, key: bytes, new_key: bytes, new_digest: str) -> None:
        query = "UPDATE blocks SET kind_key = ?, model_digest = ? WHERE kind_key = ?"
        self._connection.execute(query, (new_key, new_digest, key))

    def shorten_series(self, block: KvBlock) -> None:
        """Remove the older periodic snapshots of `block`'s session, keeping the latest `SERIES_LENGTH` per layer."""
        if not block.series:
            return
        stored = self._entries("kind_key = ? AND series = ?", _key(block.kind), block.series)
        for entry in stored:
            later = {
                (each.name.end, layer)
                for each in (block, *stored)
                if each.name.end > entry.name.end
                for layer in each.layers
            }
            counts = Counter(layer for _, layer in later)
            if all(counts[layer] >= SERIES_LENGTH for layer in entry.layers):
                self.remove([entry.serial])

    def make_room(self, block: KvBlock, capacity_bytes: int, used_at: float) -> bool:
        """Evict blocks until `block` fits, and return whether it does. On False, the caller must roll back.

        Blocks used after `used_at` are never evicted, and neither are the blocks that precede `block` in its sequence.
        Nothing is evicted if the preceding block is missing. So if a conversation is larger than the store, its
        beginning stays cached.
        """
        self.shorten_series(block)
        limit_bytes = capacity_bytes - block.size_bytes
        if self.size_bytes() <= limit_bytes:
            return True
        parents = self._entries(_NAMED, _key(block.kind), block.name.parent, 0)
        is_orphan = block.name.parent and gaps(block.layers, (each.layers for each in parents)) == [block.layers]
        return limit_bytes >= 0 and not is_orphan and self.shrink(limit_bytes, block, used_at)

    def shrink(self, limit_bytes: int, spared: KvBlock | None = None, used_at: float = math.inf) -> bool:
        """Evict blocks down to `limit_bytes`, and return whether that size was reached.

        Blocks used after `used_at` are never evicted, and neither are `spared` and the blocks that precede it.
        """
        leaves = self._leaves(spared)
        while self.size_bytes() > limit_bytes:
            if (leaf := next(leaves, None)) is None or leaf.used_at > used_at:
                return False
            self.remove([leaf.serial])
        return True

    def expire(self, now: float, max_age_seconds: float) -> None:
        # Clamp future timestamps, which occur when the clock is set back.
        self._connection.execute("UPDATE blocks SET used_at = ? WHERE used_at > ?", (now, now))
        for leaf in self._leaves(None) if max_age_seconds else ():
            if leaf.used_at >= now - max_age_seconds:
                break
            self.remove([leaf.serial])

    def _leaves(self, spared: KvBlock | None) -> Iterator[BlockEntry]:
        """Yield the blocks that no other block continues, least recently used first. The caller must remove each."""
        allowed = f"NOT (kind_key = ? AND digest IN (?, ?)) AND {_IS_LEAF}"
        chain = (_key(spared.kind), spared.name.parent, spared.name.digest) if spared else (b"", b"", b"")
        seen: set[int] = set()
        while leaves := self._entries(f"{allowed} ORDER BY used_at, end_position DESC LIMIT 1", *chain):
            if not (keys := self._rows(tuple[bytes], "SELECT kind_key FROM blocks WHERE serial = ?", leaves[0].serial)):
                raise DamagedIndex("a listed block is missing")
            # Evict backwards along the conversation: yield the preceding block next if nothing continues it any more,
            # and it was not used more recently. Repeating the full search for each block would take quadratic time.
            while leaves:
                leaf = leaves[0]
                if leaf.serial in seen:
                    raise DamagedIndex("a removed block is still listed")
                seen.add(leaf.serial)
                yield leaf
                parent = (*keys[0], leaf.name.parent, False)
                leaves = self._entries(f"{_NAMED} AND +used_at <= ? AND {allowed}", *parent, leaf.used_at, *chain)

    def _entries(self, where: str, *values: object) -> list[BlockEntry]:
        query = f"SELECT {_ENTRY} FROM blocks WHERE {where}"  # noqa: S608 - constants
        rows = self._rows(tuple[int, bytes, int, bytes, bytes, bool, int, int, int, str, float], query, *values)
        return [BlockEntry(row[0], _kind(row[1]), BlockName(*row[2:6]), *row[6:]) for row in rows]

    def _rows[T](self, row_type: type[T], query: str, *values: object) -> list[T]:
        try:
            return _decoder(row_type).decode(msgspec.msgpack.encode(self._connection.execute(query, values).fetchall()))
        except msgspec.ValidationError as error:
            raise DamagedIndex(str(error)) from error


@lru_cache(maxsize=64)
def _key(kind: CacheKind) -> bytes:
    return hashlib.sha256(msgspec.json.encode(kind)).digest()[:16]


@lru_cache(maxsize=64)
def _kind(encoded: bytes) -> CacheKind:
    try:
        return msgspec.json.decode(encoded, type=CacheKind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DamagedIndex(str(error)) from error
