"""A text side on another node behaves like the one that it stands for."""

import zlib
from functools import partial
from pathlib import Path

import pytest

from meshinfer.base.errors import NoChatTemplate, ProtocolError
from meshinfer.text.model import TextModel
from meshinfer.text.peer_text import PeerText, reply_to
from meshinfer.wire.large_values import pack
from tests.text.gguf.vocabularies import KINDS, text_files

CHAT = [{"role": "user", "content": "hello é 😀 <|im_end|> <think>"}]


@pytest.mark.parametrize("kind", KINDS)
def test_it_has_the_same_facts_and_tokens(kind: str, tmp_path: Path):
    text_files(tmp_path, kind, keys={"tokenizer.ggml.suppress_tokens": [5], "general.sampling.top_k": 20})
    model = TextModel.load(tmp_path)
    peer = PeerText(partial(reply_to, model=model))
    assert peer.for_answers() | {"_token_bytes": None} == model.for_answers() | {"_token_bytes": None}
    ids = peer.render_chat(CHAT, cache_salt="key")
    assert {salt for salt, _ in model._cache._ids} == {"key"}
    assert (ids, peer.prompt_text(ids)) == (model.render_chat(CHAT), model.prompt_text(ids))
    assert list(peer.encode_pairs("a", ["he"], 999)) == model.encode_pairs("a", ["he"], 999)
    assert peer.breaker_bits(("a",)) == model.breaker_bits(("a",))


def test_an_error_keeps_its_class(tmp_path: Path):
    text_files(tmp_path, control=(), keys={"tokenizer.chat_template": None})
    with pytest.raises(NoChatTemplate):
        PeerText(partial(reply_to, model=TextModel.load(tmp_path))).render_chat(CHAT)


@pytest.mark.parametrize("data", [b"", b"\xc1", pack(("load", [], {})), pack(("result", {"vocab_size": "1"}))])
def test_a_malformed_message_is_refused(data: bytes, tmp_path: Path):
    text_files(tmp_path)
    with pytest.raises(ProtocolError):
        reply_to(zlib.compress(data), TextModel.load(tmp_path))
    with pytest.raises(ProtocolError):
        PeerText(lambda _: zlib.compress(data))
