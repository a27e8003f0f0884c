// What the mesh would lose with each node that cannot be spared: good to know before a lid is closed.
// Also the layers that it has lost already.

import { call } from "./api.js";
import { layerRanges, shortModel } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { nodeName, useLive } from "./live.js";
import { Problem } from "./problem.js";
import { getAgain } from "./pulls.js";

export function Losses() {
  const { nodes, models, instances } = useLive();
  const [{ losses, lost_layers: lost }, setAnswer] = useState({ losses: {}, lost_layers: {} });
  // The answer depends on who is there, who has which files, and what is loaded.
  const facts = JSON.stringify([
    Object.keys(nodes),
    Object.values(models).map((model) => [model.node_ids, model.part_bytes]),
    Object.values(instances).map((instance) => instance.placement.seats),
  ]);
  useEffect(() => {
    const asking = new AbortController();
    call("GET", "topology/losses", undefined, asking.signal).then(
      setAnswer,
      () => {}, // the other facts of the panel do not depend on it
    );
    return () => asking.abort();
  }, [facts]);
  const lines = Object.entries(losses).flatMap(([id, loss]) => [
    ...Object.entries(loss.layers).map(([model, ranges]) => `${nodeName(id)} has the only copy of ${layerRanges(ranges)} of ${shortModel(model)}.`),
    ...loss.instances
      .filter((one) => !loss.models.includes(one.model_id))
      .map((one) => `Without ${nodeName(id)}, ${shortModel(one.model_id)} does not fit: ${one.explanation}`),
  ]);
  const missing = Object.entries(lost).map(([model, ranges]) => {
    const sentence = `No live node has ${layerRanges(ranges)} of ${shortModel(model)}.`;
    return html`<${Problem} key=${model} error=${{ message: "Start the laptop that had them, or download the model again." }} sentence=${sentence} fix=${getAgain(model, true)} role=${null} />`;
  });
  return html`${missing}
    ${
      Object.keys(nodes).length > 1 &&
      lines.length > 0 &&
      html`<section><h2>If a node is lost</h2><ul>${lines.map((line) => html`<li key=${line}>${said(line)}</li>`)}</ul></section>`
    }`;
}
