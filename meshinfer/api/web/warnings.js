// What this node warns its user of: another mesh, another version, a firewall.

import { ago } from "./format.js";
import { html } from "./html.js";
import { nodeTime, useLive } from "./live.js";
import { Problem } from "./problem.js";

/** The warnings since a moment of the node's time, the last one first. */
export function Warnings({ since = 0 }) {
  const warnings = Object.values(useLive().warnings)
    .filter((one) => one.last >= since)
    .sort((one, other) => other.last - one.last);
  if (warnings.length === 0) return null;
  return html`<ul class="warnings" aria-label="Warnings">
    ${warnings.map((one) => html`<li key=${one.text}><${Problem} error=${{ message: one.text }} role=${null}><small>${ago(one.last, nodeTime())}</small><//></li>`)}
  </ul>`;
}
