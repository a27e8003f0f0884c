// An error as people see it: one sentence, a button that fixes it, and the agent's whole text folded below.

import { Copy } from "./copy.js";
import { shortModel } from "./format.js";
import { html, said, useState } from "./html.js";
import { Icon } from "./icons.js";

export const ADD_NODE = { label: "Add a laptop", href: "#/connect/add" };
const SEE_MODELS = { label: "Choose another model", href: "#/models" };
const DOCTOR = { copy: "meshinfer doctor" };

/** By error code (api/errors.py): the sentence, given the model's name, and the fix unless that is to try again. */
const KNOWN = {
  no_room: [(model) => `The mesh has too little free memory for ${model}.`, ADD_NODE],
  no_disk: [(model) => `The disk is too full for ${model}.`, { label: "Choose models to delete", href: "#/models" }],
  context_length_exceeded: [(model) => `This message is too long for ${model}.`, SEE_MODELS],
  no_room_for_context: [() => "The mesh has too little memory for a message this long.", ADD_NODE],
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
const INTERNAL_WORDS = /(?<!\S)(seat|epoch|instance|lease|runner)s?(?![\w/-])/;

/** Whether a message is within the model's own limit, but beyond the usable context (api/generation.py). */
function lacksMemoryForContext({ code, message }) {
  return code === "context_length_exceeded" && /the model allows \d+ tokens/.test(message);
}

function known({ code, message }) {
  if (code === "no_room" && / been (missing|paused) since /.test(message)) return []; // its own text names the laptop
  if (lacksMemoryForContext({ code, message })) return KNOWN.no_room_for_context;
  return KNOWN[code === "no_room" && /\bdisk\b/.test(message) ? "no_disk" : code] ?? [];
}

/** Whether the button of this error is "Try again". */
export function retries(error, fix) {
  return !(fix ?? known(error)[1]);
}

/** The cause in a text of the agent: `CAUSE; expected …. REMEDY.` (base/errors.py). Figures after a colon are details. */
function firstSentence(message) {
  const [cause] = message.trim().split(/; |(?<=[.?])\s+(?=[A-Z`])|\n/);
  const [short] = cause.length > 110 ? cause.split(": ") : [cause];
  return /[.?]$/.test(short) ? short : `${short}.`;
}

/**
 * `error`: `{message, code}`. `sentence` and `fix` replace those that follow from it; a fix is `{label, href}`, `{label, act}` or
 * `{copy}` with a command, or false for a past error. `retry` repeats what failed. `role` is null for a lasting state, which screen readers should not announce.
 */
export function Problem({ error, model, sentence, fix, retry, role = "alert", children }) {
  if (!error) return null;
  const { message } = error;
  const [words, usualFix] = known(error);
  const own = firstSentence(message);
  const shown = sentence ?? words?.(model ? shortModel(model) : "this model") ?? (INTERNAL_WORDS.test(own) ? "The mesh could not do this right now." : own);
  const command = message.match(/`(meshinfer [^`]+)`/)?.[1];
  const chosen = fix ?? usualFix ?? (retry ? { label: "Try again", act: retry } : command ? { copy: command } : DOCTOR);
  const hasMore = shown.replace(/\.$/, "") !== message.replace(/\.$/, "");
  return html`<div class="problem" role=${role}>
    <${Icon} name="warning" />
    <p>${sentence || words ? shown : said(shown)}</p>
    ${fix && lacksMemoryForContext(error) && html`<${Fix} ...${ADD_NODE} />`}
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
