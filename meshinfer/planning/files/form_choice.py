"""Decides before a download which files of a model a mesh gets, and which engines its nodes should install. Pure.

A form is one set of a model's files. `form_prices` predicts each form's speed with and without installing another
engine. The candidates come from the first row of this table that can be placed:

| | candidates |
|---|---|
| about 4 bits fit into the memory | all with about 4 bits |
| otherwise | the most bits that fit into the memory, and 4 bits with experts on the disk |
| otherwise | 3 bits with experts on the disk |
| otherwise | the same rows, for less than one usual context |

The fastest candidate wins, unless a simpler one is within `TOLERANCE` of it (`_drawbacks`). Coarser quantisation,
experts on disk and installations need the user's consent. The result therefore also includes the best form that needs
no consent.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP
from meshinfer.planning.devices.engines import extra_of
from meshinfer.planning.files.expected_mesh import can_install, idle
from meshinfer.planning.files.form_prices import TURN, Candidate
from meshinfer.planning.files.model_form import MLX_FORM, ModelForm
from meshinfer.planning.reports.preview_texts import names
from meshinfer.topology.graph import Topology

LEAST_CONTEXTS = TURN.context_tokens, CONTEXT_STEP
"""The context lengths that must fit beside a model's weights: the preferred length, then the minimum."""
TOLERANCE = 1.1
"""When choosing which files to download, predicted times within this factor tie, and the simpler option wins.

Raising it means fewer consent prompts and installations, at some cost in speed.
"""
WORTH_REMINDING = 1.5
"""Minimum speedup at which users are advised to install another engine for an already downloaded model.

This advice is shown repeatedly, so the threshold is higher than for the single offer before a download.
"""
MANY_TIMES = 3.0
"""A speedup that is far beyond the prediction error, and justifies downloading a model in a second format."""


@dataclass(frozen=True, slots=True)
class FormChoice:
    """The file format and quantisation chosen for a model's download, with alternatives. It may need user consent."""

    form: ModelForm
    why: str
    """The reason for the choice, as a clause that can follow "because"."""
    needs_llama: tuple[NodeId, ...] = ()
    """Nodes on which the installation of llama.cpp would make the model clearly faster, or make it fit."""
    fits: bool = True
    """Whether the model fits into the mesh's memory with the chosen files."""
    fallback: ModelForm | None = None
    """The files to download if Hugging Face refuses the chosen ones. They need no further consent from the user."""
    best: Candidate | None = field(default=None, compare=False)
    """The placement and predicted speed with the chosen files. None if the model cannot run, even from disk."""
    unasked: Candidate | None = field(default=None, compare=False)
    """The best option that needs no user consent: no installation, coarser quantisation or experts on disk."""


def best_form(
    topology: Topology, forms: Sequence[ModelForm], at_hand: Collection[ModelId] = (), engine: str = ""
) -> FormChoice:
    """Choose which of a model's formats and quantisations (`forms`) to download, assuming an idle mesh.

    `at_hand` lists the forms that are at least partly downloaded to this machine. Such a form is chosen unless another
    is `MANY_TIMES` faster. If `engine` is set, only that engine is considered.
    """
    mesh = _idle_mesh(topology)

    def candidates(tokens: int, *, reduced: bool = False) -> list[Candidate]:
        found: list[Candidate] = []
        for form in (each for each in forms if each.is_reduced == reduced):
            make = partial(Candidate, form, mesh, least_tokens=tokens, engine=engine)
            equipped = make(installs=True) if any(can_install(node, form.useful_extra) for node in mesh.nodes) else None
            found += filter(None, (make(installs=False, equipped=equipped), equipped))
        return found

    for tokens in LEAST_CONTEXTS:
        usual = candidates(tokens)
        smaller = [] if any(each.fits_memory for each in usual) else candidates(tokens, reduced=True)
        bits = max((each.form.bits for each in smaller if each.fits_memory), default=0)
        rivals = [*usual, *(each for each in smaller if each.fits_memory and each.form.bits == bits)]
        if best := _preferred(rivals, at_hand) or _preferred(smaller, at_hand):
            plain = _without_consent(usual) or _without_consent(candidates(CONTEXT_STEP))
            unasked = best if best in plain else _preferred(plain, at_hand)
            fallback = _fallback(best, rivals)
            needs_llama = best.installers if extra_of(best.form.engines) else ()
            why = _why(mesh, best, rivals, at_hand)
            return FormChoice(best.form, why, needs_llama, best.fits_memory, fallback, best, unasked)
    # No format fits, but more nodes may join later. Return the one that would be fastest on the present nodes.
    form = min(candidates(CONTEXT_STEP), key=lambda it: (it.installs, it.device_seconds)).form
    return FormChoice(form, "no form fits", fits=False)


def can_fit(topology: Topology, form: ModelForm, engine: str = "", tokens: int = LEAST_CONTEXTS[0]) -> bool:
    """Whether these model files fit into the mesh's memory with `tokens` of context, if nodes may install an engine.

    The check is fast, because it runs no placement search.
    """
    mesh = _idle_mesh(topology)
    return Candidate(form, mesh, installs=True, least_tokens=tokens, engine=engine).fits_memory


def can_run(topology: Topology, form: ModelForm) -> bool:
    """Whether these model files can run at all, allowing an installation, experts on disk and the shortest context."""
    return Candidate(form, _idle_mesh(topology), installs=True, least_tokens=CONTEXT_STEP, engine="").holds(
        CONTEXT_STEP
    )


def _idle_mesh(topology: Topology) -> Topology:
    # Disk space is ignored here (`idle` clears it) and checked later by the pull, because node cards do not show how
    # much of an interrupted download is already stored.
    return Topology.of((idle(node) for node in topology.nodes if not node.takes_nothing), topology.links)


def _without_consent(candidates: Sequence[Candidate]) -> list[Candidate]:
    return [each for each in candidates if not each.installs and each.fits_memory]


def _preferred(candidates: Sequence[Candidate], at_hand: Collection[ModelId]) -> Candidate | None:
    """The candidate with the fewest drawbacks that no other one clearly beats. None if none can be placed."""
    possible = [each for each in candidates if each.least_seconds < inf]
    by_bound = sorted(possible, key=lambda each: each.least_seconds)

    def is_beaten(candidate: Candidate, factor: float) -> bool:
        # Compare the cheap lower bounds (`least_seconds`) first, because `seconds` runs a placement search.
        def any_below(seconds: float) -> bool:
            others = (each for each in by_bound if each is not candidate)
            return any(each.least_seconds < seconds and each.seconds < seconds for each in others)

        if any_below(candidate.least_seconds / factor):
            return True
        return candidate.seconds == inf or any_below(candidate.seconds / factor)

    present = [each for each in possible if each.form.model_id in at_hand and each.fits_memory]
    if present and (kept := _preferred(present, ())) and not is_beaten(kept, MANY_TIMES):
        return kept
    return next((each for each in sorted(possible, key=_drawbacks) if not is_beaten(each, TOLERANCE)), None)


def _drawbacks(candidate: Candidate) -> tuple[int, ...]:
    """Tie-break key for equally fast candidates, with the most serious drawback first.

    An MTP head often gains more than is assumed. MLX files support more features than GGUF, such as adapters.
    """
    form = candidate.form
    costs = form.is_reduced, not candidate.fits_memory, -candidate.room, candidate.installs
    return *costs, not candidate.may_draft, form.name != MLX_FORM


def _fallback(best: Candidate, rivals: Sequence[Candidate]) -> ModelForm | None:
    """Another format of the model that needs no user consent beyond what `best` needs, or None."""
    others = (
        each
        for each in rivals
        if each.form != best.form
        and each.least_seconds < inf
        and each.form.is_reduced <= best.form.is_reduced
        and each.form.bits >= best.form.bits
        and each.fits_memory >= best.fits_memory
        and (not each.installs or (best.installs and each.form.useful_extra == best.form.useful_extra))
    )
    return next((each.form for each in sorted(others, key=lambda each: each.least_seconds)), None)


def _why(mesh: Topology, best: Candidate, rivals: Sequence[Candidate], at_hand: Collection[ModelId]) -> str:
    assert best.placement is not None
    if best.form.model_id in at_hand:
        return "this machine has files of it already"
    if best.fits_memory and not any(each.fits_memory for each in rivals if each.form != best.form):
        return "no other form fits"
    return f"no other form is clearly faster on {names(mesh, best.placement.node_ids)}"
