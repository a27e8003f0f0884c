// The section that shows the caller's batches and others' running ones, and cancels them. It polls only while it is shown.

import { call, send } from "./api.js";
import { Code } from "./code.js";
import { download } from "./download.js";
import { ago, count, seconds, shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { nodeTime } from "./live.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

// The interval while a batch runs. Each poll makes the node ask all others.
const RUNNING_POLL_MS = 3000;
const SHOWN_ENDED = 5;
const RUNNING = { validating: "checking", in_progress: "running", finalizing: "finishing", cancelling: "cancelling" };
const TONES = { completed: "good", failed: "bad", expired: "bad" };

/** `hasRequests`: this node is running requests of a batch, so the list must not wait for its next poll. */
export function Batches({ hasRequests }) {
  const [batches, setBatches] = useState([]);
  const [cancellations, setCancellations] = useState(0);
  const { run, busy, failure } = useAction();
  const running = batches.filter((one) => one.status in RUNNING);
  const ended = batches.filter((one) => !(one.status in RUNNING)).slice(0, SHOWN_ENDED);
  usePolled(`v1/batches?limit=10000&others=true&max_ended=${SHOWN_ENDED}`, (page) => setBatches(page.data), `${cancellations} ${hasRequests}`, running.length ? RUNNING_POLL_MS : undefined);
  if (batches.length === 0) return null;

  const cancel = (batch) => {
    if (!confirm(`Cancel ${nameOf(batch)}? The results so far are kept.`)) return;
    run(async () => {
      await call("POST", `v1/batches/${batch.id}/cancel`, {});
      setCancellations((number) => number + 1);
    });
  };
  return html`<section class="batches">
    <h2>Batches</h2>
    <ul class="cards">${[...running, ...ended].map((one) => html`<${Batch} key=${one.id} batch=${one} cancel=${busy ? null : cancel} />`)}</ul>
    <${Problem} ...${failure} />
  </section>`;
}

function Batch({ batch, cancel }) {
  const { status, waiting_for: cause, request_counts: { total, completed, failed } } = batch;
  const done = completed + failed;
  const isWorking = status === "in_progress" && !cause && completed > 0 && done < total;
  const left = isWorking ? ((total - done) * (nodeTime() - batch.in_progress_at)) / done : 0;
  const facts = [
    `${completed.toLocaleString("en")} of ${count(total, "request")} done`,
    failed > 0 && `${failed.toLocaleString("en")} ${["cancelled", "expired"].includes(status) ? "without a result" : "failed"}`,
    left >= 1 && `about ${seconds(left)} left`,
  ];
  const note = cause ?? batch.errors?.data?.[0]?.message;
  return html`<li class="card">
    <div class="row">
      <h3 class="grow">${nameOf(batch)}</h3>
      <span class=${`tag ${status in RUNNING ? "busy" : (TONES[status] ?? "")}`}>${cause ? "waiting" : (RUNNING[status] ?? status)}</span>
      ${status in RUNNING && status !== "cancelling" &&
        html`<button type="button" disabled=${!cancel} aria-label=${`Cancel ${nameOf(batch)}`} onClick=${() => cancel(batch)}>Cancel</button>`}
    </div>
    ${status in RUNNING && total > 0 && html`<progress value=${done / total} aria-label="Finished requests" />`}
    <p>${facts.filter(Boolean).join(" · ")} <small>${shortModel(batch.model ?? "")} · started ${ago(batch.created_at, nodeTime())}</small></p>
    ${note && html`<p class="hint">${said(note)}</p>`}
    ${!(status in RUNNING) && (batch.output_file_id || batch.error_file_id) && html`<${Results} batch=${batch} />`}
  </li>`;
}

/** The ways to collect an ended batch: the command, which writes a table on the laptop that has the input, or its files. */
function Results({ batch }) {
  const { run, busy, failure } = useAction();
  const get = (kind, id) => run(async () => download(await (await send("GET", `v1/files/${id}/content`)).blob(), `${batch.id.slice(0, 14)}.${kind}.jsonl`));
  const files = [["results", batch.output_file_id], ["errors", batch.error_file_id]].filter(([, id]) => id);
  return html`<p class="hint">This command writes its results:</p>
    <${Code} language="text" text=${`meshinfer batch collect ${batch.id}`} />
    <div class="row actions">${files.map(([kind, id]) => html`<button type="button" disabled=${busy} onClick=${() => get(kind, id)}>Download the ${kind}</button>`)}</div>
    <${Problem} ...${failure} />`;
}

/** The input file's name, which `meshinfer batch` sends, or the start of the id. Only the sender gets the name. */
function nameOf(batch) {
  return batch.metadata?.name || `${batch.id.slice(0, 14)}${batch.input_file_id ? "" : " of somebody else"}`;
}
