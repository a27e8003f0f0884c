"""Which form of a catalogue's model a pull takes, and which one if the hub does not give that.

The mesh's own form always wins, also one that is only on its way: no name causes a second download. Otherwise
`planning.files.form_choice` decides. Commands and the API share this.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from meshinfer.base.errors import BadInput, MeshinferError, MissingExtra, NoRoom, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import format_bytes
from meshinfer.models.catalogue import FORMS, about_form, held_as, in_held_form
from meshinfer.models.formats.extras import LLAMA
from meshinfer.models.sources.other_stores import found_models
from meshinfer.models.store import ModelStore
from meshinfer.planning.devices.disk_experts import slot_counts
from meshinfer.planning.files.form_choice import choose_form
from meshinfer.planning.files.model_form import FormName
from meshinfer.planning.reports.preview_texts import names
from meshinfer.topology.graph import Topology


@dataclass(frozen=True, slots=True)
class ChosenForm:
    """What a short name of the catalogue stands for on a mesh."""

    alias: str
    form: FormName
    model_id: ModelId
    size_bytes: int
    """Approximate."""
    about: str
    note: str = ""
    """Which form it is and why, for the user. Empty if the mesh has that form already."""
    fallback_id: ModelId | None = None
    """The other form, which a pull takes if the hub refuses this one."""
    needs_llama: tuple[NodeId, ...] = ()
    """Nodes on which the installation of llama.cpp would make the model many times faster, or make it fit."""
    refusal: str = ""
    """If no form fits into the mesh's memory: a sentence that says so, and what would fit."""
    suits_disk: bool = False
    """Whether it is also the form for `--experts-on-disk`. If not, only llama.cpp can read them from the disk on this mesh."""

    def require_fit(self) -> None:
        """Raise NoRoom if the download would be of no use."""
        if self.refusal:
            do = f"free memory or add a laptop, or run `meshinfer pull {self.alias}:{self.form}` to download it anyway"
            raise NoRoom(self.refusal, do=do, reason="memory")


def files_at_hand(store: ModelStore) -> set[ModelId]:
    """The models that need no whole download: interrupted pulls, and other programs' models. This does blocking I/O."""
    return {*store.unfinished(), *(each.model_id for each in found_models() if not each.problem)}


def stored_in(topology: Topology) -> set[ModelId]:
    """The models of which nodes have all files or some."""
    return {each.model_id for node in topology.nodes for each in (*node.models, *node.parts, *node.rank_parts)}


def pinned_in(topology: Topology) -> frozenset[ModelId]:
    """The models that nodes pin. The pin of an alias holds for the form that the mesh has."""
    pins = {model_id for node in topology.nodes for model_id in node.pinned}
    stored = stored_in(topology) if pins else ()
    return frozenset(in_held_form(model_id, stored) for model_id in pins)


def chosen_form(alias: str, topology: Topology, at_hand: Collection[ModelId] = ()) -> ChosenForm:
    """The form that `alias`, a key of `FORMS`, stands for on this mesh. Pure."""
    mlx, gguf = FORMS[alias]
    coming = {each.model_id for node in topology.nodes for each in node.transfers}
    for held in (stored_in(topology), coming):
        for form in (mlx, gguf):
            if model_id := held_as(form.model_id, held):
                return ChosenForm(
                    alias, form.name, model_id, form.size_bytes, about_form(alias, form.name), suits_disk=True
                )
    choice = choose_form(topology, mlx, gguf, at_hand)
    form, other = (mlx, gguf) if choice.form == mlx else (gguf, mlx)
    note = f"{alias}: the {form.title} form is taken, because {choice.why}. `{alias}:{other.name}` names the other."
    if choice.needs_llama:
        gain = "" if form == gguf else f": the {gguf.title} form would then be many times faster"
        note += f" Run `meshinfer engine install` on {names(topology, choice.needs_llama)}{gain}."
    elif lacking := [node.node_id for node in topology.nodes if form.extra == LLAMA and LLAMA not in node.extras]:
        # Few of these models have a tokenizer that a node reads without llama.cpp.
        note += f" To take its requests on {names(topology, lacking)} too, run `meshinfer engine install` there."
    about = about_form(alias, form.name)
    fallback_id = other.model_id if choice.other_fits else None
    refusal = "" if choice.fits or form.model_id in at_hand else _refusal(alias, form.size_bytes, topology)
    needs_disk = form == mlx and form.active_weights and not choice.fits
    suits_disk = not needs_disk or bool(slot_counts(form.estimated_card(), topology.nodes))
    return ChosenForm(
        alias,
        form.name,
        form.model_id,
        form.size_bytes,
        about,
        note,
        fallback_id,
        choice.needs_llama,
        refusal,
        suits_disk,
    )


def _refusal(alias: str, size_bytes: int, topology: Topology) -> str:
    nodes = [node for node in topology.nodes if not node.takes_nothing]
    usable = sum(node.memory_usable_bytes + sum(pool.usable_bytes for pool in node.pools) for node in nodes)
    text = f"{alias} ({format_bytes(size_bytes)} and its context) does not fit into {format_bytes(usable)} of usable memory"
    if hidden := [node.node_id for node in nodes if node.has_discrete_gpu and LLAMA not in node.extras]:
        text += f" (llama.cpp would add the RAM of {names(topology, hidden)})"
    most = usable + sum(node.idle_ram_bytes for node in nodes if node.node_id in hidden)
    sizes = {each: min(form.size_bytes for form in forms) for each, forms in FORMS.items()}
    smaller = sorted((each for each in sizes if sizes[each] < min(most, sizes[alias])), key=lambda each: -sizes[each])
    fitting = next((each for each in smaller if choose_form(topology, *FORMS[each]).fits), None)
    return f"{text}; the largest model that fits is {fitting}" if fitting else text


def is_unavailable(error: MeshinferError) -> bool:
    """Whether a pull failed because the repository is missing or gated, or has nothing that runs. Another one may work then."""
    return isinstance(error, UnknownModel | BadInput) and not isinstance(error, MissingExtra)


def fallback_note(error: MeshinferError, fallback_id: str) -> str:
    """Why a pull takes the other form."""
    return f"The other form, {fallback_id}, is taken instead: {error.what.removesuffix('.')}."


def error_of_both(first: MeshinferError, second: MeshinferError) -> MeshinferError:
    """The error to report if the fallback has failed too: its own, unless it is as unavailable as the chosen form."""
    return first if is_unavailable(second) else second
