// The Models panel: loaded models, models stored on the mesh, and models available for download.

import { Catalogue } from "./catalogue.js";
import { chatWith } from "./chat.js";
import { useDeletion } from "./deletion.js";
import { Fit } from "./fit.js";
import { bytes, listed, shortModel } from "./format.js";
import { html, useState } from "./html.js";
import { Icon } from "./icons.js";
import { can, capabilitiesOf, listedModels, nodeName, useLive } from "./live.js";
import { Loaded } from "./loaded.js";
import { OwnModels } from "./own_models.js";
import { Problem } from "./problem.js";
import { Pull, useInterruptedPulls } from "./pulls.js";

const TAGS = { vision: "takes images", embedding: "embeddings", rerank: "reranker" };

export function Models() {
  const live = useLive();
  useInterruptedPulls(live);
  const [deleted, setDeleted] = useState(null);
  const held = Object.values(listedModels()).sort((one, other) => one.model_id.localeCompare(other.model_id));
  return html`<div class="page">
    <h1>Models</h1>
    ${(deleted?.remains || deleted?.weights_kept_for) && html`<${Remains} ...${deleted} dismiss=${() => setDeleted(null)} />`}
    ${Object.keys(live.models).length > 0 && html`<${Loaded} />`}
    ${
      held.length > 0 &&
      html`<section>
        <h2>On this mesh</h2>
        <ul class="cards">${held.map((model) => html`<${Held} key=${model.model_id} model=${model} onDeleted=${setDeleted} />`)}</ul>
      </section>`
    }
    <${OwnModels} onDeleted=${setDeleted} />
    <${Catalogue} />
  </div>`;
}

function Remains({ model_id, remains = [], weights_kept_for: others, dismiss }) {
  const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
  return html`<section class="card" role="status">
    <p>Deleted ${shortModel(model_id)}.${others && ` Its weights stay for ${others.join(", ")}.`}</p>
    ${remains.map((each) => html`<p class="hint">Still on ${each.node_name}: ${withCode(each.what)}.</p>`)}
    <button type="button" class="quiet" onClick=${dismiss}>Dismiss</button>
  </section>`;
}

function Held({ model, onDeleted }) {
  const { nodeId, instances, own_models: own } = useLive();
  const [open, setOpen] = useState(false);
  const { remove: removeAfter, busy, failure } = useDeletion(model.model_id);
  const isLoaded = model.instance_state !== "";
  const holders = [...new Set([...model.node_ids, ...Object.keys(model.part_bytes)])];
  const isHere = holders.includes(nodeId);
  const part = (id) => id in model.part_bytes && `: ${bytes(model.part_bytes[id])} of them`;
  const places = listed(holders.map(nodeName));
  const onlyThere = !isHere && failure?.error.code === "model_not_found" && {
    sentence: `${shortModel(model.model_id)} was pulled on ${places}, and can be deleted only there.`,
    fix: { copy: `meshinfer rm ${model.model_id}` },
  };
  const remove = () => {
    const name = shortModel(model.model_id);
    const isElsewhere = model.node_ids.some((id) => id !== nodeId && !part(id));
    const runsHere = Object.values(instances).some((one) => one.model_id === model.model_id && one.seats.some((seat) => seat.node_id === nodeId));
    // The condition of `delete_model` in api/admin/models.py.
    const unloads = isLoaded && (runsHere || !isElsewhere) ? " The model is unloaded on all nodes." : "";
    const last = isElsewhere ? "Copies that were pulled there stay." : "No other node has the whole model.";
    const users = Object.keys(own).filter((one) => own[one].model_id === model.model_id);
    const question =
      users.length > 0
        ? `Delete ${name} from the list of models? Its weights stay for ${listed(users)}.`
        : !isHere
          ? `${name} is only on ${places}. Delete the copies that were fetched automatically?${unloads} A copy that was pulled there stays.`
          : `Delete ${name} from this node, and its automatic copies from other nodes?${unloads} ${last}`;
    removeAfter(question, onDeleted);
  };
  return html`<li class="card model">
    <div class="row">
      <div class="grow">
        <h3>${shortModel(model.model_id)}</h3>
        ${model.model_id.includes("/") && html`<p class="hint">${model.model_id}</p>`}
      </div>
      ${capabilitiesOf(model.model_id).map((name) => TAGS[name] && html`<span class="tag">${TAGS[name]}</span>`)}
      <span class="figure">${bytes(model.file_bytes)}</span>
    </div>
    <p class="where">
      <span class="hint">Files on </span>
      ${holders.map((id) => html`<span class="tag" key=${id}>${nodeName(id)}${id === nodeId && " (this node)"}${part(id)}</span>`)}
    </p>
    <div class="row actions">
      ${can(model.model_id, "completion") && html`<a class="button" href=${chatWith(model.model_id)}><${Icon} name="chat" />Chat</a>`}
      <button type="button" aria-expanded=${open} onClick=${() => setOpen(!open)}>${isLoaded ? "Change …" : "Load …"}</button>
      ${(!isHere || part(nodeId)) && html`<${Pull} model=${model.model_id} label="Copy to this node" />`}
      <button type="button" class="quiet" disabled=${busy} aria-label=${`Delete ${shortModel(model.model_id)}`} onClick=${remove}><${Icon} name="trash" />Delete</button>
    </div>
    <${Problem} ...${failure} ...${onlyThere} model=${model.model_id} />
    ${open && html`<${Fit} model=${model} onDone=${() => setOpen(false)} />`}
  </li>`;
}
