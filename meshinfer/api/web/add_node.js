// The "Add a node" section: the join code, commands to copy, a QR code, and a notice when the new node joins.

import { call } from "./api.js";
import { Code } from "./code.js";
import { listed } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { nodeName, nodeTime, useLive } from "./live.js";
import { Problem, useAction } from "./problem.js";
import { Warnings } from "./warnings.js";

/** The section for adding a node. `atOnce` shows the join code immediately, for a user who clicked an add button. */
export function AddNode({ atOnce }) {
  const { nodes } = useLive();
  const [invitation, setInvitation] = useState(null);
  const { run, failure } = useAction();
  // The ids of the nodes that were present before the invitation. Empty only until the first event arrives.
  const before = useRef([]);
  const asked = useRef(0);
  const show = () => {
    before.current = Object.keys(nodes);
    asked.current = nodeTime();
    run(async () => setInvitation(await call("POST", "invitation")));
  };
  useEffect(() => {
    if (atOnce) show();
  }, [atOnce]);
  if (invitation && before.current.length === 0) before.current = Object.keys(nodes);
  const joined = invitation ? Object.keys(nodes).filter((id) => !before.current.includes(id)) : [];
  return html`<section>
    <h2>Add a node</h2>
    <p>Another laptop in this network or VPN adds its memory to the mesh.</p>
    ${!invitation && html`<button type="button" class="primary" onClick=${show}>Show the join code</button>`}
    <${Problem} ...${failure} fix=${failure?.error.code === "forbidden" ? { copy: "meshinfer invite" } : undefined} />
    ${
      invitation &&
      html`<div class="card invitation">
      <div class="grow">
        ${
          invitation.join_code
            ? html`<p>The join code is <strong class="code-words">${invitation.join_code}</strong>. Whoever has it can join.</p>`
            : html`<p>This mesh is open: every node in the network may join.</p>`
        }
        <p>On the other laptop, with meshinfer installed:</p>
        <${Code} language="sh" text=${invitation.join_code ? `meshinfer join ${invitation.invitation}\nmeshinfer up` : invitation.command} />
        <details>
          <summary>Install it there without internet</summary>
          <p>Run <code>meshinfer share</code> on this node. Then type the line that it prints on the other laptop.</p>
        </details>
        <p role="status" class=${joined.length ? "notice good" : "waiting"}>
          ${joined.length ? `${listed(joined.map(nodeName))} joined.` : "Waiting for it to join …"}
        </p>
        ${joined.length === 0 && html`<${Warnings} since=${asked.current} />`}
      </div>
      ${invitation.qr.length > 0 && html`<${QrCode} rows=${invitation.qr} label="QR code of the join command" />`}
    </div>`
    }
  </section>`;
}

export function QrCode({ rows, label }) {
  const path = rows
    .flatMap((row, y) => [...row].map((dark, x) => (dark === "1" ? `M${x + 4} ${y + 4}h1v1h-1z` : "")))
    .join("");
  const size = rows.length + 8; // a QR code needs a quiet zone of four modules on each side
  return html`<svg class="qr" viewBox=${`0 0 ${size} ${size}`} role="img" aria-label=${label}>
    <rect width=${size} height=${size} fill="#fff" /><path d=${path} fill="#000" />
  </svg>`;
}
