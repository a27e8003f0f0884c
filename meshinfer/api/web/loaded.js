// The loaded models: their memory, sessions and layers, and the button that unloads them.

import { call } from "./api.js";
import { bytes, count, listed, percent, shortModel, timeLeft } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { chosenOptions, chosenSplit, Engines, Interruption, Layers, layoutOf, Pool, splitFields, useInstanceState } from "./layers.js";
import { nodeName, planningFacts, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";

export function Loaded() {
  const instances = Object.values(useLive().instances);
  return html`<section>
    <h2>Loaded</h2>
    ${instances.length === 0 && html`<p class="empty">No model is loaded. The first message to a model loads it.</p>`}
    <ul class="cards">${instances.map((one) => html`<${Instance} key=${one.instance_id} instance=${one} />`)}</ul>
  </section>`;
}

function otherChoice(best) {
  const nodes = listed([...new Set(best.nodes)].map(nodeName));
  return `a person or a repair chose this placement, or the mesh has changed since. The planner now prefers another one, on ${nodes}: ${best.reason}`;
}

/** Shows the planner's reason for the placement. The planner is queried only when the user opens the details. */
function Why({ instance }) {
  const [reason, setReason] = useState("");
  const [isOpen, setOpen] = useState(false);
  const { run, failure } = useAction();
  const ask = async () => {
    const { context_tokens: context, concurrency } = instance.placement;
    const query = new URLSearchParams({ model_id: instance.model_id, context, concurrency, ...chosenOptions(instance) });
    const [best] = (await call("GET", `instance/previews?${query}`)).previews;
    if (instance.placement.embedder && !best.error) return setReason("it runs whole on one node, and on further nodes while there is much to index");
    setReason(best.error ?? (layoutOf(best) === layoutOf(instance) ? best.reason : otherChoice(best)));
  };
  useEffect(() => void (isOpen && run(ask)), [isOpen, layoutOf(instance), planningFacts(useLive()).laptops]);
  return html`<details onToggle=${(event) => setOpen(event.currentTarget.open)}>
    <summary>Why there?</summary>
    ${failure ? html`<${Problem} ...${failure} />` : html`<p class="hint">${reason ? said(reason) : "Asking the planner …"}</p>`}
  </details>`;
}

function Instance({ instance }) {
  const unloading = useAction();
  const loading = useAction();
  const sum = (field) => instance.seats.reduce((total, seat) => total + (seat[field] ?? 0), 0);
  const isReserved = instance.seats.every((seat) => seat.promised_bytes); // Layers that wait for a lost laptop reserve nothing.
  const sessions = Math.max(...instance.seats.map((seat) => seat.sessions ?? 0));
  const [tone, words] = useInstanceState(instance);
  const unload = () => {
    const ending = instance.placement.embedder ? "Running requests may" : `${count(sessions, "request")} will`;
    if (sessions > 0 && !confirm(`${ending} end with an error. Unload anyway?`)) return;
    unloading.run(async () => {
      const { needed_by: batches = [], warning } = await call("DELETE", `instance/${instance.instance_id}`);
      // This card disappears with the instance, so it cannot show the notice.
      if (batches.length) alert(`The batch ${listed(batches.map((batch) => batch.name))} needs this model, and will load it again. To end that, cancel it in the Activity panel.`);
      if (warning) alert(warning.replaceAll("`", ""));
    });
  };
  const model = instance.model_id;
  const reload = { label: "Load it again", act: () => loading.run(() => call("POST", "instance", { model_id: model, replace: true, ...chosenOptions(instance), ...splitFields(chosenSplit(instance)) })) };
  return html`<li class="card instance">
    <div class="row">
      <h3 class="grow">${shortModel(instance.model_id)}</h3>
      <span class=${`tag ${tone}`}>${words}${instance.state === "loading" && ` ${percent(instance.progress)}${timeLeft(instance)}`}</span>
    </div>
    ${instance.state === "loading" && html`<progress value=${instance.progress} aria-label="Loaded" />`}
    <${Interruption} model=${model} />
    <${Layers} seats=${instance.seats} />
    <dl class="facts">
      <div><dt>Memory</dt><dd>${bytes(sum("resident_bytes"))}${isReserved && html` <small>of ${bytes(sum("promised_bytes"))} reserved</small>`}</dd></div>
      <${Pool} placement=${instance.placement} />
      <div><dt>Running ${instance.placement.embedder ? "batches" : "requests"}</dt><dd>${sessions}</dd></div>
      <${Engines} seats=${instance.seats} texts=${instance.seats.map((seat) => seat.runs_on)} />
    </dl>
    ${instance.chosen_by_user && html`<p class="hint">Placed as you chose, so it does not move for speed.</p>`}
    <${Why} instance=${instance} />
    ${instance.error && tone === "bad" && html`<${Problem} error=${{ message: instance.error }} sentence=${`${shortModel(model)} has stopped${instance.error_reason === "memory" ? " for lack of memory" : ""}.`} fix=${reload} role=${null} />`}
    <${Problem} ...${unloading.failure ?? loading.failure} model=${model} />
    <div class="row actions"><button type="button" disabled=${unloading.busy} onClick=${unload}>${unloading.busy ? "Unloading …" : "Unload"}</button></div>
  </li>`;
}
