// Model downloads: progress, rate and cancellation. The node continues them when the page is closed.

import { call } from "./api.js";
import { bytes, percent, seconds, shortModel } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { Icon } from "./icons.js";
import { nodeName, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";

const path = (model) => `pulls/${model.split("/").map(encodeURIComponent).join("/")}`;

/**
 * The downloads that were paused or interrupted, by model, with their `done_bytes` and, if this page saw them run,
 * `total_bytes`. An entry is null while its download resumes.
 * Resuming starts a new pull, which reuses the partial files.
 */
const paused = new Map();
let onPausedChange = () => {};

/** Ask the node for the downloads that an earlier page, a command or a restart has interrupted. */
export function useInterruptedPulls({ connection, pulls }) {
  const [, redraw] = useState(0);
  onPausedChange = () => redraw((count) => count + 1);
  useEffect(() => {
    const asking = new AbortController();
    const keep = ({ interrupted_bytes: sizes }) => {
      const before = new Map(paused);
      for (const [model, entry] of before) if (!entry?.model_id) paused.delete(model);
      for (const [model, size] of Object.entries(sizes)) {
        const { done_bytes: done = size, total_bytes: total } = before.get(model)?.total_bytes ? before.get(model) : {};
        paused.set(model, { done_bytes: done, total_bytes: total });
      }
      onPausedChange();
    };
    if (connection === "open") call("GET", "pulls", undefined, asking.signal).then(keep, () => {});
    return () => asking.abort();
  }, [connection, Object.keys(pulls).join()]);
}

/** Model → `[node id, transfer]` pairs for downloads by other nodes, or by CLI commands on this node. */
function otherTransfers({ nodes, nodeId, pulls }) {
  const found = {};
  for (const [id, node] of Object.entries(nodes)) {
    for (const transfer of node.transfers ?? []) {
      if (id !== nodeId || !pulls[transfer.model_id]) (found[transfer.model_id] ??= []).push([id, transfer]);
    }
  }
  return found;
}

/** The models that some node is downloading, or whose download was paused. */
export function unfinishedPulls(live) {
  return Object.keys({ ...otherTransfers(live), ...live.pulls, ...Object.fromEntries(paused) });
}

/** Start a background download. With `spread`, each node gets only the layers that it would run. Throws ApiError. */
export function beginPull(model, spread = false) {
  return call("POST", "models/pull", { model, background: true, spread });
}

/** The fix for missing or damaged model files: download them again and show the progress in the Models panel. */
export function getAgain(model, spread = false) {
  const show = () => (location.hash = "#/models");
  return { label: "Download it again", act: () => beginPull(model, spread).then(show, show) };
}

/**
 * A button that downloads a model from another node or the hub, and then shows the progress. `alias` is the model's
 * short name, which lets the node fall back to the model's other format if the hub refuses this one. `size` is the
 * download's expected size in bytes.
 */
export function Pull({ model, label, spread, alias, size }) {
  const live = useLive();
  const pull = live.pulls[model];
  const { run, failure } = useAction();
  const act = (method, route) => run(() => call(method, route));
  const begin = () => {
    if (paused.has(model)) paused.set(model, null);
    run(() => beginPull(pausedPull || !alias ? model : alias, spread));
  };
  const others = otherTransfers(live)[model] ?? [];
  const pausedPull = pull || others.some(([id]) => id === live.nodeId) ? null : paused.get(model);
  const pause = () => {
    paused.set(model, pull);
    act("DELETE", path(model));
  };
  // Offer a fresh download only after the deletion, which would remove the files of a pull that had already started. A
  // spread download consists of layers on all nodes. They go too, unless they add up to a model.
  const unfinished = spread && !live.models[model] ? path(model).replace("pulls", "models") : `${path(model)}?discard=true`;
  const forget = () =>
    run(async () => {
      await call("DELETE", unfinished).catch((error) => error.status === 404 || Promise.reject(error));
      paused.delete(model);
      onPausedChange();
    });
  const next = pausedPull ? "Continue" : label;
  return html`
    ${others.map(
      ([id, transfer]) => html`<${Progress} key=${id} node=${nodeName(id)} pull=${transfer}
        onCancel=${() => act("DELETE", `${path(model)}?node=${encodeURIComponent(id)}`)} />`,
    )}
    ${pull && !pull.failure && html`<${Progress} pull=${pull} onCancel=${pause} stop="Pause" />`}
    ${pull?.notes?.length > 1 && html`<p class="hint">${said(pull.notes.at(-1))}</p>`}
    ${pausedPull && html`<${Paused} done=${pausedPull.done_bytes} total=${pausedPull.total_bytes || size} />`}
    ${!pull && html`<button type="button" onClick=${begin} aria-label=${`${next} ${shortModel(model)}`}><${Icon} name="download" />${next}</button>`}
    ${pausedPull && html`<button type="button" class="quiet" onClick=${forget}><${Icon} name="trash" />Delete the partial download</button>`}
    ${failure ? html`<${Problem} ...${failure} model=${model} />` : pull?.failure && html`<${Failed} pull=${pull} retry=${begin} dismiss=${() => act("DELETE", path(model))} />`}
  `;
}

/** The label of each download phase (models/progress.py). */
const PHASES = {
  downloading: "Downloading",
  copying: "Copying the files",
  unpacking: "Unpacking the files",
  verifying: "Verifying the files",
  reading: "Reading the layers",
  indexing: "Indexing the files",
  storing: "Storing the model",
};

/** The progress bar of one download. `node` is the downloading node's name, and is omitted for this node. */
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

function Paused({ done, total }) {
  const isKnown = total >= done && total > 0;
  return html`<div class="transfer">
    ${isKnown && html`<progress value=${done / total} aria-label="Downloaded" />`}
    Paused at ${isKnown ? `${percent(done / total)} · ${bytes(done)} of ${bytes(total)}` : bytes(done)}
  </div>`;
}

function Failed({ pull: { model_id: model, error }, retry, dismiss }) {
  const isHopeless = ["model_not_found", "bad_input"].includes(error.code) && error.reason !== "needs_token";
  const sentence = error.code === "peer_lost" ? `The source of ${shortModel(model)} cannot be reached.` : undefined;
  const fix = isHopeless ? { label: "Remove from the list", act: dismiss } : { label: "Try again", act: retry };
  return html`<${Problem} error=${error} model=${model} sentence=${sentence} fix=${fix} />`;
}
