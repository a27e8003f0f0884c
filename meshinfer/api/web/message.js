// One chat message: its text, collapsed reasoning, progress during generation, and speed.

import { PHASES } from "./answer.js";
import { File } from "./attachments.js";
import { Copy } from "./copy.js";
import { count, listed, percent, seconds, shortModel, speed, timeLeft } from "./format.js";
import { html, said, useEffect, useState } from "./html.js";
import { Icon } from "./icons.js";
import { load } from "./lazy.js";
import { nodeName, useLive, weightsOf, withCurrentPhase } from "./live.js";
import { Problem, retries } from "./problem.js";
import { causeOf, Route } from "./route.js";
import { Thumbnails } from "./thumbnails.js";

const LONG_CHARACTERS = 1200;
const LONG_LINES = 16;

/**
 * Renders one chat message. The actions `again`, `goOn`, `edit`, `show` and `fix` are passed only when they are
 * available. `show` takes a version number. `fix` is the remedy for the message's error. `isReplaced` means that an
 * edit is about to supersede the message.
 */
export function Message({ message, writing, isReplaced, again, goOn, edit, show, fix }) {
  const classes = `message ${message.role}${isReplaced ? " replaced" : ""}`;
  if (message.role === "user") {
    const { files = [], images = [], unsent = [] } = message;
    return html`<article class=${classes} aria-label="You">
      ${edit && html`<button class="quiet" type="button" aria-label="Edit this message" title="Edit this message" onClick=${edit}><${Icon} name="edit" /></button>`}
      <div class="said">
        <${Thumbnails} images=${images.filter((image) => !image.of)} />
        ${files.map((file) => html`<${File} key=${file.name} file=${file} images=${images.filter((image) => image.of === file.name)} />`)}
        ${[...images, ...files].flatMap((one) => one.notices ?? []).map((notice) => html`<small role="note">${notice}</small>`)}
        ${unsent.length > 0 && html`<small role="note">Sent without ${listed(unsent)}, which could not be read.</small>`}
        ${message.content && html`<${Question} text=${message.content} />`}
        <${Versions} message=${message} show=${show} />
      </div>
    </article>`;
  }
  // The advice to ask another node is for programs. The page has moved by itself if it could.
  const text = (message.code === "node_leaving" && message.fields?.summary) || message.error;
  const failure = message.error && !writing && { ...message.fields, message: text, code: message.code };
  const isCut = message.stopped || message.unfinished || message.error || message.stats?.finish === "length";
  const mayGoOn = goOn && isCut && message.content;
  // Trying again would discard the text so far.
  const goesOnAsFix = mayGoOn && failure && retries(failure, fix);
  const remedy = goesOnAsFix ? { label: "Continue", act: goOn } : fix;
  return html`<article class=${classes} aria-label=${`Response from ${shortModel(message.model)}`}>
    ${message.dropped > 0 && html`<p class="event">This chat has outgrown the model's context, so it did not see the ${message.dropped > 1 ? `${message.dropped} oldest messages` : "oldest message"}. Documents and images stay.</p>`}
    ${message.lostImages?.length > 0 && html`<p class="event">This browser no longer has ${listed(message.lostImages)}, so the model did not get it.</p>`}
    ${(message.warnings ?? []).map((warning) => html`<p class="event">${said(`Warning: ${warning}`)}</p>`)}
    ${message.reasoning && html`<${Reasoning} message=${message} writing=${writing} />`}
    ${message.content && html`<${Formatted} text=${message.content} isGrowing=${writing} />`}
    ${writing && (message.phase || !(message.content || message.reasoning)) && html`<${Waiting} message=${message} />`}
    ${(message.pauses ?? []).map(
      (pause) =>
        html`<p class="event"><${Icon} name="mesh" />${loss(pause)} during this response. It resumed after ${seconds(pause.seconds)}.</p>`,
    )}
    ${message.unfinished && !writing && html`<p class="event">This response is incomplete, because the page was closed or reloaded.</p>`}
    ${message.stopped && html`<p class="event"><${Icon} name="stop" />Stopped.</p>`}
    ${failure && html`<${Problem} error=${failure} model=${message.model} fix=${again ? remedy : false} retry=${again} />`}
    <${Route} message=${message} />
    <footer>
      <${Versions} message=${message} show=${show} />
      <${Figures} message=${message} />
      ${!writing && message.content && html`<${Copy} text=${message.content} />`}
      ${mayGoOn && !goesOnAsFix && html`<button class="quiet" type="button" onClick=${goOn}><${Icon} name="next" />Continue</button>`}
      ${again && !(failure && retries(failure, remedy)) && html`<button class="quiet" type="button" onClick=${again}><${Icon} name="retry" />Try again</button>`}
    </footer>
  </article>`;
}

function Versions({ message: { others, version }, show }) {
  if (!others?.length) return null;
  const step = (label, icon, to) => html`<button type="button" class="quiet" aria-label=${label} title=${label}
    disabled=${!show || to < 0 || to > others.length} onClick=${() => show(to)}><${Icon} name=${icon} /></button>`;
  return html`<span class="versions" role="group" aria-label="Versions">
    ${step("Previous version", "previous", version - 1)}${version + 1} / ${others.length + 1}${step("Next version", "next", version + 1)}
  </span>`;
}

/** The user's text. A long text is collapsed, because it was usually pasted and the response matters more. */
function Question({ text }) {
  const [open, setOpen] = useState(false);
  const isLong = text.length > LONG_CHARACTERS || text.split("\n", LONG_LINES + 1).length > LONG_LINES;
  if (!isLong) return html`<p dir="auto">${text}</p>`;
  return html`<p dir="auto" class=${open ? null : "folded"}>${open ? text : text.slice(0, 2 * LONG_CHARACTERS)}</p>
    <button type="button" class="quiet" aria-expanded=${open} onClick=${() => setOpen(!open)}>${open ? "Show less" : "Show all"}</button>`;
}

function loss({ nodes, how = "lost" }) {
  if (!nodes?.length) return "A part of the model moved or restarted";
  return `${listed(nodes)} ${how === "left" ? how : `${nodes.length > 1 ? "were" : "was"} ${how}`}`;
}

// Splits reasoning into blocks of about 2000 characters, so that the browser lays out only the block that changed.
const PARTS = /[^]{2000}[^\n]*\n|[^]+/g;

/** Renders a response as Markdown. Plain text is shown until the Markdown module, imported on first use, has loaded. */
function Formatted({ text, isGrowing }) {
  const [Markdown, setMarkdown] = useState(null);
  useEffect(() => {
    load("markdown").then((module) => setMarkdown(() => module?.Markdown));
  }, []);
  return Markdown ? html`<${Markdown} text=${text} isGrowing=${isGrowing} />` : html`<p class="raw" dir="auto">${text}</p>`;
}

function Reasoning({ message, writing }) {
  const thinks = writing && !message.content;
  const time = message.thinking ? ` for ${seconds(message.thinking)}` : "";
  return html`<details class="reasoning">
    <summary>${thinks ? `Thinking${time} …` : `Thought${time}`}</summary>
    <p class="raw" dir="auto">${message.reasoning.match(PARTS).map((part) => html`<span class="lines">${part}</span>`)}</p>
  </details>`;
}

/** Shows the node's progress before the first token and while the response is paused. */
function Waiting({ message }) {
  const { requests, instances, interruptions } = useLive();
  // Find the request in the live state, because its stream reports no phase for the first seconds
  // (docs/reference/http-api.md).
  const own = Object.values(requests)
    .map(withCurrentPhase)
    .filter((one) => one.state === "running" && one.client === "browser" && one.model_id === weightsOf(message.model))
    .sort((one, other) => other.started - one.started)[0];
  const phase = message.phase || (own?.waits_for && `Waiting for ${own.waits_for}`) || PHASES[own?.phase] || "Waiting for the first token";
  const done = message.phase ? message.done : (own?.phase_done ?? 0);
  const instance = Object.values(instances).find((one) => one.model_id === weightsOf(message.model));
  const where = instance && phase === PHASES.loading ? ` on ${placesOf(instance)}` : "";
  const cause = message.isFailover ? `${loss(causeOf(message) ?? message.cause ?? {})}. ` : "";
  const outlook = message.isAwaiting ? "The response is paused and will resume by itself." : `${cause}The response will resume shortly.`;
  // Prefer the interruption report from /events, which has a countdown. Fall back on the response stream's report, the
  // only one that covers a wait caused by this conversation's length.
  const report = interruptions[weightsOf(message.model)];
  const interruption = ["wait", "repair", "switch"].includes(report?.next_step) ? report.text : message.interruption;
  return html`<div class="waiting">
    <span class="dots" aria-hidden="true"><i /><i /><i /></span>
    <span>
      ${interruption ? html`<strong>${said(interruption)}</strong> ` : message.content && html`<strong>${outlook}</strong> `}
      ${phase}${where}${done > 0 ? `: ${percent(done)}${where && timeLeft(instance)}` : " …"}
    </span>
    ${done > 0 && html`<progress value=${done} aria-label=${phase} />`}
  </div>`;
}

function placesOf(instance) {
  return listed([...new Set(instance.seats.map((seat) => nodeName(seat.node_id)))]);
}

function Figures({ message: { stats, model, earlierTokens = 0 } }) {
  if (!stats) return null;
  const parts = [
    shortModel(model),
    stats.speed && speed(stats.speed),
    stats.first !== null && `first token after ${seconds(stats.first)}`,
    count(earlierTokens + stats.tokens, "token"),
    stats.finish === "length" && "ended at the length limit",
  ];
  return html`<span class="figures">${parts.filter(Boolean).map((part) => html`<span>${part}</span>`)}</span>`;
}
