"""The extras that a kit's models need, and the systems that cannot run them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshinfer.extras.kits.systems import SYSTEMS, WINDOWS
from meshinfer.models.formats.extras import LLAMA, VLM, extra_title
from meshinfer.models.manifest import has_code
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.kit.contents import KitContents
from meshinfer.wire.messages import ModelInfo


def extras_for(cards: Iterable[ModelCard]) -> set[str]:
    """The extras that these models need in order to run, or to accept images."""
    needed = set[str]()
    for card in cards:
        needed |= {card.extra, card.vision.extra if card.vision else "", LLAMA * (card.engine_names == (LLAMA,))}
    return needed & {LLAMA, VLM}


def model_warnings(info: ModelInfo, contents: KitContents) -> Iterator[str]:
    """Say which systems of the kit cannot run the model, or only slowly."""
    card = info.card
    with_llama = {system for file in contents.files if file.role == "llama" for system in file.systems}
    lacking = {
        LLAMA: [each for each in contents.systems if each not in with_llama],
        VLM: [] if VLM in contents.extras else contents.systems,
    }
    for extra in sorted(extras_for([card])):
        if titles := " and ".join(SYSTEMS[each].title for each in lacking[extra] if each in SYSTEMS):
            only_images = extra != card.extra and card.engine_names != (extra,)
            loss = f"cannot pass images to {card.model_id}" if only_images else f"cannot run {card.model_id}"
            yield f"{titles} {loss} without {extra_title(extra)}. Add `--extra {extra}` while this laptop is online."
    if WINDOWS.name in contents.systems and LLAMA not in card.engine_names:
        yield (
            f"Windows runs {card.model_id} only on MLX, which is about ten times slower there unless it has an NVIDIA "
            "GPU and `--extra cuda`. Prefer a GGUF form of the model."
        )
    if has_code(info):
        yield f"{card.model_id} has its own code. Each laptop runs it only after `meshinfer pull {card.model_id} --trust-code`."
