"""Checks the confinement of the processes that parse images and documents."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from meshinfer.api.images.process import ImageProcess
from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import format_list
from meshinfer.cli.doctor.finding import Finding
from meshinfer.extras.documents.process import DocumentProcess
from meshinfer.parsers.pixel_process import pixel_confinement
from meshinfer.parsers.process import Confinement
from meshinfer.system.confinement.attempts import run_attempts, unexpected
from meshinfer.system.confinement.gaps import ALL_GAPS
from meshinfer.system.confinement.process import UNCONFINED, missing_mechanism

_ABOUT = "confinement"
_TRUST = "give keys only to people whom you trust"


def parsers() -> Finding:
    """Run each parser's self-test under confinement, as an agent does, and report what a hostile file could do."""
    try:
        found = _confinements()
    except MeshinferError as error:
        return Finding(_ABOUT, error.what, error.do, "notice")
    if broken := next((each for each in found if each.is_broken), None):
        text = f"a parser of images or documents fails with and without confinement; {broken.failure}"
        return Finding(_ABOUT, text, "install meshinfer again", "bad")
    if gaps := [gap for gap in ALL_GAPS if any(gap in each.gaps for each in found)]:
        cause = next((each.failure for each in found if each.failure), missing_mechanism())
        text = f"a hostile image or document that takes over its parser can {format_list(gaps)}, because {cause}"
        return Finding(_ABOUT, text, _TRUST, "notice")
    names = format_list(dict.fromkeys(each.mechanism for each in found))
    return Finding(_ABOUT, f"the parsers of images and documents are confined by {names}")


def forbidden_actions() -> list[Finding]:
    """Try the forbidden actions under each confinement mechanism in use, and compare with an unconfined run."""
    used = dict.fromkeys(each.mechanism for each in _confinements() if each.mechanism != UNCONFINED)
    possible = {each.action for each in run_attempts(UNCONFINED) if each.has_succeeded} if used else set[str]()
    found: list[Finding] = []
    for mechanism in used:
        outcomes = run_attempts(mechanism)
        allowed = [each.action for each in outcomes if each.has_succeeded]
        text = f"{mechanism}: {len(possible - {*allowed})} of {len(possible)} forbidden actions were refused"
        wrong = unexpected(outcomes, mechanism)
        if allowed:
            text += f"; the test program could {format_list(wrong or allowed)}"
        found.append(Finding(_ABOUT, text, state="bad" if wrong else "notice" if allowed else "good"))
    return found


def _confinements() -> list[Confinement]:
    trials = (DocumentProcess().confinement, ImageProcess().confinement, pixel_confinement)
    with ThreadPoolExecutor(len(trials)) as threads:
        return [each.result() for each in [threads.submit(trial) for trial in trials]]
