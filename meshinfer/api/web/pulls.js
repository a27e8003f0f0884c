// Models that a node is getting: progress, rate, cancel. The node goes on when the page is closed.

import { call } from "./api.js";
import { bytes, percent, seconds, shortModel } from "./format.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { nodeName, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";

const path = (model) => `pulls/${model.split("/").map(encodeURIComponent).join("/")}`;

/** The pulls that were paused here: what has arrived is kept, and the next pull continues. null: it was deleted or continued. */
const paused = new Map();

/** What other nodes, or commands on this one, are getting of each model: [node id, transfer] pairs by model. */
function otherTransfers({ nodes, nodeId, pulls }) {
  const found = {};
  for (const [id, node] of Object.entries(nodes)) {
    for (const transfer of node.transfers ?? []) {
      if (id !== nodeId || !pulls[transfer.model_id]) (found[transfer.model_id] ??= []).push([id, transfer]);
    }
  }
  return found;
}

/** The models that are on their way to some node, or were paused here. */
export function unfinishedPulls(live) {
  return Object.keys({ ...otherTransfers(live), ...live.pulls, ...Object.fromEntries(paused) });
}

/** `spread`: each node gets only the layers that it would run. Raises ApiError. */
export function beginPull(model, spread = false) {
  return call("POST", "models/pull", { model, background: true, spread });
}

/** The fix for a model whose files are missing or damaged. The panel Models shows how it goes. */
export function getAgain(model, spread = false) {
  const show = () => (location.hash = "#/models");
  return { label: "Download it again", act: () => beginPull(model, spread).then(show, show) };
}

/**
 * A button that gets a model from another node, or from the hub. While it is on the way, its progress.
 * `alias`: its short name, with which the node takes the other form if the hub refuses this one.
 */
export function Pull({ model, label, spread, alias }) {
  const live = useLive();
  const pull = live.pulls[model];
  const { run, failure } = useAction();
  const act = (method, route) => run(() => call(method, route));
  const begin = () => {
    if (paused.has(model)) paused.set(model, null);
    run(() => beginPull(half || !alias ? model : alias, spread));
  };
  const half = pull ? null : paused.get(model);
  const pause = () => {
    paused.set(model, pull);
    act("DELETE", path(model));
  };
  // Only once it is deleted: a new pull that began earlier would lose its files.
  const forget = () => run(() => call("DELETE", path(model).replace("pulls", "models")).finally(() => paused.set(model, null)));
  const next = half ? "Continue" : label;
  const others = otherTransfers(live)[model] ?? [];
  return html`
    ${others.map(
      ([id, transfer]) => html`<${Progress} key=${id} node=${nodeName(id)} pull=${transfer}
        onCancel=${() => act("DELETE", `${path(model)}?node=${encodeURIComponent(id)}`)} />`,
    )}
    ${pull && !pull.failure && html`<${Progress} pull=${pull} onCancel=${pause} stop="Pause" />`}
    ${pull?.notes?.length > 1 && html`<p class="hint">${pull.notes.at(-1)}</p>`}
    ${!pull && html`<button type="button" onClick=${begin} aria-label=${`${next} ${shortModel(model)}`}><${Icon} name="download" />${next}</button>`}
    ${half && html`<button type="button" class="quiet" onClick=${forget}><${Icon} name="trash" />Delete the partial download</button>`}
    ${failure ? html`<${Problem} ...${failure} model=${model} />` : pull?.failure && html`<${Failed} pull=${pull} retry=${begin} dismiss=${() => act("DELETE", path(model))} />`}
  `;
}

/** By phase (models/progress.py). */
const PHASES = {
  downloading: "Downloading",
  copying: "Copying the files",
  unpacking: "Unpacking the files",
  verifying: "Verifying the files",
  reading: "Reading the layers",
  converting: "Converting the model",
  indexing: "Indexing the files",
  storing: "Storing the model",
};

/** `node`: its name, unless it is this one. */
function Progress({ pull, node, onCancel, stop = "Cancel" }) {
  const { done_bytes: done, total_bytes: total, bytes_per_second: rate, phase = "downloading" } = pull;
  const share = total ? (pull.progress ?? Math.min(0.99, done / total)) : null;
  const step = (phase === "downloading" && !total ? null : PHASES[phase]) ?? (pull.step || "Starting …");
  const pace = rate > 0 && total > done && `${bytes(rate)}/s, ${seconds((total - done) / rate)} left`;
  const title = `${step[0].toUpperCase()}${step.slice(1)}${node ? ` on ${node}` : ""}`;
  const figures = [total && percent(share), total > done && `${bytes(done)} of ${bytes(total)}`, pace].filter(Boolean);
  return html`<div class="transfer">
    <progress value=${share} aria-label=${pull.step || "Progress"} />
    <div class="row">
      <span class="grow">${title}${total > 0 && `: ${figures.join(" · ")}`}</span>
      <button type="button" class="quiet" onClick=${onCancel}>${stop}</button>
    </div>
  </div>`;
}

function Failed({ pull: { model_id: model, error }, retry, dismiss }) {
  const isHopeless = ["model_not_found", "bad_input"].includes(error.code) && error.reason !== "needs_token";
  const sentence = error.code === "peer_lost" ? `The source of ${shortModel(model)} cannot be reached.` : undefined;
  const fix = isHopeless ? { label: "Remove from the list", act: dismiss } : { label: "Try again", act: retry };
  return html`<${Problem} error=${error} model=${model} sentence=${sentence} fix=${fix} />`;
}
