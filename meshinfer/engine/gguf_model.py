"""Derives a GGUF model's config and text files, and builds one model card for all engines that run it.

Neither job needs llama.cpp; if it is installed, some unsupported models are refused earlier. MLX is loaded only for a
model that it runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput, CorruptModel, MissingExtra
from meshinfer.base.ids import ModelId
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.llama.loading import describe as llama
from meshinfer.models.digests import digest_of
from meshinfer.models.formats.adapters import ADAPTER
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.models.formats.filenames import CONFIG, GGUF_VOCABULARY, MTP_HEAD, PROJECTOR, is_stored_weights
from meshinfer.models.formats.gguf import NEEDS_LLAMA, GgufHeader, read_model_header, stored_gguf
from meshinfer.models.formats.gguf_architectures import (
    gguf_pooling,
    llama_refusal,
    llama_remedy,
    with_known_pre_tokenizer,
)
from meshinfer.models.formats.gguf_mlx import BLOCKS, is_hybrid, mlx_config, mlx_refusal
from meshinfer.models.formats.gguf_mtp import with_head_for_mlx
from meshinfer.models.formats.gguf_names import header_caveats, unknown_tensors, unknown_tokenizer
from meshinfer.models.formats.runnable import named_files
from meshinfer.models.pieces import UNUSED, TensorUse, joined
from meshinfer.planning.model_card import EngineCard, ModelCard
from meshinfer.text.gguf.files import write_text_files
from meshinfer.text.gguf.llama_tokenizer import check_vocabulary
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.engines import DEFAULT_ENGINE

_VISION = ("v.", "vision_tower.", "model.vision_tower.")


def derive_files(files: Sequence[Path], directory: Path) -> tuple[str, int, tuple[str, ...]]:
    """Write the config and the text files of the model in `files`. Returns the fields of `engine_jobs.DerivedFromGguf`.

    Raises:
        BadInput: no engine runs it.
        CorruptModel: its header is invalid.
    """
    header = read_model_header(files)
    if header.metadata.get("general.type") == "adapter":
        raise BadInput(
            f"{files[0].name} is a LoRA adapter in GGUF format, which cannot be applied",
            do="pull the adapter's directory as PEFT or mlx-lm saved it",
            reason="unsupported_file",
        )
    if refusal := llama_refusal(header):
        raise BadInput(f"{files[0].name} {refusal}", do=llama_remedy(header), reason="unsupported_file")
    needs_llama = bool(mlx_refusal(header) or gguf_pooling(header))
    card = llama.card_of(header, ModelId(files[0].name), "unknown")
    notes = (*write_text_files(header, directory), *header_caveats(header))
    # A hybrid model gets the minimal llama.cpp config, because another one would give a new pull a different digest
    # than stored copies have. MLX reads the GGUF header instead.
    write_json(directory / CONFIG, _llama_config(card) if needs_llama or is_hybrid(header) else mlx_config(header))
    loaded = with_known_pre_tokenizer(header)
    _check_names(files[0].name, loaded, runs_there=needs_llama)
    if LLAMA in installed_extras():
        with suppress(MissingExtra):
            _check_with_llama(files[0].name, loaded, directory, runs_there=needs_llama)
    if any(tensor.name.startswith(_VISION) for tensor in header.hidden):
        notes = (*notes, "The model takes text only: its vision encoder is in a form that only Ollama reads.")
    weight_bytes = card.weight_bytes(0, card.layer_count, Arithmetic.AS_STORED)
    return LLAMA if needs_llama else _tokenizers_extra(directory), weight_bytes, () if card.embedder else notes


def _check_names(name: str, header: GgufHeader, *, runs_there: bool) -> None:
    """Raise BadInput if llama.cpp does not support the tokenizer or a tensor. llama.cpp need not be installed."""
    unknown = unknown_tokenizer(header)
    if runs_there and (tensors := unknown_tensors(header)):
        unknown = f"the tensor {tensors[0][:80]!r}"
    if unknown:
        raise BadInput(
            f"{name} cannot run: this version of llama.cpp does not know {unknown}",
            do="update meshinfer, or choose another conversion of the model",
            reason="unsupported_file",
        )


def _check_with_llama(name: str, header: GgufHeader, directory: Path, *, runs_there: bool) -> None:
    """Have llama.cpp check the model before its first request, as some Ollama files load only in Ollama's engine."""
    try:
        if header.metadata.get("tokenizer.ggml.model") == "gpt2" and _tokenizers_extra(directory):
            check_vocabulary(directory / GGUF_VOCABULARY)
        if runs_there:
            from meshinfer.engine.llama.graphs import graph_check  # noqa: PLC0415 - loads llama.cpp

            check = graph_check.check_loads if header.has_translated_layers else graph_check.check_tensors
            check(header)
    except CorruptModel as error:
        raise BadInput(
            f"{name} cannot run: {error.what}", do="choose another model", reason="unsupported_file"
        ) from error


def describe(directory: Path, model_id: ModelId, digest: str) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
    """Like `Engine.describe`, but merged over all engines that can run the stored GGUF model.

    A stage is assigned every tensor that any of those engines needs.
    """
    header = read_model_header(stored_gguf(directory), vocabulary=False)
    card, uses = _describe(header, directory, model_id, digest)
    # Some tensors were renamed on reading. Restore the names in the files, by which pieces refer to them.
    if header.stored:
        names = {(each.file, each.offset): name for name, each in header.tensors.items()}
        uses = {key: use for key, use in uses.items() if key[0] in (PROJECTOR, MTP_HEAD)} | {
            (each.file.name, name): uses.get(
                (each.file.name, names.get((each.file, each.offset), "")), TensorUse(UNUSED)
            )
            for name, each in header.stored.tensors.items()
        }
    return card, uses


def _describe(
    header: GgufHeader, directory: Path, model_id: ModelId, digest: str
) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
    config = read_json(directory / CONFIG)
    has_adapter = ADAPTER in config
    # The digest must cover the vision projector, because an image's KV cache depends on it.
    if not digest and (directory / PROJECTOR).exists():
        digest = digest_of(directory, (path for path in named_files(directory) if is_stored_weights(path.name)))
    is_for_mlx = not (has_adapter or gguf_pooling(header)) if is_hybrid(header) else BLOCKS in config
    # Check MLX support again, because the release that derived the config may have decided differently.
    if not is_for_mlx or mlx_refusal(header):
        if has_adapter:
            raise BadInput(
                f"the base model of {model_id} needs llama.cpp, but only MLX applies adapters",
                do="name another base model with --base",
            )
        return llama.describe(directory, model_id, digest)
    card, uses = find_engine().describe(directory, model_id, digest)
    card = replace(card, extra=_tokenizers_extra(directory), engines=(EngineCard(DEFAULT_ENGINE, card.cut_points),))
    if is_hybrid(header):
        card = replace(card, model_type=header.architecture)
    if has_adapter:
        return card, dict(uses)
    other, its_uses = llama.describe(directory, model_id, card.digest)
    both = {key: _joined(uses.get(key, TensorUse(UNUSED)), use) for key, use in its_uses.items()}
    card = replace(card, engines=(*card.engines, *other.engines), vision=other.vision, file_type=other.file_type)
    return with_head_for_mlx(card), both


def _joined(of_mlx: TensorUse, of_llama: TensorUse) -> TensorUse:
    layer = joined(of_mlx.layer, of_llama.layer)
    return of_mlx if layer == of_mlx.layer else TensorUse(layer)


def _tokenizers_extra(directory: Path) -> str:
    return LLAMA if read_json(directory / "tokenizer_config.json").get(NEEDS_LLAMA) else ""


def _llama_config(card: ModelCard) -> dict[str, Any]:
    """A minimal config, with the fields that a request's origin node reads. llama.cpp reads the GGUF header."""
    return {
        "model_type": card.model_type,
        "num_hidden_layers": card.layer_count,
        "hidden_size": card.hidden_size,
        "vocab_size": card.vocab_size,
        "max_position_embeddings": card.max_context_tokens,
    }
