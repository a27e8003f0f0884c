// The Mesh panel: a diagram and tables of the nodes and links, and a log of recent changes.

import { Cache } from "./cache.js";
import { ago, bandwidth, bytes, count, dayAndTime, percent, seconds } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { Icon } from "./icons.js";
import { freeBytes, inOrder, nodeColour, nodeName, nodeTime, useLive } from "./live.js";
import { Losses } from "./losses.js";
import { Pause } from "./pause.js";
import { Picture } from "./picture.js";
import { Problem } from "./problem.js";
import { Warnings } from "./warnings.js";

const AWAY = {
  suspect: ["busy", "is not responding"],
  distant: ["busy", "only other nodes reach it"],
  dead: ["bad", "lost"],
  left: ["", "left"],
  paused: ["busy", "is paused"],
};

// The warnings about a node's GPUs that fail altogether, or with one model.
function gpuFaults(node) {
  const ofModels = (node.model_faults ?? []).filter((fault) => fault.what);
  return [...(node.device_faults ?? []), ...ofModels.map((fault) => `${fault.what}. ${fault.do[0].toUpperCase()}${fault.do.slice(1)}.`)];
}

export function Mesh() {
  const { nodes, instances, news, nodeId, version, warnings, other_releases: otherReleases } = useLive();
  const cards = Object.values(nodes);
  const memory = cards.reduce((sum, node) => sum + node.memory_bytes, 0);
  const troubles = Object.keys(warnings).length + Object.keys(otherReleases).length + cards.filter((node) => node.warning || gpuFaults(node).length).length;
  const toDetails = () => document.getElementById("mesh-details").scrollIntoView();
  const mixed = new Set(cards.map(system)).size > 1;
  return html`<div class="stage">
    <header class="row">
      <h1>Mesh</h1>
      <span class="hint grow">${cards.length > 0 && `${bytes(memory)} of memory`}</span>
      <button type="button" class="quiet" onClick=${toDetails}>${troubles > 0 ? html`<span class="tag bad">${count(troubles, "warning")}</span>` : "Details"}<${Icon} name="down" /></button>
    </header>
    <${Picture} />
  </div>
  <div class="page" id="mesh-details">
    <${Warnings} />
    ${Object.values(otherReleases).map(({ node_id: id, summary, remedy }) => html`<${Problem} key=${id} error=${{ message: summary }} sentence=${`${summary}.`} advice=${said(`${remedy}.`)} fix=${false} role=${null} />`)}
    ${inOrder(nodes).map((id) => html`<${Troubles} key=${id} node=${nodes[id]} />`)}
    <${Away} />
    <${Losses} />
    <section>
      <h2>Nodes</h2>
      <div class="scroll" tabindex="0" role="region" aria-label="Nodes">
        <table class="stack">
          <thead><tr><th scope="col">Name</th><th scope="col">Computes on</th><th scope="col">Memory free</th><th scope="col">Other load</th><th scope="col">Layers</th></tr></thead>
          <tbody>
            ${inOrder(nodes)
              .map((id) => [id, nodes[id]])
              .map(
                ([id, node]) => html`<tr key=${id}>
                <th scope="row"><span class="name"><i class=${`swatch ${nodeColour(id)}`} />${nodeName(id)}</span>${id === nodeId && html` <small>this node</small>`}${node.paused && html` <span class="tag busy">paused</span>`}${mixed && html` <small>${system(node)}</small>`}</th>
                <td data-label="Computes on">${node.accelerator}${(node.devices ?? []).filter((device) => device.id !== "CPU").map((device) => html`<${Gpu} key=${device.id} device=${device} />`)}</td>
                <td data-label="Memory free">${bytes(freeBytes(id))} <small>of ${bytes(node.memory_bytes)}</small></td>
                <td data-label="Other load">${percent(node.load)}</td>
                <td data-label="Layers">${held(instances, id) || "none"}</td>
              </tr>`,
              )}
          </tbody>
        </table>
      </div>
    </section>
    <${Links} />
    <${Pause} />
    <${Cache} />
    <section>
      <h2>What happened</h2>
      ${news.length === 0 && html`<p class="empty">Nothing since you opened this page.</p>`}
      <ol class="news" aria-live="polite">${news.map((one) => html`<li key=${one.at + one.text}><time>${new Date(one.at * 1000).toLocaleTimeString("en-GB")}</time>${said(one.text)}</li>`)}</ol>
    </section>
    <p class="hint">meshinfer ${version}</p>
  </div>`;
}

const system = (node) => (node?.platform ?? "").split(" ")[0].replace("Darwin", "macOS");

function Troubles({ node }) {
  return html`
    ${node.warning && html`<${Problem} error=${{ message: `${node.name}: ${node.warning}` }} role=${null} />`}
    ${gpuFaults(node).map((fault) => html`<${Problem} error=${{ message: `${node.name}: ${fault}` }} role=${null} />`)}`;
}

/** Describe how many layers of each model a node runs, as in "12 of Llama-3.2-1B". */
function held(instances, id) {
  const layers = (one) => one.seats.reduce((sum, seat) => sum + (seat.node_id === id ? seat.end - seat.start : 0), 0);
  return Object.values(instances)
    .filter(layers)
    .map((one) => `${layers(one)} of ${one.model_id.split("/").at(-1)}`)
    .join(", ");
}

/** Advice shown when a Windows node blocks incoming connections. */
const ON_WINDOWS = "The cause is usually Defender Firewall or a public network. `meshinfer doctor` there prints the remedy.";

function Away() {
  const { members, nodes, links, nodeId } = useLive();
  const [, redraw] = useState(0);
  const away = Object.entries(members);
  const leaving = Object.entries(nodes).filter(([, node]) => node.leaving);
  const blocked = Object.entries(links).filter(([, link]) => link.blocked);
  const some = away.length + leaving.length + blocked.length > 0;
  useEffect(() => {
    const timer = some && setInterval(() => redraw((tick) => tick + 1), 1000);
    return () => clearInterval(timer);
  }, [some]);
  if (!some) return null;
  return html`<section>
    <h2>Away</h2>
    <ul class="cards">
      ${leaving.map(([id]) => html`<li class="card" key=${id}><h3>${nodeName(id)} <span class="tag busy">is leaving</span></h3><p>Others take over its layers.</p></li>`)}
      ${away.map(([id, member]) => {
        const [tone, words] = AWAY[member.state] ?? ["", member.state];
        const until = nodes[id]?.paused_until ? `It resumes by itself on ${dayAndTime(nodes[id].paused_until)}. ` : "";
        const toResume = `${until}You can resume it ${id === nodeId ? "below" : "in its own Mesh panel"}.`;
        return html`<li class="card" key=${id}>
          <h3>${nodeName(id)} <span class=${`tag ${tone}`}>${words}</span></h3>
          <p>${said(member.state === "paused" ? toResume : member.cause)} <small>(began ${ago(member.since, nodeTime())})</small></p>
        </li>`;
      })}
      ${blocked.map(
        ([id, link]) => html`<li class="card" key=${id}>
          <h3>${nodeName(link.target)} <span class="tag busy">half reachable</span></h3>
          <${Problem} role=${null} sentence=${`A firewall on ${nodeName(link.target)} seems to block ${nodeName(link.source)}.`}
            error=${{ message: system(nodes[link.target]) === "Windows" ? ON_WINDOWS : "It has to allow incoming TCP connections to meshinfer's port." }} />
        </li>`,
      )}
    </ul>
  </section>`;
}

function Links() {
  const links = Object.entries(useLive().links);
  if (links.length === 0) return null;
  return html`<section>
    <details>
      <summary>All links</summary>
      <div class="scroll" tabindex="0" role="region" aria-label="Links">
        <table>
          <thead><tr><th scope="col">From</th><th scope="col">To</th><th scope="col">Round trip</th><th scope="col">Bandwidth</th><th scope="col">Loss</th></tr></thead>
          <tbody>${links.map(
            ([id, link]) => html`<tr key=${id}>
              <td>${nodeName(link.source)}</td><td>${nodeName(link.target)}${link.relay && ` via ${nodeName(link.relay)}`}${link.interface && ` over ${link.interface}`}</td>
              <td>${seconds((link.latency_us * 2) / 1e6)}</td>
              <td>${link.bandwidth_gbps ? bandwidth(link.bandwidth_gbps) : "not measured yet"}</td>
              <td>${link.blocked ? html`<span class="tag bad">blocked: check its firewall</span>` : percent(link.loss)}</td>
            </tr>`,
          )}</tbody>
        </table>
      </div>
    </details>
  </section>`;
}

function Gpu({ device }) {
  const memory = device.shares_ram ? "shares the RAM" : `${bytes(device.memory_free_bytes)} of ${bytes(device.memory_bytes)} free`;
  return html`<div>${device.name} <small>${device.backend}, ${memory}</small></div>`;
}
