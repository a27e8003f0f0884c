// The state of the mesh, kept current by GET /events. Panels read it with `useLive`.

import { call, events, onSignedOut, send } from "./api.js";
import { entryState, findEntry, onEntryChange, renewTicket, watchEntry } from "./failover.js";
import { nodeNames, pauseEnds, useEffect, useState } from "./html.js";
import { preload } from "./lazy.js";

const SILENCE_MS = 12_000; // Reconnect after this much silence. The node sends an event at least every 5 s.
const SUSPICION_MS = 6_500; // After this much silence, probe the laptop, and move to another if it does not reply.
const RETRY_MS = 1_500;
// A tab that is hidden for this long closes its stream, because browsers allow only six connections per node.
const HIDDEN_MS = 30_000;
// Retry interval for a model's capabilities, which are missing if the node did not yet have the model card.
const CAPABILITIES_MS = 10_000;
const KEPT_NEWS = 50;
const COLOURS = 8; // .node-0 to .node-7 in style.css
// For this long after a node is lost, the page attributes a paused response to that loss. A failover starts a few
// seconds after the loss and takes several more.
const LOSS_SECONDS = 30;

/** The mesh state, with the sections of api/admin/events.py. `connection` is connecting, open, lost or signed-out. */
let state = {
  connection: "connecting",
  updatedAt: 0,
  nodeId: "",
  version: "",
  keyNeeded: false,
  isSignedIn: false,
  isClient: false, // True when signed in with a client key, which receives only the state that a chat needs.
  news: [],
  nodes: {},
  links: {},
  members: {},
  other_releases: {},
  instances: {},
  interruptions: {},
  models: {},
  own_models: {},
  found: {}, // Chat models that only Ollama or LM Studio holds. They are fetched separately, because events omit them.
  pulls: {},
  requests: {},
  warnings: {},
};
const seen = new Map(); // node id → {name, position} for every node seen so far, even if it has left
// Model → {digest, capability names, context}; fetched separately, because events omit capabilities.
const capabilities = new Map();
let capabilitiesAskedAt = 0;
const listeners = new Set();
let current = null; // the AbortController of the open stream
let retry = null;
let clockOffset = 0; // the node's clock minus that of this browser, in seconds

/** Hook that returns the mesh state and re-renders the component whenever the state changes. */
export function useLive() {
  const [, redraw] = useState(0);
  const drawn = state;
  useEffect(() => {
    const listener = () => redraw((count) => count + 1);
    listeners.add(listener);
    if (state !== drawn) listener(); // an event arrived between rendering and this effect
    return () => listeners.delete(listener);
  }, []);
  return state;
}

/** Resolves once the state has arrived. */
export async function whenConnected() {
  while (state.connection !== "open") {
    await new Promise((resolve) => listeners.add(function once() {
      listeners.delete(once);
      resolve();
    }));
  }
}

/** The state, for code outside of components. */
export function liveState() {
  return state;
}

/** The current Unix time on the node's clock, which all timestamps in the state use. */
export function nodeTime() {
  return Date.now() / 1000 + clockOffset;
}

/**
 * The id under which a model's weights are stored and loaded. It differs from `model` only for a user-defined model.
 */
export function weightsOf(model) {
  return state.own_models[model]?.model_id ?? model;
}

/** The stored `models` without the deleted ones whose weights stay only for user-defined models. */
export function listedModels(models = state.models) {
  const hidden = Object.values(state.own_models).filter((one) => one.hides_weights);
  return Object.fromEntries(Object.entries(models).filter(([id]) => !hidden.some((one) => one.model_id === id)));
}

/** What a model does, such as `completion`, `vision`, `embedding` or `rerank`. Empty if that is unknown. */
export function capabilitiesOf(model) {
  return capabilities.get(weightsOf(model))?.names ?? [];
}

/** Whether the model has the capability. Unknown capabilities count as true: the node rejects unsupported requests. */
export function can(model, capability) {
  return capabilitiesOf(model).length === 0 || capabilitiesOf(model).includes(capability);
}

/** The model's usable context in tokens, or null if that is unknown. */
export function contextOf(model) {
  return capabilities.get(weightsOf(model))?.context ?? null;
}

async function askCapabilities(signal) {
  capabilitiesAskedAt = Date.now();
  const { models = [] } = await call("GET", "models", undefined, signal).catch(() => ({}));
  for (const one of models) if (one.capabilities.length > 0) capabilities.set(one.model_id, { digest: one.digest, names: one.capabilities, context: one.context_length });
}

/** Fetch the chat models that only Ollama or LM Studio holds. The first message to such a model imports it. */
async function askFound(signal) {
  const { data } = await call("GET", "v1/models", undefined, signal).catch(() => ({}));
  // Assume that a model without listed capabilities can chat. The list is empty if the node could not read the model
  // file's header in time.
  const mayChat = (names) => !names?.length || names.includes("completion");
  const found = data?.filter(({ meshinfer }) => meshinfer.program && mayChat(meshinfer.capabilities));
  if (found) publish({ found: Object.fromEntries(found.map(({ root, meshinfer }) => [root, { model_id: root, program: meshinfer.program }])) });
}

/** A request as it is shown. One that waits its turn reports no new phase once its model has loaded. */
export function withCurrentPhase(request) {
  const isLoaded = request.phase === "loading" && request.phase_done >= 1 && state.models[request.model_id]?.instance_state === "ready";
  return isLoaded ? { ...request, phase: "queued", phase_done: 0 } : request;
}

/** A node's free memory. Layers that wait for a lost laptop reserve nothing, but they are still in its memory. */
export function freeBytes(id) {
  const waiting = Object.values(state.instances).flatMap((one) => one.seats).filter((seat) => seat.node_id === id && !seat.promised_bytes);
  return Math.max(0, waiting.reduce((free, seat) => free - (seat.resident_bytes ?? 0), state.nodes[id].memory_free_bytes));
}

/** Text that changes when the planner may place a model otherwise. `laptops` ignores their memory, and `all` its jitter. */
export function planningFacts({ nodes, connection }) {
  const each = (facts) => JSON.stringify([connection, Object.keys(nodes).sort().map((id) => [id, nodes[id].paused, nodes[id].leaving, facts(nodes[id])])]);
  const coarse = (size) => Math.round(8 * Math.log2(size + 1));
  return { laptops: each(() => null), all: each((node) => [node.engines, coarse(node.memory_bytes), coarse(node.memory_free_bytes)]) };
}

const furtherNames = {};

/** Remember the names, by id, of laptops that a preview knows but the live mesh lacks. */
export function nameFurtherNodes(names) {
  Object.assign(furtherNames, names);
}

export function nodeName(id) {
  return seen.get(id)?.name || state.members[id]?.name || furtherNames[id] || `…${id.slice(-6)}`;
}

/** The CSS class for a node's colour. It is the same in every panel, and does not change when other nodes leave. */
export function nodeColour(id) {
  return seen.has(id) ? `node-${seen.get(id).position % COLOURS}` : "node-gone";
}

/** The colour class of the node with this name. Stored responses identify nodes by name, not by id. */
export function colourOfName(name) {
  return nodeColour([...seen.keys()].findLast((id) => seen.get(id).name === name));
}

/** The ids of `nodes`: this node first, then by name. */
export function inOrder(nodes) {
  const key = (id) => `${id === state.nodeId ? 0 : 1}${nodes[id].name} ${id}`;
  return Object.keys(nodes).sort((one, other) => key(one).localeCompare(key(other), undefined, { numeric: true }));
}

/** `{name, state}` of the nodes that were recently lost, left or paused. They explain why a response pauses. */
export function lostNodes() {
  const since = nodeTime() - LOSS_SECONDS;
  return Object.entries(state.members)
    .filter(([, member]) => member.since > since)
    .map(([id, { state: how }]) => ({ name: nodeName(id), state: how === "left" || how === "paused" ? how : "lost" }));
}

/** Connect again now, for example after signing in. */
export function reconnect() {
  clearTimeout(retry);
  current?.abort();
  follow();
}

/** Stop following the mesh, and show the sign-in form. */
export function showSignIn() {
  clearTimeout(retry);
  current?.abort();
  current = null;
  connection("signed-out");
}

export function start() {
  onSignedOut(() => current?.abort()); // `recover` then finds out whether another laptop still accepts the sign-in
  onEntryChange((hasMoved) => {
    const { hasToken, others } = entryState();
    if (hasToken && others.length > 0) preload();
    if (hasMoved) reconnect();
  });
  watchEntry();
  let hidden = null;
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hidden);
    if (document.hidden) hidden = setTimeout(() => current?.abort("hidden"), HIDDEN_MS);
    else if (current === null && state.connection !== "signed-out") reconnect();
  });
  follow();
}

async function follow() {
  const mine = new AbortController();
  current = mine;
  const began = Date.now();
  let watchdogs = [];
  let first = true;
  const suspect = async () => {
    const armed = watchdogs;
    if ((await findEntry()) === "lost" && watchdogs === armed && current === mine) connection("lost");
  };
  const alive = () => {
    watchdogs.forEach(clearTimeout);
    watchdogs = [setTimeout(suspect, SUSPICION_MS), setTimeout(() => mine.abort(), SILENCE_MS)];
  };
  try {
    alive();
    const response = await send("GET", "events", undefined, mine.signal);
    for await (const { data } of events(response)) {
      alive();
      const event = data ? JSON.parse(data) : null;
      const isNewNode = (id) => !state.nodes[id] || event.changed.nodes[id].api_url !== state.nodes[id].api_url;
      const hasOtherNodes = event?.gone?.nodes?.length || Object.keys(event?.changed?.nodes ?? {}).some(isNewNode);
      if (first || hasOtherNodes) renewTicket();
      const isNew = ({ model_id: id, digest }) => digest !== (capabilities.get(id) ?? state.models[id])?.digest;
      // Fetch a new model's capabilities before a model picker shows it.
      if (Object.values(event?.changed?.models ?? {}).some(isNew)) await askCapabilities(mine.signal);
      else if (hasOtherNodes) askCapabilities().then(() => publish({})); // the usable context depends on the mesh's memory
      else if (Date.now() > capabilitiesAskedAt + CAPABILITIES_MS && Object.keys(state.models).some((id) => !capabilities.has(id))) askCapabilities();
      mine.signal.throwIfAborted();
      if (event) receive(event, first);
      if (first || event?.gone?.models?.length) askFound(mine.signal);
      first = false;
    }
  } catch {
    // `recover` finds the cause
  } finally {
    watchdogs.forEach(clearTimeout);
  }
  if (current !== mine) return; // another stream has replaced this one
  if (mine.signal.reason === "hidden") current = null;
  else recover(mine, !first && Date.now() > began + RETRY_MS);
}

/**
 * Find a laptop that responds, after the stream `mine` has ended. Without `mayFollow` the next stream waits, so that
 * one that keeps failing causes no busy loop. A move to another laptop reconnects by itself.
 */
async function recover(mine, mayFollow) {
  const outcome = await findEntry();
  if (current !== mine) return;
  if (outcome === "refused") return showSignIn();
  if (outcome === "reached" && mayFollow) return follow();
  connection("lost");
  retry = setTimeout(recover, RETRY_MS, mine, true);
}

function connection(name) {
  if (state.connection !== name) publish({ connection: name });
}

/** Apply one event to the state. A stream's first event replaces each section instead of updating it. */
function receive(event, first) {
  const next = { updatedAt: Date.now() };
  if (state.connection !== "open") Object.assign(next, { connection: "open" });
  if (event.node_id)
    Object.assign(next, { nodeId: event.node_id, version: event.version, keyNeeded: event.key_needed, isClient: event.is_client, isSignedIn: event.is_signed_in });
  if (event.time) clockOffset = event.time - Date.now() / 1000;
  const gone = event.gone ?? {};
  const changed = event.changed ?? {};
  for (const section of new Set([...Object.keys(changed), ...Object.keys(gone)])) {
    const items = { ...(first ? {} : state[section]), ...changed[section] };
    for (const id of gone[section] ?? []) delete items[id];
    next[section] = items;
  }
  if (event.news?.length) {
    const received = event.news.map((text) => ({ text, at: Date.now() / 1000 }));
    next.news = [...received.reverse(), ...state.news].slice(0, KEPT_NEWS);
  }
  publish(next);
}

function publish(changes) {
  state = { ...state, ...changes };
  for (const id of changes.nodes ? inOrder(changes.nodes) : []) {
    nodeNames.add(changes.nodes[id].name);
    pauseEnds.set(changes.nodes[id].name, changes.nodes[id].paused_until);
    seen.set(id, { name: changes.nodes[id].name, position: seen.get(id)?.position ?? seen.size });
  }
  for (const { name } of Object.values(changes.interruptions ?? {}).flatMap((one) => one.nodes)) nodeNames.add(name);
  for (const listener of listeners) listener();
}
