// An error as people see it: one sentence, a button that fixes it, and the agent's whole text folded below.

import { Copy } from "./copy.js";
import { shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { Icon } from "./icons.js";

export const ADD_NODE = { label: "Add a laptop", href: "#/connect/add" };
const SEE_MODELS = { label: "Choose another model", href: "#/models" };
const DOCTOR = { copy: "meshinfer doctor" };
const MOST_CHARACTERS = 200; // four lines on a phone

/** By error code (api/errors.py): the sentence, given the model's name, and the fix unless that is to try again. */
const KNOWN = {
  no_room: [(model) => `The mesh has too little free memory for ${model}.`, ADD_NODE],
  context_length_exceeded: [(model) => `This message is too long for ${model}.`, SEE_MODELS],
  body_too_large: [() => "This conversation is too large to send.", { label: "Start a new chat", href: "#/chat" }],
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

/** The same by reason, which takes precedence. Without a sentence, the error's summary is shown. */
const REASONS = {
  memory: KNOWN.no_room,
  context_memory: [() => "The mesh has too little memory for a message this long.", ADD_NODE],
  disk: [(model, node) => `The disk${node ? ` of ${node}` : ""} is too full for ${model}.`, { label: "Choose models to delete", href: "#/models" }],
  pinned: [null, { label: "Choose a model to unload", href: "#/models" }],
  node_away: [],
  node_paused: [],
  needs_token: [],
  busy: [],
  no_plan: [],
  load_failed: [],
};

function known({ code, reason }) {
  return (code !== "queue_full" && REASONS[reason]) || (KNOWN[code] ?? []);
}

/** Whether the button of this error is "Try again". */
export function retries(error, fix) {
  return !(fix ?? known(error)[1]);
}

/** A clause of the agent as a sentence. A long one is cut between words. */
function ended(text) {
  if (text.length > MOST_CHARACTERS) return `${text.slice(0, MOST_CHARACTERS).replace(/\s+\S*$/, "")} …`;
  return /[.?]$/.test(text) ? text : `${text}.`;
}

/** For a text without fields, such as a warning of the log: its first clause, and the first command that it marks as code. */
function fieldsOfText(text) {
  const [summary] = text.trim().split(/; |(?<=[.?])\s+(?=[A-Z`])|\n/);
  const command = text.split("`").find((part, index) => index % 2 === 1 && part.startsWith("meshinfer "));
  return { summary, command };
}

/**
 * `error`: `{message, code}`, and `{reason, node, summary, command}` unless an earlier release has stored it (api/errors.py).
 * `sentence` and `fix` replace those that follow from it; a fix is `{label, href}`, `{label, act}` or `{copy}` with a command,
 * or false for a past error. `retry` repeats what failed. `role` is null for a lasting state, which screen readers should not announce.
 */
export function Problem({ error, model, sentence, fix, retry, role = "alert", children }) {
  if (!error) return null;
  const { message, reason, node } = error;
  const { summary, command } = error.summary ? error : fieldsOfText(message);
  const [words, usualFix] = known(error);
  const shown = sentence ?? words?.(model ? shortModel(model) : "this model", node) ?? ended(summary);
  const chosen = fix ?? usualFix ?? (retry ? { label: "Try again", act: retry } : command ? { copy: command } : DOCTOR);
  const hasMore = shown.replace(/\.$/, "") !== message.replace(/\.$/, "");
  return html`<div class="problem" role=${role}>
    <${Icon} name="warning" />
    <p>${sentence || words ? shown : said(shown)}</p>
    ${fix && reason === "context_memory" && html`<${Fix} ...${ADD_NODE} />`}
    ${chosen && html`<${Fix} ...${chosen} />`}
    ${(hasMore || children) && html`<details><summary>Details</summary>${hasMore && html`<p>${said(message)}</p>`}${children}</details>`}
  </div>`;
}

function Fix({ label, href, act, copy }) {
  if (copy) return html`<${Copy} text=${copy} label=${html`Copy <code>${copy}</code>`} look="" />`;
  return href ? html`<a class="button" href=${href}>${label}</a>` : html`<button type="button" onClick=${() => act()}>${label}</button>`;
}

/** For buttons that call the API: `run(job)`, whether it is running, and the properties of `Problem` if it failed. */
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
