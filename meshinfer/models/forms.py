"""Resolves a model name to a form (a set of model files), and words the question asked before a download.

A form that the mesh already stores or is downloading is always chosen, so a model is not downloaded twice. Otherwise
`planning.files.form_choice` decides. The CLI, the API and the web page share this module.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from math import ceil

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, MissingExtra, NoRoom, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB, format_bytes
from meshinfer.models.catalogue import CHOICES, FORMS, KNOWN, about_form, held_as, in_held_form
from meshinfer.models.formats.extras import LLAMA, VLM, VLM_PACKAGE, install_command
from meshinfer.models.sources.other_stores import found_models
from meshinfer.models.sources.quantisations import bits_of, split_tag, typed_name
from meshinfer.models.store import ModelStore
from meshinfer.planning.capacity.memory import with_usable
from meshinfer.planning.changes import FurtherLaptop, with_changes
from meshinfer.planning.files.expected_mesh import idle
from meshinfer.planning.files.form_choice import (
    LEAST_CONTEXTS,
    MANY_TIMES,
    TOLERANCE,
    FormChoice,
    best_form,
    can_fit,
    can_run,
)
from meshinfer.planning.files.form_prices import Candidate
from meshinfer.planning.files.model_form import FormName, ModelForm, form_for
from meshinfer.planning.model_card import ModelCard, with_scaled_weights
from meshinfer.planning.reports.preview_texts import names
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import HubModel

_SUGGESTED = (
    "gpt-oss-120b", "qwen3.6-35b-a3b", "gemma-4-26b-a4b", "gpt-oss-20b", "qwen3.5-9b", "qwen3.5-4b", "lfm2.5-8b-a1b",
    "qwen3-4b", "llama-3.2-1b",
)  # fmt: skip
"""The general-purpose models that may be suggested to a user, best first."""
_SUGGESTED_TOKENS_PER_SECOND, _SUGGESTED_CONTEXT_TOKENS = 8.0, 32_768
"""Minimum speed and context of a suggested model: faster than people read, and enough for a long document."""
_MEMORY_STEP_BYTES = 256 * MIB
"""Free memory is rounded down to this step, so that small fluctuations do not recompute the suggested model."""
CRAWLING_TOKENS_PER_SECOND = 2.0
"""Decode rate below which a model is considered unusably slow.

A non-interactive pull may then choose a much faster form, even though it needs an optional package that is missing.
Raising the rate makes that more common.
"""
_SIZE_ERROR = 0.97
"""Factor that lowers a quantisation's estimated size, to allow for estimation error.

If even the lowered size does not fit into memory, the quantisation is skipped, because reading its headers takes
seconds.
"""


@dataclass(frozen=True, slots=True)
class ChosenForm:
    """The model files that a name resolves to on a mesh, assuming that the user accepts the `offer`."""

    alias: str
    """The model's alias in the catalogue, or its ordinary name if it is not in the catalogue."""
    form: FormName
    model_id: ModelId
    size_bytes: int
    """Approximate size of the download."""
    about: str
    note: str = ""
    """A note for the user on which form was chosen and why. Empty if the mesh already has that form."""
    figures: str = ""
    """The part of `note` that predicts the size, speed and context. A preview has its own figures."""
    fallback_id: ModelId | None = None
    """Id of the model's other form (MLX or GGUF), which is pulled if the hub refuses the chosen form."""
    needs_llama: tuple[NodeId, ...] = ()
    """Nodes on which the installation of llama.cpp would make the model clearly faster, or make it fit."""
    refusal: str = ""
    """A message for the user if the standard quantisation does not fit into the mesh's memory; otherwise empty.

    It may suggest a model that would fit.
    """
    suits_disk: bool = False
    """Whether this form is also the right choice with `--experts-on-disk`."""
    offer: str = ""
    """A proposal that needs the user's consent: to install a package, use fewer bits, or read experts from disk.

    It states the download size, speed and context length. It is empty if no consent is needed.
    """
    unasked_id: ModelId | None = None
    """The model to download if the user cannot be asked about the `offer`. None if the pull is then refused."""
    reduced_bits: int = 0
    """Bits per weight if this form is quantised more coarsely than the usual files, otherwise 0."""
    from_disk: bool = False
    """Whether the model runs only if its experts are read from disk."""
    needs_vlm: tuple[NodeId, ...] = ()
    """Nodes on which the extra `vlm` should be installed to run the model, or to run it clearly faster."""
    extra: str = ""
    """The optional dependency (extra) that a node needs to run this form. Empty if none is needed."""
    node_ids: tuple[NodeId, ...] = ()
    """The nodes that would run the model. Empty if it cannot run, or if the mesh already has it."""
    tokens_per_second: float = 0.0
    """Predicted decode rate for a short chat, without speculative decoding."""
    context_tokens: int = 0
    gain: float = 0.0
    """Speed-up that the user gains by accepting the `offer`. 0 if the model cannot run without it."""
    runs: bool | None = None
    """Whether the model can run at all, possibly after an accepted offer.

    None if not checked, as for a stored model.
    """
    fits_with: tuple[str, ...] = ()
    """The names of the absent laptops with which the usual quantisation would fit, if it does not fit without them."""

    @property
    def is_compromise(self) -> bool:
        """Whether this form sacrifices quality or speed for lack of memory."""
        return bool(self.reduced_bits) or self.from_disk

    def require_fit(self) -> None:
        """Raise NoRoom if the model does not fit into memory, or fits only with a compromise that needs consent."""
        if not self.refusal:
            return
        name = _full_name(self.alias, self.model_id)
        if self.offer:
            command = f"meshinfer run {name}{' --experts-on-disk' * self.from_disk}"
            raise NoRoom(
                self.offer.removesuffix("."),
                do=f"accept that with `{command}`, or only download it with `meshinfer pull {name}`",
                reason="memory",
            )
        do = f"free memory or add a laptop, or run `meshinfer pull {name}` to download it anyway"
        raise NoRoom(self.refusal, do=do, reason="memory")

    def unasked(self) -> ChosenForm:
        """The form to use if the pull is non-interactive, or if the user has declined an installation."""
        if self.unasked_id in {None, self.model_id}:
            return self
        taken, offered = (_full_name(self.alias, each or "") for each in (self.unasked_id, self.model_id))
        note = f"{self.offer} `{offered}` names that form. This pull takes `{taken}`, which runs as things are."
        return replace(self, model_id=self.unasked_id, note=note, fallback_id=None, reduced_bits=0, from_disk=False)


def files_at_hand(store: ModelStore) -> set[ModelId]:
    """The models that need no whole download: interrupted pulls, and other programs' models. This does blocking I/O."""
    return {*store.unfinished(), *(each.model_id for each in found_models() if not each.problem)}


def stored_in(topology: Topology) -> set[ModelId]:
    """The models that at least one node stores completely or in part."""
    return {each.model_id for node in topology.nodes for each in (*node.models, *node.parts, *node.rank_parts)}


def pinned_in(topology: Topology) -> frozenset[ModelId]:
    """The ids of the models pinned by any node. A pinned alias resolves to the form that the mesh stores."""
    pins = {model_id for node in topology.nodes for model_id in node.pinned}
    stored = stored_in(topology) if pins else ()
    return frozenset(in_held_form(model_id, stored) for model_id in pins)


def chosen_form(
    alias: str, topology: Topology, at_hand: Collection[ModelId] = (), engine: str = "", experts_on_disk: bool = False
) -> ChosenForm:
    """The form that `alias`, a key of `CHOICES`, stands for on this mesh. Pure.

    `engine` and `experts_on_disk` are the user's options. With `experts_on_disk`, smaller quantisations are not
    offered.
    """
    forms = [form for form in CHOICES[alias] if form_for(engine) in {"", form.name}] or CHOICES[alias]
    for held in (stored_in(topology), _coming_to(topology)):
        for form in forms:
            if model_id := held_as(form.model_id, held):
                about = about_form(alias, form.name)
                return ChosenForm(alias, form.name, model_id, form.size_bytes, about, suits_disk=True)
    forms = [form for form in forms if not (experts_on_disk and form.is_reduced)]
    chosen = _chosen(alias, forms, topology, at_hand, engine)
    return replace(chosen, about=about_form(alias, chosen.form))


def listed_form(alias: str, topology: Topology, at_hand: Collection[ModelId] = ()) -> ChosenForm:
    """A faster `chosen_form` for model listings.

    If the standard quantisation does not fit, it only checks whether any form can run, instead of finding the best.
    This halves the time that a listing takes.
    """
    forms, held = CHOICES[alias], stored_in(topology) | _coming_to(topology)
    if _fits_usually(alias, topology) or any(held_as(form.model_id, held) for form in forms):
        return chosen_form(alias, topology, at_hand)
    usual, runs = forms[0], any(can_run(topology, form) for form in forms)
    return ChosenForm(
        alias, usual.name, usual.model_id, usual.size_bytes, "", refusal=_too_large(alias, topology), runs=runs
    )


def with_absent(chosen: ChosenForm, topology: Topology, away: Sequence[FurtherLaptop]) -> ChosenForm:
    """Fill in `fits_with` for a model of the catalogue: one laptop if that is enough, and otherwise all of `away`."""

    def fits(back: Sequence[FurtherLaptop]) -> bool:
        return _fits_usually(chosen.alias, with_changes(topology, back))

    if not (chosen.refusal and away and fits(away)) or fits(()):
        return chosen
    back = next(([each] for each in away if away[1:] and fits([each])), away)
    return replace(chosen, fits_with=tuple(sorted(each.card.name for each in back)))


def chosen_on_hub(
    model_id: ModelId, topology: Topology, describe: Callable[[ModelId], HubModel], engine: str
) -> ChosenForm | None:
    """Choose a hub repository's default quantisation if it fits, or else the largest quantisation that does.

    Returns None if the repository has no language model. Errors from `describe` propagate.
    """
    usual = describe(model_id)
    if usual.card.embedder or usual.card.is_separate_head:
        return None
    name, form = typed_name(model_id), ModelForm.of(usual.card, usual.download.file_bytes)
    for tokens in LEAST_CONTEXTS:
        fits = partial(can_fit, topology, engine=engine, tokens=tokens)
        if fits(form):
            break
        if smaller := _largest_fitting(usual, fits, describe):
            if smaller.model_id in stored_in(topology) | _coming_to(topology):
                return ChosenForm(name, smaller.name, smaller.model_id, smaller.size_bytes, "", suits_disk=True)
            return _chosen(name, [form, smaller], topology, (), engine)
    return _chosen(name, [form], topology, (), engine)


def _largest_fitting(
    usual: HubModel, fits: Callable[[ModelForm], bool], describe: Callable[[ModelId], HubModel]
) -> ModelForm | None:
    for each in usual.smaller:
        if fits(ModelForm.of(with_scaled_weights(usual.card, _SIZE_ERROR * each.size_share), 0)):
            with suppress(BadInput, CorruptModel):  # skip a quantisation that no engine can run
                found = describe(each.model_id)
                if fits(form := ModelForm.of(found.card, found.download.file_bytes)):
                    return replace(form, bits=bits_of(split_tag(each.model_id)[1]), is_reduced=True)
    return None


def chosen_for_stored(card: ModelCard, topology: Topology, engine: str = "") -> ChosenForm | None:
    """Determine whether a stored model needs an installation or experts on disk to run best. Pure.

    Returns None if it is not a language model.
    """
    if card.embedder or card.is_separate_head:
        return None
    return replace(_chosen(typed_name(card.model_id), [ModelForm.of(card, 0)], topology, (), engine), note="")


def suggested_model(nodes: Iterable[NodeCard]) -> str:
    """The alias of the best model that runs in memory, with its usual bits and at a usable speed. It can take a second."""
    rounded = (with_usable(idle(node), lambda _, usable: usable - usable % _MEMORY_STEP_BYTES) for node in nodes)
    return _suggested_for(tuple(rounded))


@lru_cache(maxsize=4)
def _suggested_for(nodes: tuple[NodeCard, ...]) -> str:
    topology = Topology.of(nodes, ())
    for alias in _SUGGESTED:
        best = best_form(topology, CHOICES[alias]).best if _fits_usually(alias, topology) else None
        is_roomy = best and best.fits_memory and best.holds(_SUGGESTED_CONTEXT_TOKENS)
        if best and is_roomy and best.tokens_per_second() >= _SUGGESTED_TOKENS_PER_SECOND:
            return alias
    return KNOWN[0].alias


def _coming_to(topology: Topology) -> set[ModelId]:
    return {each.model_id for node in topology.nodes for each in node.transfers}


def _fits_usually(alias: str, topology: Topology) -> bool:
    return any(can_fit(topology, form) for form in CHOICES[alias] if not form.is_reduced)


def _chosen(
    name: str, forms: Sequence[ModelForm], topology: Topology, at_hand: Collection[ModelId], engine: str
) -> ChosenForm:
    choice = best_form(topology, forms, at_hand, engine)
    form, best, unasked = choice.form, choice.best, choice.unasked
    chosen = ChosenForm(
        name,
        form.name,
        form.model_id,
        form.size_bytes,
        "",
        suits_disk=not form.is_reduced,
        extra=form.card.extra,
        runs=best is not None,
    )
    if best is None or best.placement is None:
        return replace(chosen, refusal="" if form.model_id in at_hand else _refusal(name, form.size_bytes, topology))
    is_compromise = form.is_reduced or not best.fits_memory
    chosen = replace(
        chosen,
        fallback_id=choice.fallback and choice.fallback.model_id,
        needs_llama=choice.needs_llama,
        needs_vlm=best.installers if form.useful_extra == VLM else (),
        refusal=_too_large(name, topology) if is_compromise and not unasked else "",
        reduced_bits=ceil(form.bits) * form.is_reduced,
        from_disk=not best.fits_memory,
        node_ids=best.placement.node_ids,
        tokens_per_second=round(best.tokens_per_second(), 2),
        context_tokens=best.context_tokens(),
        gain=round(unasked.seconds / best.seconds, 2) if unasked else 0.0,
    )
    if not (is_compromise or best.installers):
        return replace(chosen, note=_note(chosen, choice, topology), figures=_figures(chosen, topology))
    offer, taken = _offer(chosen, best, topology), _taken_unasked(chosen, best, unasked, topology)
    return replace(chosen, offer=offer, note=offer, unasked_id=taken and taken.form.model_id)


def _taken_unasked(
    chosen: ChosenForm, best: Candidate, unasked: Candidate | None, topology: Topology
) -> Candidate | None:
    """Choose the form for a non-interactive pull, preferring a form that runs without installing anything.

    If that form is far too slow, the best form is downloaded instead, because the missing package can be installed
    afterwards.
    """
    if chosen.is_compromise:
        return unasked
    if unasked is None:
        return best
    can_pull = any(best.form.card.runs_with(node.extras) for node in topology.nodes)
    crawls = chosen.gain >= MANY_TIMES and (
        not chosen.extra or unasked.tokens_per_second() < CRAWLING_TOKENS_PER_SECOND
    )
    return best if crawls and can_pull else unasked


# --- texts --------------------------------------------------------------------------------------


def _full_name(name: str, model_id: str) -> str:
    """The shortest name that means exactly these files."""
    usual = (f"{name}:{form.name}" for form in FORMS.get(name, ()) if form.model_id == model_id)
    return next(usual, typed_name(model_id))


def rate_text(tokens_per_second: float) -> str:
    """Format a predicted decode rate, omitting digits beyond the prediction's accuracy."""
    return f"{tokens_per_second:{'.0f' if tokens_per_second >= 10 else '.2g'}} tokens/s"


def _figures(chosen: ChosenForm, topology: Topology) -> str:
    rate = rate_text(chosen.tokens_per_second)
    size = f"The download has {format_bytes(chosen.size_bytes)}. " if chosen.size_bytes else ""
    return (
        f"{size}Expect about {rate} on {names(topology, chosen.node_ids)}, "
        f"and a context of up to {chosen.context_tokens:,} tokens."
    )


def _note(chosen: ChosenForm, choice: FormChoice, topology: Topology) -> str:
    name, form, sentences = chosen.alias, choice.form, [_figures(chosen, topology)]
    if name in FORMS:
        head = "" if form in FORMS[name] else " with an MTP head"
        other = next(each.name for each in FORMS[name] if each.name != form.name)
        sentences.insert(0, f"{name}: the {form.title} form{head} is taken, because {choice.why}.")
        sentences.append(f"`{name}:{other}` names the other form.")
    if lacking := [node.node_id for node in topology.nodes if chosen.extra == LLAMA and LLAMA not in node.extras]:
        # A node that only receives requests usually needs llama.cpp too, to run this model's tokenizer.
        sentences.append(
            f"To take its requests on {names(topology, lacking)} too, run `{install_command(LLAMA)}` there."
        )
    return " ".join(sentences)


def _offer(chosen: ChosenForm, best: Candidate, topology: Topology) -> str:
    name, extra, sentences = chosen.alias, best.form.useful_extra, list[str]()
    if chosen.refusal:
        sentences.append(f"{chosen.refusal}.")
    elif chosen.is_compromise:
        sentences.append(f"{name} fits into the memory only with a short context or at a low speed.")
    if chosen.reduced_bits:
        tag = split_tag(chosen.model_id)[1] or best.form.title
        bits = f"{chosen.reduced_bits} bit{'s' * (chosen.reduced_bits > 1)}"
        sentences.append(f"A smaller quantisation runs ({tag}, {bits}), but makes more mistakes.")
    if chosen.from_disk:
        sentences.append(
            "With --experts-on-disk it reads its experts from the disk. Its KV cache may then have 8 bits."
        )
    if best.installers:
        package = "llama.cpp" if extra == LLAMA else VLM_PACKAGE
        effect = "needs" if sentences else _effect(chosen.gain)
        where = f"on {names(topology, best.installers)} (`{install_command(extra)}` there)"
        sentences.append(f"{'That' if sentences else name} {effect} {package} {where}.")
    return " ".join([*sentences, _figures(chosen, topology)])


def _usable_bytes(topology: Topology) -> int:
    nodes = (node for node in topology.nodes if not node.takes_nothing)
    return sum(node.memory_usable_bytes + sum(pool.usable_bytes for pool in node.pools) for node in nodes)


def _too_large(name: str, topology: Topology) -> str:
    return f"{name} does not fit into {format_bytes(_usable_bytes(topology))} of usable memory"


def _effect(gain: float) -> str:
    """The phrase for an installation's benefit, which goes between the model's name and the package's name."""
    if gain >= MANY_TIMES:
        return "runs many times faster with"
    if gain > TOLERANCE:
        return f"runs about {gain:.1f} times as fast with"
    return "gets more speed or context with" if gain else "needs"


def _refusal(name: str, size_bytes: int, topology: Topology) -> str:
    nodes = [node for node in topology.nodes if not node.takes_nothing]
    usable, text = _usable_bytes(topology), _too_large(f"{name} ({format_bytes(size_bytes)} and its context)", topology)
    if hidden := [node.node_id for node in nodes if node.main_device.is_discrete and LLAMA not in node.extras]:
        text += f" (llama.cpp would add the RAM of {names(topology, hidden)})"
    most = usable + sum(node.idle_ram_bytes for node in nodes if node.node_id in hidden)
    sizes = {each: min(form.size_bytes for form in forms) for each, forms in FORMS.items() if each != name}
    smaller = sorted((each for each in sizes if sizes[each] < min(most, size_bytes)), key=lambda each: -sizes[each])
    fitting = next((each for each in smaller if _fits_usually(each, topology)), None)
    return f"{text}; the largest model that fits is {fitting}" if fitting else text


def is_unavailable(error: MeshinferError) -> bool:
    """Whether a pull failed because the repository is missing or gated, or has nothing that runs.

    The model's other form may then still work.
    """
    return isinstance(error, UnknownModel | BadInput) and not isinstance(error, MissingExtra)


def fallback_note(error: MeshinferError, fallback_id: str) -> str:
    """A sentence for the user that explains why a pull falls back to the other form."""
    return f"Trying the other form, {fallback_id}, because {error.what.removesuffix('.')}."


def error_of_both(first: MeshinferError, second: MeshinferError) -> MeshinferError:
    """Choose the error to report after both forms failed: the fallback's, unless the fallback is unavailable."""
    return first if is_unavailable(second) else second
