// The responses that are being generated. They continue while another panel is shown, and after a reload.
//
// A growing response is saved regularly in the message with its `key`, with these fields:
//
//   stream      how to resume it (answer.js), saved in one write with the text; without an `id`, it is requested anew
//   writer      the tab that reads the stream; other tabs show what it saves
//   writtenAt   the start of the writer's lease; 0 once its page has closed
//
// Any tab takes over a response whose lease has ended. Web Locks need HTTPS, so two tabs may claim one at once. The
// later write then wins, and the other tab yields when it sees that. Both would have saved the same text.

import { ask } from "./answer.js";
import { ApiError } from "./api.js";
import { requestFields } from "./chat_options.js";
import { discard, discardLeftovers } from "./completion_stream.js";
import { all, cacheIdOf, find, isBeingWritten, lacksSpace, LEASE_MS, newId, onChange, remove, update } from "./conversations.js";
import { withFiles } from "./files.js";
import { shortModel } from "./format.js";
import { useEffect, useState } from "./html.js";
import { urlOf } from "./images.js";
import { can, whenConnected } from "./live.js";
import { everyMessage, replaced, withVersion } from "./versions.js";

const SAVE_MS = 1000;
const DRAW_MS = 40; // minimum time between renders: more than 25 a second look no smoother
const CLAIM_MS = 100; // the time for another tab's simultaneous claim to become visible
// Delay before a broken stream counts as an error, because a reload breaks it just before the page closes.
const LEAVING_MS = 1000;
const TAB = newId();
const answers = new Map(); // conversation id → {controller, message, keep}
const listeners = new Set();
let drawing = null;
let leaseTimer = null;
let isClosing = false;

/** The message that any tab is generating in a conversation, or null. Re-renders the component as it grows. */
export function useRunning({ id, messages }) {
  const [, redraw] = useState(0);
  useEffect(() => {
    const listener = () => redraw((count) => count + 1);
    listeners.add(listener);
    return () => listeners.delete(listener);
  }, []);
  const last = messages.at(-1);
  return answers.get(id)?.message ?? (last && isBeingWritten(last) ? last : null);
}

/** Stop a conversation's response, whichever tab is writing it. */
export function stop(id) {
  answers.get(id)?.keep();
  const open = everyMessage(find(id)?.messages ?? []).filter((one) => isBeingWritten(one) || one.writer === TAB);
  for (const message of open) {
    update(id, ({ messages }) => ({ messages: replaced(messages, { ...ended(message), stopped: true }) }));
    discard(message.stream?.id);
  }
}

export function deleteChat(id) {
  stop(id);
  remove(id);
}

/** Generate a response to the first `count` messages. Any later messages are kept as an earlier version. */
export function answer({ id, model }, count) {
  const message = { role: "assistant", content: "", reasoning: "", model };
  begin(id, message, (messages, begun) => withVersion(messages, count, [begun]));
}

/** Let the model continue the last message. */
export function goOn({ id, model, messages }) {
  const { stopped, error, code, param, fields, stats, others, version, ...kept } = ended(messages.at(-1));
  const earlierTokens = (kept.earlierTokens ?? 0) + (stats?.tokens ?? 0); // `stats` counts only the latest part
  begin(id, { ...kept, model, earlierTokens }, (stored, begun) => [...stored.slice(0, -1), { ...begun, others, version }]);
}

/** From now on, take over every response that no tab is writing. */
export function resumeResponses() {
  discardLeftovers();
  onChange(() => {
    for (const id of answers.keys()) endIfUnwanted(id);
    watchLeases(0);
  });
  watchLeases(0);
}

function watchLeases(delay) {
  clearTimeout(leaseTimer);
  leaseTimer = setTimeout(() => {
    const others = all()
      .map(({ id, messages }) => ({ id, last: messages.at(-1) ?? {} }))
      .filter(({ id }) => !answers.has(id));
    const left = ({ last }) => LEASE_MS - Math.abs(Date.now() - (last.writtenAt ?? 0));
    const leased = others.filter((one) => left(one) > 0);
    if (leased.length > 0) watchLeases(Math.min(...leased.map(left)));
    for (const { id, last } of others) if (last.stream && left({ last }) <= 0) write(id, ended(last), last.stream, true);
    scheduleRender(); // a response that cannot be resumed has ended with its lease
  }, delay);
}

function begin(id, message, placed) {
  if (answers.has(id)) return;
  stop(id); // another tab may have begun a response at the same moment
  const begun = { ...message, key: newId() };
  const conversation = update(id, ({ messages }) => ({ messages: placed(messages, begun), model: begun.model, updated: Date.now() }));
  if (conversation) write(id, begun, conversation.options?.isPrivate ? undefined : {}, false);
}

/** A message without the fields of a running response. */
function ended({ stream, writer, writtenAt, unfinished, cause, isFailover, isAwaiting, ...message }) {
  return message;
}

async function write(id, begun, stream, isTakeover) {
  let savedAt = 0;
  const store = (message) => update(id, ({ messages }) => ({ messages: replaced(messages, { ...message, phase: "" }) }));
  const claim = () => {
    savedAt = Date.now();
    store({ ...running.message, unfinished: true, writer: TAB, writtenAt: isClosing ? 0 : savedAt });
  };
  let awokeAt = 0;
  const keep = () => {
    // Saving must not overwrite another tab's stop or claim. A tab that was frozen sees those only after a moment.
    if (signal.aborted || endIfUnwanted(id)) return;
    if (Date.now() > Math.max(savedAt, awokeAt) + LEASE_MS) awokeAt = Date.now();
    if (Math.abs(Date.now() - awokeAt) > CLAIM_MS) claim();
  };
  const keepGrowing = () => Math.abs(Date.now() - savedAt) >= SAVE_MS && keep();
  const running = { controller: new AbortController(), message: { ...begun, stream }, keep };
  const { signal } = running.controller;
  answers.set(id, running);
  claim();
  const timer = setInterval(keepGrowing, SAVE_MS); // renews the lease while no event arrives
  scheduleRender();
  let end = {};
  try {
    if (isTakeover) await new Promise((resolve) => setTimeout(resolve, CLAIM_MS));
    if (isTakeover && !stream.id) await whenConnected(); // the request depends on the model's name and capabilities
    signal.throwIfAborted();
    const lostImages = [];
    const request = stream?.id ? {} : await body(find(id), lostImages);
    if (lostImages.length > 0) running.message = { ...running.message, lostImages };
    const grow = (message) => {
      const isNewStream = message.stream?.id !== running.message.stream?.id;
      running.message = message;
      if (signal.aborted) return;
      if (isNewStream) keep();
      else keepGrowing();
      scheduleRender();
    };
    await ask(request, signal, grow, running.message);
  } catch (error) {
    // Another tab's stop deletes the response, which this tab may notice before that tab's change of the storage.
    if ((!error.status || error.status === 404) && !signal.aborted) await new Promise((resolve) => setTimeout(resolve, LEAVING_MS));
    end = error.reason === "deleted" ? { stopped: true } : failureOf(error);
  }
  clearInterval(timer);
  if (!signal.aborted && !endIfUnwanted(id)) {
    answers.delete(id);
    // If the end does not fit the storage, the laptops keep it for the next visit.
    if (!lacksSpace(store({ ...ended(running.message), ...end }))) discard(running.message.stream?.id);
  } else if (running.message.stream?.id !== storedOf(id, begun)?.stream?.id) discard(running.message.stream?.id);
  scheduleRender();
}

function failureOf(error) {
  const fields = typeof error.body?.error === "object" ? error.body.error : undefined;
  const text = error.status === undefined ? "The connection ended before the response was complete." : error.message;
  return { error: text, code: error.code, param: fields?.param, fields };
}

function storedOf(id, { key }) {
  return everyMessage(find(id)?.messages ?? []).find((one) => one.key === key);
}

/** Stop reading a response that was deleted, stopped or taken over. Returns whether this tab no longer writes it. */
function endIfUnwanted(id) {
  const running = answers.get(id);
  if (running && storedOf(id, running.message)?.writer === TAB) return false;
  answers.delete(id);
  running?.controller.abort();
  scheduleRender();
  return true;
}

// A phone may end a hidden page without any further event.
document.addEventListener("visibilitychange", () => {
  for (const { keep } of answers.values()) keep();
});
addEventListener("pageshow", () => (isClosing = false));
addEventListener("pagehide", () => {
  isClosing = true;
  for (const [id, { keep, message }] of answers) {
    keep();
    if (find(id)?.options?.isPrivate) discard(message.stream?.id); // it became private during the response
  }
});

/**
 * A message's content for the API: images first, then text. A model without vision gets an "[image]" placeholder for
 * each image. An image from a document follows its name, such as "scan.pdf, page 3". The names of images that are no
 * longer stored are added to `lost`. The current question is never sent without its images.
 */
async function contentOf(message, model, lost, isQuestion) {
  const text = withFiles(message);
  if (!message.images) return text;
  if (isQuestion && !can(model, "vision")) throw new ApiError(`${shortModel(model)} does not see the images of this message. Choose a model that takes images, or edit the message.`, 400, "lost_image");
  const urls = await Promise.all(message.images.map((image) => can(model, "vision") && urlOf(image)));
  const missing = isQuestion && message.images[urls.indexOf(null)];
  if (missing) throw new ApiError(`This browser no longer has ${missing.name}. Edit the message, and add it again.`, 400, "lost_image");
  lost.push(...message.images.filter((_, index) => urls[index] === null).map((image) => image.name));
  const part = (url) => (url ? { type: "image_url", image_url: { url } } : { type: "text", text: "[image]\n" });
  const parts = message.images.flatMap(({ name, of }, index) => [...(of ? [{ type: "text", text: `${name}:\n` }] : []), part(urls[index])]);
  return [...parts, ...(text ? [{ type: "text", text }] : [])];
}

/** Build the chat request. The last message is the pending response, which is empty unless it is being continued. */
async function body(conversation, lostImages) {
  const { model, messages, options = {} } = conversation;
  const system = options.system?.trim() ? [{ role: "system", content: options.system }] : [];
  const said = messages
    .filter((message) => message.role === "user" || message.content)
    .map(async (message) => ({ role: message.role, content: await contentOf(message, model, lostImages, message === messages.at(-2)) }));
  return {
    model,
    messages: [...system, ...(await Promise.all(said))],
    ...(messages.at(-1).content && { continue_final_message: true }),
    cache_id: cacheIdOf(conversation),
    ...(options.isPrivate && { prompt_cache_retention: "in_memory" }),
    ...requestFields(options),
  };
}

function scheduleRender() {
  drawing ??= setTimeout(() => {
    drawing = null;
    for (const listener of listeners) listener();
  }, DRAW_MS);
}
