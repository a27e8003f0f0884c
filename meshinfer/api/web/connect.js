// The Connect panel: instructions for adding another machine, and configuration snippets for client programs.

import { AddNode } from "./add_node.js";
import { call, entry } from "./api.js";
import { chatModels, usualModel } from "./chat_options.js";
import { CLIENTS, outputLimit } from "./clients.js";
import { Code } from "./code.js";
import { shortModel } from "./format.js";
import { html, useEffect, useState } from "./html.js";
import { Keys, NAME_RISK, OwnUsage } from "./keys.js";
import { useLive } from "./live.js";
import { typed } from "./sign_in.js";
import { Stored } from "./stored.js";

const USUAL_AGENT_CONTEXT = 32768;
const CLIENT_KEY = /^(mi-|$)/; // Only a client's key may be sent to the mesh's name.
const SHELLS = { sh: "Linux, macOS", powershell: "Windows" };

/** Escape a value for the quotes that the templates in this language put around it. */
function escaped(value, language) {
  if (language === "settings") return value;
  // PowerShell also treats typographic quotes as string delimiters.
  if (language === "powershell") return value.replace(/['\u2018-\u201b]/g, "$&$&");
  return language === "sh" ? value.replaceAll("'", "'\\''") : JSON.stringify(value).slice(1, -1);
}

/** Replace the placeholders in a snippet template from `api/spec/clients.py` with escaped `values`. */
const fill = (template, values, language = "settings") =>
  template.replace(/\{(address|model|key|context|output)\}/g, (_, name) => escaped(String(values[name]), language));

export function Connect({ id }) {
  const { models: held, instances, keyNeeded, isClient, updatedAt } = useLive();
  const models = chatModels(held);
  const ids = Object.keys(models).sort();
  const [chosen, setChosen] = useState("");
  const [client, setClient] = useState(0);
  const [shell, setShell] = useState(navigator.userAgent.includes("Windows") ? "powershell" : "sh");
  const [ownKey, setOwnKey] = useState(typed.key);
  const [listed, setListed] = useState({}); // the entries of /v1/models, by id
  const [suggested, setSuggested] = useState();
  useEffect(() => {
    if (ids.length === 0) call("GET", "models").then((answer) => setSuggested(answer.suggested), () => {});
    call("GET", "v1/models").then(
      ({ data }) => setListed(Object.fromEntries(data.map((one) => [one.id, one]))),
      () => {}, // on failure, the snippets use the default context length
    );
  }, [ids.join()]);
  const [nameUrl, setNameUrl] = useState(null); // the mesh's `.local` name, while a laptop answers it
  const [prefersName, setPrefersName] = useState(true);
  useEffect(() => {
    if (isClient) call("GET", "name").then(({ url, laptops }) => setNameUrl(laptops.some((one) => one.answers) ? url : null), () => {});
  }, [isClient]);
  const model = chosen || usualModel(models, instances) || suggested || "MODEL";
  const laptopUrl = new URL(entry.url || ".", location.href).href.replace(/\/$/, "");
  const offersName = nameUrl && isClient && keyNeeded && CLIENT_KEY.test(ownKey);
  const address = offersName && prefersName ? nameUrl : laptopUrl;
  const context = listed[model]?.context_length ?? USUAL_AGENT_CONTEXT;
  const key = keyNeeded ? ownKey || "YOUR_API_KEY" : "unused";
  const { language, template: plain, for_images: forImages, hint } = CLIENTS[shell][client];
  const template = forImages && listed[model]?.capabilities?.image_input.supported ? plain.replace(...forImages) : plain;
  const values = { address, model, key, context, output: outputLimit(context) };
  return html`<div class="page">
    <h1>Connect</h1>
    ${isClient && !keyNeeded && html`<p class="notice">You are a guest here. To see all panels, run <code>meshinfer page</code> in the account that runs meshinfer, and open its link.</p>`}
    ${!isClient && html`<${AddNode} atOnce=${id === "add"} />`}
    <section>
      <h2>Use it from your program</h2>
      <div class="row">
        <label>Client
          <select value=${client} onChange=${(event) => setClient(Number(event.target.value))}>
            ${CLIENTS[shell].map((one, index) => html`<option value=${index}>${one.title}</option>`)}
          </select>
        </label>
        <label>Model
          <select value=${model} onChange=${(event) => setChosen(event.target.value)}>
            ${(ids.length ? ids : [model]).map((id) => html`<option value=${id}>${shortModel(id)}</option>`)}
          </select>
        </label>
        <label>System
          <select value=${shell} onChange=${(event) => setShell(event.target.value)}>
            ${Object.entries(SHELLS).map(([name, title]) => html`<option value=${name}>${title}</option>`)}
          </select>
        </label>
        ${offersName && nameUrl !== laptopUrl && html`<label>Address
          <select value=${address} onChange=${(event) => setPrefersName(event.target.value === nameUrl)}>
            ${[nameUrl, laptopUrl].map((url) => html`<option value=${url}>${url}</option>`)}
          </select>
        </label>`}
        ${keyNeeded && html`<label>API key in these snippets
          <input type="password" autocomplete="current-password" value=${ownKey}
            onInput=${(event) => setOwnKey((typed.key = event.target.value))} />
        </label>`}
      </div>
      <${Code} text=${fill(template, values, language)} language=${language} />
      ${hint && html`<p>${fill(hint, { ...values, key: `'${escaped(key, shell)}'` })}</p>`}
      ${address === nameUrl && html`<p>The mesh's name still works when a laptop is lost. ${NAME_RISK}</p>`}
      ${keyNeeded && !ownKey && html`<p>${isClient ? "Type the key with which you signed in." : "Add a key for the program below, or type this node's API key."} The node does not send keys to browsers.</p>`}
    </section>
    ${updatedAt > 0 && html`<${isClient ? OwnUsage : Keys} /><${Stored} />`}
  </div>`;
}
