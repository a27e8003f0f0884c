// The loaded models: their memory, sessions and layers, and the button that unloads them.

import { call } from "./api.js";
import { bytes, count, listed, percent, shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { Layers } from "./layers.js";
import { nodeName, useLive } from "./live.js";

const STATES = {
  placing: ["busy", "memory is being reserved"],
  loading: ["busy", "loading"],
  ready: ["good", "ready"],
  broken: ["bad", "stopped"],
};

export function Loaded() {
  const instances = Object.values(useLive().instances);
  return html`<section>
    <h2>Loaded</h2>
    ${instances.length === 0 && html`<p class="empty">No model is loaded. The first message to a model loads it.</p>`}
    <ul class="cards">${instances.map((one) => html`<${Instance} key=${one.instance_id} instance=${one} />`)}</ul>
  </section>`;
}

const layout = ({ seats }) => seats.map((seat) => `${seat.node_id} ${seat.start} ${seat.end}`).join();

function otherChoice(best) {
  const nodes = listed([...new Set(best.nodes)].map(nodeName));
  return `a person or a repair chose this placement, or the mesh has changed since. The planner now prefers another one, on ${nodes}: ${best.reason}`;
}

/** Why the layers lie where they do, as the planner says it. It is asked when a person wants to know. */
function Why({ instance }) {
  const [reason, setReason] = useState("");
  const ask = async (event) => {
    if (!event.currentTarget.open) return;
    const { context_tokens: context, concurrency } = instance.placement;
    const query = new URLSearchParams({ model_id: instance.model_id, context, concurrency });
    try {
      const [best] = (await call("GET", `instance/previews?${query}`)).previews;
      setReason(best.error ?? (layout(best) === layout(instance) ? best.reason : otherChoice(best)));
    } catch (error) {
      setReason(error.message);
    }
  };
  return html`<details onToggle=${ask}><summary>Why there?</summary><p class="hint">${reason ? said(reason) : "Asking the planner …"}</p></details>`;
}

function Instance({ instance }) {
  const [busy, setBusy] = useState(false);
  const [problem, setProblem] = useState("");
  const sum = (field) => instance.seats.reduce((total, seat) => total + (seat[field] ?? 0), 0);
  const sessions = Math.max(...instance.seats.map((seat) => seat.sessions ?? 0));
  const [tone, words] = STATES[instance.state];
  const { context_tokens: context, concurrency } = instance.placement;
  const unload = async () => {
    if (sessions > 0 && !confirm(`${count(sessions, "answer")} will end with an error. Unload anyway?`)) return;
    setBusy(true);
    setProblem("");
    try {
      await call("DELETE", `instance/${instance.instance_id}`);
    } catch (error) {
      setProblem(error.message);
    }
    setBusy(false);
  };
  return html`<li class="card instance">
    <div class="row">
      <h3 class="grow">${shortModel(instance.model_id)}</h3>
      <span class=${`tag ${tone}`}>${words}${instance.state === "loading" && ` ${percent(instance.progress)}`}</span>
    </div>
    ${instance.state === "loading" && html`<progress value=${instance.progress} aria-label="Loaded" />`}
    <${Layers} seats=${instance.seats} />
    <dl class="facts">
      <div><dt>Memory</dt><dd>${bytes(sum("resident_bytes"))} <small>of ${bytes(sum("promised_bytes"))} reserved</small></dd></div>
      <div><dt>Context</dt><dd>${context.toLocaleString("en")} <small>tokens × ${concurrency}</small></dd></div>
      <div><dt>Running answers</dt><dd>${sessions}</dd></div>
    </dl>
    <${Why} instance=${instance} />
    ${instance.error && html`<p class="notice bad">${said(instance.error)}</p>`}
    ${problem && html`<p class="notice bad" role="alert">${said(problem)}</p>`}
    <div class="row actions"><button type="button" disabled=${busy} onClick=${unload}>${busy ? "Unloading …" : "Unload"}</button></div>
  </li>`;
}
