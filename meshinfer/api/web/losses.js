// What the mesh would lose with each node that cannot be spared: good to know before a lid is closed.

import { call } from "./api.js";
import { listed, shortModel } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { nodeName, useLive } from "./live.js";

export function Losses() {
  const { nodes, models, instances } = useLive();
  const [losses, setLosses] = useState({});
  // The answer depends on who is there, who has which files, and what is loaded.
  const facts = JSON.stringify([
    Object.keys(nodes),
    Object.values(models).map((model) => model.node_ids),
    Object.values(instances).map((instance) => instance.placement.seats),
  ]);
  useEffect(() => {
    const asking = new AbortController();
    call("GET", "topology/losses", undefined, asking.signal).then(
      (answer) => setLosses(answer.losses),
      () => {}, // the other facts of the panel do not depend on it
    );
    return () => asking.abort();
  }, [facts]);
  const lines = Object.entries(losses).flatMap(([id, loss]) => [
    ...(loss.models.length > 0 ? [`${nodeName(id)} has the only copy of layers of ${listed(loss.models.map(shortModel))}.`] : []),
    ...loss.instances
      .filter((one) => !loss.models.includes(one.model_id))
      .map((one) => `Without ${nodeName(id)}, ${shortModel(one.model_id)} does not fit: ${one.explanation}`),
  ]);
  if (lines.length === 0 || Object.keys(nodes).length < 2) return null;
  return html`<section>
    <h2>If a node leaves</h2>
    <ul>${lines.map((line) => html`<li key=${line}>${said(line)}</li>`)}</ul>
  </section>`;
}
