// User-defined ("own") models: a name with a system prompt and parameters, on weights that the mesh already has.

import { call } from "./api.js";
import { chatWith } from "./chat.js";
import { useDeletion } from "./deletion.js";
import { keepForm, readForm } from "./drafts.js";
import { shortModel } from "./format.js";
import { html, useLayoutEffect, useState } from "./html.js";
import { Icon } from "./icons.js";
import { can, listedModels, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";

const THINKING = { "": "model default", true: "on", false: "off", low: "low", medium: "medium", high: "high", xhigh: "xhigh", max: "max" };
// The id under which an open form keeps its `start` and `values`. `name` is that of its card, or empty for a new model.
const formOf = (name) => `own-model ${name}`;

export function OwnModels({ onDeleted }) {
  const { own_models: own } = useLive();
  const [isOpen, setOpen] = useState(() => readForm(formOf("")) !== null);
  const ids = Object.keys(listedModels()).sort();
  const from = ids.find((id) => can(id, "completion")) ?? ids[0];
  if (!from && Object.keys(own).length === 0) return null;
  return html`<section>
    <h2>Your own models</h2>
    <p class="hint">A name with its own system prompt and parameters, for every laptop and program. It takes no space.</p>
    <ul class="cards">${Object.keys(own).sort().map((name) => html`<${Own} key=${name} name=${name} weights=${own[name].model_id} onDeleted=${onDeleted} />`)}</ul>
    ${isOpen ? html`<div class="card"><${Form} draft=${formOf("")} start=${{ from }} onDone=${() => setOpen(false)} /></div>` : from && html`<button type="button" onClick=${() => setOpen(true)}><${Icon} name="plus" />Create a model …</button>`}
  </section>`;
}

function Own({ name, weights, onDeleted }) {
  const { own_models: own, models } = useLive();
  const [edited, setEdited] = useState(() => readForm(formOf(name))?.start ?? null);
  const { run, busy, failure } = useAction();
  const deletion = useDeletion(name);
  const path = name.split("/").map(encodeURIComponent).join("/");
  const edit = (model) => () =>
    run(async () => {
      const [{ system, messages, license }, listed] = await Promise.all([call("POST", "api/show", { model: name }), call("GET", `v1/models/${path}`)]);
      const { parameters, template, renderer, weights_only: isWeightsOnly } = listed.meshinfer;
      setEdited({ model, from: weights, system, messages, license, parameters, template, renderer, isWeightsOnly, private: own[name].is_private });
    });
  const remove = () => {
    const { deletes_weights: deletesWeights, is_private: isPrivate } = own[name];
    const unloads = deletesWeights && models[weights]?.instance_state ? " The model is unloaded on all nodes." : "";
    const question = `Delete ${name}${deletesWeights ? " and its weights" : ""}${isPrivate ? "" : " on all nodes"}? Its system prompt and parameters are lost.${unloads}`;
    deletion.remove(question, (answer) => (keepForm(formOf(name)), onDeleted(answer)));
  };
  return html`<li class="card own-model">
    <h3>${name} ${own[name].is_private && html`<span class="tag">private</span>`}</h3>
    <p class="hint">${models[weights] ? `Uses the weights of ${shortModel(weights)}` : `No node has its weights, ${weights}`}</p>
    <div class="row actions">
      ${models[weights] && can(weights, "completion") && html`<a class="button" href=${chatWith(name)}><${Icon} name="chat" />Chat</a>`}
      <button type="button" disabled=${busy || edited} onClick=${edit(name)}>Edit …</button>
      <button type="button" disabled=${busy || edited} onClick=${edit("")}>Duplicate …</button>
      <button type="button" class="quiet" disabled=${busy || deletion.busy} aria-label=${`Delete ${name}`} onClick=${remove}><${Icon} name="trash" />Delete</button>
    </div>
    <${Problem} ...${deletion.failure ?? failure} model=${name} />
    ${edited && html`<${Form} draft=${formOf(name)} start=${edited} onDone=${() => setEdited(null)} />`}
  </li>`;
}

/**
 * The form for a user-defined model. `start` holds the initial /api/create fields; those not shown are saved unchanged.
 * Changes survive a reload and other panels, under the id `draft`.
 */
function Form({ draft, start, onDone }) {
  const { own_models: own } = useLive();
  const { temperature = "", think = "", ...others } = start.parameters ?? {};
  const [first] = useState({ model: start.model ?? "", from: start.from, system: start.system ?? "", temperature: `${temperature}`, think: `${think}` });
  const [values, setValues] = useState(() => readForm(draft)?.values ?? first);
  const isChanged = Object.keys(first).some((name) => values[name] !== first[name]);
  useLayoutEffect(() => keepForm(draft, isChanged ? { start, values } : undefined), [values]);
  const close = () => {
    keepForm(draft);
    onDone();
  };
  const { run, busy, failure } = useAction();
  const field = (name) => ({ value: values[name], onInput: ({ target: { value } }) => setValues((before) => ({ ...before, [name]: value })) });
  const save = (event) => {
    event.preventDefault();
    const { model, from, system } = values;
    const taken = Object.keys(own).find((name) => name.toLowerCase() === model.trim().toLowerCase().replace(/:latest$/, ""));
    if (taken && !start.model && !confirm(`Replace ${taken}? Its system prompt and parameters are lost.`)) return;
    const parameters = { ...others };
    if (values.temperature) parameters.temperature = Number(values.temperature);
    if (values.think) parameters.think = { true: true, false: false }[values.think] ?? values.think;
    const { isWeightsOnly, ...fields } = start;
    run(() => call("POST", "api/create", { ...fields, model, from: isWeightsOnly ? `${from}@weights` : from, system, parameters, stream: false }).then(close));
  };
  return html`<form class="own-form" onSubmit=${save}>
    <label>Name<input required readonly=${Boolean(start.model)} placeholder="clerk" autocapitalize="off" spellcheck=${false} ...${field("model")} /></label>
    <label>Weights<select ...${field("from")}>${Object.keys({ ...listedModels(), [start.from]: true }).sort().map((id) => html`<option key=${id} value=${id}>${id}</option>`)}</select></label>
    <label class="wide">System prompt<textarea rows="4" dir="auto" placeholder="You answer for the town library." ...${field("system")} /></label>
    <label>Temperature<input type="number" min="0" max="10" step="any" placeholder="model default" ...${field("temperature")} /></label>
    <label>Thinking<select ...${field("think")}>${Object.entries(THINKING).map(([value, label]) => html`<option key=${value} value=${value}>${label}</option>`)}</select></label>
    <div class="wide">
      <div class="row actions">
        <button class="primary" disabled=${busy}>Save</button>
        <button type="button" class="quiet" onClick=${() => (!isChanged || confirm("Discard your changes to this model?")) && close()}>Cancel</button>
      </div>
      <${Problem} error=${failure?.error} fix=${false} />
    </div>
  </form>`;
}
