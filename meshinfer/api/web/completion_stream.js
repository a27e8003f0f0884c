// The events of one chat completion, across lost connections and laptops.
//
// A detached completion (`background`) outlives its connection. Its events are numbered, and any laptop resumes it after
// a given number. Other completions end with their connection.

import { ApiError, entry, events, send } from "./api.js";
import { entryState, findEntry } from "./failover.js";

const PATH = "v1/chat/completions";
// A detached completion sends a comment at least every 2 s. Raising this delays the failover from a silent laptop.
const SILENCE_MS = 4_500;
// It also keeps a reload, which breaks the stream just before the page closes, from repeating the request.
const RETRY_MS = 500;
// A request that fails this often although its laptop responds is at fault itself, for example by its size.
const MOST_FAILED_REQUESTS = 3;
const DISCARDED = "meshinfer.discarded.";
const UNCACHED = "meshinfer.uncached.";
// The storage notes each pending deletion under one of these prefixes and an id.
const DELETION_PATHS = { [DISCARDED]: PATH, [UNCACHED]: "cache/chats" };
const DISCARD_MS = 5_000; // the interval between attempts at a deletion
const discarding = new Set();

/**
 * Send `body`, or resume the completion `id` after the event `position`. Yields:
 *
 * - `{id}` when a detached completion has been accepted, and `{id: null}` if it turns out not to be resumable;
 * - `{comment}` and `{data, position}` for the stream's content, without repeats;
 * - `{isBroken, lostName}` when the connection is lost, and again once the page has moved away from that laptop.
 *
 * It waits for as long as no laptop responds. Throws ApiError if the completion is refused, or cannot be resumed.
 */
export async function* completionEvents(body, { id, position = -1 }, signal) {
  let failedRequests = 0;
  let isAccepted = Boolean(id);
  for (;;) {
    const [{ url }, { reached }] = [entry, entryState()];
    const attempt = new AbortController();
    const ended = AbortSignal.any([signal, attempt.signal]);
    let watchdog = null;
    const alive = () => {
      clearTimeout(watchdog);
      // Without an id, the connection is all there is. So only a move to another laptop aborts it.
      watchdog = setTimeout(() => (id ? attempt.abort() : findEntry()), SILENCE_MS);
    };
    try {
      alive();
      const after = position < 0 ? "" : `&starting_after=${position}`;
      const response = await (id ? send("GET", `${PATH}/${id}?stream=true${after}`, undefined, ended) : request(body, ended));
      if (!isAccepted) {
        isAccepted = true;
        id = body.background ? idOf(response) : null;
        yield { id };
      }
      for await (const event of events(response)) {
        alive();
        if (event.comment !== undefined) yield { comment: event.comment };
        else if (event.id === undefined) {
          if (id) yield { id: (id = null) };
          yield { data: event.data };
        } else if (Number(event.id) > position) yield { data: event.data, position: (position = Number(event.id)) };
      }
    } catch (error) {
      signal.throwIfAborted();
      if (error instanceof ApiError && !isTransient(error, id)) throw id && error.status === 404 ? expired() : error;
    } finally {
      clearTimeout(watchdog);
      attempt.abort();
    }
    if (isAccepted && !id) throw new ApiError("The connection ended before the response was complete.", 0);
    yield { isBroken: true };
    let isFirstSearch = true;
    for (; (await findEntry()) !== "reached"; isFirstSearch = false) await pause(signal);
    if (entry.url !== url) yield { isBroken: true, lostName: reached?.name };
    else {
      if (!id && isFirstSearch && (failedRequests += 1) === MOST_FAILED_REQUESTS) throw new ApiError("The request could not be sent.", 0);
      await pause(signal);
    }
  }
}

/** Send the request. If `signal` aborts a detached one early, its id is still awaited, in order to delete it. */
function request(body, signal) {
  if (!body.background) return send("POST", PATH, body, signal);
  signal.throwIfAborted();
  const connection = new AbortController();
  return new Promise((resolve, reject) => {
    signal.addEventListener("abort", () => reject(signal.reason));
    send("POST", PATH, body, connection.signal).then((response) => {
      if (signal.aborted) {
        discard(idOf(response));
        connection.abort();
      }
      signal.addEventListener("abort", () => connection.abort());
      resolve(response);
    }, reject);
  });
}

function idOf(response) {
  const id = response.headers.get("x-request-id");
  return id && `chatcmpl-${id}`;
}

/** Whether the request may succeed later, or at another laptop. A proxy's error has no body of ours. */
function isTransient({ status, code, body }, id) {
  return status === 0 || status === 401 || code === "node_leaving" || (status > 501 && (Boolean(id) || !body));
}

function expired() {
  return new ApiError("The laptops no longer have the rest of this response.", 404);
}

async function pause(signal) {
  await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  signal.throwIfAborted();
}

/** Stop a detached completion, and delete its copies. */
export const discard = (id) => deleteOnLaptops(DISCARDED, id);

/** Delete a chat's prefix cache from all disks. They refuse that id from then on. */
export const discardCache = (cacheId) => deleteOnLaptops(UNCACHED, cacheId);

/** The page keeps trying, also after a reload. */
async function deleteOnLaptops(prefix, id) {
  const key = prefix + id;
  if (!id || discarding.has(key)) return;
  discarding.add(key);
  try {
    localStorage.setItem(key, "");
  } catch {
    // The storage is full, so the attempts end with the page.
  }
  const isSettled = () => send("DELETE", `${DELETION_PATHS[prefix]}/${id}`).then(Boolean, (error) => !isTransient(error, id));
  while (!(await isSettled())) await new Promise((resolve) => setTimeout(resolve, DISCARD_MS));
  localStorage.removeItem(key);
  discarding.delete(key);
}

/** Delete what a closed page could not delete. */
export function discardLeftovers() {
  for (const prefix of Object.keys(DELETION_PATHS)) {
    for (const key of Object.keys(localStorage)) if (key.startsWith(prefix)) deleteOnLaptops(prefix, key.slice(prefix.length));
  }
}
