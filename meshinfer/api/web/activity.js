// What this node answers now and has answered last, for every client of its API. There is no text in it.

import { ago, count, percent, seconds, shortModel, speed } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { nodeTime, useLive } from "./live.js";

const SHOWN_SECONDS = 60;
const PHASES = {
  planning: "choosing nodes",
  placing: "reserving memory",
  loading: "loading the model",
  queued: "queued",
  prefill: "reading the prompt",
  repairing: "repairing",
  answering: "answering",
};

export function Activity() {
  const all = Object.entries(useLive().requests).sort(([, one], [, other]) => other.started - one.started);
  const running = all.filter(([, one]) => one.state === "running");
  const ended = all.filter(([, one]) => one.state !== "running");
  const history = useSpeed(all.map(([, one]) => one));
  const queued = running.filter(([, one]) => one.phase === "queued").length;
  return html`<div class="page">
    <h1>Activity</h1>
    <p class="hint">Requests that this node received, from this page and from every program. No text is kept.</p>
    <dl class="facts big">
      <div><dt>Now</dt><dd>${speed(history.at(-1) ?? 0)}</dd></div>
      <div><dt>Running</dt><dd>${running.length - queued}</dd></div>
      <div><dt>Queued</dt><dd>${queued}</dd></div>
    </dl>
    <${Chart} values=${history} />
    <section>
      <h2>Running</h2>
      ${running.length === 0 && html`<p class="empty">No request is running.</p>`}
      <ul class="cards">${running.map(([id, one]) => html`<${Running} key=${id} id=${id} request=${one} />`)}</ul>
    </section>
    <section>
      <h2>Last requests</h2>
      ${ended.length === 0 ? html`<p class="empty">None yet.</p>` : html`<${Ended} requests=${ended} />`}
    </section>
  </div>`;
}

function Running({ request }) {
  const { phase, phase_done: done } = request;
  return html`<li class="card">
    <div class="row">
      <h3 class="grow">${shortModel(request.model_id)}</h3>
      <span class="tag busy">${PHASES[phase] ?? phase}${done > 0 && ` ${percent(done)}`}</span>
    </div>
    ${done > 0 && html`<progress value=${done} aria-label=${PHASES[phase]} />`}
    <p>
      ${count(request.prompt_tokens, "token")} in, ${request.output_tokens} out${request.tokens_per_second && ` · ${speed(request.tokens_per_second)}`}
      ${" "}<small>${request.client} · ${request.route}</small>
    </p>
  </li>`;
}

const RESULTS = { complete: ["good", "complete"], failed: ["bad", "failed"], cancelled: ["", "cancelled"] };

function Ended({ requests }) {
  return html`<div class="scroll" tabindex="0" role="region" aria-label="Last requests">
    <table class="stack">
      <thead><tr>
        <th scope="col">When</th><th scope="col">Model</th><th scope="col">Client</th><th scope="col">Tokens</th>
        <th scope="col">First token</th><th scope="col">Speed</th><th scope="col">Result</th>
      </tr></thead>
      <tbody>${requests.map(([id, one]) => {
        const [tone, words] = RESULTS[one.state];
        return html`<tr key=${id}>
          <td data-label="When">${ago(one.started, nodeTime())}</td>
          <td data-label="Model">${shortModel(one.model_id)}</td>
          <td data-label="Client">${one.client || "unknown"}</td>
          <td data-label="Tokens">${one.prompt_tokens} in, ${one.output_tokens} out</td>
          <td data-label="First token">${one.first_token_seconds === null ? "–" : seconds(one.first_token_seconds)}</td>
          <td data-label="Speed">${one.tokens_per_second ? speed(one.tokens_per_second) : "–"}</td>
          <td data-label="Result"><span class=${`tag ${tone}`}>${words}${one.error_code && `: ${one.error_code}`}</span>${one.repairs > 0 && html` <span class="tag">survived ${count(one.repairs, "loss", "losses")}</span>`}</td>
        </tr>`;
      })}</tbody>
    </table>
  </div>`;
}

/** Tokens per second of all requests together, one value for each of the last seconds. */
function useSpeed(requests) {
  const total = useRef(0);
  total.current = requests.reduce((sum, one) => sum + one.output_tokens, 0);
  const [history, setHistory] = useState([]);
  useEffect(() => {
    let before = total.current;
    const timer = setInterval(() => {
      const now = total.current;
      const made = Math.max(0, now - before); // old requests drop out of the list
      before = now;
      setHistory((values) => [...values, made].slice(-SHOWN_SECONDS));
    }, 1000);
    return () => clearInterval(timer);
  }, []);
  return history;
}

function Chart({ values }) {
  const most = Math.max(10, ...values);
  const offset = SHOWN_SECONDS - values.length;
  return html`<svg class="chart" viewBox=${`0 0 ${SHOWN_SECONDS} 20`} preserveAspectRatio="none" role="img" aria-label="Tokens per second in the last minute">
    ${values.map((value, index) => html`<rect x=${offset + index + 0.1} width="0.8" y=${20 - (20 * value) / most} height=${(20 * value) / most} />`)}
  </svg>`;
}
