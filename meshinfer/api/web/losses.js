// The "If a node is lost" section. For each node, it predicts how long the models would pause and what the mesh would
// lose, so that users can check before closing a laptop. It also lists the layers that no live node has.

import { count, layerRanges, listed, seconds, shortModel, speed } from "./format.js";
import { html, said, useState } from "./html.js";
import { nodeName, useLive } from "./live.js";
import { usePolled } from "./polling.js";
import { Problem } from "./problem.js";
import { getAgain } from "./pulls.js";

function pause({ node_id: node, model_id: model, pause_seconds: expected, seats, evicts = [], shrinks_cache: shrinks, from_disk: disk, tokens_per_second: rate, wait_seconds: wait = 0, speeds }) {
  const backups = [...new Set(seats.map(backup))].join("; ");
  const costs = `${evicts.length ? ` and evicts ${listed(evicts.map(shortModel))}` : ""}${shrinks ? ", with a smaller KV cache afterwards" : ""}`;
  const after = `${disk ? ", then goes on from disk" : rate ? ", then goes on" : ""}${rate ? ` at about ${speed(rate)}` : ""}${disk ? `, up to ${count(disk.longest_tokens, "token")}` : ""}`;
  const about = `about ${seconds(Math.max(1, expected + wait))}${speeds === "borrowed" ? " if the unmeasured GPU is as fast" : ""}`;
  const length = speeds === "assumed" ? "an unknown time (a laptop's speed is not measured yet)" : about;
  return `Without ${nodeName(node)}, ${shortModel(model)} pauses for ${length}${costs}${after}: ${backups}.`;
}

function backup({ backup_node_id: node, has_replica: hasReplica, behind_tokens: behind, standby }) {
  if (node === null) return "no node has a replica of its cache";
  const replica = `has ${hasReplica ? "a" : "no"} replica of its cache${hasReplica && behind ? `, ${count(behind, "token")} behind` : ""}`;
  return `${nodeName(node)} ${standby === "ready" ? "is on standby and " : ""}${replica}`;
}

const waits = (why) => (why ? `. It waits instead of running from disk, because ${why}.` : "");

export function Losses() {
  const { nodes, models, instances } = useLive();
  const [{ losses, lost_layers: lost, failovers = [] }, setAnswer] = useState({ losses: {}, lost_layers: {} });
  // Refetch the loss forecast whenever the live nodes, their model files or the loaded instances change.
  const facts = JSON.stringify([
    Object.keys(nodes),
    Object.values(models).map((model) => [model.node_ids, model.part_bytes]),
    Object.values(instances).map((instance) => instance.placement.seats),
  ]);
  // Poll as well, because replicas and standbys can change while `facts` stays the same.
  usePolled("topology/losses", setAnswer, facts);
  const lines = Object.entries(losses).flatMap(([id, loss]) => [
    ...Object.entries(loss.layers).map(([model, ranges]) => `${nodeName(id)} has the only copy of ${layerRanges(ranges)} of ${shortModel(model)}.`),
    ...loss.instances
      .filter((one) => !loss.models.includes(one.model_id))
      .map((one) => `Without ${nodeName(id)}, ${shortModel(one.model_id)} does not fit: ${one.explanation}${waits(one.not_from_disk)}`),
  ]);
  lines.unshift(...failovers.filter((one) => one.pause_seconds !== null).map(pause));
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
