// Keys for clients: for people and programs that may use the mesh, but not administer it.

import { QrCode } from "./add_node.js";
import { call } from "./api.js";
import { Code } from "./code.js";
import { listed } from "./format.js";
import { html, said, useState } from "./html.js";
import { Icon } from "./icons.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

const UNREACHABLE = "Other devices cannot reach any laptop yet. `meshinfer open` opens this one to clients with keys.";
export const NAME_RISK = "Any host on a network can claim this name, and over plain HTTP it then gets the key.";

export function Keys() {
  const [{ keys }, setAnswer] = useState({ keys: [] });
  const [name, setName] = useState("");
  const [outcome, setOutcome] = useState(null); // the API's response to the last key creation or removal
  const [made, setMade] = useState([]); // the new keys, whose secrets the node does not show again
  const { run, busy, failure } = useAction();
  usePolled("keys", setAnswer, outcome);
  const add = (event) => {
    event.preventDefault();
    run(async () => {
      const key = await call("POST", "keys", { name });
      setOutcome(key);
      setMade((known) => [key, ...known]);
      setName("");
    });
  };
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
        (key) => html`<li class="card row" key=${key.id}>
          <h3 class="grow">${key.name} <small>since ${new Date(key.created * 1000).toLocaleDateString()}</small></h3>
          <button type="button" class="quiet" disabled=${busy} aria-label=${`Remove the key ${key.name}`} onClick=${() => remove(key.name)}><${Icon} name="trash" />Remove</button>
        </li>`,
      )}
    </ul>
    <form class="row actions" onSubmit=${add}>
      <input required maxlength="64" aria-label="Name of the new key" placeholder="Name, such as phone" value=${name} onInput=${(event) => setName(event.target.value)} />
      <button disabled=${busy}><${Icon} name="plus" />Add a key</button>
    </form>
    <${Problem} error=${failure?.error} fix=${false} />
    ${made.map((one) => html`<${NewKey} key=${one.key} made=${one} />`)}
    ${outcome?.unreached?.length > 0 && html`<p class="notice" role="status">It still works at ${listed(outcome.unreached)}, until that is in contact with the mesh again.</p>`}
  </section>`;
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
