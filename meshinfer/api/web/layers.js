// Components that describe a placement: a bar of each node's layers, the KV cache size, engines and state.

import { count, layerRanges, listed } from "./format.js";
import { html, said } from "./html.js";
import { nodeColour, nodeName, useLive } from "./live.js";

/** The style and the label of the tag for each instance state. */
const STATES = {
  placing: ["busy", "reserving memory"],
  loading: ["busy", "loading"],
  ready: ["good", "ready"],
  broken: ["bad", "stopped"],
};

/** The `[style, label]` of a model's tag. Waiting for laptops or running from disk overrides the plain `state`. */
export function stateOf({ members, interruptions }, model, state) {
  const report = interruptions[model];
  if (state === "ready" && ["on_disk", "return"].includes(report?.next_step)) return ["busy", "from disk"];
  if (["displaced", "restore"].includes(report?.next_step)) return STATES[state];
  const awaited = Object.values(members).filter((one) => one.awaited_by.includes(model));
  const away = report && state !== "loading" && state !== "placing" ? report.nodes : awaited;
  return away.length ? ["busy", `waiting for ${listed(away.map((one) => one.name))}`] : STATES[state];
}

export function useInstanceState({ model_id: model, state }) {
  return stateOf(useLive(), model, state);
}

/** Shows the agent's explanation of how the loss of a laptop affects a model. */
export function Interruption({ model }) {
  const report = useLive().interruptions[model];
  return report ? html`<p class="hint interruption" role="status">${said(report.text)}</p>` : null;
}

/** A fact list entry with the size of the shared KV cache or, for an embedder, the longest input. */
export function Pool({ placement: { context_tokens: context, concurrency, embedder } }) {
  if (embedder) return html`<div><dt>Longest input</dt><dd>${count(context, "token")}</dd></div>`;
  return html`<div><dt>KV cache</dt><dd>${count(context * concurrency, "token")} <small>grows as needed</small></dd></div>`;
}

/** A description list entry with the engine and devices of each seat. `texts[i]` describes `seats[i]`. */
export function Engines({ seats, texts }) {
  if (!texts?.every(Boolean)) return null;
  const isAlike = new Set(texts).size === 1;
  const lines = new Set(isAlike ? texts : texts.map((text, index) => `${nodeName(seats[index].node_id)}: ${text}`));
  return html`<div><dt>Runs with</dt>${[...lines].map((line) => html`<dd key=${line}>${line}</dd>`)}</div>`;
}

/** Merge consecutive seats on the same node, which a failover can produce. */
export function joinedSeats(seats) {
  const joined = [];
  for (const seat of seats) {
    const last = joined.at(-1);
    if (last?.node_id !== seat.node_id) joined.push({ ...seat });
    else Object.assign(last, { end: seat.end, progress: Math.min(last.progress ?? 0, seat.progress ?? 0) });
  }
  return joined;
}

/** The layers of each node by its id, in pipeline order, if a person has split the instance. Otherwise null. */
export function chosenSplit({ chosen_by_user: isChosen, seats, placement }) {
  const joined = joinedSeats(seats);
  const split = Object.fromEntries(joined.map((seat) => [seat.node_id, seat.end - seat.start]));
  const isPipeline = Object.values(split).reduce((sum, layers) => sum + layers, 0) === placement.layer_count;
  return isChosen && isPipeline && !placement.embedder ? split : null;
}

/** The options of a load that ask for a split. */
export function splitFields(split) {
  const ids = Object.keys(split ?? {}).filter((id) => split[id] > 0);
  return split && { nodes: ids, layers: ids.map((id) => `${id}=${split[id]}`) };
}

/** The options of a load, besides the context and the split, that keep what a person chose for an instance. */
export function chosenOptions({ placement, reduced }) {
  const options = {
    engine: placement.forced_engine,
    experts_on_disk: placement.allows_disk_experts,
    draft: !placement.auto_draft && placement.draft,
    kv_cache: !reduced && placement.kv_cache,
    concurrency: !placement.max_concurrency && !placement.embedder && placement.concurrency,
  };
  return Object.fromEntries(Object.entries(options).filter(([, value]) => value));
}

/** Identifies which node runs which layers. */
export const layoutOf = ({ seats }) => seats.map((seat) => `${seat.node_id} ${seat.start} ${seat.end}`).join();

/** A bar that shows each node's layers. Each of `seats` is `{node_id, start, end}`, with a half-open range. */
export function Layers({ seats }) {
  useLive(); // re-render when node names or colours change
  // The nodes of a tensor group share the same layers, and each holds a part of every layer.
  const share = (seat) => (seats.some((other) => other.node_id !== seat.node_id && other.start === seat.start) ? "part of " : "");
  return html`<ol class="layers" aria-label="Layers by node">
    ${joinedSeats(seats).map((seat) => {
      const [name, layers] = [nodeName(seat.node_id), share(seat) + layerRanges([[seat.start, seat.end]])];
      return html`<li key=${`${seat.start} ${seat.node_id}`} class=${nodeColour(seat.node_id)} title=${`${name}: ${layers}`} style=${{ flexGrow: seat.end - seat.start }}>
        <b>${name}</b><span>${layers}</span>
      </li>`;
    })}
  </ol>`;
}
