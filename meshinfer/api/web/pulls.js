// Models that a node is getting: progress, rate, cancel. The node goes on when the page is closed.

import { call } from "./api.js";
import { Fit } from "./fit.js";
import { bytes, percent, seconds, shortModel } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { Icon } from "./icons.js";
import { nodeName, useLive } from "./live.js";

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

/** A button that gets a model from another node, or from the hub. While it is on the way, its progress. */
export function Pull({ model, label }) {
  const live = useLive();
  const pull = live.pulls[model];
  const [problem, setProblem] = useState("");
  const act = (method, route, body) => {
    setProblem("");
    call(method, route, body).catch((error) => setProblem(error.message));
  };
  const begin = () => {
    if (paused.has(model)) paused.set(model, null);
    act("POST", "models/pull", { model, background: true });
  };
  const [, redraw] = useState(0);
  const half = pull ? null : paused.get(model);
  const pause = () => {
    paused.set(model, pull);
    act("DELETE", path(model));
  };
  const forget = () => {
    paused.set(model, null);
    redraw((count) => count + 1);
    act("DELETE", path(model).replace("pulls", "models"));
  };
  const next = pull ? "Try again" : half ? "Continue" : label;
  const others = otherTransfers(live)[model] ?? [];
  return html`
    ${others.map(
      ([id, transfer]) => html`<${Progress} key=${id} node=${nodeName(id)} pull=${transfer}
        onCancel=${() => act("DELETE", `${path(model)}?node=${encodeURIComponent(id)}`)} />`,
    )}
    ${
      pull && !pull.failure
        ? html`<${Progress} pull=${pull} onCancel=${pause} stop="Pause" />`
        : html`<button type="button" onClick=${begin} aria-label=${`${next} ${shortModel(model)}`}><${Icon} name="download" />${next}</button>`
    }
    ${half && html`<button type="button" class="quiet" onClick=${forget}><${Icon} name="trash" />Delete what has arrived</button>`}
    ${(problem || pull?.failure) && html`<p class="notice bad" role="alert">${said(problem || pull.failure)}</p>`}
  `;
}

/** `node`: its name, unless it is this one. */
function Progress({ pull, node, onCancel, stop = "Cancel" }) {
  const { done_bytes: done, total_bytes: total, bytes_per_second: rate } = pull;
  const left = rate > 0 && total > done ? `, ${seconds((total - done) / rate)} left` : "";
  return html`<div class="transfer">
    <progress value=${total ? done / total : null} aria-label=${pull.step || "Progress"} />
    <div class="row">
      <span class="grow">${node && `${node}: `}${total ? `${percent(done / total)} · ${bytes(done)} of ${bytes(total)} · ${bytes(rate)}/s${left}` : pull.step || "Starting …"}</span>
      <button type="button" class="quiet" onClick=${onCancel}>${stop}</button>
    </div>
  </div>`;
}

function Known({ model }) {
  const [open, setOpen] = useState(false);
  const isOnHub = model.model_id.includes("/"); // the sizes of layers can be read there before a download
  return html`<li class="card model">
    <div class="row"><h3 class="grow">${model.alias}</h3><span class="figure">${bytes(model.size_bytes)}</span></div>
    <p class="hint">${model.about}</p>
    <div class="row">
      <${Pull} model=${model.model_id} label="Get" />
      ${isOnHub && html`<button type="button" class="quiet" aria-expanded=${open} onClick=${() => setOpen(!open)}>Will it fit?</button>`}
    </div>
    ${open && html`<${Fit} model=${model} canLoad=${false} onDone=${() => setOpen(false)} />`}
  </li>`;
}

/** The models that can be pulled by a short name, and a field for all others. */
export function Available() {
  const live = useLive();
  const { models, pulls } = live;
  const [known, setKnown] = useState([]);
  const [name, setName] = useState("");
  const [problem, setProblem] = useState("");
  useEffect(() => {
    call("GET", "models").then(
      (answer) => setKnown(answer.known),
      () => {},
    );
  }, []);
  const submit = async (event) => {
    event.preventDefault();
    setProblem("");
    try {
      await call("POST", "models/pull", { model: name.trim(), background: true });
      setName("");
    } catch (error) {
      setProblem(error.message);
    }
  };
  const others = Object.keys({ ...otherTransfers(live), ...pulls, ...Object.fromEntries(paused) }).filter((id) => !models[id] && !known.some((one) => one.model_id === id));
  return html`<section>
    <h2>Get a model</h2>
    <form class="row pull-by-name" onSubmit=${submit}>
      <label class="grow"><span>Any model of <a href="https://huggingface.co/mlx-community" target="_blank" rel="noopener noreferrer">the hub</a> in mlx-lm's format</span>
        <input required placeholder="owner/name" value=${name} onInput=${(event) => setName(event.target.value)} />
      </label>
      <button><${Icon} name="download" />Get</button>
    </form>
    ${problem && html`<p class="notice bad" role="alert">${said(problem)}</p>`}
    <ul class="cards">
      ${others.map((id) => html`<li class="card" key=${id}><h3>${shortModel(id)}</h3><${Pull} model=${id} label="Get" /></li>`)}
      ${known.filter((one) => !models[one.model_id]).map((one) => html`<${Known} key=${one.model_id} model=${one} />`)}
    </ul>
  </section>`;
}
