// Shows how much of the model's context a chat uses, with the message that is being written.

import { isDocument, isRead } from "./attachments.js";
import { BYTES_PER_TOKEN, canCount, countTokens, fitting, roomIn, sizeOf, withFiles } from "./files.js";
import { count, listed, shortModel } from "./format.js";
import { html, useEffect, useMemo, useState } from "./html.js";
import { contextOf } from "./live.js";

const IMAGE_TOKENS = 500; // An image takes a few hundred to a few thousand, depending on the model.

const estimate = (text, images = 0) => Math.ceil(sizeOf({ text }) / BYTES_PER_TOKEN) + images * IMAGE_TOKENS;

let lastCount = {}; // Without it, the figure would change when the counted attachments are sent.

/** An estimate for a sent message. It uses the tokens that a response has streamed, and the node's count of documents. */
function tokensIn(message, model) {
  if (message.role === "assistant") return Math.max((message.earlierTokens ?? 0) + (message.stats?.tokens ?? 0), estimate(message.content));
  const isCounted = lastCount.tokens && lastCount.model === model && lastCount.attached === withFiles({ ...message, content: "" });
  return isCounted ? lastCount.tokens + estimate(message.content, message.images?.length) : estimate(withFiles(message), message.images?.length);
}

/** The tokens of the sent messages: the latest usage that the node reported, and an estimate for those after it. */
function sentTokens(messages, model) {
  const at = messages.findLastIndex((message) => message.stats?.used);
  const later = messages.slice(at + 1).map((message) => tokensIn(message, model));
  return { tokens: later.reduce((sum, one) => sum + one, messages[at]?.stats.used ?? 0), isExact: later.length === 0 && messages[at]?.model === model };
}

/**
 * Returns `{context, used, isExact, warning, isTooLong, isCounting, shorter}` for a chat with an unsent `text` and `attachments`.
 * `shorter` lists the documents to cut, each with the `pages` that would fit, if the message is too long.
 * `isCounting` means that the attachments may turn out too long. `context` is null while it is unknown.
 */
export function useContextUse(model, messages, text, attachments) {
  const sent = useMemo(() => sentTokens(messages, model), [messages.length, messages.at(-1), model]);
  const attached = useMemo(() => withFiles({ files: attachments.filter(isDocument) }), [attachments]);
  const [counted, setCounted] = useState({});
  const mayCount = Boolean(attached) && canCount(model);
  useEffect(() => {
    if (!mayCount) return undefined;
    const counting = new AbortController();
    countTokens(attached, model, counting.signal).then((found) => counting.signal.aborted || setCounted((lastCount = { model, attached, ...found })));
    return () => counting.abort();
  }, [model, attached, mayCount]);
  const known = counted.model === model && counted.attached === attached ? counted : null;
  const attachedBytes = useMemo(() => sizeOf({ text: attached }), [attached]);
  const context = known?.context ?? contextOf(model);
  const read = attachments.filter(isRead);
  const images = read.flatMap((one) => one.images).length;
  const unsent = (known?.tokens ?? Math.ceil(attachedBytes / BYTES_PER_TOKEN)) + estimate(text, images);
  const used = sent.tokens + unsent;
  const isCounting = mayCount && !known && attachedBytes > (context ?? 0); // A token has at least one byte.
  const isOver = (tokens) => read.length > 0 && !isCounting && context !== null && tokens > context;
  const tokensOf = (one) => (one.text.length / attached.length) * (unsent - estimate(text, images)) + one.images.length * IMAGE_TOKENS;
  const documents = read.filter(isDocument);
  const cuts = isOver(unsent) ? cutsOf(documents, tokensOf, unsent - roomIn(context)) : [];
  const warning = isOver(unsent)
    ? `This message has about ${count(unsent, "token")}, and ${shortModel(model)} takes ${context.toLocaleString("en")}. ${cuts.map((one) => one.sentence).join(" ") || adviceOn(documents)}`
    : isOver(used) && "With this message the chat outgrows the context. Its oldest messages are dropped; if its documents do not fit, start a new chat.";
  return { context, used, isExact: sent.isExact && unsent === 0, warning, isTooLong: isOver(unsent), isCounting, shorter: cuts };
}

/** The documents to cut so that `excess` tokens go. Short ones stay whole, and the others share the rest. Empty if that fails. */
function cutsOf(documents, tokensOf, excess) {
  const waiting = documents.filter((one) => one.source).sort((one, other) => tokensOf(one) - tokensOf(other));
  let room = waiting.reduce((sum, one) => sum + tokensOf(one), -excess);
  while (waiting.length > 0 && tokensOf(waiting[0]) <= room / waiting.length) room -= tokensOf(waiting.shift());
  const fits = waiting.map((one) => fitting(one, room / waiting.length / tokensOf(one)));
  return fits.every(Boolean) ? waiting.map((one, index) => ({ ...one, ...fits[index] })) : [];
}

/** What to do about a message that the page cannot shorten. It has no file of a message that was sent before a reload. */
function adviceOn(documents) {
  const lost = documents.filter((one) => !one.source && !one.name.startsWith("Pasted text ")).map((one) => one.name);
  if (lost.length > 0) return `To choose pages, remove ${listed(lost)} and add ${lost.length > 1 ? "them" : "it"} again. Or choose a model with a longer context.`;
  return `${documents.some((one) => one.allSections?.length > 1) ? "Choose fewer pages, remove" : "Remove"} a file, or choose a model with a longer context.`;
}

export function ContextMeter({ context, used, isExact }) {
  if (!context || used === 0) return null;
  const words = `${isExact ? "" : "about "}${used.toLocaleString("en")} of ${count(context, "token")}`;
  return html`<p class=${used > context ? "context full" : "context"} title="How much of the model's context this chat uses">
    <meter max=${context} value=${used} aria-label="Context used" aria-valuetext=${words} /><span aria-hidden="true">${words}</span>
  </p>`;
}
