// Before a model is loaded: will it fit, where, with how much context, how fast. Refusals come with their numbers.

import { call } from "./api.js";
import { bytes, count, listed, seconds, speed } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { Layers } from "./layers.js";
import { nodeName } from "./live.js";

const USUAL_CONTEXT = 4096; // at most; see Settings.context_tokens
const CONCURRENCIES = [1, 2, 4, 8, 16];
const CONTEXTS = [512, 1024, 2048, 4096, 8192, 16384, 32768, 65536, 131072];

/** The placements and refusals. If nothing fits, `fits` is the largest smaller context that does, or undefined. */
async function preview(model, context, concurrency, signal) {
  const ask = (tokens) => {
    const wish = { model_id: model, context: tokens, concurrency, replace: true };
    const wishes = Object.entries(wish).filter(([, value]) => value);
    return call("GET", `instance/previews?${new URLSearchParams(wishes)}`, undefined, signal);
  };
  const answer = await ask(context);
  if (answer.previews.some((one) => !one.error)) return answer;
  for (const tokens of CONTEXTS.filter((one) => one < (Number(context) || USUAL_CONTEXT)).reverse()) {
    if ((await ask(tokens)).previews.some((one) => !one.error)) return { ...answer, fits: tokens };
  }
  return answer;
}

/** `canLoad`: the model's files are in the mesh. Otherwise this only shows how it would be. */
export function Fit({ model, onDone, canLoad = true }) {
  const [context, setContext] = useState(""); // empty: what a request would reserve
  const [concurrency, setConcurrency] = useState("");
  const [answer, setAnswer] = useState({});
  const [chosen, setChosen] = useState(0);
  const [busy, setBusy] = useState(false);
  const [problem, setProblem] = useState("");

  const wishes = `${model.model_id} ${context} ${concurrency}`;
  useEffect(() => {
    const asking = new AbortController();
    preview(model.model_id, context, concurrency, asking.signal).then(
      (found) => (setAnswer({ ...found, wishes }), setChosen(0)),
      (error) => error.name !== "AbortError" && setAnswer({ error: error.message }),
    );
    return () => asking.abort();
  }, [model.model_id, context, concurrency]);

  const plans = (answer.previews ?? []).filter((preview) => !preview.error);
  const refusals = (answer.previews ?? []).filter((preview) => preview.error);
  const plan = plans[chosen];
  const isCurrent = answer.wishes === wishes; // the plans for the last wishes stay visible until the new ones are here
  const load = async () => {
    setBusy(true);
    setProblem("");
    try {
      await call("POST", "instance", { placement: plan.placement, replace: true });
      onDone();
    } catch (error) {
      setProblem(error.message);
      setBusy(false);
    }
  };
  const result = () => {
    if (answer.error) return html`<p class="notice bad" role="alert">${said(answer.error)}</p>`;
    if (plan) return html`<${Plan} plan=${plan} />`;
    if (refusals.length > 0)
      return html`<${Refusals} refusals=${refusals} fits=${answer.fits} onContext=${setContext} />`;
    return html`<p class="waiting">Calculating …</p>`;
  };
  return html`<div class="fit">
    <div class="fit-wishes">
      <div class="row">
        <${Choice} label="Context per answer" value=${context} options=${CONTEXTS} unit=" tokens" onChange=${setContext} />
        <${Choice} label="Answers at once" value=${concurrency} options=${CONCURRENCIES} onChange=${setConcurrency} />
      </div>
      ${plans.length > 1 && html`<${Places} plans=${plans} chosen=${chosen} onChange=${setChosen} name=${model.model_id} />`}
    </div>
    <div class="fit-result">
      ${result()}
      ${answer.download && html`<${Download} download=${answer.download} />`}
      ${problem && html`<p class="notice bad" role="alert">${said(problem)}</p>`}
    </div>
    <div class="row">
      ${canLoad && html`<button type="button" class="primary" disabled=${!plan || !isCurrent || busy} onClick=${load}>${busy ? "Loading …" : "Load"}</button>`}
      <button type="button" onClick=${onDone}>Close</button>
    </div>
  </div>`;
}

function Choice({ label, value, options, unit = "", onChange }) {
  return html`<label>${label}
    <select value=${value} onChange=${(event) => onChange(event.target.value)}>
      <option value="">standard</option>
      ${options.map((one) => html`<option value=${one}>${one.toLocaleString("en")}${unit}</option>`)}
    </select>
  </label>`;
}

function Places({ plans, chosen, onChange, name }) {
  return html`<fieldset>
    <legend>Where</legend>
    ${plans.slice(0, 4).map(
      (one, index) => html`<label class="choice">
        <input type="radio" name=${`plan-${name}`} checked=${index === chosen} onChange=${() => onChange(index)} />
        ${listed([...new Set(one.nodes)].map(nodeName))}${index === 0 && html`<span class="tag good">best</span>`}
        ${one.prediction && html`<small>${speed(one.prediction.tokens_per_second_alone)}${how(one)}</small>`}
      </label>`,
    )}
  </fieldset>`;
}

/** What distinguishes placements on the same nodes. */
function how({ sharding, instance_meta: channel }) {
  const shared = { Tensor: ", all share every layer", Hybrid: ", some share layers" }[sharding] ?? "";
  return `${shared}${channel === "Libp2p" ? "" : ", not encrypted"}`;
}

function Download({ download: { file_bytes: size, seconds: time, bytes_per_second: rate, rate_is: source } }) {
  return html`<p>The download has ${bytes(size)} and takes about ${seconds(time)}${source === "assumed" && ` at ${bytes(rate)}/s`}.</p>`;
}

function Plan({ plan }) {
  const { prediction } = plan;
  const { context_tokens: context, concurrency } = plan.placement;
  return html`<div>
    <${Layers} seats=${plan.seats} />
    <ul class="needs">
      ${plan.memory.map((seat) => html`<${Need} key=${seat.node_id} seat=${seat} />`)}
    </ul>
    <dl class="facts">
      ${prediction && html`<div><dt>Speed</dt><dd>${speed(prediction.tokens_per_second_alone)}${!prediction.is_measured && html` <small>estimated</small>`}</dd></div>`}
      <div><dt>Context</dt><dd>${context.toLocaleString("en")} <small>tokens × ${count(concurrency, "answer")}</small></dd></div>
    </dl>
    <p class="hint">${said(plan.reason)}</p>
  </div>`;
}

/** The memory that one node needs, beside what it has. */
function Need({ seat }) {
  const need = seat.need_bytes ?? 0;
  const free = seat.free_bytes ?? 0;
  return html`<li>
    <span>${nodeName(seat.node_id)}</span>
    <meter min="0" max=${Math.max(free, need)} value=${need} aria-label=${`Memory on ${nodeName(seat.node_id)}`} />
    <small>needs ${bytes(need)} of ${bytes(free)}</small>
  </li>`;
}

/** Why it does not fit, and what would. */
function Refusals({ refusals: [first, ...others], fits, onContext }) {
  return html`<div class="notice bad">
    <p><strong>This does not fit.</strong> ${said(first.error)}</p>
    ${fits && html`<button type="button" onClick=${() => onContext(String(fits))}>Use ${fits.toLocaleString("en")} tokens of context</button>`}
    ${!fits && html`<a class="button" href="#/connect">Add a node</a>`}
    ${
      others.length > 0 &&
      html`<details>
      <summary>${count(others.length, "other placement")} tried</summary>
      <ul>${others.map((one) => html`<li>${said(one.error)}</li>`)}</ul>
    </details>`
    }
  </div>`;
}
