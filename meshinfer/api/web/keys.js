// Keys for clients: for people and programs that may use the mesh, but not administer it.

import { QrCode } from "./add_node.js";
import { call } from "./api.js";
import { Code } from "./code.js";
import { ago, count, listed, shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { Icon } from "./icons.js";
import { nodeTime } from "./live.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

const UNREACHABLE = "Other devices cannot reach any laptop yet. `meshinfer open` opens this one to clients with keys.";
export const NAME_RISK = "Any host on a network can claim this name, and over plain HTTP it then gets the key.";
const DAY = 86400;
const LIFETIMES = [["a day", DAY], ["a week", 7 * DAY], ["30 days", 30 * DAY], ["a year", 365 * DAY]];
const dateOf = (time) => new Date(time * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
const expiryOf = (choice) => ({ expires_in: choice === "never" ? null : Number(choice) });

export function Keys() {
  const [{ keys, others }, setAnswer] = useState({ keys: [], others: [] });
  const [name, setName] = useState("");
  const [lifetime, setLifetime] = useState("never");
  const [outcome, setOutcome] = useState(null); // the API's response to the last change of a key
  const [made, setMade] = useState([]); // the new keys, whose secrets the node does not show again
  const { run, busy, failure } = useAction();
  usePolled("keys", setAnswer, outcome);
  const add = (event) => {
    event.preventDefault();
    run(async () => {
      const key = await call("POST", "keys", { name, ...expiryOf(lifetime) });
      setOutcome(key);
      setMade((known) => [key, ...known]);
      setName("");
    });
  };
  const renew = (key, body) => run(async () => setOutcome(await call("PUT", `keys/${encodeURIComponent(key)}`, body)));
  const remove = (key) => {
    if (!confirm(`Remove the key ${key} on all nodes? The programs and browsers that use it lose access at once.`)) return;
    const path = `keys/${encodeURIComponent(key)}`;
    run(async () => {
      try {
        setOutcome(await call("DELETE", path));
      } catch (error) {
        if (error.reason !== "has_data") throw error;
        if (!confirm(`${error.summary[0].toUpperCase()}${error.summary.slice(1)}. Remove it anyway?`)) return;
        setOutcome(await call("DELETE", `${path}?delete_data=true`));
      }
      setMade((known) => known.filter((one) => one.name !== key));
    });
  };
  return html`<section class="keys">
    <h2>Keys for others</h2>
    <p>Such a key chats, embeds and lists models. It cannot change the mesh, and has its own prefix cache.</p>
    <ul class="cards">
      ${keys.map(
        (key) => html`<li class="card" key=${key.id}>
          <div class="row">
            <h3 class="grow">${key.name} <small>since ${new Date(key.created * 1000).toLocaleDateString()}</small></h3>
            <${Expiry} ...${key} />
          </div>
          <${Usage} usage=${key} />
          <div class="row actions">
            ${key.expires !== null && html`<button type="button" disabled=${busy} aria-label=${`Renew the key ${key.name}`} onClick=${() => renew(key.name, {})}>Renew</button>`}
            <${ExpiryChoice} name=${key.name} busy=${busy} onSave=${(choice) => renew(key.name, expiryOf(choice))} />
            <button type="button" class="quiet" disabled=${busy} aria-label=${`Remove the key ${key.name}`} onClick=${() => remove(key.name)}><${Icon} name="trash" />Remove</button>
          </div>
        </li>`,
      )}
    </ul>
    <form class="row actions" onSubmit=${add}>
      <input required maxlength="64" aria-label="Name of the new key" placeholder="Name, such as phone" value=${name} onInput=${(event) => setName(event.target.value)} />
      <select aria-label="Expiry of the new key" value=${lifetime} onChange=${(event) => setLifetime(event.target.value)}><${Lifetimes} /></select>
      <button disabled=${busy}><${Icon} name="plus" />Add a key</button>
    </form>
    <${Problem} error=${failure?.error} fix=${false} />
    ${made.map((one) => html`<${NewKey} key=${one.key} made=${one} />`)}
    ${outcome?.unreached?.length > 0 && html`<p class="notice" role="status">${"expires" in outcome ? "The earlier expiry holds" : "It still works"} at ${listed(outcome.unreached)}, until that is in contact with the mesh again.</p>`}
  </section>
  ${others.length > 0 && html`<section>
    <h2>Other usage</h2>
    <ul class="cards">${others.map((one) => html`<li class="card" key=${one.name}><h3>${one.name[1].toUpperCase()}${one.name.slice(2, -1)}</h3><${Usage} usage=${one} /></li>`)}</ul>
  </section>`}`;
}

/** What a guest has used, and when its key expires. */
export function OwnUsage() {
  const [usage, setUsage] = useState(null);
  usePolled("usage", setUsage);
  return usage && html`<section><h2>Your usage</h2><${Expiry} ...${usage} /><${Usage} usage=${usage} /></section>`;
}

/** A list fires `change` at each arrow key, so only the button saves the choice. */
function ExpiryChoice({ name, busy, onSave }) {
  const [choice, setChoice] = useState("");
  const save = () => {
    if (choice === "0" && !confirm(`Let the key ${name} expire now? Its programs and browsers can send no further requests.`)) return;
    onSave(choice);
    setChoice("");
  };
  return html`<select aria-label=${`Expiry of the key ${name}`} value=${choice} onChange=${(event) => setChoice(event.target.value)}>
      <option value="">Change the expiry …</option><${Lifetimes} /><option value="0">expires now</option>
    </select>
    ${choice && html`<button type="button" disabled=${busy} aria-label=${`Save the expiry of the key ${name}`} onClick=${save}>Save</button>`}`;
}

function Lifetimes() {
  return html`<option value="never">never expires</option>${LIFETIMES.map(([words, seconds]) => html`<option value=${seconds}>expires in ${words}</option>`)}`;
}

function Expiry({ expires, is_expired: isExpired }) {
  return html`<span class=${isExpired ? "tag bad" : "tag"}>${isExpired ? "expired" : expires === null ? "no expiry" : `expires ${dateOf(expires)}`}</span>`;
}

/** Requests and tokens on all laptops, in total, by model and by month. */
function Usage({ usage }) {
  if (usage.last_used === null) return html`<p class="hint">${usage.is_fully_counted === false ? "No use is recorded, but the key is older than the records." : "Not used yet."}</p>`;
  const figures = (one) => `${count(one.requests, "request")}, ${count(one.prompt_tokens, "token")} in, ${one.generated_tokens.toLocaleString("en")} out`;
  const when = ({ last_used: time }) => (nodeTime() - time < DAY ? ago(time, nodeTime()) : dateOf(time));
  return html`<p>Last used ${when(usage)} · ${figures(usage)}</p>
    ${Object.entries(usage.models).map(([model, one]) => html`<p class="hint" key=${model}>${shortModel(model)}: ${figures(one)}, last ${when(one)}</p>`)}
    ${usage.requests > 0 && html`<details><summary>By month</summary>${Object.entries(usage.months).map(([month, one]) => html`<p key=${month}>${month}: ${figures(one)}</p>`)}</details>`}`;
}

function NewKey({ made: { name, key, link, qr, name_url: nameUrl } }) {
  return html`<div class="card invitation">
    <div class="grow">
      <p role="status">This is the key for ${name}. It is not shown again.</p>
      <${Code} language="text" text=${key} />
      ${link ? html`<p>This link and the QR code open the chat with it:</p><${Code} language="text" text=${link} />` : html`<p>${said(UNREACHABLE)}</p>`}
      ${nameUrl && html`<p>Programs can use the mesh's name, which still works when a laptop is lost:</p><${Code} language="text" text=${nameUrl} /><p class="hint">${NAME_RISK}</p>`}
    </div>
    ${qr && html`<${QrCode} rows=${qr} label="QR code of the link" />`}
  </div>`;
}
