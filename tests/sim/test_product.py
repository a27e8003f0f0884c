"""The simulation of the whole product: a sample of its seeds, and the scripts of faults that it has found."""

from __future__ import annotations

import pytest

from meshinfer.api.security.access import ACCESS
from tests.rotation import rotating_seeds
from tests.tools.product import run
from tests.tools.product.history import ACTIONS
from tests.tools.product.run import RunResult, RunScript, play, shrunk

_READS = "it changes nothing"
_FILES = "simulated laptops have no model files; tests/e2e and tests/models have real ones"
_NAMES = "it writes one replicated record, as POST /keys does; tests/sim/membership/test_model_records.py"
WITHOUT_ACTION = {
    **dict.fromkeys(("POST /tokenize", "POST /detokenize", "POST /v1/messages/count_tokens", "POST /api/show"), _READS),
    "POST /invitation": _READS,
    "POST /documents": "it stores nothing, and its parser is a process",
    **dict.fromkeys(("POST /api/pull", "POST /models/pull", "POST /models/fetch"), _FILES),
    "DELETE /pulls/{model:path}": _FILES,
    **dict.fromkeys(("PUT /name", "DELETE /name"), _NAMES),
    **dict.fromkeys(("POST /v1/decisions", "POST /v1/systemone"), "the exact engine has no log-probabilities"),
    **dict.fromkeys(
        ("POST /v1/rerank", "POST /v2/rerank", "POST /api/embeddings"), "it runs the job of /v1/embeddings"
    ),
    "POST /bench/completions": "it runs the generation of /v1/completions, with random tokens",
}

FOUND = {
    "flex blocks another model": RunScript(310, ((0, "long_request", 26659), (11.25, "short_request", 13698))),
    "long rows fail after a kill": RunScript(
        66, ((0, "batch", 37583), (0, "kill", 17478), (7, "short_request", 44760), (10, "file", 15811))
    ),
    "an unload names no batch": RunScript(411, ((0, "batch", 46756), (3, "unload", 51424))),
    "a batch follows a laptop": RunScript(27, ((0, "batch", 56591), (7.5, "join_another_mesh", 16791))),
    "no results after a full disk": RunScript(
        1054, ((0, "batch", 49278), (4, "bulky_batch", 51848), (7, "kill", 5082), (13, "full_disk", 23609))
    ),
    "an idle prefill loses its channel": RunScript(
        400054, ((0, "background_response", 17690), (1, "file", 28996), (2, "disconnect", 63729), (9, "remove", 29584))
    ),
    "a completed batch runs again": RunScript(401019, ((0, "batch", 17713), (1, "remove", 19794))),
    "two origins have no room for each other": RunScript(
        400203, ((0, "batch", 10592), (6.25, "bulky_batch", 18660), (9.25, "partition", 25281), (15.5, "kill", 53569))
    ),
    "two planners refuse each other": RunScript(401184, ((0, "long_request", 16998), (0, "short_request", 48725))),
    "no results just after a full disk": RunScript(
        600491, ((0, "long_request", 23516), (0, "script", 52845), (7, "batch", 16781), (10, "full_disk", 17181))
    ),
    "a clear deletes results": RunScript(
        5, ((0, "batch", 1), (0, "stored_response", 2), (20, "clear_cache", 1), (21, "cache_off", 4))
    ),
    "others read and delete a batch": RunScript(
        5, ((0, "batch", 1), (0, "file", 3), (2, "pry", 1), (3, "pry", 5), (9, "replace_key", 1))
    ),
    "the planner has not seen an eviction": RunScript(501741, ((3, "script", 53222), (3.25, "script", 38857))),
    "a trial drops a stage": RunScript(
        3, ((0, "chat", 1), (0, "long_request", 2), (8, "drop_stage", 1), (9, "drop_stage", 2))
    ),
    "a dropped stage's node is back before it replies": RunScript(
        628115054, ((0, "long_request", 15964), (3, "drop_stage", 36770), (18.25, "drop_stage", 58090))
    ),
    "eight bits stay": RunScript(1, ((0, "short_memory", 1),)),
    "a repair undoes a move": RunScript(
        114, ((0, "faulty_gpu", 114), (0, "batch", 46452), (3, "long_request", 25179), (6, "batch", 62376))
    ),
    "two updates overlap": RunScript(
        445812144, ((0, "background_response", 13457), (0.5, "update", 55879), (5.5, "update", 50147))
    ),
    "a chosen laptop is away during the load": RunScript(
        7310042,
        (
            *((0, "long_request", 49583), (3, "batch", 23410), (10, "page_chat", 33526)),
            *((13, "leave", 25899), (16, "load", 22128)),
        ),
    ),
}


def test_every_route_that_changes_state_has_an_action_or_a_reason() -> None:
    played = {route for each in ACTIONS.values() for route in each.routes}
    assert played.isdisjoint(WITHOUT_ACTION)
    assert played | WITHOUT_ACTION.keys() == {route for route in ACCESS if not route.startswith("GET ")}


def test_a_failure_shrinks_to_the_steps_that_cause_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def play_badly(script: RunScript) -> RunResult:
        is_broken = {"batch", "kill"} <= {name for _, name, _ in script.steps}
        return RunResult(script, [("rows", "a row has failed")] * is_broken)

    monkeypatch.setattr(run, "play", play_badly)
    script = RunScript(1, ((0, "chat", 1), (1, "batch", 2), (2, "pause", 3), (3, "kill", 4), (4, "file", 5)))
    assert shrunk(play_badly(script)).script == RunScript(1, ((1, "batch", 2), (3, "kill", 4)))


@pytest.mark.ci
@pytest.mark.posix("simulated homes need POSIX permissions")
def test_a_seed_repeats_exactly() -> None:
    script = RunScript(3, ((0, "background_response", 1), (1, "file", 2), (2, "kill", 3)))
    first, second = play(script), play(script)
    assert (first.log, first.violations) == (second.log, [])


@pytest.mark.ci
@pytest.mark.every_commit
@pytest.mark.posix("simulated homes need POSIX permissions")
@pytest.mark.parametrize("script", FOUND.values(), ids=FOUND)
def test_a_fault_that_was_found_stays_fixed(script: RunScript) -> None:
    result = play(script)
    assert not result.violations, result


@pytest.mark.ci
@pytest.mark.posix("simulated homes need POSIX permissions")
@pytest.mark.parametrize(("seed", "sender"), [(1, "the owner"), (5, "the guest")])
def test_a_flood_a_sign_out_and_a_deleted_chat_leave_the_others_data(seed: int, sender: str) -> None:
    stored = ((0, "stored_response", each) for each in range(3))
    result = play(RunScript(15, (*stored, (10, "flood", seed), (11, "sign_out", 1), (12, "delete_chat_cache", 1))))
    assert not result.violations, result
    assert {"flood lost its oldest", "signed out", "chat's cache deleted"} <= set(result.outcomes), result
    assert any(sender in line and "floods" in line for line in result.log)


@pytest.mark.ci
@pytest.mark.every_commit
@pytest.mark.posix("simulated homes need POSIX permissions")
@pytest.mark.parametrize("seed", rotating_seeds(range(300), 3))
def test_a_random_script_keeps_every_promise(seed: int) -> None:
    result = play(RunScript.drawn(seed))
    assert not result.violations, result
