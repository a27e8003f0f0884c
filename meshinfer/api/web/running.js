// The answers that are being written now. They go on while another panel is shown.

import { ask } from "./answer.js";
import { find, save } from "./conversations.js";
import { withFiles } from "./files.js";
import { useEffect, useState } from "./html.js";
import { urlOf } from "./images.js";
import { can } from "./live.js";

const SAVE_MS = 1000;
const DRAW_MS = 40; // a person sees no difference at more than 25 drawings a second
const answers = new Map(); // conversation id → {controller, message}
const listeners = new Set();
let drawing = null;

/** The message that is being written in this conversation, or null. Draws the component again when it grows. */
export function useRunning(id) {
  const [, redraw] = useState(0);
  useEffect(() => {
    const listener = () => redraw((count) => count + 1);
    listeners.add(listener);
    return () => listeners.delete(listener);
  }, []);
  return answers.get(id)?.message ?? null;
}

export function stop(id) {
  answers.get(id)?.controller.abort();
}

/** Let the model answer the last message. The conversation is saved as the answer grows, so that a reload loses little. */
export async function answer(conversation) {
  const controller = new AbortController();
  const running = { controller, message: { role: "assistant", content: "", reasoning: "", model: conversation.model } };
  answers.set(conversation.id, running);
  const before = conversation.messages;
  let savedAt = 0;
  const keep = (message) => {
    savedAt = Date.now();
    const { options } = find(conversation.id) ?? conversation; // it may have been made private meanwhile
    save({ ...conversation, options, messages: [...before, message], updated: savedAt });
  };
  keep({ ...running.message, unfinished: true }); // it stays so if the page is closed
  tell();
  try {
    const lostImages = [];
    const request = await body(conversation, lostImages);
    if (lostImages.length > 0) running.message = { ...running.message, lostImages };
    await ask(request, controller.signal, (changes) => {
      running.message = { ...running.message, ...changes };
      if (Date.now() > savedAt + SAVE_MS) {
        keep({ ...running.message, phase: "", unfinished: true });
      }
      tell();
    });
  } catch (error) {
    const reason = controller.signal.aborted ? { stopped: true } : { error: error.message, code: error.code, param: error.body?.error?.param };
    running.message = { ...running.message, ...reason, phase: "" };
  }
  answers.delete(conversation.id);
  keep(running.message);
  tell();
  return running.message;
}

/** Its images come before its text. A model without vision only learns that there were some. Adds the names of lost ones to `lost`. */
async function contentOf(message, model, lost) {
  const text = withFiles(message);
  if (!message.images) return text;
  const urls = await Promise.all(message.images.map((image) => can(model, "vision") && urlOf(image)));
  lost.push(...message.images.filter((_, index) => urls[index] === null).map((image) => image.name));
  const part = (url) => (url ? { type: "image_url", image_url: { url } } : { type: "text", text: "[image]\n" });
  return [...urls.map(part), ...(text ? [{ type: "text", text }] : [])];
}

async function body({ model, messages, options }, lostImages) {
  const system = options.system?.trim() ? [{ role: "system", content: options.system }] : [];
  const said = messages
    .filter((message) => message.role === "user" || message.content)
    .map(async (message) => ({ role: message.role, content: await contentOf(message, model, lostImages) }));
  const given = Object.entries({ temperature: parseFloat(options.temperature), max_tokens: parseFloat(options.maxTokens) });
  return {
    model,
    messages: [...system, ...(await Promise.all(said))],
    ...(options.isPrivate && { prompt_cache_retention: "in_memory" }),
    ...Object.fromEntries(given.filter(([, value]) => Number.isFinite(value))),
  };
}

function tell() {
  drawing ??= setTimeout(() => {
    drawing = null;
    for (const listener of listeners) listener();
  }, DRAW_MS);
}
