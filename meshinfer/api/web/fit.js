// The preview shown before a model is loaded: whether it fits, on which nodes, with how much context, and at what
// speed. If the model does not fit, the preview shows the planner's reasons and figures.

import { call } from "./api.js";
import { bytes, count, engineTitle, listed, seconds, shortModel, speed } from "./format.js";
import { html, said, useEffect, useRef, useState } from "./html.js";
import { chosenOptions, chosenSplit, Engines, Layers, layoutOf, Pool, splitFields } from "./layers.js";
import { nameFurtherNodes, nodeName, planningFacts, useLive } from "./live.js";
import { ADD_NODE, Problem, useAction } from "./problem.js";
import { Advice, Assume } from "./what_if.js";

const DEFAULT_ENGINE = "mlx"; // every node has it
const CONTEXTS = [512, 1024, 2048, 4096, 8192, 16384, 32768, 65536, 131072];

const given = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value));

/** Request the possible placements and the refusals for these load options, with the `assumed` changes. */
function preview(options, assumed, signal) {
  const fields = Object.entries({ ...options, replace: true, assume: assumed });
  const query = new URLSearchParams(fields.flatMap(([name, values]) => [values].flat().map((value) => [name, value])));
  return call("GET", `instance/previews?${query}`, undefined, signal);
}

/** Identifies a plan across previews, so that the person's choice survives a new one. */
const shapeOf = (plan) => `${plan.nodes} ${how(plan)}`;

/** Call `act` when `facts` change, but not at the first render. */
function useChange(facts, act) {
  const known = useRef(facts);
  useEffect(() => {
    if (known.current !== facts) act();
    known.current = facts;
  }, [facts]);
}

/**
 * Previews how a model would be placed. `canLoad`, set if the mesh has the model's files, adds a Load button.
 * For a loaded model, the form starts from its instance.
 */
export function Fit({ model, onDone, canLoad = true }) {
  const live = useLive();
  const { nodes } = live;
  const facts = planningFacts(live);
  const usable = Object.keys(nodes).filter((id) => !nodes[id].paused && !nodes[id].leaving);
  const [loaded] = useState(() => Object.values(live.instances).find((one) => one.model_id === model.model_id && !one.placement.copy_depth));
  const kept = loaded ? chosenOptions(loaded) : {};
  const reserved = loaded?.placement.embedder ? undefined : loaded?.placement.context_tokens;
  const [context, setContext] = useState(`${reserved ?? ""}`); // empty means that the context grows with the conversation
  const [engine, setEngine] = useState(kept.engine ?? ""); // empty: the planner chooses
  const [onDisk, setOnDisk] = useState(Boolean(model.from_disk || kept.experts_on_disk));
  const [assumed, setAssumed] = useState([]);
  const [advice, setAdvice] = useState(null);
  // The layers of each laptop by its id, if the person chooses them.
  const [split, setSplit] = useState(() => {
    const chosen = loaded && chosenSplit(loaded);
    const isUsable = chosen && Object.keys(chosen).every((id) => usable.includes(id));
    return isUsable ? { ...chosen, ...Object.fromEntries(usable.map((id) => [id, chosen[id] ?? 0])) } : null;
  });
  useChange([...usable].sort().join(), () => setSplit(null));
  const engines = [...new Set([DEFAULT_ENGINE, ...Object.values(nodes).flatMap((node) => node.engines ?? [])])];
  const [answer, setAnswer] = useState({});
  const [shape, setShape] = useState(loaded?.chosen_by_user && !split ? null : ""); // empty for the best plan, null for the loaded one
  const [attempt, setAttempt] = useState(0);
  const { run, busy, failure } = useAction();

  const options = given({ ...kept, model_id: model.model_id, context: Number(context), engine, experts_on_disk: onDisk, ...splitFields(split) });
  const wishes = JSON.stringify([options, assumed]);
  const optionsKey = wishes + facts.laptops;
  useChange(wishes, () => setShape((now) => now && ""));
  useEffect(() => {
    const asking = new AbortController();
    // The advice takes longer than the plan, so it follows. If it fails, the plan is still right.
    const advise = () => preview({ ...options, advise: true }, assumed, asking.signal).then((found) => setAdvice(found.advice), () => {});
    setAdvice(null);
    preview(options, assumed, asking.signal).then(
      (found) => (nameFurtherNodes(found.further_nodes), setAnswer({ ...found, optionsKey }), advise()),
      (error) => error.name !== "AbortError" && setAnswer({ error }),
    );
    return () => asking.abort();
  }, [optionsKey, facts.all, attempt]);

  const plans = (answer.previews ?? []).filter((preview) => !preview.error);
  const refusals = (answer.previews ?? []).filter((preview) => preview.error);
  const chosen = Math.max(0, plans.findIndex((one) => (shape === null ? layoutOf(one) === layoutOf(loaded) : shapeOf(one) === shape)));
  const setChosen = (index) => setShape(index > 0 ? shapeOf(plans[index]) : "");
  const plan = plans[chosen];
  const isCurrent = answer.optionsKey === optionsKey; // false while the plans for the previous options are still displayed
  // For the best plan, post only the options, so that the planner may move the model when the mesh changes. Posting an
  // explicit placement fixes it to its nodes.
  const wanted = () => (chosen > 0 ? { placement: plan.placement } : options);
  const load = () => run(() => call("POST", "instance", { ...wanted(), replace: true, remember: true }).then(onDone));
  const away = Object.entries(answer.further_nodes ?? {}).filter(([id]) => !id.startsWith("assumed-")).map(([, name]) => name);
  const automatic = { label: "Choose automatically", act: () => (setContext(""), setSplit(null)) };
  const result = () => {
    if (answer.error) {
      const sentence = answer.error.code === "peer_lost" && !canLoad ? "The hub cannot be reached." : undefined;
      return html`<${Problem} error=${answer.error} model=${model.model_id} sentence=${sentence} retry=${() => setAttempt(attempt + 1)} />`;
    }
    if (plan) return html`<${Plan} plan=${plan} />`;
    if (refusals.length > 0) return html`<${Refusals} refusals=${refusals} fix=${context || split ? automatic : ADD_NODE} />`;
    return html`<p class="waiting">Calculating …</p>`;
  };
  return html`<div class="fit">
    <div class="fit-options">
      ${!plan?.placement.embedder &&
      html`<label>Context to reserve
        <select value=${context} onChange=${(event) => setContext(event.target.value)}>
          <option value="">automatic</option>
          ${[...new Set([...CONTEXTS, reserved ?? CONTEXTS[0]])].sort((one, other) => one - other).map((one) => html`<option value=${one}>${count(one, "token")}</option>`)}
        </select>
      </label>`}
      ${engines.length > 1 &&
      html`<label>Engine
        <select value=${engine} onChange=${(event) => setEngine(event.target.value)}>
          <option value="">automatic</option>
          ${engines.map((name) => html`<option value=${name}>${engineTitle(name)}</option>`)}
        </select>
      </label>`}
      ${(onDisk || refusals[0]?.fits_from_disk) &&
      html`<label class="choice">
        <input type="checkbox" checked=${onDisk} onChange=${(event) => setOnDisk(event.target.checked)} />
        Leave some experts on the disk
      </label>`}
      ${plans.length > 1 && html`<${Places} plans=${plans} chosen=${chosen} onChange=${setChosen} name=${model.model_id} />`}
      ${(split || (canLoad && usable.length > 1 && plan && !plan.placement.embedder)) &&
      html`<${Split} split=${split} onChange=${setSplit} first=${() => byMemory(plan.placement.layer_count, usable, nodes)} />`}
      <${Assume} assumed=${assumed} away=${away} onChange=${setAssumed} />
    </div>
    <div class="fit-result">
      ${answer.assumed && html`<p role="status"><b>${said(answer.assumed.text)}</b></p>`}
      ${result()}
      ${plan && plan === plans[0] && answer.shared_prefill && html`<${SharedPrefill} ...${answer.shared_prefill} />`}
      ${plan && answer.evicts?.length > 0 && html`<p class="hint">This unloads ${listed(answer.evicts.map(shortModel))}.</p>`}
      ${Object.keys(nodes).length > 1 && answer.tensor_parallelism && html`<p class="hint">Tensor parallelism: ${answer.tensor_parallelism}.</p>`}
      ${advice && html`<${Advice} advice=${advice} onAssume=${setAssumed} />`}
      ${answer.download && html`<${Download} download=${answer.download} />`}
      <${Problem} ...${failure} model=${model.model_id} />
    </div>
    <div class="row">
      ${canLoad && html`<button type="button" class="primary" disabled=${!plan || !isCurrent || assumed.length > 0 || busy} onClick=${load}>${busy ? "Loading …" : "Load"}</button>`}
      <button type="button" onClick=${onDone}>Close</button>
    </div>
  </div>`;
}

function Places({ plans, chosen, onChange, name }) {
  return html`<fieldset>
    <legend>Where</legend>
    ${plans.slice(0, 4).map(
      (one, index) => html`<label class="choice">
        <input type="radio" name=${`plan-${name}`} checked=${index === chosen} onChange=${() => onChange(index)} />
        ${listed([...new Set(one.nodes)].map(nodeName))}${index === 0 && html`<span class="tag good">best</span>`}
        ${one.prediction && html`<small>${predictedSpeed(one)}${how(one)}</small>`}
      </label>`,
    )}
  </fieldset>`;
}

/** Divide layers among laptops in proportion to their memory. */
function byMemory(layers, ids, nodes) {
  const upTo = (end) => ids.slice(0, end).reduce((sum, id) => sum + nodes[id].memory_bytes, 0);
  const cut = (end) => Math.round((layers * upTo(end)) / (upTo(ids.length) || 1));
  return Object.fromEntries(ids.map((id, index) => [id, cut(index + 1) - cut(index)]));
}

/** Lets a person choose each laptop's layers. The following laptops make up for a change, so that the sum stays. */
function Split({ split, first, onChange }) {
  const ids = Object.keys(split ?? {});
  const total = ids.reduce((sum, id) => sum + split[id], 0);
  const set = (index, typed) => {
    const next = { ...split, [ids[index]]: Math.min(total, Math.max(0, Math.round(typed))) };
    let surplus = split[ids[index]] - next[ids[index]];
    for (const id of [...ids.slice(index + 1), ...ids.slice(0, index)]) {
      const change = Math.max(surplus, -next[id]);
      next[id] += change;
      surplus -= change;
    }
    onChange(next);
  };
  return html`<label class="choice">
      <input type="checkbox" checked=${split !== null} onChange=${(event) => onChange(event.target.checked ? first() : null)} />
      Split it across the laptops myself
    </label>
    ${ids.map((id, index) => html`<label key=${id}>Layers on ${nodeName(id)}
      <input type="number" min="0" max=${total} value=${split[id]} onInput=${(event) => set(index, Number(event.target.value))} />
    </label>`)}`;
}

function SharedPrefill({ helper_ids: helpers, prompt_tokens: tokens, seconds: shared, alone_seconds: alone }) {
  return html`<p class="hint">With ${listed(helpers.map(nodeName))}, a prompt of ${count(tokens, "token")} takes ${seconds(shared)} instead of ${seconds(alone)}.</p>`;
}

function predictedSpeed({ placement, prediction }) {
  return speed(placement.embedder ? prediction.prompt_tokens / prediction.objective_seconds : prediction.tokens_per_second_alone);
}

/** A label suffix that distinguishes placements on the same nodes: parallelism, engine and encryption. */
function how({ sharding, instance_meta: channel, seats }) {
  const others = new Set(seats.map((seat) => seat.engine).filter((name) => name && name !== DEFAULT_ENGINE));
  const engine = others.size ? `, with ${listed([...others].map(engineTitle))}` : "";
  const shared = { Tensor: ", all share every layer", Hybrid: ", some share layers" }[sharding] ?? "";
  return `${shared}${engine}${channel === "Libp2p" ? "" : ", not encrypted"}`;
}

function Download({ download: { file_bytes: size, seconds: time, bytes_per_second: rate, rate_is: source, is_offline: isOffline } }) {
  if (isOffline) return html`<p>The download of about ${bytes(size)} needs the internet, with access to the hub. This plan is an estimate.</p>`;
  return html`<p>The download has ${bytes(size)} and takes about ${seconds(time)}${source === "assumed" && ` at ${bytes(rate)}/s`}.</p>`;
}

function Plan({ plan }) {
  const { prediction } = plan;
  return html`<div>
    <${Layers} seats=${plan.seats} />
    <ul class="needs">
      ${plan.memory.map((seat) => html`<${Need} key=${seat.node_id} seat=${seat} />`)}
    </ul>
    <dl class="facts">
      ${prediction && html`<div><dt>Speed</dt><dd>${predictedSpeed(plan)}${!prediction.is_measured && html` <small>estimated</small>`}</dd></div>`}
      ${prediction && !plan.placement.embedder &&
      html`<div><dt>First token</dt><dd>${seconds(prediction.ttft_seconds)} <small>for ${count(prediction.prompt_tokens, "token")}</small></dd></div>`}
      <${Pool} placement=${plan.placement} />
      <${Engines} seats=${plan.seats} texts=${plan.runs_on} />
    </dl>
    ${plan.on_disk && html`<p class="hint">${said(plan.on_disk)}</p>`}
    <p class="hint">${said(plan.reason)}</p>
  </div>`;
}

/** A meter that compares the memory a seat needs with its node's free memory. */
function Need({ seat }) {
  const need = seat.need_bytes ?? 0;
  const free = seat.free_bytes ?? 0;
  return html`<li>
    <span>${nodeName(seat.node_id)}</span>
    <meter min="0" max=${Math.max(free, need)} value=${need} aria-label=${`Memory on ${nodeName(seat.node_id)}`} />
    <small>needs ${bytes(need)} of ${bytes(free)}</small>
  </li>`;
}

function Refusals({ refusals: [first, ...others], fix }) {
  return html`<${Problem} error=${{ message: first.error }} sentence="This does not fit." fix=${fix} role=${null}>
    <ul>${others.map((one) => html`<li>${said(one.error)}</li>`)}</ul>
  <//>`;
}
