"""Pulls a model from any source except peers: a known alias, a hub repository, a directory or a GGUF file.

The command line and the API both use `pull`. It blocks for minutes, so an event loop must run it in a thread. It reports
its progress after each chunk and can be stopped there; the next pull continues. Pulling from peers is asynchronous and
therefore separate (`sources.peer`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel, UnknownModel
from meshinfer.base.files import sizes_below
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models.catalogue import SMOLLM2_ID, resolve
from meshinfer.models.download_rate import remember_rate
from meshinfer.models.engine_jobs import Describe, describe
from meshinfer.models.gguf_parts import name_of_whole
from meshinfer.models.hub_address import HUB_PREFIXES
from meshinfer.models.manifest import Manifest
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.models.pull_notes import noted
from meshinfer.models.sources import SharingSource, Source
from meshinfer.models.sources.directory import DirectorySource
from meshinfer.models.sources.gguf import GgufSource
from meshinfer.models.sources.wheel import SMOLLM2, WheelSource
from meshinfer.models.store import ModelStore
from meshinfer.wire.messages import ModelInfo


def pull(
    what: str,
    store: ModelStore,
    progress: Callable[[Progress], None],
    as_id: str | None = None,
    *,
    should_stop: Callable[[], bool] = lambda: False,
    wheel: Path | None = None,
    local: bool = True,
    describe: Describe = describe,
    trust_code: bool = False,
) -> ModelInfo:
    """Store the model `what`, complete and verified.

    Args:
        what: an alias, `owner/name`, or a path (beginning with `/`, `./`, `../`, `~`, or ending in .gguf).
        store: where the model is stored.
        progress: called with the progress.
        as_id: the id that the model gets here, instead of the one that follows from `what`.
        should_stop: whether the pull should stop now.
        wheel: a local copy of the small model's wheel.
        local: whether `what` may be a path. False for callers from the network, who must not read this node's files.
        describe: creates the model card.
        trust_code: whether code that comes with the model may run on this node. Only its operator may decide that, so
            callers never take this from a request.

    Raises:
        BadInput, UnknownModel: there is no such model, or it cannot run here.
        CorruptModel: a file is damaged.
        PeerLost: the source cannot be reached.
        NoRoom: the disk is full.
        Stopped: `should_stop` returned True.
    """
    watch = ProgressObserver(progress, should_stop)
    if trust_code and as_id is None and not is_path(what) and (held := store.info(resolve(what, store))):
        store.trust_code(held.card.model_id)  # also for a model from another node, for which no source is known
        return held
    source = source_for(what, store, as_id, wheel, local)
    with store.making(source.model_id, watch) as made:
        staging = replace(made, trusts_code=trust_code)
        if held := store.manifest(source.model_id):
            _require_same(source, held)
            store.verify(source.model_id, deep=True, watch=watch)
            if trust_code:
                store.trust_code(source.model_id)
            return held.info
        watch = ProgressObserver(noted(source.model_id, staging.root, progress), should_stop)
        try:
            promised = source.fill(staging, watch)
            info = store.publish(staging, promised, describe, watch)
        except (BadInput, CorruptModel):
            if isinstance(source, DirectorySource | GgufSource):
                staging.discard()  # cheap to link or convert again, and otherwise it would use disk space unnoticed
            raise
        finally:
            if not any((*sizes_below(staging.files), *sizes_below(staging.scratch))):
                staging.discard()  # nothing has arrived, so there is nothing to continue or to list
        if isinstance(source, SharingSource):
            source.share(store.path(source.model_id))
            remember_rate(store.root, source.transfer)
        return info


def source_for(
    what: str, store: ModelStore, as_id: str | None = None, wheel: Path | None = None, local: bool = True
) -> Source:
    """The source for `what`. See `pull`."""
    chosen_id = parse_model_id(as_id) if as_id else None
    if is_path(what):
        if not local:
            raise BadInput(f"{what[:120]!r} is a path", expected="a name; files of this node are pulled on this node")
        path = Path(what).expanduser().resolve()
        is_gguf = path.suffix.casefold() == ".gguf"
        model_id = chosen_id or _id_from(name_of_whole(path) if is_gguf else path.name)
        return GgufSource(model_id, path) if is_gguf else DirectorySource(model_id, path)
    try:
        model_id = resolve(what, store)
    except UnknownModel as error:
        if local and Path(what).is_dir():
            raise UnknownModel(error.what, do=f"for the directory here: `meshinfer models pull ./{what}`") from None
        raise
    if model_id == SMOLLM2_ID:
        return WheelSource(chosen_id or model_id, SMOLLM2, wheel)
    if wheel is not None:
        raise BadInput(f"a wheel for {model_id}", expected=f"one only for {SMOLLM2_ID}")
    if "/" not in model_id:
        raise BadInput(
            f"{model_id} is a local name, for which no source is known",
            expected="`owner/name` of the hub, an alias, or a path",
        )
    from meshinfer.models.sources.hub import HubSource  # noqa: PLC0415 - its library takes 0.6 s to import

    return HubSource(chosen_id or model_id, model_id)


def is_path(what: str) -> bool:
    """Whether `what` has the form of a path. `owner/name` does not, even if such a directory exists."""
    if "://" in what or what.casefold().startswith(HUB_PREFIXES):
        return False
    return what.startswith(("/", "./", "../", "~")) or what in {".", ".."} or what.casefold().endswith((".gguf", "/"))


def _id_from(name: str) -> ModelId:
    try:
        return parse_model_id(name)
    except BadInput as error:
        raise BadInput(f"{name!r} cannot be the model's id here", do="name it: `--as owner/name`") from error


def _require_same(source: Source, held: Manifest) -> None:
    """Refuse a pull from a path if the id already belongs to a model from elsewhere."""
    if isinstance(source, DirectorySource | GgufSource):
        path = source.directory if isinstance(source, DirectorySource) else source.file
        if held.source.partition(" of ")[0].partition(" ")[2] != str(path):
            raise BadInput(
                f"{source.model_id} is here already, from {held.source}",
                expected="another id for another model",
                do=f"pull it `--as owner/name`, or `meshinfer models rm {source.model_id}` first",
            )
