"""The actions of clients, each of which checks the reply that it gets."""

from __future__ import annotations

import base64
import json
import math
import random
from functools import cache
from typing import Any

import trio

from meshinfer.api.security.client_keys import ID_DIGITS, hash_of
from meshinfer.base.ids import handle_of
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.jobs.holdings import KINDS
from meshinfer.prefix_cache.blocks import chat_salt, chat_tag
from tests.tools.product.history import ActionSpan, BulkDeletion, ModelDemand, RunHistory, StoredObject, action, one_of
from tests.tools.product.laptops import (
    BUDGET_BYTES,
    EMBEDDER,
    MAX_CONTEXT_TOKENS,
    MODELS,
    QUEUE_LIMIT,
    HouseholdLaptop,
    HttpReply,
)
from tests.tools.product.promises import BULKY_ROWS, check_error, check_wait, look_around, response_text
from tests.tools.stored_copies import has_rows
from tests.tools.text import tiny_tokenizer

_PRIORITIES = {"priority": -100, "default": 0, "flex": 100}
_FORM = {"content-type": "multipart/form-data; boundary=edge"}
_tokenizer = cache(tiny_tokenizer)


def _answer(prompt: str, seed: int, tokens: int) -> str:
    return _tokenizer().decode(list(exact_answer(_tokenizer().encode(prompt).ids, seed, tokens)))


def _chat_answer(turns: list[str], seed: int, tokens: int) -> str:
    """The response to alternating turns of user and assistant, with `CHAT_TEMPLATE`."""
    roles = ("user", "assistant")
    prompt = "".join(f"<|im_start|>{roles[index % 2]}\n{text}<|im_end|>\n" for index, text in enumerate(turns))
    return _answer(f"<s>{prompt}<|im_start|>assistant\n", seed, tokens)


def _canary(rng: random.Random) -> str:
    return f"canary{rng.getrandbits(48):012x}"


def _model(rng: random.Random) -> str:
    return rng.choices(MODELS, (3, 3, 1))[0].model_id


async def _complete(history: RunHistory, rng: random.Random, tier: str, tokens: int, model: str, key: str) -> None:
    """Stream a completion, and check its text, its error and its wait for the first token."""
    prompt, seed, laptop, first_at = f"{rng.random()}", rng.getrandbits(16), history.entry(rng), math.inf
    body = {"model": model, "prompt": prompt, "seed": seed, "max_tokens": tokens, "service_tier": tier, "stream": True}
    body["cache_salt"] = "gateway" * (seed % 2)

    def on_data(data: bytes) -> None:
        nonlocal first_at
        first_at = min(first_at, shared_time()) if b'"choices"' in data else first_at

    history.note(f"{_who(key)} asks {laptop.name} for {tokens} tokens of {model}, as {tier}")
    with history.demanding(model, _PRIORITIES[tier], key) as demand:
        reply = await laptop.call("POST", "/v1/completions", body, key, on_data=on_data)
    text = "".join(choice["text"] for event in _events(reply.body) for choice in event.get("choices", ()))
    code, expected = _error_code(reply), _answer(prompt, seed, tokens)
    is_exact = expected.startswith(text.rstrip("\ufffd")) if code else text == expected
    history.require(is_exact, "text", f"{model} answered {text!r} instead of {expected!r}")
    check_error(history, demand, code, reply)
    if first_at < math.inf:
        check_wait(history, demand, first_at)


def _events(stream: bytes) -> list[Any]:
    return [json.loads(line.removeprefix(b"data: ")) for line in stream.splitlines() if line.startswith(b"data: {")]


def _error_code(reply: HttpReply) -> str:
    return reply.code or next((event["error"]["code"] for event in _events(reply.body) if "error" in event), "")


def _who(key: str) -> str:
    return f"the guest {key[-4:]}" if key else "the owner"


@action("client", "POST /v1/completions")
async def _short_request(history: RunHistory, rng: random.Random) -> None:
    await _complete(history, rng, rng.choice([*_PRIORITIES]), 4, _model(rng), rng.choice(history.keys))


@action("client")
async def _long_request(history: RunHistory, rng: random.Random) -> None:
    tier = rng.choice(("flex", "flex", "default", "priority"))
    await _complete(history, rng, tier, 90 if tier == "flex" else 30, _model(rng), rng.choice(history.keys))


@action("client")
async def _script(history: RunHistory, rng: random.Random) -> None:
    """Many requests of one key at once, for one model or for two."""
    key, models = rng.choice(history.keys), [_model(rng) for _ in range(2)]
    async with trio.open_nursery() as nursery:
        for _ in range(rng.choice((4, QUEUE_LIMIT))):
            own, tier = random.Random(rng.random()), rng.choice(("flex", "default"))
            nursery.start_soon(_complete, history, own, tier, 3, rng.choice(models), key)


@action("client")
async def _disconnect(history: RunHistory, rng: random.Random) -> None:
    with trio.move_on_after(rng.choice((0.1, 1, 5))):
        await _complete(history, rng, rng.choice([*_PRIORITIES]), 60, _model(rng), rng.choice(history.keys))


@action("client", "POST /v1/chat/completions", "POST /v1/messages", "POST /api/chat", "POST /api/generate")
async def _chat(history: RunHistory, rng: random.Random) -> None:
    """The owner's urgent chat, in any protocol."""
    model, question, seed, laptop = _model(rng), f"Why {rng.random()}?", rng.getrandbits(16), history.entry(rng)
    messages, options = {"messages": [{"role": "user", "content": question}]}, {"seed": seed, "num_predict": 4}
    path, fields, place = rng.choice(
        [
            ("/v1/chat/completions", {**messages, "seed": seed, "max_tokens": 4}, ("choices", 0, "message", "content")),
            ("/v1/messages", {**messages, "seed": seed, "max_tokens": 4}, ("content", 0, "text")),
            ("/api/chat", {**messages, "options": options, "stream": False}, ("message", "content")),
            ("/api/generate", {"prompt": question, "options": options, "stream": False}, ("response",)),
        ]
    )
    history.note(f"the owner chats with {model} at {laptop.name}{path}")
    with history.demanding(model, _PRIORITIES["priority"], "") as demand:
        reply = await laptop.call("POST", path, {"model": model, "service_tier": "priority", **fields})
    check_error(history, demand, reply.code, reply)
    if not reply.code:
        text = reply.json
        for part in place:
            text = text[part]
        expected = _chat_answer([question], seed, 4)
        history.require(text.strip() == expected.strip(), "text", f"{path} answered {text!r} instead of {expected!r}")
        check_wait(history, demand, demand.span.end)


@action("client", "POST /v1/responses")
async def _stored_response(history: RunHistory, rng: random.Random) -> None:
    """A stored response, and one that continues it at any laptop."""
    model, key, turns, previous = _model(rng), rng.choice(history.keys), list[str](), None
    for _ in range(2):
        laptop, seed = history.entry(rng), rng.getrandbits(16)
        turns.append(canary := _canary(rng))
        body = {"model": model, "input": canary, "seed": seed, "max_output_tokens": 3, "previous_response_id": previous}
        history.note(f"{_who(key)} stores a response of {model} at {laptop.name}")
        with history.demanding(model, 0, key) as demand:
            reply = await laptop.call("POST", "/v1/responses", body, key)
        check_error(history, demand, reply.code, reply)
        if reply.code:
            return
        text, expected, previous = response_text(reply.json), _chat_answer(turns, seed, 3), reply.json["id"]
        history.require(text.strip() == expected.strip(), "text", f"a response has {text!r} instead of {expected!r}")
        path = f"/v1/responses/{previous}"
        history.objects.append(StoredObject("response", path, key, canary.encode(), text, demand.span, laptop))
        turns.append(text)


@action("client")
async def _flood(history: RunHistory, rng: random.Random) -> None:
    """A guest or a laptop's owner stores more responses than its budget holds. Only its own may go."""
    if "flood" in history.outcomes:  # several would fill the room that the others share
        return
    history.outcomes.append("flood")
    key, laptop, model, ids = rng.choice(history.keys), history.entry(rng), MODELS[2].model_id, list[str]()
    history.note(f"{_who(key)} floods {laptop.name} with responses")
    history.deletions.append(BulkDeletion(key, laptop, span := ActionSpan("flood")))
    with history.demanding(model, 0, key):
        for _ in range(4):  # each has an id that takes a third of the budget, and is in no prompt
            item = {"role": "user", "content": "Hi", "id": rng.randbytes(BUDGET_BYTES // (12 if key else 6)).hex()}
            body = {"model": model, "input": [item], "max_output_tokens": 1}
            if (reply := await laptop.call("POST", "/v1/responses", body, key)).code:
                break
            ids.append(reply.json["id"])
    span.end = shared_time()
    if ids and (await laptop.call("GET", f"/v1/responses/{ids[0]}", key=key)).status == 404:
        history.outcomes.append("flood lost its oldest")


@action("client")
async def _background_response(history: RunHistory, rng: random.Random) -> None:
    model, key, laptop = _model(rng), rng.choice(history.keys), history.entry(rng)
    canary, seed, tier, span = _canary(rng), rng.getrandbits(16), rng.choice([*_PRIORITIES]), ActionSpan("response")
    body = {"model": model, "input": canary, "seed": seed, "max_output_tokens": 30, "service_tier": tier}
    history.note(f"{_who(key)} starts a background response of {model} at {laptop.name}, as {tier}")
    history.demands.append(demand := ModelDemand(frozenset([model]), _PRIORITIES[tier], key, ActionSpan("request")))
    reply = await laptop.call("POST", "/v1/responses", {**body, "background": True}, key)
    span.end = shared_time()
    if reply.code:
        demand.span.end = math.inf if reply.code == "disconnected" else span.end  # it may run without its client
        return check_error(history, demand, reply.code, reply)
    path, expected = f"/v1/responses/{reply.json['id']}", _chat_answer([canary], seed, 30)
    history.objects.append(StoredObject("response", path, key, canary.encode(), expected, span, laptop, demand))
    return None


@action("client", "POST /v1/embeddings", "POST /api/embed")
async def _embeddings(history: RunHistory, rng: random.Random) -> None:
    key, laptop, tier = rng.choice(history.keys), history.entry(rng), rng.choice([*_PRIORITIES])
    inputs = [f"text {number}" for number in range(rng.choice((1, 20)))]
    body = {"model": EMBEDDER.model_id, "input": inputs, "service_tier": tier, "encoding_format": "base64"}
    path = rng.choice(("/v1/embeddings", "/api/embed"))
    history.note(f"{_who(key)} embeds {len(inputs)} texts at {laptop.name}, as {tier}")
    with history.demanding(EMBEDDER.model_id, _PRIORITIES[tier], key) as demand:
        reply = await laptop.call("POST", path, body, key)
    check_error(history, demand, reply.code, reply)
    if not reply.code:
        vectors = reply.json.get("embeddings") or [base64.b64decode(each["embedding"]) for each in reply.json["data"]]
        history.require(len({str(each) for each in vectors}) == len(inputs), "text", "an input lacks its own vector")
        check_wait(history, demand, demand.span.end)


async def _upload(
    history: RunHistory, laptop: HouseholdLaptop, key: str, content: bytes, canary: str, *, is_complete: bool = True
) -> StoredObject | None:
    head = b'--edge\r\nContent-Disposition: form-data; name="%b\r\n\r\n'
    form = head % b'purpose"' + b"batch\r\n" + head % b'file"; filename="a.jsonl"' + content
    form, span = form + b"\r\n--edge--\r\n" * is_complete, ActionSpan("upload")
    history.note(
        f"{_who(key)} uploads {len(content)} bytes to {laptop.name}{'' if is_complete else ', and breaks off'}"
    )
    reply = await laptop.call("POST", "/v1/files", form, key, headers=_FORM, is_complete=is_complete)
    span.end = shared_time()
    if reply.code:
        history.dropped_canaries += [canary.encode()] if reply.status else []
        _check_refusal(history, key, reply, span, is_expected=not is_complete or len(content) > 100_000)
        return None
    history.outcomes.append("file stored")
    path = f"/v1/files/{reply.json['id']}"
    history.objects.append(stored := StoredObject("file", path, key, canary.encode(), content, span, laptop))
    return stored


def _check_refusal(history: RunHistory, key: str, reply: HttpReply, span: ActionSpan, *, is_expected: bool) -> None:
    history.note(f"refused: {reply.status} {reply.body[:200]!r}")
    is_owners_fault = any(each.kind == "batch" and not each.key for each in history.objects)
    if not (key or is_expected or is_owners_fault) and history.is_calm(span.start, span.end):
        history.require(False, "share", f"the owner cannot store a small file or batch: {reply.body[:300]!r}")


@action("client", "POST /v1/files")
async def _file(history: RunHistory, rng: random.Random) -> None:
    canary = _canary(rng)
    content = canary.encode() + rng.randbytes(rng.choice((100, 70_000)))
    await _upload(history, history.entry(rng), rng.choice(history.keys), content, canary)


@action("client")
async def _broken_upload(history: RunHistory, rng: random.Random) -> None:
    canary = _canary(rng)
    content = canary.encode() + rng.randbytes(1_100_000)  # an upload is saved in steps of 1 MiB
    await _upload(history, history.entry(rng), rng.choice(history.keys), content, canary, is_complete=False)


async def _submit(history: RunHistory, rng: random.Random, key: str, rows: list[tuple[Any, str | None]]) -> None:
    """Start a batch of completions. Each row has its body, and its text unless it must fail."""
    laptop, canary, span = history.entry(rng), _canary(rng), ActionSpan("batch")
    ids = [f"{canary}-{number}" for number in range(len(rows))]
    lines = (json.dumps({"custom_id": each, "body": body}) for each, (body, _) in zip(ids, rows, strict=True))
    # The batch has the same canary, so the file's own is one that no file contains.
    if not (file := await _upload(history, laptop, key, "\n".join(lines).encode(), _canary(rng))):
        return None
    models = frozenset(body["model"] for body, _ in rows)
    history.demands.append(demand := ModelDemand(models, math.inf, key, ActionSpan("batch")))
    reply = await laptop.call(
        "POST", "/v1/batches", {"input_file_id": file.object_id, "endpoint": "/v1/completions"}, key
    )
    span.end = shared_time()
    if reply.code:
        demand.span.end = math.inf if reply.code == "disconnected" else span.end
        return _check_refusal(history, key, reply, span, is_expected=file.may_be_gone)
    demand.batch_id, expected = reply.json["id"], {each: text for each, (_, text) in zip(ids, rows, strict=True)}
    history.note(f"{demand.batch_id[:12]} has {len(rows)} rows for {', '.join(sorted(models))}")
    path = f"/v1/batches/{demand.batch_id}"
    history.objects.append(StoredObject("batch", path, key, b"", expected, span, laptop, demand))
    return None


@action("client", "POST /v1/batches")
async def _batch(history: RunHistory, rng: random.Random) -> None:
    """Rows for one model or two: short ones, or ones that need the whole mesh. A few can never succeed."""
    models, is_long = [_model(rng) for _ in range(rng.choice((1, 2)))], rng.random() < 0.4
    rows = list[tuple[Any, str | None]]()
    for number in range(rng.choice((4, 12))):
        model, seed, is_hopeless = rng.choice(models), rng.getrandbits(16), rng.random() < 0.05
        length = MAX_CONTEXT_TOKENS if is_hopeless else history.context_tokens[model] * 3 // 4 * is_long
        prompt = f"{number} {'x' * length}"
        body = {"model": model, "prompt": prompt, "seed": seed, "max_tokens": 5}
        rows.append((body, None if is_hopeless else _answer(prompt, seed, 5)))
    await _submit(history, rng, rng.choice(history.keys), rows)


@action("client")
async def _bulky_batch(history: RunHistory, rng: random.Random) -> None:
    """A guest's batch whose results would fill the store. They echo the prompts, so nothing is generated."""
    if "bulky batch" not in history.outcomes and (key := one_of(rng, history.keys[1:])):
        history.outcomes.append("bulky batch")  # once in a run, since it takes as long as three runs
        model = MODELS[2].model_id
        filler = "\x01" * (history.context_tokens[model] * 3 // 4)  # each takes six bytes of JSON
        prompts = [f"{number} {filler}" for number in range(BULKY_ROWS)]
        body = {"model": model, "echo": True, "max_tokens": 0, "n": 32}
        await _submit(history, rng, key, [({**body, "prompt": each}, each) for each in prompts])


@action("client", "POST /v1/batches/{batch_id}/cancel", "POST /v1/responses/{response_id}/cancel")
async def _cancel(history: RunHistory, rng: random.Random) -> None:
    if stored := one_of(rng, [each for each in history.objects if each.demand]):
        history.note(f"{_who(stored.key)} cancels {stored.object_id[:12]}")
        stored.may_be_cancelled = True
        await history.entry(rng).call("POST", f"{stored.path}/cancel", key=stored.key)


@action("client", "DELETE /v1/files/{file_id}", "DELETE /v1/batches/{batch_id}", "DELETE /v1/responses/{response_id}")
async def _delete(history: RunHistory, rng: random.Random) -> None:
    if stored := one_of(rng, history.objects):
        laptop, stored.may_be_gone = history.entry(rng), True
        history.note(f"{_who(stored.key)} deletes {stored.object_id[:12]} at {laptop.name}")
        if (await laptop.call("DELETE", stored.path, key=stored.key)).status == 200 and laptop.is_member:
            stored.deleted_at = min(stored.deleted_at, shared_time())


@action("client", "DELETE /stored")
async def _delete_all(history: RunHistory, rng: random.Random) -> None:
    """A guest or a laptop's owner deletes all that they have stored."""
    key, laptop = rng.choice(history.keys), history.entry(rng)
    if (stored := one_of(rng, history.objects)) and rng.random() < 0.5:
        key, laptop = stored.key, laptop if stored.key else stored.laptop
    own = [each for each in history.objects if each.belongs_to(key, laptop)]
    history.note(f"{_who(key)} deletes everything at {laptop.name}")
    history.deletions.append(BulkDeletion(key, laptop, span := ActionSpan("delete all")))
    with history.disturbing("delete all"):
        query = f"?kinds={','.join(KINDS)}" if not key and rng.random() < 0.5 else ""
        reply = await laptop.call("DELETE", f"/stored{query}", key=key)
    span.end = shared_time()
    # It finds only what the present laptops have.
    for each in own if reply.status == 200 else ():
        if history.is_calm(each.created.start, but=("delete all",)):
            each.deleted_at = min(each.deleted_at, span.end)


@action("client")
async def _pry(history: RunHistory, rng: random.Random) -> None:
    """Everybody looks around. Then each tries to read and to delete what belongs to somebody else, and may stop it."""
    await look_around(history)
    if not (stored := one_of(rng, history.objects)):
        return
    by_handle = stored.path.replace(stored.secret, handle_of(stored.secret))
    for key, laptop in [(key, laptop) for key in history.keys for laptop in history.household.members]:
        if stored.belongs_to(key, laptop):
            continue
        # The id admits any laptop's owner to what a laptop's owner has sent.
        for path in (by_handle, *([stored.path] if key != stored.key else [])):
            read, deleted = [await laptop.call(method, path, key=key) for method in ("GET", "DELETE")]
            shows_progress = path == by_handle and stored.kind == "batch" and not key
            history.require(read.status != 200 or shows_progress, "privacy", f"{_who(key)} reads {path}")
            history.require(deleted.status != 200, "named", f"{_who(key)} deletes {path}")
            history.outcomes.append("another's data refused")
    if stored.kind == "batch" and rng.random() < 0.3:
        stored.may_be_cancelled = True
        if (await history.entry(rng).call("POST", f"{by_handle}/cancel")).status == 200:
            history.outcomes.append("batch stopped by its handle")


@action("client", "DELETE /v1/chat/completions/{completion_id}", "POST /v1/cancel/{request_id}")
async def _page_chat(history: RunHistory, rng: random.Random) -> None:
    """The page's chat, which runs in the background. The user may stop it, and the page then deletes it."""
    model, key, laptop, begun = _model(rng), rng.choice(history.keys), history.entry(rng), trio.Event()
    question, seed, pieces = _canary(rng), rng.getrandbits(16), list[bytes]()
    body = {"model": model, "messages": [{"role": "user", "content": question}], "seed": seed, "max_tokens": 12}
    body |= {"service_tier": "priority", "background": True, "stream": True}

    def on_data(data: bytes) -> None:
        pieces.append(data)
        if b'"choices"' in data:
            begun.set()

    async def stop() -> None:
        await begun.wait()
        await laptop.call("POST", f"/v1/cancel/{_events(b''.join(pieces))[0]['id']}", key=key)

    history.dropped_canaries.append(question.encode())
    history.note(f"{_who(key)} chats with {model} in the page of {laptop.name}")
    with history.demanding(model, _PRIORITIES["priority"], key) as demand:
        async with trio.open_nursery() as nursery:
            if is_stopped := rng.random() < 0.3:
                nursery.start_soon(stop)
            reply = await laptop.call("POST", "/v1/chat/completions", body, key, on_data=on_data)
            nursery.cancel_scope.cancel()
    events = _events(reply.body)
    text = "".join(each["delta"].get("content") or "" for event in events for each in event.get("choices", ()))
    expected, is_whole = _chat_answer([question], seed, 12).strip(), reply.body.endswith(b"[DONE]\n\n")
    is_exact = text.strip() == expected if is_whole else expected.startswith(text.strip().rstrip("\ufffd"))
    history.require(is_exact, "text", f"the page got {text!r} instead of {expected!r}")
    if not is_stopped:
        check_error(history, demand, "" if is_whole else _error_code(reply) or "disconnected", reply)
    if events and "id" in events[0]:
        is_on_disk = any(has_rows(each.node.home, events[0]["id"][-32:]) for each in history.household.laptops)
        history.require(not is_on_disk, "privacy", "a disk has the page's chat")
        await laptop.call("DELETE", f"/v1/chat/completions/{events[0]['id']}", key=key)
    elif not is_whole:
        demand.span.end = math.inf  # it may run without its client


@action("client", "DELETE /cache/chats/{cache_id}")
async def _delete_chat_cache(history: RunHistory, rng: random.Random) -> None:
    """A chat's cache is deleted, as the page does with the chat. Every laptop learns that, and the chat can go on."""
    model, key, cache_id, seed = _model(rng), rng.choice(history.keys), _canary(rng), rng.getrandbits(16)
    messages = [{"role": "user", "content": (question := f"Why {rng.random()}?")}]
    body = {"model": model, "messages": messages, "seed": seed, "max_tokens": 4, "cache_id": cache_id}

    async def chat() -> None:
        with history.demanding(model, 0, key) as demand:
            reply = await history.entry(rng).call("POST", "/v1/chat/completions", body, key)
        check_error(history, demand, reply.code, reply)
        if not reply.code:
            text, expected = reply.json["choices"][0]["message"]["content"], _chat_answer([question], seed, 4)
            history.require(text.strip() == expected.strip(), "text", f"a chat has {text!r} instead of {expected!r}")

    await chat()
    history.note(f"{_who(key)} deletes a chat's cache")
    start, reply = shared_time(), await history.entry(rng).call("DELETE", f"/cache/chats/{cache_id}", key=key)
    if history.is_calm(start) and not history.has_shrunk and key not in history.removed_keys:
        tag = chat_tag(chat_salt(key and hash_of(key)[:ID_DIGITS], cache_id))
        for laptop in history.household.members:
            cleared = [each for each, *_ in laptop.node.services.this_node.own_card().cache_rules.chats]
            history.require(reply.status == 204 and tag in cleared, "deletion", f"{laptop.name} keeps a chat's cache")
        history.outcomes.append("chat's cache deleted")
    await chat()


@action("client", "POST /page/sign-in", "POST /page/sign-out", "POST /page/failover")
async def _sign_out(history: RunHistory, rng: random.Random) -> None:
    """A guest's browser signs in and out. No laptop then accepts its cookie or its token, but all accept the key."""
    if (key := one_of(rng, history.keys[1:])) is None:
        return
    laptop, start = history.entry(rng), shared_time()
    history.note(f"{_who(key)} signs in and out at {laptop.name}")
    browser = {"cookie": (await laptop.call("POST", "/page/sign-in", {"key": key})).cookie}
    if not browser["cookie"] or (failover := await laptop.call("POST", "/page/failover", {}, headers=browser)).code:
        return
    other, token = history.entry(rng), failover.json["token"]

    async def statuses() -> list[int]:
        asked = ((laptop, "", browser), (other, token, {}), (other, key, {}))
        return [(await at.call("GET", "/v1/models", key=it, headers=headers)).status for at, it, headers in asked]

    before, reply = await statuses(), await laptop.call("POST", "/page/sign-out", headers=browser)
    after = await statuses()
    history.require(reply.status != 204 or after[0] != 200, "privacy", f"{laptop.name} accepts a signed-out cookie")
    if history.is_calm(start) and not history.has_shrunk and key not in history.removed_keys:
        history.require(before + after == [200, 200, 200, 401, 401, 200], "privacy", f"a sign-out: {before}, {after}")
        history.outcomes.append("signed out")
