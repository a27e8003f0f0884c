// The section that shows everything that the caller has stored, with sizes and expiry, and deletes it.

import { call } from "./api.js";
import { bytes, listed } from "./format.js";
import { html, useState } from "./html.js";
import { Icon } from "./icons.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

// Each poll makes all nodes list their data, which takes 0.5 s for 10,000 responses.
const POLL_MS = 60_000;
const KINDS = {
  responses: "stored responses",
  files: "uploaded files",
  batches: "batches and their results",
  inputs: "copies of batches' inputs on this laptop",
  hidden: "hidden items from another mesh",
  cache: "everybody's prefix cache",
};
const dayOf = (time) => new Date(time * 1000).toLocaleDateString();

export function Stored() {
  const [answer, setAnswer] = useState(null);
  const [deletions, setDeletions] = useState(0);
  const { run, busy, failure } = useAction();
  usePolled("stored", setAnswer, deletions, POLL_MS);
  if (!answer) return null;

  const held = Object.keys(KINDS).filter((kind) => answer.kinds[kind]?.count > 0);
  const remove = (kinds) => {
    if (!confirm(`Delete ${listed(kinds.map((kind) => KINDS[kind]))}? Running work is stopped.`)) return;
    run(async () => {
      await call("DELETE", `stored?kinds=${kinds}`);
      setDeletions((number) => number + 1);
    });
  };
  const isKnown = answer.away.length === 0 && "cache" in answer.kinds;
  return html`<section class="stored">
    <h2>Your stored data</h2>
    ${held.length === 0 && html`<p class="empty">${isKnown ? "You have stored nothing." : "Nothing was found."}</p>`}
    <ul class="cards">${held.map((kind) => html`<${Holding} key=${kind} kind=${kind} ...${answer.kinds[kind]} remove=${busy ? null : remove} />`)}</ul>
    ${answer.away.length > 0 && html`<p class="notice">${listed(answer.away)} could not be asked, and may have more.</p>`}
    <p class="hint">This page's chats are in your browser.${"cache" in answer.kinds ? "" : " Deleting a chat deletes its prefix cache. Only a laptop's owner can show or clear the rest of that cache."}</p>
    ${held.length > 1 && html`<div class="row actions"><button type="button" disabled=${busy} onClick=${() => remove(held)}><${Icon} name="trash" />Delete everything</button></div>`}
    <${Problem} ...${failure} />
  </section>`;
}

function Holding({ kind, count, size_bytes: size, first_expiry: first, last_expiry: last, remove }) {
  const days = [...new Set([first, last].map(dayOf))].join(" to ");
  return html`<li class="card">
    <div class="row">
      <h3 class="grow">${KINDS[kind][0].toUpperCase()}${KINDS[kind].slice(1)}</h3>
      <button type="button" class="quiet" disabled=${!remove} aria-label=${`Delete ${KINDS[kind]}`} onClick=${() => remove([kind])}><${Icon} name="trash" />Delete</button>
    </div>
    <p>${kind === "cache" ? "" : `${count.toLocaleString("en")} · `}${bytes(size)} · expires ${days}</p>
  </li>`;
}
