"""Tokenizes on a peer when a model's vocabulary needs llama.cpp and this node does not have it.

Every node that can run such a model has llama.cpp, so one of those nodes tokenizes the prompts. The calls are
stateless, so any other such node can take over. The origin fetches the bytes of all tokens once and detokenizes
locally. A running response and its failover therefore do not depend on the tokenizing peer.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from meshinfer.base.errors import MeshinferError, MissingExtra, NoRoom, PeerLost, ProtocolError, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.nurseries import alongside
from meshinfer.base.polling import wait_until
from meshinfer.failover.absences import Absences, NodeAway
from meshinfer.failover.waiting import BRIEF_SECONDS
from meshinfer.models.formats.extras import LLAMA, install_command
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.this_node import ThisNode
from meshinfer.text.interface import TextSide
from meshinfer.text.library import LOAD_SECONDS, TextLibrary
from meshinfer.text.peer_text import MAX_VALUE_BYTES, PeerText, reply_to
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import TOKENIZE, TOKENIZE_CHUNK_BYTES, TokenizeChunk, TokenizeRequest

_CALL_SECONDS = LOAD_SECONDS - 10
"""Timeout of a remote tokenizer call, long enough for the peer to load the tokenizer.

A call to an unresponsive peer is cancelled sooner.
"""
_CALLS_AT_ONCE = 4
"""Maximum concurrent remote tokenizer calls.

Raising it takes slots from other calls to the same peer (`transport.calls.CALLS_AT_ONCE`).
"""
_MOST_BUFFERS = 256
_POLL_SECONDS = 0.25


@dataclass(slots=True)
class _Buffer:
    """The bytes received so far of a chunked request, or the unsent bytes of its reply."""

    data: bytearray = field(default_factory=bytearray)
    is_reply: bool = False
    expires_at: float = 0.0


class MeshTextLibrary(TextLibrary):
    """A tokenizer library that falls back to a peer if it cannot load a tokenizer, and also tokenizes for peers."""

    def __init__(
        self, load: Callable[[Path], TextSide], this_node: ThisNode, files: ModelFiles, absences: Callable[[], Absences]
    ) -> None:
        super().__init__(load)
        self._node, self._files, self._absences = this_node, files, absences
        self._token = trio.lowlevel.current_trio_token()
        self._remote = TextLibrary(self._load_remote)
        """Remote tokenizers have a separate library, so that loading a local one never waits for the network."""
        self._failed_with: dict[Path, object] = {}
        """For each tokenizer that failed to load, the installed extras, engines and model version at that time.

        Loading is retried when an installation or a pull changes any of these.
        """
        self._calls = trio.Semaphore(_CALLS_AT_ONCE)
        self._failed_at: dict[NodeId, float] = {}
        self._buffers: dict[tuple[NodeId, bytes], _Buffer] = {}
        this_node.transport.serve(TOKENIZE, self._on_request)

    async def get(self, directory: Path) -> TextSide:
        """Return the tokenizer for `directory`, using a peer's if it cannot be loaded on this node.

        This method and the result's methods raise MissingExtra, NodeAway or PeerLost if no node can tokenize.
        """
        card = self._node.own_card()
        state = card.extras, card.engines, self._files.text_version(directory)
        if self._failed_with.get(directory) != state:
            try:
                return await super().get(directory)
            except MissingExtra:
                self._failed_with[directory] = state
        return await self._remote.get(directory)

    def keep_only(self, directories: Collection[Path]) -> None:
        super().keep_only(directories)
        self._remote.keep_only(directories)

    def _load_remote(self, directory: Path) -> TextSide:
        def exchange(request: bytes) -> bytes:
            version = self._files.text_version(directory)
            return trio.from_thread.run(self._ask_any, *version, request, trio_token=self._token)

        return PeerText(exchange)

    def _peers(self, model_id: ModelId) -> list[NodeId]:
        """List the reachable peers with llama.cpp. Prefer peers that run the model, as they see its prompts anyway."""
        node = self._node
        running = {each for instance in node.instances_of(model_id) for each in instance.placement.node_ids}
        holders, unusable = node.model_cards.holders(model_id), node.mesh.doubtful() | {node.node_id}
        able = {card.node_id for card in node.mesh.topology().nodes if LLAMA in card.extras} - unusable
        return sorted(able, key=lambda one: (one not in running, self._failed_at.get(one, 0), one not in holders, one))

    async def _ask_any(self, model_id: ModelId, version: str, request: bytes) -> bytes:
        deadline = trio.current_time() + BRIEF_SECONDS
        failures: dict[NodeId, MeshinferError] = {}
        while True:
            for peer in self._peers(model_id):
                try:
                    async with self._calls:
                        return await self._ask(peer, model_id, version, request)
                except MeshinferError as error:
                    failures[peer], self._failed_at[peer] = error, trio.current_time()
            failure = self._failure(model_id, failures)
            if isinstance(failure, MissingExtra) or trio.current_time() >= deadline:
                raise failure
            await trio.sleep(_POLL_SECONDS)

    def _failure(self, model_id: ModelId, failures: dict[NodeId, MeshinferError]) -> MeshinferError:
        for peer in self._peers(model_id):
            if not isinstance(error := failures.get(peer), MissingExtra):
                cause = f": {error.what}" if error else ""
                return PeerLost(f"{self._node.called(peer)} has not tokenized the prompt{cause}", do="try again")
        if absent := [each for each in self._absences().absent.values() if LLAMA in each.card.extras]:
            return NodeAway(model_id, absent, trio.current_time())
        return MissingExtra(
            f"the tokenizer of {model_id} needs llama.cpp, and no node provides it",
            do=f"run `{install_command(LLAMA)}`",
        )

    async def _ask(self, peer: NodeId, model_id: ModelId, version: str, request: bytes) -> bytes:
        message = partial(TokenizeRequest, model_id, version, secrets.token_bytes(8))
        unsent, reply = bytearray(request), bytearray()
        while len(reply) <= MAX_VALUE_BYTES:
            chunk = decode(TokenizeChunk, await self._call(peer, encode(message(_take_chunk(unsent)))))
            reply += chunk.data
            if chunk.is_last:
                return bytes(reply)
            if not (chunk.data or unsent):
                break
        raise ProtocolError("a tokenizer's reply does not end")

    async def _call(self, peer: NodeId, payload: bytes) -> bytes:
        mesh = self._node.mesh

        async def cancel_when_silent(scope: trio.CancelScope) -> None:
            await wait_until(lambda: peer in mesh.doubtful() or peer not in mesh.topology().by_id, _POLL_SECONDS)
            scope.cancel()

        async with alongside(cancel_when_silent):
            return await mesh.call(peer, TOKENIZE, payload, _CALL_SECONDS)
        raise PeerLost("it does not respond")

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        request = decode(TokenizeRequest, payload)
        self._buffers = {key: each for key, each in self._buffers.items() if trio.current_time() < each.expires_at}
        buffer = self._buffers.pop((peer, request.call_id), _Buffer())
        if not buffer.is_reply:
            buffer.data += request.chunk.data
            held_bytes = sum(len(each.data) for each in (buffer, *self._buffers.values()))
            if held_bytes > MAX_VALUE_BYTES or len(self._buffers) >= _MOST_BUFFERS:
                raise NoRoom("too many prompts wait to be tokenized", reason="busy")
            if request.chunk.is_last:
                buffer = _Buffer(bytearray(await self._reply(request, bytes(buffer.data))), is_reply=True)
        chunk = _take_chunk(buffer.data) if buffer.is_reply else TokenizeChunk(b"", is_last=False)
        if not chunk.is_last:
            buffer.expires_at = trio.current_time() + _CALL_SECONDS
            self._buffers[peer, request.call_id] = buffer
        return encode(chunk)

    async def _reply(self, request: TokenizeRequest, data: bytes) -> bytes:
        directory = await self._files.text_directory(request.model_id)
        if self._files.text_version(directory) != (request.model_id, request.files_digest):
            raise UnknownModel(f"it has another version of {request.model_id}")
        model = await super().get(directory)  # local only, so that two nodes cannot forward a request in a loop
        return await trio.to_thread.run_sync(reply_to, data, model, abandon_on_cancel=True)


def _take_chunk(data: bytearray) -> TokenizeChunk:
    first = bytes(data[:TOKENIZE_CHUNK_BYTES])
    del data[:TOKENIZE_CHUNK_BYTES]
    return TokenizeChunk(first, is_last=not data)
