"""The owner's commands. Each acts through its route, and checks that its report stays true."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from typing import Any

import trio

from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.transport.mesh_key import store_roster
from meshinfer.wire.codec import PROTOCOL_VERSION
from tests.tools.product.history import ActionSpan, BulkDeletion, RunHistory, action, one_of
from tests.tools.product.laptops import MODELS, OTHER_CODE, HouseholdLaptop, HttpReply
from tests.tools.product.promises import (
    check_removed_laptop,
    check_stays_unloaded,
    found_in,
    loaded_models,
    may_be_deleted,
)

_SECONDS = (3, 12, 30)
"""How long a state lasts. The longest exceeds the time for which a request waits for a laptop."""


async def _command(history: RunHistory, laptop: HouseholdLaptop, method: str, path: str, body: Any = None) -> HttpReply:
    history.note(f"the owner sends {method} {path} {body or ''} to {laptop.name}")
    reply = await laptop.call(method, path, body)
    history.note(f"{method} {path}: {reply.status} {reply.body[:200]!r}")
    history.require(reply.status != 500, "text", f"{method} {path} failed: {reply.body[:300]!r}")
    return reply


def _busy_model(history: RunHistory, rng: random.Random) -> str:
    return rng.choice(sorted(loaded_models(history) & {each.model_id for each in MODELS}) or [MODELS[0].model_id])


@action("owner", "POST /instance", "POST /loads")
async def _load(history: RunHistory, rng: random.Random) -> None:
    """Load a model: as planned, remembered for restarts, or on chosen laptops."""
    model, names = rng.choice(MODELS).model_id, [each.name for each in history.household.members]
    options = rng.choice(({}, {"remember": True}, {"nodes": rng.sample(names, min(2, len(names))), "replace": True}))
    with history.disturbing("load"), history.demanding(model, 0, "") as demand:
        laptop = history.entry(rng)
        await _command(history, laptop, "POST", rng.choice(("/instance", "/loads")), {"model_id": model, **options})
    if options:
        demand.span.end = math.inf  # it may load the model again at any time


@action("owner", "DELETE /instance/{instance_id}", "DELETE /loads/{model_id:path}")
async def _unload(history: RunHistory, rng: random.Random) -> None:
    """What `meshinfer unload` and `meshinfer stop` send."""
    model, laptop, start = _busy_model(history, rng), history.entry(rng), shared_time()
    with history.disturbing("unload"):
        listed = await laptop.call("GET", "/instance")
        instances = listed.json["instances"] if listed.status == 200 else []
        paths = [f"/instance/{each['instance_id']}" for each in instances if each["model_id"] == model]
        replies = [await _command(history, laptop, "DELETE", path) for path in paths or [f"/loads/{model}"]]
    if all(each.status == 200 for each in replies):
        await check_stays_unloaded(history, model, start, b"".join(each.body for each in replies))


@action("owner")
async def _keep_alive(history: RunHistory, rng: random.Random) -> None:
    """Ollama's way to keep a model loaded, or to unload it."""
    model, seconds, start = _busy_model(history, rng), rng.choice((0, 0, 5, -1)), shared_time()
    body = {"model": model, "keep_alive": seconds, "stream": False}
    if seconds:
        with history.disturbing("load"), history.demanding(model, 0, ""):
            await _command(history, history.entry(rng), "POST", "/api/generate", body)
        return
    with history.disturbing("unload"):
        reply = await _command(history, history.entry(rng), "POST", "/api/generate", body)
    if reply.status == 200:
        await check_stays_unloaded(history, model, start, reply.body)


@action("owner")
async def _pin(history: RunHistory, rng: random.Random) -> None:
    """A laptop pins a loaded model for a while. That is a setting, so it has no route."""
    model, start = _busy_model(history, rng), shared_time()
    with history.taking(rng, "pin") as laptop:
        if laptop:
            laptop.node.services.this_node.announce(pinned=(ModelId(model),))
            await trio.sleep(12)  # an eviction may have begun before
            was_loaded = model in loaded_models(history)
            await trio.sleep(rng.choice(_SECONDS))
            if was_loaded and history.is_calm(start, but=("pin",)):
                history.require(model in loaded_models(history), "priority", f"the pinned {model} was evicted")
            laptop.node.services.this_node.announce(pinned=())


@action("owner", "DELETE /models/{model:path}", "DELETE /api/delete")
async def _delete_model(history: RunHistory, rng: random.Random) -> None:
    """Delete a model from one laptop, which pulls it again later."""
    model, start = _busy_model(history, rng), shared_time()
    with history.taking(rng, "delete a model") as laptop:
        if laptop is None:
            return
        this_node = laptop.node.services.this_node
        held = this_node.own_card().models
        request = rng.choice(((f"/models/{model}", None), ("/api/delete", {"model": model})))
        reply = await _command(history, laptop, "DELETE", *request)
        if reply.status == 409 and history.is_calm(start, but=("delete a model",)):
            wanting = [
                each for each in history.demands if model in each.models and each.span.overlaps(start - 5, math.inf)
            ]
            if wanting and all(each.batch_id and each.span.start < start - 2 for each in wanting):
                is_named = any(each.is_named_in(reply.body) for each in wanting)
                history.require(is_named, "report", f"the refusal names no batch: {reply.body[:300]!r}")
        await trio.sleep(rng.choice(_SECONDS))
        this_node.announce(models=held)


@action("owner", "POST /api/create", "POST /api/copy")
async def _save_chat(history: RunHistory, rng: random.Random) -> None:
    """What `/save` sends, and a copy of it. Neither reaches another caller or another disk."""
    laptop, name = history.entry(rng), f"chat-{rng.getrandbits(40):x}"
    chat = {"model": name, "from": _busy_model(history, rng), "messages": [{"role": "user", "content": name}]}
    if (
        await _command(history, laptop, "POST", "/api/create", chat | {"private": True, "stream": False})
    ).status != 200:
        return
    await _command(history, laptop, "POST", "/api/copy", {"source": name, "destination": f"{name}-copy"})
    await trio.sleep(rng.choice(_SECONDS))
    for other in history.household.members:
        for key in history.keys:
            reply = await other.call("GET", "/api/tags", key=key)
            is_listed, is_owner = f"{name}:".encode() in reply.body, other is laptop and not key
            history.require(is_owner or not is_listed, "privacy", f"{other.name} lists another's saved chat")
        copies = [] if other is laptop else found_in(other.node.home, [name.encode()])
        history.require(not copies, "privacy", f"{other.name} has a copy of a saved chat")
    history.outcomes.append("saved chat")


@action("owner", "POST /instance/{instance_id}/check")
async def _faulty_gpu(history: RunHistory, rng: random.Random) -> None:
    """A GPU begins to compute wrongly, and the owner runs the self-test. Later the owner mends it, and retries it."""
    with history.taking(rng, "faulty GPU") as laptop:
        if laptop is None:
            return
        laptop.gpu.is_faulty, start = True, shared_time()
        listed = await laptop.call("GET", "/instance")
        for instance in listed.json["instances"] if listed.status == 200 else ():
            reply = await _command(history, history.entry(rng), "POST", f"/instance/{instance['instance_id']}/check")
            checked = {each["node_id"]: each for each in reply.json["nodes"]} if reply.status == 200 else {}
            if devices := checked.get(laptop.node.node_id, {}).get("devices"):
                history.require(all(each["fault"] for each in devices), "report", "the self-test misses a faulty GPU")
        await trio.sleep(rng.choice(_SECONDS))
        card = laptop.node.services.this_node.own_card()
        ready = {each.placement_id for each in card.seats if each.state == "ready"}
        if history.is_calm(start, but=("faulty GPU",)):
            avoiding = [
                each
                for each in card.placements
                if each.placement_id in ready and card.main_device.avoids(each.model_digest)
            ]
            history.require(not avoiding, "report", f"a model runs on the GPU of {laptop.name}, which it avoids")
        laptop.gpu.is_faulty, verdicts = False, laptop.gpu.verdicts(laptop.node.home)
        for verdict in verdicts.checks():
            verdicts.forget(verdict.device, verdict.model_digest)
        await trio.sleep(3)  # the agent reads the verdicts again


@action("owner", "POST /instance/{instance_id}/drop/{node:path}")
async def _drop_stage(history: RunHistory, rng: random.Random) -> None:
    """What `meshinfer report --trial` sends in the middle of a response."""
    with history.taking(rng, "drop a stage") as laptop:
        if laptop is None:
            return
        node, start = laptop.node.services.this_node, shared_time()
        if (seat := one_of(rng, list(node.own_card().seats))) is not None:
            await _command(history, history.entry(rng), "POST", f"/instance/{seat.instance_id}/drop/{laptop.name}")
            if history.is_calm(start, but=("drop a stage",)):
                history.require(not node.own_card().paused, "report", f"{laptop.name} stays paused after a trial")


@action("owner", "PUT /pause", "DELETE /pause")
async def _pause(history: RunHistory, rng: random.Random) -> None:
    with history.taking(rng, "pause") as laptop:
        if laptop and (await _command(history, laptop, "PUT", "/pause", {})).status == 200:
            await trio.sleep(rng.choice(_SECONDS))
            runners = history.household.fabric.runners_of(laptop.node.node_id)
            history.require(not runners, "report", f"the paused {laptop.name} runs a model")
            await _command(history, laptop, "DELETE", "/pause")


@action("owner")
async def _leave(history: RunHistory, rng: random.Random) -> None:
    """End an agent with Ctrl-C, and start it again."""
    with history.taking(rng, "leave") as laptop:
        if laptop:
            await history.household.quit(laptop)
            await trio.sleep(rng.choice(_SECONDS))
            await history.household.boot(laptop)


@action("owner")
async def _update(history: RunHistory, rng: random.Random) -> None:
    """A laptop is updated before the others, and speaks another protocol version until they all follow."""
    household, updated = history.household, history.household.network.protocols
    with history.taking(rng, "update") as laptop:
        if laptop is None:
            return
        start, node = shared_time(), laptop.node
        await household.quit(laptop)
        await node.ended.wait()
        # Every simulated agent takes its own version for `PROTOCOL_VERSION`, so the stored ones fall behind instead.
        assert node.roster is not None
        behind = tuple(replace(each, protocol=PROTOCOL_VERSION - 1) for each in node.roster.roster.members)
        store_roster(node.home, replace(node.roster.roster, members=behind))
        updated[node.node_id] = PROTOCOL_VERSION + 1
        await household.boot(laptop)
        await trio.sleep(rng.choice(_SECONDS))
        if node.node_id not in updated:  # it has followed with another update
            return
        waiting = {each.node.node_id for each in household.members} - updated.keys()
        if history.is_calm(start, but=("update",)) and not history.has_shrunk:
            named = (await laptop.call("GET", "/members")).json["other_releases"]
            older = {each["node_id"] for each in named if not each["is_newer"]}
            history.require(older >= waiting and len(older) == len(named), "report", f"it names {named}")
        updated.clear()  # all at once, or a laptop with open connections would bridge the two versions


@action("owner", "DELETE /members/{node:path}")
async def _remove(history: RunHistory, rng: random.Random) -> None:
    """Remove a laptop, which later joins again with the new code."""
    if history.has_new_code:  # `tests/sim/membership` has removals that meet each other
        return
    household, is_now, was_calm = history.household, rng.random() < 0.3, history.is_calm(shared_time())
    with history.taking(rng, "remove") as laptop:
        others = [each for each in household.members if each is not laptop and each.is_up and not each.is_taken]
        if laptop is None or (remover := one_of(rng, others)) is None:
            return
        history.has_new_code = history.has_shrunk = remover.is_taken = True
        laptop.is_member, start = False, shared_time()
        reply = await _command(history, remover, "DELETE", f"/members/{laptop.name}?now={str(is_now).lower()}")
        assert reply.status == 200, reply.body
        assert remover.node.roster is not None
        code, remover.is_taken = remover.node.roster.roster.code, False
        await trio.sleep(10)
        if not is_now and was_calm and history.is_calm(start, but=("remove",)):
            check_removed_laptop(history, laptop, start)
        else:
            history.lost_disks += 1
        await household.quit(laptop)
        await household.join(laptop, code, f"{laptop.name}b")


@action("owner")
async def _join_another_mesh(history: RunHistory, rng: random.Random) -> None:
    household = history.household
    if len(household.laptops) > household.count or history.has_new_code:
        return
    with history.taking(rng, "join another mesh") as laptop:
        if laptop:
            history.has_new_code = history.has_shrunk = True
            history.lost_disks += 1
            await household.quit(laptop)
            household.join_code = OTHER_CODE
            await household.start("club", laptop.node.home.with_name("club"))
            await household.join(laptop, OTHER_CODE)


@action("owner", "POST /keys", "PUT /keys/{name}", "DELETE /keys/{name}")
async def _replace_key(history: RunHistory, rng: random.Random) -> None:
    """Let the first guest's key expire, and renew it. Then remove it with its data, and add a key for another guest."""
    laptop = history.entry(rng)
    if (key := history.key_names.pop("ann", None)) is None:
        return
    history.keys.remove(key)
    with history.disturbing("remove a key"):
        history.removed_keys.append(key)
        for seconds, wrong in ((0, 200), (10**8, 401)):
            if (await _command(history, laptop, "PUT", "/keys/ann", {"expires_in": seconds})).status == 200:
                reply = await laptop.call("GET", "/usage", key=key)
                history.require(reply.status != wrong, "text", f"a key that expires in {seconds} s got {wrong}")
        start = shared_time()
        held = [each for each in history.objects if each.key == key and not may_be_deleted(history, each)]
        reply = await _command(history, laptop, "DELETE", "/keys/ann")
        if held and history.is_calm(min(each.created.start for each in held), but=("remove a key",)):
            is_asked = reply.status == 409 or all(may_be_deleted(history, each) for each in held)
            history.require(is_asked, "named", "a key was removed with its data, and nobody was asked")
            history.outcomes.append("removal of a key was confirmed")
        history.deletions.append(BulkDeletion(key, laptop, ActionSpan("remove a key", start)))
        if reply.status == 409:
            reply = await _command(history, laptop, "DELETE", "/keys/ann?delete_data=true")
        if reply.status == 200 and laptop.is_member:
            history.revoked_keys.append(key)
        if (reply := await _command(history, laptop, "POST", "/keys", {"name": "cleo"})).status == 201:
            await trio.sleep(3)
            history.keys.append(reply.json["key"])


@action("owner", "DELETE /cache")
async def _clear_cache(history: RunHistory, rng: random.Random) -> None:
    with history.disturbing("clear the cache"):
        await _command(
            history, history.entry(rng), "DELETE", rng.choice(("/cache", f"/cache?model={_busy_model(history, rng)}"))
        )


@action("owner", "PUT /cache")
async def _cache_off(history: RunHistory, rng: random.Random) -> None:
    """Switch the cache of one laptop or of the mesh off for a while."""
    scope = rng.choice(("node", "mesh"))
    with history.taking(rng, "cache off") as laptop:
        if laptop:
            await _command(history, laptop, "PUT", "/cache", {"enabled": False, "scope": scope})
            await trio.sleep(rng.choice(_SECONDS))
            await _command(history, laptop, "PUT", "/cache", {"enabled": True, "scope": scope})
