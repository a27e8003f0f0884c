// The section that shows the on-disk prefix cache by node and model, with buttons to clear, enable or disable it.

import { call } from "./api.js";
import { ago, bytes, count, listed, shortModel } from "./format.js";
import { html, useState } from "./html.js";
import { Icon } from "./icons.js";
import { nodeTime, useLive } from "./live.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

const STATES = { off_for_node: "off", off_for_mesh: "off for the mesh" };

export function Cache() {
  const { nodes, nodeId } = useLive();
  const [answer, setAnswer] = useState(null);
  const [outcome, setOutcome] = useState(null); // the API's response to the last clear or switch
  const { run, busy, failure } = useAction();
  usePolled("cache", setAnswer, JSON.stringify([Object.keys(nodes), outcome]));
  if (!answer) return null;

  const change = (question, ...request) => {
    if (question && !confirm(question)) return;
    run(async () => setOutcome({ ...(await call(...request)), at: Date.now() }));
  };
  const clear = (model) => {
    const question = `Delete the prefix cache${model ? ` of ${shortModel(model)}` : ""} on all nodes? Conversations are then processed again.`;
    change(question, "DELETE", model ? `cache?${new URLSearchParams({ model })}` : "cache");
  };
  const toggle = (scope, where, isOn) => {
    const question = `Delete the cache on ${where}, and store no more? New batches and uploaded files are then refused there.`;
    const flip = () => change(isOn && question, "PUT", "cache", { enabled: !isOn, scope });
    return html`<button type="button" disabled=${busy} onClick=${flip}>Switch ${isOn ? "off" : "on"} for ${where}</button>`;
  };
  const own = answer.nodes.find((node) => node.node_id === nodeId);
  return html`<section class="cache">
    <h2>Prefix cache on disk</h2>
    <p class="hint">It lets a conversation continue at once after a restart or a failover. It is encrypted with the conversation itself, and has replicas on other laptops.</p>
    <ul class="cards">
      ${answer.nodes.map((node) => html`<${NodeCache} key=${node.node_id} node=${node} isOwn=${node === own} clear=${busy ? null : clear} />`)}
      ${answer.unreached.map(
        (node) => html`<li class="card" key=${node.node_id}>
          <div class="row"><h3 class="grow">${node.name}</h3><span class="tag bad">not reached</span></div>
        </li>`,
      )}
    </ul>
    <div class="row actions">
      <button type="button" disabled=${busy} onClick=${() => clear()}><${Icon} name="trash" />Clear the cache</button>
      ${own && toggle("node", "this node", own.state !== "off_for_node")}
      ${toggle("mesh", "all nodes", answer.mesh_enabled)}
    </div>
    <${Problem} ...${failure} />
    ${outcome && !failure && html`<${Outcome} ...${outcome} />`}
  </section>`;
}

function NodeCache({ node, isOwn, clear }) {
  return html`<li class="card">
    <div class="row">
      <h3 class="grow">${node.name}${isOwn && html` <small>this node</small>`}</h3>
      ${
        node.state === "on"
          ? html`<span class="figure">${bytes(node.size_bytes)} <small>of ${bytes(node.max_bytes)}</small></span>`
          : html`<span class="tag busy">${STATES[node.state] ?? node.state}</span>`
      }
    </div>
    ${node.models.map(
      ({ model_id: model, size_bytes: size, used_at: usedAt }) => html`<div class="row" key=${model}>
        <p class="grow">${shortModel(model)} <small>${bytes(size)}, used ${ago(usedAt, nodeTime())}</small></p>
        <button type="button" class="quiet" disabled=${!clear} aria-label=${`Clear the cache of ${shortModel(model)}`} onClick=${() => clear(model)}>Clear</button>
      </div>`,
    )}
  </li>`;
}

function Outcome({ nodes, unreached }) {
  const staysOff = (state, until) => {
    const names = nodes.filter((node) => node.state === state).map((node) => node.name);
    return names.length > 0 ? ` It stays off on ${listed(names)}, until it is switched on ${until}.` : "";
  };
  const hasCleared = nodes.some((node) => "freed_bytes" in node);
  const freed = nodes.reduce((sum, node) => sum + (node.freed_bytes ?? 0), 0);
  return html`<p class="notice" role="status">
    ${hasCleared ? `Freed ${bytes(freed)} on ${count(nodes.length, "node")}.` : `Switched on.${staysOff("off_for_mesh", "for all nodes")}${staysOff("off_for_node", "there")}`}
    ${unreached.map((node) => ` ${node.name} was not reached, and follows when it is back.`)}
  </p>`;
}
