// Documents that a person adds to a question. The node reads them (POST /documents), and the page keeps their text.

import { call } from "./api.js";
import { entryState, findEntry } from "./failover.js";
import { contextOf, liveState, weightsOf } from "./live.js";

const MOST_TEXT_BYTES = 2_000_000; // size limit for a file's text; the browser's storage for conversations holds 5 MB
const MOST_FILE_BYTES = 200 * 2 ** 20; // the node's limit, checked here to spare the upload
export const BYTES_PER_TOKEN = 4; // for text that the node has not counted
const RESPONSE_TOKENS = 2048; // The advice leaves this much room for the response, or a quarter of a short context.
const COUNT_MS = 5_000; // After this time the estimate stays. Raising it delays a message that waits for the count.

/**
 * Read a document, or its chosen `pages`. Returns `{text, images: [{label, url}], notices, pages, sections, beginnings}`, as the route does.
 * Throws an Error that names the file and the cause. The error has `mayRetry` if the file was not at fault, and `sections`
 * and the `shorter` choice that suits `model` if fewer of them would do.
 */
export async function readDocument(file, name, model, takesImages, signal, pages) {
  if (file.size > MOST_FILE_BYTES) throw new Error(`${name} has ${Math.ceil(file.size / 2 ** 20)} MiB, and the limit is 200 MiB. Add a part of it.`);
  const ask = () => call("POST", `documents?${new URLSearchParams({ name, images: takesImages, ...(pages && { pages }) })}`, file, signal);
  const { text, images, notices, pages: chosen, sections, beginnings } = await ask()
    .catch(async (error) => (!signal.aborted && !error.status && (await findEntry()) === "reached" ? ask() : Promise.reject(error)))
    .catch((error) => Promise.reject(failure(error, name)));
  const size = sizeOf({ text });
  if (size > MOST_TEXT_BYTES) {
    const fit = fitting({ name, text, beginnings }, Math.min(MOST_TEXT_BYTES / size, await shareInContext(text, model, signal)));
    const advice = fit?.sentence ?? "Add a part of it.";
    throw Object.assign(new Error(`The text of ${name} has ${Math.ceil(size / 1e6)} MB, and the page's limit is ${MOST_TEXT_BYTES / 1e6} MB. ${advice}`), { sections, shorter: fit?.pages });
  }
  if (/\.svg$/i.test(name)) notices.push(`The model gets the source text of ${name}. To show it the picture, save that as PNG.`);
  if (!text.trim() && images.length === 0) notices.push(`${name} is empty.`);
  return { text, images, pages: chosen, sections, beginnings, notices };
}

/** The tokens of a context that a message may take. */
export const roomIn = (context) => context - Math.min(RESPONSE_TOKENS, context / 4);

/** Whether the node can count tokens. Counting for another program's model would import it. */
export const canCount = (model) => Boolean(liveState().models[weightsOf(model)]);

/** Returns `{tokens, context}`, or `{}` if the node does not count in time. */
export function countTokens(text, model, signal) {
  const body = { model: liveState().models[model]?.name ?? model, content: text };
  return call("POST", "tokenize", body, AbortSignal.any([signal, AbortSignal.timeout(COUNT_MS)])).then(
    ({ count: tokens, max_model_len: context }) => ({ tokens, context }),
    () => ({}),
  );
}

/** The share of a very long text that fits the model's context, judged by its beginning. */
async function shareInContext(text, model, signal) {
  const start = text.slice(0, Math.min((contextOf(model) ?? Infinity) * BYTES_PER_TOKEN, MOST_TEXT_BYTES / BYTES_PER_TOKEN)).toWellFormed();
  const { tokens = sizeOf({ text: start }) / BYTES_PER_TOKEN, context = contextOf(model) } = canCount(model) ? await countTokens(start, model, signal) : {};
  return context ? (roomIn(context) / tokens) * (start.length / text.length) : 1;
}

/** What a document is divided into: "page", "slide", "sheet", "part" and so on. */
export const sectionKind = (sections) => sections[0].label.split(" ")[0];

/** The longest beginning of a document that has at most `share` of its text, as `{sentence, pages}`, if there is one. */
export function fitting({ name, text, beginnings }, share) {
  const longest = beginnings.findLast(({ characters }) => characters <= share * text.length);
  return longest && { pages: longest.pages, sentence: `About ${longest.description} of ${name} would fit.` };
}

function failure({ status, message }, name) {
  if (status === 400 || status === 413) return new Error(message.includes(name) ? message : `${name}: ${message}`);
  const { reached } = entryState();
  const laptop = reached?.name ?? "the laptop";
  const cause = !status ? `${laptop} is not responding.` : message;
  return Object.assign(new Error(`${name} was not read: ${cause}`), { mayRetry: true });
}

/** The size of a file's text in UTF-8 bytes. */
export function sizeOf(file) {
  return new Blob([file.text]).size;
}

/** Build the message text that is sent to the model: each attached file with its name, then the question. */
export function withFiles({ content, files = [], images = [] }) {
  const written = files.filter(({ name, text }) => text || !images.some((image) => image.of === name));
  const parts = written.map(({ name, text }) => {
    const longest = [...text.matchAll(/`{3,}/g)].reduce((most, [ticks]) => Math.max(most, ticks.length), 2);
    const fence = "`".repeat(longest + 1);
    return `${name}:\n${fence}\n${text.replace(/\n$/, "")}\n${fence}`;
  });
  return [...parts, content].filter(Boolean).join("\n\n");
}
