// The "Download a model" section. It searches the catalogue and the local stores of other programs, such as Ollama, and
// shows whether each model fits this mesh.

import { call } from "./api.js";
import { chatWith } from "./chat.js";
import { Fit } from "./fit.js";
import { bytes, count, listed, shortModel } from "./format.js";
import { html, said, useEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { can, listedModels, nodeName, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";
import { beginPull, Pull, unfinishedPulls } from "./pulls.js";

// A model's memory is estimated from its file size with these two constants, which allow for activations and a short KV
// cache. Exact figures would require downloading the model's header.
const MEMORY_PER_FILE_BYTE = 1.1;
const WORKING_BYTES = 128 * 2 ** 20;
const TYPING_MS = 700; // A typed name is looked up on the hub after this pause.
const HUB_SEARCH = "https://huggingface.co/models?pipeline_tag=text-generation&sort=downloads&search=";

/**
 * Estimate where a model of this file size fits once idle models are evicted.
 * Returns `ids`, the fewest nodes that hold it, and `lacking`, the bytes still missing if all nodes are used.
 */
function estimateFit(fileBytes, { nodes, nodeId }) {
  let lacking = fileBytes * MEMORY_PER_FILE_BYTE + WORKING_BYTES;
  const room = (id) => nodes[id].model_room_bytes;
  const usable = Object.keys(nodes).filter((id) => !nodes[id].leaving && !nodes[id].paused);
  if (usable.includes(nodeId) && room(nodeId) >= lacking) return { ids: [nodeId], lacking: 0 };
  const ids = [];
  for (const id of usable.sort((one, other) => room(other) - room(one))) {
    if (lacking > 0) ids.push(id);
    lacking = Math.max(0, lacking - room(id));
  }
  return { ids, lacking };
}

/**
 * Where a model fits: the planner's choice of nodes if there is one, or else `estimateFit`. `runs` is also true if the
 * model fits only with a compromise, such as a smaller quantisation.
 */
function fitOf(model, live) {
  if (model.node_ids?.length) return { ids: model.node_ids, lacking: 0, runs: true };
  const estimate = estimateFit(model.size_bytes, live);
  return { ...estimate, runs: !model.refusal && !estimate.lacking };
}

const isCompromise = (model) => Boolean(model.reduced_bits || model.from_disk);

/** Whether each word occurs in the text. `llama3.2:3b` finds `llama-3.2-3b`. */
function matches(words, text) {
  const plain = (some) => some.toLowerCase().replace(/[-_.]/g, "");
  return plain(words).split(/[\s:]+/).every((word) => plain(text).includes(word));
}

/** Sort key: usable models come first, starting with those that need no download and then the suggested one. */
const rank = (one) => (one.problem || !one.fit.runs ? 4 : one.program ? 0 : one.isSuggested ? 1 : isCompromise(one) ? 3 : 2);

/** The forms of a repository of the hub, with their sizes. An embedding model has no choice of forms, but has a preview. */
async function describe(name, signal) {
  const ask = (path, query) => call("GET", `${path}?${new URLSearchParams(query)}`, undefined, signal);
  const { forms } = await ask("models/forms", { model: name });
  if (forms.length > 0) return forms.map((one) => ({ ...one, typed: !one.reduced_bits && name }));
  const { download, previews: [best] } = await ask("instance/previews", { model_id: name });
  return [{ alias: name, typed: name, model_id: best.model_id ?? name, size_bytes: download?.file_bytes ?? 0, about: "" }];
}

export function Catalogue() {
  const live = useLive();
  const [known, setKnown] = useState([]);
  const [suggested, setSuggested] = useState(); // the alias of the suggested model; set only while the mesh has none
  const [forms, setForms] = useState({}); // the form (MLX or GGUF) that a pull would choose, by alias
  const [found, setFound] = useState([]); // the models in other programs' stores
  const [words, setWords] = useState("");
  const [offered, setOffered] = useState([]); // the forms of a repository that the user typed
  const listing = useAction();
  const getting = useAction();
  useEffect(() => {
    if (live.connection !== "open") return;
    call("GET", "models/found").then(
      (answer) => setFound(answer.found.map((one) => ({ ...one, alias: one.name, about: `already here, in ${one.program}` }))),
      () => {}, // ignore failures, since the catalogue works without this list
    );
  }, [live.connection]);

  // A model's best form depends on the nodes, their engines, and the mesh's models and pulls, so refetch when these
  // change.
  const nodes = Object.entries(live.nodes).map(([id, node]) => [id, node.paused, node.engines, node.devices?.length]);
  const meshState = JSON.stringify([live.connection, nodes, Object.keys(live.models), unfinishedPulls(live)]);
  useEffect(() => {
    if (live.connection !== "open") return;
    listing.run(async () => {
      const answer = await call("GET", "models");
      setKnown(answer.known);
      setSuggested(answer.suggested);
    });
  }, [meshState]);

  // Planning all models would take seconds, so plan only the search results, one at a time. A rough estimate is shown
  // until a model's plan arrives.
  const name = words.trim();
  const isShown = (one) => matches(name, `${one.alias} ${one.model_id} ${one.about}`);
  const unpriced = known.find((one) => isShown({ ...one, ...forms[one.alias] }) && forms[one.alias]?.meshState !== meshState)?.alias;
  useEffect(() => {
    if (live.connection !== "open" || !unpriced) return undefined;
    const asking = new AbortController();
    const keep = (form) => asking.signal.aborted || setForms((last) => ({ ...last, [unpriced]: { ...form, alias: unpriced, meshState } }));
    call("GET", `models/forms?model=${unpriced}`, undefined, asking.signal).then((answer) => keep(answer.forms[0]), () => keep({}));
    return () => asking.abort();
  }, [meshState, unpriced]);

  const stored = listedModels();
  const inForms = known.map((one) => ({ ...one, ...forms[one.alias], isSuggested: one.alias === suggested }));
  const offers = [...found, ...inForms.filter((one) => !found.some(({ model_id: id }) => id === one.model_id))]
    .filter(isShown)
    .concat(offered)
    .filter((one) => !stored[one.model_id])
    .map((one) => ({ ...one, fit: fitOf(one, live) }))
    .sort((one, other) => rank(one) - rank(other) || one.size_bytes - other.size_bytes);
  const others = unfinishedPulls(live).filter((id) => !stored[id] && !offers.some((one) => one.model_id === id));
  const about = (id) => inForms.filter((one) => one.model_id === id || one.fallback_id === id).map((one) => one.alias);
  const held = name ? Object.keys({ ...stored, ...live.own_models }).filter((id) => matches(name, `${id} ${about(id).join(" ")}`)) : [];
  const isListed = [...found, ...inForms, ...Object.values(stored)].some((one) => one.model_id.toLowerCase() === name.toLowerCase());
  const isName = /^\S+\/\S+$/.test(name) && !isListed;
  const asking = useRef(null);
  const lookUp = () => {
    asking.current?.abort();
    const { signal } = (asking.current = new AbortController());
    getting.run(() => describe(name, signal).then((all) => signal.aborted || setOffered(all), (error) => signal.aborted || Promise.reject(error)));
  };
  useEffect(() => {
    const timer = isName && held.length + offers.length === 0 && setTimeout(lookUp, TYPING_MS);
    return () => {
      clearTimeout(timer);
      asking.current?.abort();
    };
  }, [name]);
  const submit = (event) => {
    event.preventDefault();
    if (isName) lookUp();
  };
  const type = (event) => {
    setWords(event.target.value);
    if (event.target.value.trim() !== name) setOffered([]);
    getting.clear();
  };
  const refused = getting.failure?.error.status < 500 && getting.failure.error.status > 0;
  return html`<section>
    <h2>Download a model</h2>
    <form class="search" role="search" onSubmit=${submit}>
      <${Icon} name="search" />
      <input type="search" aria-label="Search models" placeholder="Search, or type owner/name" autocapitalize="off" spellcheck=${false} value=${words} onInput=${type} />
      ${isName && offered.length === 0 && html`<button disabled=${getting.busy}>${getting.busy ? "Looking up …" : "Look up"}</button>`}
    </form>
    <${Problem} ...${getting.failure} fix=${refused ? { label: "Show all models", act: () => type({ target: { value: "" } }) } : undefined}
      advice=${getting.failure?.error.code !== "model_not_found" && html`<button type="button" onClick=${() => getting.run(() => beginPull(name))}>Download it without a preview</button>`} />
    <${Problem} ...${listing.failure} />
    <ul class="offers" aria-label="Models to download">
      ${held.map((id) => html`<li key=${`held ${id}`}>
        <div><h3>${shortModel(id)}</h3><p class="hint">already on this mesh</p></div>
        ${can(id, "completion") && html`<a class="button get" href=${chatWith(id)}><${Icon} name="chat" />Chat</a>`}
      </li>`)}
      ${others.map((id) => html`<li key=${id}><h3>${shortModel(id)}</h3><div class="row get"><${Pull} model=${id} label="Download" /></div></li>`)}
      ${offers.map((one) => html`<${Offer} key=${`${one.alias} ${one.model_id}`} model=${one} live=${live} />`)}
    </ul>
    <p class="hint">
      ${name && !isName && held.length + offers.length === 0 ? "No model in the list matches. " : "Speeds and what fits are predictions. "}
      <a href=${HUB_SEARCH + encodeURIComponent(name)} target="_blank" rel="noopener noreferrer">Search Hugging Face</a>${" "}
      for more, and paste a model's name or address above. MLX and GGUF models work; owner/name:Q8_0 selects a quantisation.
    </p>
  </section>`;
}

function Offer({ model, live }) {
  const [open, setOpen] = useState(false);
  const { ids, lacking, runs } = model.fit;
  const where = ids.length > 3 ? count(ids.length, "laptop") : listed(ids.map(nodeName));
  const lacksExtra = Boolean(model.extra) && !Object.values(live.nodes).some((node) => node.extras?.includes(model.extra));
  const remedy = model.program && lacksExtra && "; needs `meshinfer engine install`";
  const bits = model.reduced_bits ? ` in ${model.reduced_bits} bits` : "";
  const how = model.from_disk ? `Runs${bits} from disk` : `Fits${bits}`;
  const label = model.program ? "Use" : `Download${bits}`;
  // Pull by alias if the node should choose the form (MLX or GGUF). If the page offers a specific variant, such as a
  // smaller quantisation, pull that exact model id.
  const isNamed = !model.program && !model.offer && (model.fallback_id || (!model.form && runs));
  // Only hub models get a speed preview, because their layer sizes can be read without a download.
  const isOnHub = !model.program && model.model_id.includes("/");
  // If this node's disk cannot hold the whole model, have each node download only its own layers.
  const spread = ids.length > 1 && (live.nodes[live.nodeId]?.disk_free_bytes ?? Infinity) < model.size_bytes;
  if (model.problem) {
    return html`<li class="unusable">
      <div><h3>${model.alias} <small>${bytes(model.size_bytes)}</small></h3><p class="hint">${model.about}</p></div>
      <details class="hint"><summary>Cannot run here</summary>${said(model.problem)}</details>
    </li>`;
  }
  return html`<li class=${runs ? null : "unusable"}>
    <div><h3>${model.alias} <small>${bytes(model.size_bytes)}</small></h3><p class="hint" title=${model.note}>${model.isSuggested && "Suggested for this mesh: "}${model.about}${model.form === "gguf" && "; as GGUF"}${remedy && said(remedy)}</p></div>
    <span class=${`tag ${runs && !isCompromise(model) ? "good" : ""}`}>${runs ? `${how} ${ids.length > 1 ? "across" : "on"} ${where}` : `Needs ${lacking ? `${bytes(lacking)} ` : ""}more memory`}</span>
    <div class="row get">
      ${isOnHub && html`<button type="button" class="quiet only-wide" aria-expanded=${open} onClick=${() => setOpen(!open)}>How fast?</button>`}
      <${Pull} model=${model.model_id} alias=${model.typed || (isNamed && model.alias)} label=${label} spread=${spread} size=${model.size_bytes} />
    </div>
    ${(open || model.offer) && model.note && html`<p class="hint">${said(model.note)}</p>`}
    ${open && html`<${Fit} model=${model} canLoad=${false} onDone=${() => setOpen(false)} />`}
  </li>`;
}
