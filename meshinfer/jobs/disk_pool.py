"""The parts of a store whose bytes are on disk, encrypted (`sealing`). Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from meshinfer.base.cipher import OVERHEAD_BYTES
from meshinfer.jobs.journal import PartPool, ValuePart
from meshinfer.jobs.sealing import PartAddress


class FileParts(PartPool):
    """The encrypted parts by their names. Sealed copies hold them directly, and other copies through a `DiskPool`."""

    def __init__(self) -> None:
        super().__init__()
        self.unwritten: dict[bytes, bytes] = {}
        self.freed: set[bytes] = set()

    def hold(self, part: ValuePart) -> ValuePart:
        self.freed.discard(part.digest)
        return super().hold(part)

    def release(self, digest: bytes) -> None:
        super().release(digest)
        if digest not in self.parts:
            self.unwritten.pop(digest, None)
            self.freed.add(digest)


class DiskPool(PartPool):
    """The parts by the digests of their plain text, which stays in `unsaved` until it is written."""

    def __init__(self) -> None:
        super().__init__()
        self.file = FileParts()
        self.unsaved: dict[bytes, bytes] = {}
        self.addresses: dict[bytes, PartAddress] = {}

    def hold(self, part: ValuePart) -> ValuePart:
        if part.digest not in self.parts and part.data:
            self.unsaved[part.digest] = part.data
        return super().hold(part._replace(data=b""))

    def hold_saved(self, digest: bytes, address: PartAddress) -> None:
        """Hold a part that is in the file, unless the pool has the same text under another name."""
        if digest not in self.parts:
            self.addresses[digest] = address
        stored = (
            self.file.parts[address.name] if digest in self.parts else self.file.hold(self.file.parts[address.name])
        )
        self.hold(ValuePart(digest, b"", stored.size_bytes - OVERHEAD_BYTES))

    def release(self, digest: bytes) -> None:
        super().release(digest)
        if digest not in self.parts:
            self.unsaved.pop(digest, None)
            if address := self.addresses.pop(digest, None):
                self.file.release(address.name)

    def unencrypted(self) -> dict[bytes, bytes]:
        return {digest: data for digest, data in self.unsaved.items() if digest not in self.addresses}

    def encrypted(self, parts: Mapping[bytes, tuple[PartAddress, bytes]]) -> None:
        """Record the encrypted forms of parts, by their digests. Some may have been released meanwhile."""
        for digest, (address, data) in parts.items():
            if digest in self.unsaved and digest not in self.addresses:
                self.addresses[digest], self.file.unwritten[address.name] = address, data
                self.file.hold(ValuePart(address.name, b"", len(data)))

    def written(self, names: Iterable[bytes]) -> None:
        done = {name for name in names if self.file.unwritten.pop(name, None)}
        for digest in [each for each in self.unsaved if each in self.addresses and self.addresses[each].name in done]:
            del self.unsaved[digest]
