"""The promises of the manual, as checks of what clients and the owner have seen.

| topic | promise |
|---|---|
| text | A response has the exact text, or an error that the manual names. In a calm mesh it has no error. |
| rows | A row has one result. It fails only if it would fail in the healthy mesh, or its batch was cancelled. |
| priority | The owner's request waits for less urgent work only briefly. Nothing evicts a pinned model. |
| report | What a command has reported stays true until a later request, unless it has named the reason. |
| share | No key exceeds its share. |
| privacy | Nobody reads another's data. No reply or log has its id or its text, and no disk has them unencrypted. |
| mesh | Nothing reaches another mesh, and a removed laptop deletes the others' data. |
| durability | After any restarts, its owner reads acknowledged data by id, and lists it, while one disk has a copy. |
| named | No sender's action, not even a laptop's owner's, removes another's data, except with its key or its laptop. Its own goes only if it names it, or exceeds its budget. |
| deletion | Deleted data is not served, and is in no file. |
| progress | All accepted work ends, and the mesh does not stand idle beside it. |
| rest | No session, claim, lease or task is left, nothing has raised, and the mesh becomes dormant. |
| restored | In a calm, idle mesh with enough memory, no model stays reduced. Until then it says so. |
"""

from __future__ import annotations

import json
import math
import random
from collections import Counter
from pathlib import Path
from typing import Any, cast

import trio

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.extras.simulator.guarantees import TYPED, agreement_violations, trace_violations
from meshinfer.extras.simulator.witness import read_node
from meshinfer.jobs.ledger import ARRIVAL_SECONDS
from tests.tools.product.history import RECOVERY_SECONDS, ModelDemand, RunHistory, StoredObject
from tests.tools.product.laptops import STORE_BYTES, HouseholdLaptop, HttpReply
from tests.tools.stored_copies import has_rows, unused_parts

URGENT_SECONDS = 15.0
"""How long a request may take to its first token beside less urgent work, including an eviction and a load."""
BULKY_ROWS = 20
"""The number of rows of a batch whose results exceed a key's share."""
_COPY_SECONDS = 1.0
"""A response is acknowledged once its own laptop's disk has it. The second copy follows."""
_TURN_SECONDS = 20.0
_UNLOADED_SECONDS = 15.0
_IDLE_SECONDS = 75.0
"""How long the healthy mesh may compute nothing beside unfinished work. A batch's longest pause is 60 s."""
_WORK_SECONDS = 900.0
_REST_SECONDS = 150.0
_RESTORE_SECONDS = 3600.0
"""The longest conversation counts as in use for 256 s, and each loss doubles a wait of 60 s."""
_AFTER_DISTURBANCE = TYPED | {
    *("refused", "disconnected", "invalid_api_key", "previous_response_not_found", "context_length_exceeded")
}
_LOSSES = ("kill", "leave", "update", "remove", "join another mesh")
"""The disturbances in which an agent ends, and loses what is only in its memory."""
_ENDED = ("completed", "incomplete", "failed", "cancelled", "expired")


def loaded_models(history: RunHistory) -> set[str]:
    members = {each.node.node_id for each in history.household.members}
    seats = (each.seat for each in history.household.fabric.runners if each.node_id in members)
    return {seat.placement.model_id for seat in seats if seat}


def response_text(response: Any) -> str:
    return "".join(part["text"] for item in response["output"] for part in item.get("content", ()))


# --- during the run ---------------------------------------------------------------------------------


def check_error(history: RunHistory, demand: ModelDemand, code: str, reply: HttpReply) -> None:
    history.outcomes.append(f"request {code or 'answered'}")
    history.note(f"a request for {min(demand.models)} ends: {f'{code} {reply.body[-400:]!r}' if code else 'answered'}")
    if not code or code == "queue_full":
        others = (each for each in history.demands if each is not demand)
        keys = {each.key for each in others if each.span.overlaps(demand.span.start, demand.span.end)}
        history.require(not code or keys, "text", "the only request found the queue full")
        is_one_guests = len(keys) == 1 and keys.isdisjoint(("", demand.key))
        history.require(not (code and is_one_guests), "share", "one guest has filled the queue")
    elif history.is_calm(demand.span.start) and not history.has_shrunk and demand.key not in history.removed_keys:
        is_lost = code == "previous_response_not_found" and history.disturbances
        history.require(is_lost, "text", f"a request failed in a calm mesh: {reply.body[-400:]!r}")
    else:
        is_deleted = code == "not_found" and any(each.key == demand.key for each in history.deletions)
        is_named = code in _AFTER_DISTURBANCE or is_deleted
        history.require(is_named, "text", repr(reply.body[-400:]))


def check_wait(history: RunHistory, demand: ModelDemand, answered_at: float) -> None:
    """Check the owner's wait for a first token, if all other work was less urgent."""
    start = demand.span.start
    since = start - (
        _TURN_SECONDS + 5 if demand.priority > 0 else 1
    )  # more urgent work keeps its idle model for a turn
    rivals = [each for each in history.demands if each is not demand and each.span.overlaps(since, answered_at)]
    if not demand.key and history.is_calm(start) and all(each.priority > demand.priority for each in rivals):
        history.outcomes += ["request overtook"] if rivals else []
        seconds = answered_at - start
        history.require(seconds < URGENT_SECONDS, "priority", f"a request waited {seconds:.0f} s for less urgent work")


async def check_stays_unloaded(history: RunHistory, model: str, start: float, report: bytes) -> None:
    await trio.sleep(1)
    for _ in range(int(_UNLOADED_SECONDS)):
        if model in loaded_models(history):
            break
        await trio.sleep(1)
    else:
        return history.outcomes.append("model stayed unloaded")
    wanting = [each for each in history.demands if model in each.models and each.span.overlaps(start, math.inf)]
    # A request is its client's own decision. So is a batch that is too new for the command to know.
    if history.is_calm(start, but=("unload",)) and all(
        each.batch_id and each.span.start < start - 2 for each in wanting
    ):
        is_named = any(each.is_named_in(report) for each in wanting)
        history.require(is_named, "report", f"{model} is loaded again, but the command said only {report[:300]!r}")
        history.outcomes.append("command named a batch")
    return None


def check_removed_laptop(history: RunHistory, laptop: HouseholdLaptop, removed_at: float) -> None:
    others = (each for each in history.objects if each.laptop is not laptop and each.created.end < removed_at)
    for stored in others:
        is_kept = has_rows(laptop.node.home, stored.secret)
        history.require(not is_kept, "mesh", f"the removed {laptop.name} keeps {stored.path}")


async def watch(history: RunHistory) -> None:
    """Check the shares, and note when unattended work ends. Runs until cancelled."""
    while True:
        await trio.sleep(2)
        for laptop in history.household.members:
            store = cast("Any", laptop.node.services.batches).store
            held = Counter[str]()
            for key_id in {each.header.client_key_id for each in store} - {""}:
                parts = {
                    digest: part
                    for each in store
                    if each.header.client_key_id == key_id
                    for digest, part in each.journal.parts.items()
                }
                held[key_id] = sum(part.size_bytes for part in parts.values())
            most = max(held.values(), default=0)
            history.require(most <= 0.6 * STORE_BYTES, "share", f"a key holds {most} bytes on {laptop.name}")
            for stored in history.objects:
                request_id = stored.object_id[-32:]
                copy = store.get(request_id) or cast("Any", laptop.node.services.detached).store.get(request_id)
                if stored.demand and copy and copy.journal.is_ended and history.is_calm(shared_time()):
                    stored.demand.span.end = min(stored.demand.span.end, shared_time())


# --- after the faults have ended --------------------------------------------------------------------


async def check_work_ends(history: RunHistory) -> None:
    """Wait for all batches and background responses."""
    began, rng, progress = shared_time(), random.Random(0), None
    changed_at = began
    while running := [(each, state) for each in history.objects if (state := await _running(history, each, rng))]:
        counts = [(each.path, state.get("request_counts")) for each, state in running]
        if progress != (progress := counts):
            changed_at = shared_time()
        idle_seconds = shared_time() - max(changed_at, history.household.last_step_at)
        for stored, state in running:
            # A mesh that has lost a laptop may never run the model again, and a key's results wait for its share.
            is_hopeless = history.household.count > len(history.household.members) or _is_bulky(stored)
            if is_hopeless and state.get("waiting_for") and idle_seconds > 5:
                history.outcomes.append("batch waited with a reason")
                stored.may_be_cancelled = True
                await history.entry(rng).call("POST", f"{stored.path}/cancel", key=stored.key)
        if idle_seconds > _IDLE_SECONDS or shared_time() > began + _WORK_SECONDS:
            what = f"nothing was computed for {idle_seconds:.0f} s beside {running[0][1]}"
            return history.require(False, "progress", what)
        await trio.sleep(3)
    return None


def _is_bulky(stored: StoredObject) -> bool:
    return stored.kind == "batch" and len(cast("Any", stored.expected)) == BULKY_ROWS


async def _running(history: RunHistory, stored: StoredObject, rng: random.Random) -> Any:
    """The state of a batch or a background response that has not ended."""
    reply = await history.entry(rng).call("GET", stored.path, key=stored.key) if stored.demand else HttpReply()
    return reply.json if reply.status == 200 and reply.json["status"] not in _ENDED else None


async def look_around(history: RunHistory) -> None:
    """Have every caller ask every laptop for its lists and its state. `check_privacy` searches the replies."""
    for laptop in history.household.members:
        for key in history.keys:
            for path in ("/v1/files", "/v1/batches?others=true", *(() if key else ("/state", "/metrics"))):
                await laptop.call("GET", path, key=key)
            with trio.move_on_after(0.1):
                await laptop.call("GET", "/events", key=key)


async def check_privacy(history: RunHistory) -> None:
    """Search all that callers have received, the logs and the lists of deletions for the secrets of others."""
    if history.objects:
        await look_around(history)
    laptops = history.household.laptops
    tombstones = [
        path.read_text(encoding="utf-8") for each in laptops for path in each.node.home.rglob("deleted-*.json")
    ]
    exchanges = [(laptop, each) for laptop in laptops for each in laptop.exchanges]
    texts = [*history.dropped_canaries, *(it for each in history.objects for it in (each.secret.encode(), each.canary))]
    on_disks = {text for each in laptops for text in found_in(each.node.home, texts)}
    history.require(on_disks.isdisjoint(history.dropped_canaries), "privacy", "a disk has a text that was not stored")
    public = "\n".join([*history.logged, *tombstones]).encode()
    for stored in history.objects:
        secrets = [each for each in (stored.secret.encode(), stored.canary) if each]
        history.require(
            not any(each in public for each in secrets), "privacy", f"a log or a tombstone has {stored.path}"
        )
        history.require(not on_disks.intersection(secrets), "privacy", f"a disk has {stored.path} unencrypted")
        for laptop, (key, request, reply) in exchanges:
            if not stored.belongs_to(key, laptop) and any(
                each in reply.body and each not in request for each in secrets
            ):
                # Whoever has an id is the sender, and may learn the ids that it refers to.
                given = (each for each in history.objects if each.secret.encode() in request)
                is_sender = any(each.key == key == stored.key for each in given)
                history.require(is_sender, "privacy", f"{request[:99]!r} at {laptop.name} reveals {stored.path}")
        history.outcomes.append("privacy checked")


async def check_objects(history: RunHistory) -> None:
    """Read everything that was stored, and search the homes for what was deleted."""
    gone = list[StoredObject]()
    await _check_lists(history)
    for index, stored in enumerate(history.objects):
        laptop = history.entry(random.Random(index))
        reply = await laptop.call("GET", stored.path + "/content" * (stored.kind == "file"), key=stored.key)
        if _is_deleted(history, stored):
            history.require(
                reply.status == (401 if stored.key in history.revoked_keys else 404),
                "deletion",
                f"the deleted {stored.path} gets {reply.status}",
            )
            history.outcomes.append("deletion checked")
            gone.append(stored)
        elif reply.status != 200:
            was_at_risk = any(each.name in _LOSSES for each in history.disturbances)
            is_excused = may_be_deleted(history, stored) or _may_be_lost(history, stored)
            history.require(
                is_excused, "durability" if was_at_risk else "named", f"{stored.path} gets {reply.body[:300]!r}"
            )
        elif stored.kind == "file":
            history.require(reply.body == stored.expected, "durability", f"{stored.path} has changed")
        elif stored.kind == "batch":
            await _check_rows(history, stored, laptop, reply.json)
        else:
            _check_response(history, stored, reply.json)
    for laptop in history.household.members:
        for seconds in (1, 2 * ARRIVAL_SECONDS):  # a copy may just be arriving, or its sender may have given it up
            await trio.sleep(seconds if unused_parts(laptop.node.home) else 0)
        history.require(not unused_parts(laptop.node.home), "deletion", f"{laptop.name} keeps parts of nothing")
        for stored in gone:
            is_kept = has_rows(laptop.node.home, stored.secret)
            history.require(not is_kept, "deletion", f"{laptop.name} keeps {stored.path}")
    for laptop in history.household.laptops[history.household.count :]:
        listed = [
            each for path in ("/v1/files", "/v1/batches") for each in (await laptop.call("GET", path)).json["data"]
        ]
        found = listed or [each.path for each in history.objects if has_rows(laptop.node.home, each.secret)]
        history.require(not found, "mesh", f"a laptop of another mesh has {found}")
        history.outcomes.append("other mesh checked")


async def _check_lists(history: RunHistory) -> None:
    """Each owner finds its data without the ids: a key at any laptop, and a laptop's owner at that laptop."""
    kept = [each for each in history.objects if not (may_be_deleted(history, each) or _may_be_lost(history, each))]
    for index, stored in enumerate(kept):
        laptop = history.entry(random.Random(index)) if stored.key else stored.laptop
        if not laptop.is_member or stored.key in history.removed_keys:
            continue
        if stored.kind == "response":
            count = (await laptop.call("GET", "/stored", key=stored.key)).json["own"]["responses"]
            is_listed = count >= sum(each.kind == "response" and each.belongs_to(stored.key, laptop) for each in kept)
        else:
            listed = await laptop.call("GET", stored.path.rpartition("/")[0], key=stored.key)
            is_listed = stored.secret.encode() in listed.body
        history.require(is_listed, "durability", f"{laptop.name} does not list {stored.path} for its owner")


def _is_deleted(history: RunHistory, stored: StoredObject) -> bool:
    """Whether a deletion must have reached the object. One that a departed laptop took may have gone with it."""
    return not history.has_shrunk and (stored.deleted_at < math.inf or stored.key in history.revoked_keys)


def may_be_deleted(history: RunHistory, stored: StoredObject) -> bool:
    """Whether its owner has named it in a deletion, or its key is being removed."""
    bulk = (each for each in history.deletions if stored.created.start <= each.span.end)
    return stored.may_be_gone or any(stored.belongs_to(each.key, each.laptop) for each in bulk)


def _may_be_lost(history: RunHistory, stored: StoredObject) -> bool:
    start, end = stored.created.start - RECOVERY_SECONDS, stored.created.end
    if stored.kind == "response":
        # With the cache off, only its own laptop knows it. On a full disk, it is in memory until there is room.
        overlapping = {each.name for each in history.disturbances if each.overlaps(start, end)}
        if "cache off" in overlapping or ("full disk" in overlapping and _has_lost_memory(history, start)):
            return True
        end += _COPY_SECONDS
    had_two_copies = history.is_calm(stored.created.start, end)
    return history.lost_disks > had_two_copies or (history.has_shrunk and not had_two_copies)


def _has_lost_memory(history: RunHistory, since: float) -> bool:
    return any(each.name in _LOSSES and each.overlaps(since, math.inf) for each in history.disturbances)


def _check_response(history: RunHistory, stored: StoredObject, response: Any) -> None:
    text, expected = response_text(response).strip(), str(stored.expected).strip()
    if response["status"] in ("completed", "incomplete"):
        history.require(text == expected, "text", f"{stored.path} has {text!r} instead of {expected!r}")
    elif history.is_calm(stored.created.start) and not (stored.may_be_cancelled or history.has_shrunk):
        is_busy = (
            response["error"] and response["error"]["reason"] == "" and "in flight" in response["error"]["message"]
        )
        history.require(is_busy, "text", f"{stored.path} has ended in a calm mesh: {response['error']}")


async def _check_rows(history: RunHistory, stored: StoredObject, laptop: HouseholdLaptop, batch: Any) -> None:
    expected = cast("dict[str, str | None]", stored.expected)
    files = [batch[name] for name in ("output_file_id", "error_file_id") if batch[name]]
    replies = [await laptop.call("GET", f"/v1/files/{each}/content", key=stored.key) for each in files]
    rows = [json.loads(line) for reply in replies for line in reply.body.splitlines()]
    is_whole = sorted(each.get("custom_id", "") for each in rows) == sorted(expected)
    history.require(is_whole, "rows", f"{len(rows)} results for {len(expected)} rows: {batch}")
    for row in rows if is_whole else ():
        text, response = expected[row["custom_id"]], row["response"]
        if response and response["status_code"] == 200:
            history.require(response["body"]["choices"][0]["text"] == text, "rows", f"a wrong result: {row}")
            history.outcomes.append("row answered")
        elif response or not stored.may_be_cancelled:
            history.require(text is None or history.has_shrunk, "rows", f"a row has failed: {row}")
            history.outcomes.append("row failed")


async def check_rest(history: RunHistory) -> None:
    household = history.household

    def left() -> list[str]:
        readings = [read_node(household, each.node) for each in household.members]
        found = trace_violations((), readings) + agreement_violations(readings)
        for laptop in household.members:
            card = laptop.node.services.this_node.own_card()
            found += [f"{laptop.name} claims {card.claims}"] if card.claims else []
            found += [f"{laptop.name} has a lease"] if any(each.state == "leased" for each in card.seats) else []
            found += [f"{laptop.name} still serves a request"] if laptop.node.tasks("HTTP request") else []
            # An extra instance keeps the mesh awake until it is freed.
            has_extra = len({each.placement.model_id for each in laptop.node.instances()}) < len(
                laptop.node.instances()
            )
            found += [] if card.is_dormant or has_extra else [f"{laptop.name} is not dormant"]
        return found

    with trio.move_on_after(_REST_SECONDS):
        while left():  # noqa: ASYNC110 - there is no event for all this
            await trio.sleep(1)
    for what in left() + [f"a handler failed: {each!r}" for each in household.network.failures]:
        history.require(False, "rest", what)


async def reduced_instances(history: RunHistory) -> list[Any]:
    """The instances with less than the settings ask for. No action chooses a KV format or sizes."""
    laptop = history.entry(random.Random(0))
    settings, listed = laptop.node.services.this_node.settings, await laptop.call("GET", "/instance")
    found = list[Any]()
    for each in listed.json["instances"] if listed.status == 200 else ():
        placement = each["placement"]
        is_full = placement.get("embedder") or (
            placement.get("kv_cache") != "q8"
            and placement["concurrency"] >= settings.concurrency
            and placement["context_tokens"] * placement["concurrency"] >= settings.context_tokens * settings.concurrency
        )
        history.require(bool(is_full) != ("reduced" in each), "restored", f"it does not say what it lacks: {each}")
        found += [] if is_full else [each]
    return found


async def check_restored(history: RunHistory) -> None:
    """If a model is reduced, give the mesh ample memory: on one laptop, unless the owner has chosen laptops."""
    if not await reduced_instances(history):
        return
    members = history.household.members
    has_choice = any(each.placement.is_fixed for each in members[0].node.instances())
    for laptop in members if has_choice else [history.entry(random.Random(len(history.log)))]:
        history.note(f"{laptop.name} gets ample memory")
        laptop.node.services.this_node.announce(memory_usable_bytes=GIB)
    deadline = shared_time() + _RESTORE_SECONDS
    while left := await reduced_instances(history):
        history.require(shared_time() < deadline, "restored", f"{left[0]['model_id']} keeps {left[0].get('reduced')}")
        await trio.sleep(60)
    history.outcomes.append("model restored")
    await check_rest(history)
    await trio.sleep(600)
    history.require(not await reduced_instances(history), "restored", "a model is reduced again")


def found_in(home: Path, canaries: list[bytes]) -> list[bytes]:
    contents = [path.read_bytes() for path in home.rglob("*") if path.is_file()]
    return [canary for canary in canaries if canary and any(canary in content for content in contents)]
