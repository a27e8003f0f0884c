// The Activity page: this node's running and recent requests, from every API client, and the mesh's batches.
// It shows no prompts or responses.

import { Batches } from "./batches.js";
import { Chart } from "./chart.js";
import { ago, count, listed, percent, seconds, shortModel, speed } from "./format.js";
import { html } from "./html.js";
import { nodeName, nodeTime, useLive, withCurrentPhase } from "./live.js";
import { speedHistory, speedOf } from "./traffic.js";

const SHOWN_MINUTES = 5;
// Time span of one bar. The node sends an event at least this often, so the chart needs no timer.
const BAR_SECONDS = 5;
const PHASES = {
  planning: "choosing nodes",
  placing: "reserving memory",
  loading: "loading the model",
  queued: "queued",
  prefill: "processing the prompt",
  repairing: "choosing other nodes",
  answering: "generating",
  embedding: "computing",
};

export function Activity() {
  const live = useLive();
  const all = Object.entries(live.requests).map(([id, one]) => [id, withCurrentPhase(one)]).sort(([, one], [, other]) => other.started - one.started);
  const running = all.filter(([, one]) => one.state === "running");
  const ended = all.filter(([, one]) => one.state !== "running");
  const requests = all.map(([, one]) => one);
  const history = speedHistory(requests, Math.ceil(nodeTime() / BAR_SECONDS) * BAR_SECONDS, (SHOWN_MINUTES * 60) / BAR_SECONDS, BAR_SECONDS);
  const queued = running.filter(([, one]) => one.phase === "queued").length;
  const single = running.filter(([, one]) => one.client !== "batch"); // a batch has one card for all its requests
  return html`<div class="page">
    <h1>Activity</h1>
    <p class="hint">Requests that this node received, from this page and from every program. No text is stored.</p>
    <dl class="facts big">
      <div><dt>Now</dt><dd>${speed(speedOf(requests))}</dd></div>
      <div><dt>Running</dt><dd>${running.length - queued}</dd></div>
      <div><dt>Queued</dt><dd>${queued}</dd></div>
    </dl>
    <${Chart} values=${history} minutes=${SHOWN_MINUTES} unit="tokens/s"
      empty=${html`No tokens in the last ${SHOWN_MINUTES} minutes. <a href="#/chat">Ask something</a>`} />
    <${Batches} hasRequests=${single.length < running.length} />
    <section>
      <h2>Running</h2>
      ${single.length === 0 && live.updatedAt > 0 && html`<p class="empty">No ${running.length > 0 && "other "}request is running.</p>`}
      <ul class="cards">${single.map(([id, one]) => html`<${Running} key=${id} id=${id} request=${one} />`)}</ul>
    </section>
    <section>
      <h2>Recent requests</h2>
      ${ended.length === 0 ? live.updatedAt > 0 && html`<p class="empty">None yet.</p>` : html`<${Ended} requests=${ended} />`}
    </section>
  </div>`;
}

const clientOf = ({ client, key }) => [client || "unknown", key].filter(Boolean).join(" of ");

function Running({ request }) {
  const { phase, phase_done: done } = request;
  return html`<li class="card">
    <div class="row">
      <h3 class="grow">${shortModel(request.model_id)}</h3>
      <span class="tag busy">${request.waits_for ? `waiting for ${request.waits_for}` : (PHASES[phase] ?? phase)}${done > 0 && ` ${percent(done)}`}</span>
    </div>
    ${done > 0 && html`<progress value=${done} aria-label=${PHASES[phase]} />`}
    <p>
      ${count(request.prompt_tokens, "token")} in, ${request.output_tokens} out${request.tokens_per_second && ` · ${speed(request.tokens_per_second)}`}
      ${" "}<small>${clientOf(request)} · ${request.route}</small>
    </p>
  </li>`;
}

const RESULTS = { complete: ["good", "complete"], failed: ["bad", "failed"], cancelled: ["", "cancelled"] };

function Ended({ requests }) {
  return html`<div class="scroll" tabindex="0" role="region" aria-label="Recent requests">
    <table class="stack">
      <thead><tr>
        <th scope="col">When</th><th scope="col">Model</th><th scope="col">Client</th><th scope="col">Computed by</th><th scope="col">Tokens</th>
        <th scope="col">First token</th><th scope="col">Speed</th><th scope="col">Result</th>
      </tr></thead>
      <tbody>${requests.map(([id, one]) => {
        const [tone, words] = RESULTS[one.state];
        return html`<tr key=${id}>
          <td data-label="When">${ago(one.started, nodeTime())}</td>
          <td data-label="Model">${shortModel(one.model_id)}</td>
          <td data-label="Client">${clientOf(one)}</td>
          <td data-label="Computed by">${listed([...new Set(one.node_ids)].map(nodeName)) || "–"}${one.helper_ids?.length > 0 &&
            html` <small>prefill with ${listed(one.helper_ids.map(nodeName))}</small>`}</td>
          <td data-label="Tokens">${one.prompt_tokens} in, ${one.output_tokens} out</td>
          <td data-label="First token">${one.first_token_seconds === null ? "–" : seconds(one.first_token_seconds)}</td>
          <td data-label="Speed">${one.tokens_per_second ? speed(one.tokens_per_second) : "–"}</td>
          <td data-label="Result"><span class=${`tag ${tone}`}>${words}${one.error_code && `: ${one.error_code.replaceAll("_", " ")}`}</span>${one.losses > 0 && html` <span class="tag">survived ${count(one.losses, "loss", "losses")}</span>`}</td>
        </tr>`;
      })}</tbody>
    </table>
  </div>`;
}
