"""Updates the model cards and piece indexes of models that an older version of meshinfer stored.

A card is outdated if it:

- has no `weight_kind`, so that plans must use estimates instead of measured speeds;
- omits the cost of recurrent layers, or which layers share a KV cache;
- lacks an MTP head or a vision encoder that the files contain;
- describes Qwen3-Embedding or Qwen3-Reranker as a language model;
- lists only llama.cpp as the engine for a GGUF file of Qwen 3.5;
- may wrongly allow MLX to read experts from disk.

A missing piece index is created too, because without it other nodes can only copy the whole model.

For the update, the engine reads the model's headers again and recomputes the digest, which must be unchanged. This runs
in a background process. Meanwhile the model is served with its old card. A GGUF model may first need
`migrations.gguf_text`.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from meshinfer import __version__
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.migrations.gguf_text import correct
from meshinfer.models.engine_jobs import Describe, describe
from meshinfer.models.formats.adapters import ADAPTER
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.embedders import embedder_settings, task_by_name
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES, mlx_refusal
from meshinfer.models.formats.gguf_mtp import HEAD_TENSORS, gguf_head_card, with_head_for_mlx, with_stored_head
from meshinfer.models.formats.mtp import FAMILIES, head_files
from meshinfer.models.formats.vision import VISION_FAMILIES, vision_card
from meshinfer.models.manifest import has_code
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import ProgressObserver, Stopped
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.whole_files import cancellable
from meshinfer.planning.model_card import ModelCard, VisionCard, reads_experts_from_disk
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.wire.messages import ModelInfo

log = logging.getLogger(__name__)

_DISK_EXPERTS_REVISION = 3
"""From this revision on, cards have `has_resident_experts`."""


def is_outdated(card: ModelCard) -> bool:
    is_plain = all(layer.kv_elements_per_token and not layer.state_elements for layer in card.layers)
    return not card.weight_kind or not (is_plain or card.revision)


def _needs_renewal(store: ModelStore, info: ModelInfo) -> bool:
    """Whether the model's card is outdated or its piece index is missing.

    Models with custom code need no piece index, because they are always copied whole.
    """
    if _may_lack_head(store, info.card) and head_files(store.path(info.card.model_id)):
        return True
    if info.card.vision is None and _vision_of(store.path(info.card.model_id), info.card):
        return True
    if _with_gguf_head(store.path(info.card.model_id), info.card) != info.card:
        return True
    if _lacks_mlx(store.path(info.card.model_id), info.card):
        return True
    if _may_misjudge_experts(store.path(info.card.model_id), info.card):
        return True
    is_misjudged = info.card.embedder is None and task_by_name(info.card.model_type, info.card.model_id)
    if is_misjudged and embedder_settings(store.path(info.card.model_id), info.card.model_id):
        return True
    return is_outdated(info.card) or (store.with_index(info.card.model_id) is None and not has_code(info))


def _may_lack_head(store: ModelStore, card: ModelCard) -> bool:
    """Whether the card may omit an MTP head that the files contain, as cards from 0.6.0 do for Qwen 4.

    Some Qwen 4 heads cannot be built at all, so the check is not repeated if this release wrote the manifest.
    """
    if FAMILIES.get(card.model_type) != "qwen4":
        return not card.revision and card.model_type in FAMILIES
    manifest = store.manifest(card.model_id)
    return not card.any_head and manifest is not None and manifest.made_by != f"meshinfer {__version__}"


def _lacks_mlx(directory: Path, card: ModelCard) -> bool:
    architecture = ARCHITECTURES.get(card.model_type)
    if card.engine_names != (LLAMA_ENGINE,) or card.embedder or not (architecture and architecture.is_hybrid):
        return False
    return not mlx_refusal(read_model_header(stored_gguf(directory), vocabulary=False))


def _may_misjudge_experts(directory: Path, card: ModelCard) -> bool:
    """Whether an old card may wrongly allow experts to be read from disk.

    GGUF files and mlx-lm conversions store experts ready for use, so they usually need no second check.
    """
    if card.revision >= _DISK_EXPERTS_REVISION or not reads_experts_from_disk(card):
        return False
    config = read_json(directory / CONFIG)
    is_converted = bool(stored_gguf(directory)) or "quantization" in config
    # Always recheck DeepSeek-V4.1, because earlier releases mistook one of its attention matrices for experts.
    return not is_converted or ADAPTER in config or bool(card.extra) or card.model_type == "deepseek_v41"


def _with_resident_experts(directory: Path, card: ModelCard) -> ModelCard:
    """Return `card` with `has_resident_experts` inferred from the model's config.

    This is for partly stored models, whose cards the engine does not regenerate.
    """
    if not _may_misjudge_experts(directory, card):
        return card
    config = read_json(directory / CONFIG)
    method = (config.get("quantization_config") or {}).get("quant_method", "mxfp4")
    is_computed = "quantization" not in config and method != "mxfp4"
    return replace(card, has_resident_experts=is_computed or ADAPTER in config or card.model_type.startswith("inkling"))


def _vision_of(directory: Path, card: ModelCard) -> VisionCard | None:
    if card.model_type not in VISION_FAMILIES or card.embedder:
        return None
    return vision_card(directory, card.layer_count, card.hidden_size, card.vocab_size)


def _with_gguf_head(directory: Path, card: ModelCard) -> ModelCard:
    """Return `card` with the MTP head of its GGUF file added for each engine that lacks it."""
    is_known = card.model_type not in HEAD_TENSORS or card.any_head or card.embedder
    if is_known or not card.on_engine(LLAMA_ENGINE) or not (files := stored_gguf(directory)):
        return with_head_for_mlx(card)
    header = with_stored_head(read_model_header(files, vocabulary=False), directory)
    head = gguf_head_card(header)
    engines = (replace(each, mtp=head) if each.engine == LLAMA_ENGINE else each for each in card.engines)
    return with_head_for_mlx(replace(card, engines=tuple(engines)))


def renew_parts(parts: PartStore) -> None:
    """Update the cards of partly stored models, adding missing vision encoders and GGUF MTP heads.

    Reads only configs and headers, with blocking I/O.
    """
    for part in parts.all():
        try:
            if part.info.card.vision is None and (vision := _vision_of(part.files, part.info.card)):
                parts.replace_card(part, replace(part.info.card, vision=vision))
            card = _with_resident_experts(part.files, _with_gguf_head(part.files, part.info.card))
            if card != part.info.card:
                parts.replace_card(part, card)
        except (MeshinferError, OSError) as error:
            log.warning("the description of a part of %s cannot be updated: %s", part.info.card.model_id, error)


def renew_all(store: ModelStore, watch: ProgressObserver, describe: Describe = describe) -> tuple[ModelId, ...]:
    """Update all outdated descriptions in `store` and return the ids of their models. Blocks. Raises Stopped."""
    renewed: list[ModelId] = []
    for model in store.held():
        try:
            store.store_lineage(model.model_id, watch)
            if correct(store, model.model_id, watch):
                renewed.append(model.model_id)
            manifest = store.manifest(model.model_id)
            if manifest is None or not _needs_renewal(store, manifest.info):
                continue
            log.info("updating the description of %s, which %s wrote", model.model_id, manifest.made_by)
            store.renew(model.model_id, describe, watch, partial(_needs_renewal, store))
        except Stopped:
            raise
        except (MeshinferError, OSError) as error:
            log.warning("the description of %s cannot be updated: %s", model.model_id, error)
        else:
            renewed.append(model.model_id)
    return tuple(renewed)


async def keep_renewed(store: ModelStore, parts: PartStore) -> None:
    """Run `renew_parts` and `renew_all` in a thread. The thread ends soon after this is cancelled."""
    await trio.to_thread.run_sync(renew_parts, parts, abandon_on_cancel=True)
    await trio.to_thread.run_sync(renew_all, store, cancellable(ProgressObserver()), abandon_on_cancel=True)
