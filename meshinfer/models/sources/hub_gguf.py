"""Models of the hub in GGUF format: which file of a repository is selected, its description from the header, and its download.

A repository usually has the same model in many quantisations. The best 4-bit one is selected, or the closest to it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.formats.filenames import CONFIG, gguf_type, shard_set
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.gguf import convert_into
from meshinfer.models.sources.hub_address import TAKEN_TYPES
from meshinfer.models.sources.hub_repository import HubFile, HubRepository
from meshinfer.models.store import PartialModel
from meshinfer.planning.model_card import ModelCard

_KINDS = (
    *TAKEN_TYPES, "Q4_K_S", "IQ4_XS", "IQ4_NL", "Q4_0", "Q4_1", "Q5_K_M", "Q5_K_S", "Q5_0", "Q5_1", "Q6_K", "Q8_0", "BF16", "F16",
    "F32", "Q3_K_L", "Q3_K_M", "Q3_K_S", "Q2_K",
)  # fmt: skip
"""Supported quantisation types, in order of preference. With 4 bits a model is close to the original; with 3 it is not."""
_MAX_HEADER_BYTES = 256 * 1024**2


def gguf_files(listed: Sequence[HubFile], where: str) -> list[HubFile]:
    """The files of the selected model in a GGUF repository. Empty if it is a repository of another kind.

    Raises:
        BadInput: it has only files that cannot be converted.
    """
    found = [file for file in listed if file.name.casefold().endswith(".gguf")]
    names = [file.name for file in listed]
    if not found or (CONFIG in names and any(name.endswith(".safetensors") for name in names)):
        return []
    models = [file for file in found if "mmproj" not in file.name.casefold()]
    for kind in (*_KINDS, ""):
        for file in models:
            if gguf_type(file.name) == kind:
                parts = (other for other in models if shard_set(other.name) == shard_set(file.name))
                return sorted(parts, key=lambda part: part.name)
    kinds = sorted({gguf_type(file.name) for file in models})
    raise BadInput(
        f"repository {where} has only GGUF files of the types {', '.join(kinds)}",
        expected=f"one of {', '.join(_KINDS)}",
        do="look for the same model at https://huggingface.co/mlx-community",
    )


def describe_gguf(
    repository: HubRepository, revision: str, files: Sequence[HubFile], watch: ProgressObserver
) -> ModelCard:
    """The card that the model will have after its conversion, from the headers of its files.

    Raises:
        BadInput: it cannot be converted. CorruptModel: a file is damaged.
    """
    with tempfile.TemporaryDirectory(prefix="meshinfer-headers-") as temporary:
        beginnings, model = Path(temporary, "gguf"), Path(temporary, "model")
        model.mkdir()
        repository.fetch_headers(revision, files, beginnings, watch, _missing_bytes)
        engine_jobs.convert_gguf(beginnings / files[0].name, model, watch, only_headers=True)
        return engine_jobs.describe(model, ModelId(repository.name), watch, digest=revision)


def fetch_gguf(
    repository: HubRepository,
    revision: str,
    files: Sequence[HubFile],
    staging: PartialModel,
    watch: ProgressObserver,
) -> None:
    """Download and convert a model. What cannot run is refused before its weights are fetched.

    Raises as `describe_gguf`, or as a download does.
    """
    staging.begin(f"hub {repository.name}@{revision}")
    if any(staging.files.iterdir()):
        return  # an earlier attempt has already converted it
    describe_gguf(repository, revision, files, watch)
    original = repository.fetch_verified(
        revision, files, PartialModel(staging.model_id, staging.scratch / "gguf"), watch
    )
    convert_into(original / files[0].name, staging, watch, take_source=True)


def _missing_bytes(beginning: Path, size_bytes: int) -> int:
    """How many more bytes of a GGUF file are needed to read its header."""
    have = beginning.stat().st_size
    try:
        read_header(beginning, size_bytes)
    except CorruptModel:
        if have >= min(size_bytes, _MAX_HEADER_BYTES):
            raise
        return 3 * have
    return 0
