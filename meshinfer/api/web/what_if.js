// The what-if of a preview: the changes that the user assumes, and the one that the planner advises.

import { html, said, useState } from "./html.js";
import { useLive } from "./live.js";

/** Adds a change to `assumed`, which holds values of the parameter `assume`. `away` has the names of absent laptops. */
export function Assume({ assumed, away, onChange }) {
  const nodes = Object.entries(useLive().nodes);
  const [change, setChange] = useState("");
  const [size, setSize] = useState("8");
  const needsSize = /[=+]$/.test(change);
  const add = (event) => {
    event.preventDefault();
    onChange([...assumed, needsSize ? `${change}${size}GiB` : change]);
    setChange("");
  };
  return html`<form class="what-if" onSubmit=${add}>
    <label>What if I had
      <select value=${change} onChange=${(event) => setChange(event.target.value)}>
        <option value="">…</option>
        ${!assumed.includes("cable") && html`<option value="cable">cables between the laptops</option>`}
        ${nodes.map(([id, { name }]) => html`<option value=${`memory=${id}+`}>more memory on ${name}</option>`)}
        <option value="idle">the busy programs closed</option>
        ${away.filter((name) => !assumed.includes(`laptop=${name}`)).map((name) => html`<option value=${`laptop=${name}`}>${name} back</option>`)}
        <option value="laptop=">another laptop</option>
      </select>
    </label>
    ${needsSize &&
    html`<label>Memory for models, in GiB
      <input type="number" required min="0.25" step="0.25" value=${size} onInput=${(event) => setSize(event.target.value)} />
    </label>`}
    <div class="row">
      ${change && html`<button type="submit">Assume it</button>`}
      ${assumed.length > 0 && html`<button type="button" onClick=${() => onChange([])}>Assume nothing</button>`}
    </div>
  </form>`;
}

/** The change that would help most, with a button that assumes it. */
export function Advice({ advice: { text, assume }, onAssume }) {
  return html`<p class="advice">
    <b>What would help: </b>${said(text)}${" "}
    ${assume.length > 0 && html`<button type="button" class="quiet" onClick=${() => onAssume(assume)}>Show that plan</button>`}
  </p>`;
}
