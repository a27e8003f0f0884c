"""Regenerates the config and tokenizer of a GGUF model that an earlier release may have derived wrongly.

This affects files in Ollama's GGUF dialect, Qwen 4, and vocabularies that only llama.cpp could read. The result is a
new version of the model, dated one millisecond later, so it supersedes the old version but no newer one. Each node that has
the whole model derives the same files.

The weights stay in place. They are read only if their division into pieces changes, to compute new checksums. A
correction that was interrupted runs again from the start.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.digests import joint_digest, sha256_of
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.formats.filenames import CONFIG, GGUF_VOCABULARY, PIECES, is_stored_weights
from meshinfer.models.formats.gguf import CORRECTED, NEEDS_LLAMA, read_model_header, stored_gguf
from meshinfer.models.formats.gguf_architectures import assumed_pre_tokenizer
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.pieces import FilePieces, PieceIndex, divide, with_checksums
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.local_files import take_file
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import read_index, read_uses
from meshinfer.system.files import remove, write_atomically
from meshinfer.wire.codec import encode
from meshinfer.wire.messages import ModelFile, ModelInfo

log = logging.getLogger(__name__)

_SETTINGS, _GENERATION = "tokenizer_config.json", "generation_config.json"
_UNFINISHED = "being-corrected"
"""A marker file in the model's directory, present while the model's files may differ from its manifest."""
_KEPT = ("chat_template", "temperature", "top_p", "top_k", "min_p")
"""Settings that a correction preserves, because a Modelfile may have overridden the derived values."""


def correct(store: ModelStore, model_id: ModelId, watch: ProgressObserver) -> bool:
    """Regenerate a stored GGUF model's config and tokenizer if they are outdated. Returns True if they were.

    Blocks, and raises the errors of a pull.
    """
    if not _is_uncorrected(store, model_id):
        return False
    with store.making(model_id, watch) as pull:
        directory, info = store.path(model_id), store.info(model_id)
        if info is None or not _is_uncorrected(store, model_id):  # another process corrected it first
            return False
        log.info("deriving the config and the tokenizer of %s again", model_id)
        # Use a separate staging directory: the usual one may hold most of an interrupted download.
        staging = PartialModel(model_id, pull.root.with_name(f"{pull.root.name}@corrected"), only_describes=True)
        try:
            staging.discard()
            staging.begin("corrections")
            _derive(directory, staging.files, watch)
            corrected = _described(directory, info, staging, watch)
            write_atomically(directory / _UNFINISHED, b"")
            store.replace_files(corrected, staging.files)
            remove(directory / _UNFINISHED)
        finally:
            staging.discard()
    return True


def _is_uncorrected(store: ModelStore, model_id: ModelId) -> bool:
    if store.info(model_id) is None or not (files := stored_gguf(directory := store.path(model_id))):
        return False
    if (directory / _UNFINISHED).exists():
        return True
    if (settings := read_json(directory / _SETTINGS)).get(CORRECTED):
        return False
    header = read_model_header(files, vocabulary=False)
    return bool(settings.get(NEEDS_LLAMA) or header.stored or assumed_pre_tokenizer(header))


def _derive(stored: Path, new: Path, watch: ProgressObserver) -> None:
    """Derive the config and tokenizer into `new`, keeping what the pull added: adapter, templates, Modelfile settings."""
    engine_jobs.derive_from_gguf(stored_gguf(stored), new, watch)
    for name in (CONFIG, _SETTINGS, _GENERATION):
        old, derived = read_json(stored / name), read_json(new / name)
        kept = {key: value for key, value in old.items() if key not in derived or (key in _KEPT and value is not None)}
        if derived | kept != derived:
            write_json(new / name, derived | kept)


def _described(stored: Path, old: ModelInfo, staging: PartialModel, watch: ProgressObserver) -> ModelInfo:
    """Build the `ModelInfo` for the corrected files in `staging`, and write a new piece index there."""
    new = staging.files
    files = {path.name: ModelFile(path.name, path.stat().st_size, sha256_of(path, watch)) for path in new.iterdir()}
    kept = {file.name: file for file in old.files if file.name not in (*files, GGUF_VOCABULARY)}
    for name in kept:
        take_file(stored / name, name, staging, watch)
    listed = tuple(file for _, file in sorted((files | kept).items()))
    digest = joint_digest(new, ((file.name, file.sha256) for file in listed if is_stored_weights(file.name)))
    card = engine_jobs.describe(new, staging.model_id, watch, digest=digest)
    uses, earlier = read_uses(new), read_index(stored, old)
    known = {each.name: each for each in (earlier.files if earlier else ()) if each.name in kept}

    def indexed(file: ModelFile) -> FilePieces:
        pieces = divide(new, file, uses)
        if (same := known.get(file.name)) and replace(same, checksums=pieces.checksums) == pieces:
            return same
        return with_checksums(stored if file.name in kept else new, pieces, watch)

    (new / PIECES).write_bytes(encode(PieceIndex(tuple(map(indexed, listed)))))
    return replace(old, card=card, files=listed, pulled_at_ms=old.pulled_at_ms + 1)
