// Displays an error as one sentence, a button that applies the remedy, and the full message in collapsed details.

import { Copy } from "./copy.js";
import { shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { Icon } from "./icons.js";

export const ADD_NODE = { label: "Add a laptop", href: "#/connect/add" };
const SEE_MODELS = { label: "Choose another model", href: "#/models" };
const NEW_CHAT = { label: "Start a new chat", href: "#/chat" };
const DOCTOR = { copy: "meshinfer doctor" };
const FINAL = [400, 403, 404, 413]; // The same request would get the same status again.
const MOST_CHARACTERS = 200; // maximum length of a summary: four lines on a phone

/**
 * Error code (api/errors.py) → [function from the model's name to a sentence, fix]. The default fix is to try again.
 */
const KNOWN = {
  no_room: [(model) => `The mesh has too little free memory for ${model}.`, ADD_NODE],
  context_length_exceeded: [(model) => `This message is too long for ${model}.`, SEE_MODELS],
  body_too_large: [() => "This conversation is too large to send.", NEW_CHAT],
  no_chat_template: [(model) => `${model} is a base model without a chat template.`, SEE_MODELS],
  corrupt_model: [(model) => `The files of ${model} are damaged.`, SEE_MODELS],
  queue_full: [() => "Too many requests are waiting."],
  node_leaving: [() => "This node is shutting down."],
  peer_lost: [() => "A laptop that was needed stopped responding."],
  generation_failed: [() => "Generation failed."],
  deadline_exceeded: [() => "The mesh made no progress for too long."],
  instance_not_found: [(model) => `${model} is not loaded any more.`],
  protocol_error: [() => "Two nodes use incompatible protocols.", DOCTOR],
  internal: [() => "This node had an internal error."],
};

/**
 * Error reason → [sentence function, fix]. Takes precedence over KNOWN. Without a sentence, the error's summary is
 * shown.
 */
const REASONS = {
  memory: KNOWN.no_room,
  context_memory: [() => "The mesh has too little memory for a message this long.", ADD_NODE],
  documents: [(model) => `This message and the chat's documents are too long for ${model}.`, NEW_CHAT],
  disk: [(model, node) => `The disk${node ? ` of ${node}` : ""} is too full for ${model}.`, { label: "Choose models to delete", href: "#/models" }],
  pinned: [null, { label: "Choose a model to unload", href: "#/models" }],
  needed_by_batch: [null, { label: "Show the batches", href: "#/activity" }],
  node_away: [],
  node_paused: [],
  needs_token: [],
  busy: [],
  no_plan: [],
  load_failed: [],
  faulty_gpu: [],
};

function known({ code, reason }) {
  return (code !== "queue_full" && REASONS[reason]) || (KNOWN[code] ?? []);
}

/** Whether the button of this error is "Try again". */
export function retries(error, fix) {
  return !(fix ?? known(error)[1]);
}

/** Turn an error summary into a sentence: add a full stop, or truncate a long summary between words. */
function ended(text) {
  if (text.length > MOST_CHARACTERS) return `${text.slice(0, MOST_CHARACTERS).replace(/\s+\S*$/, "")} …`;
  return /[.?]$/.test(text) ? text : `${text}.`;
}

/**
 * Derive `{summary, command}` from plain text, such as a log warning: its first clause and first command in backticks.
 */
function fieldsOfText(text) {
  const [summary] = text.trim().split(/; |(?<=[.?])\s+(?=[A-Z`])|\n/);
  const command = text.split("`").find((part, index) => index % 2 === 1 && part.startsWith("meshinfer "));
  return { summary, command };
}

/**
 * Shows an error with a button for its fix.
 *
 * - `error`: `{message, code, reason, node, summary, command}` (api/errors.py). An error that an earlier release
 *   stored has only the first two fields.
 * - `sentence`: overrides the error's default text.
 * - `fix`: overrides the default button. It is `{label, href}`, `{label, act}`, `{copy}` with a command, or false
 *   for no button, as for a past error.
 * - `retry`: repeats the failed action.
 * - `advice`: further content, which is always visible.
 * - `role`: null for a lasting state, which screen readers should not announce.
 */
export function Problem({ error, model, sentence, fix, retry, role = "alert", advice, children }) {
  if (!error) return null;
  const { message, reason, node } = error;
  const { summary, command } = error.summary ? error : fieldsOfText(message);
  const [words, usualFix] = known(error);
  const shown = sentence ?? words?.(model ? shortModel(model) : "this model", node) ?? ended(summary);
  const isFinal = FINAL.includes(error.status) && reason !== "needs_token";
  const chosen = fix ?? usualFix ?? (retry && !isFinal ? { label: "Try again", act: retry } : command ? { copy: command } : !isFinal && DOCTOR);
  const hasMore = shown.replace(/\.$/, "") !== message.replace(/\.$/, "");
  return html`<div class="problem" role=${role}>
    <${Icon} name="warning" />
    <p>${sentence || words ? shown : said(shown)}</p>
    ${fix && reason === "context_memory" && html`<${Fix} ...${ADD_NODE} />`}
    ${chosen && html`<${Fix} ...${chosen} />`}
    ${advice && html`<div class="advice">${advice}</div>`}
    ${(hasMore || children) && html`<details><summary>Details</summary>${hasMore && html`<p>${said(message)}</p>`}${children}</details>`}
  </div>`;
}

function Fix({ label, href, act, copy }) {
  if (copy) return html`<${Copy} text=${copy} label=${html`Copy <code>${copy}</code>`} variant="" />`;
  return href ? html`<a class="button" href=${href}>${label}</a>` : html`<button type="button" onClick=${() => act()}>${label}</button>`;
}

/**
 * Hook for buttons that call the API. Returns `run(job)`, `clear()`, `busy`, and `failure` with the properties for
 * `Problem`.
 */
export function useAction() {
  const [state, setState] = useState({});
  const run = async (job) => {
    setState({ busy: true });
    try {
      await job();
      setState({});
    } catch (error) {
      setState({ failure: { error, retry: () => run(job) } });
    }
  };
  return { run, clear: () => setState({}), ...state };
}
