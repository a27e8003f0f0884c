// Stores each conversation as one entry in the browser's local storage. Private conversations stay in memory.
//
// Other tabs can modify the same entries, so every change goes through `update`, which re-reads the stored state first.

import { forgetDrafts, setDraftsPrivate } from "./drafts.js";
import { deleteImage, storeImage } from "./images.js";
import { everyMessage } from "./versions.js";

const PREFIX = "meshinfer.conversation.";
const OPTIONS = "meshinfer.options";
/** A tab that has not saved its running response for this long has lost it. Raising it delays the resumption after a crash. */
export const LEASE_MS = 5_000;
const listeners = new Set();
// Conversations held only in memory until the page closes: private ones, and those that do not fit in the storage.
const unsaved = new Map();
// A parse cache (key → {text, conversation}): the list is rendered often, and most conversations do not change.
const parsed = new Map();
// Storage key → time of deletion. If another tab rewrites such an entry, except by an import, it is deleted again.
const removed = new Map();
// Carries the id of each chat that becomes private, because other tabs may have drafts of it.
const privacyNews = new BroadcastChannel("meshinfer.private");

/** All conversations, newest first. An entry that cannot be read is skipped. */
export function all() {
  const stored = Object.keys(localStorage).filter((key) => key.startsWith(PREFIX));
  const ids = new Set([...stored.map((key) => key.slice(PREFIX.length)), ...unsaved.keys()]);
  return [...ids].map(find).filter(Boolean).sort((one, other) => other.updated - one.updated);
}

export function find(id) {
  return unsaved.get(id) ?? read(PREFIX + id);
}

export const newId = () => crypto.getRandomValues(new Uint32Array(2)).join("-");

/** The id of a chat's prefix cache on the laptops. Chats of releases up to 0.10.0 lack the field. */
export const cacheIdOf = ({ id, cacheId }) => cacheId ?? id;

/** The options of the latest chat that was not private. */
export function usualOptions() {
  try {
    return JSON.parse(localStorage.getItem(OPTIONS)) ?? {};
  } catch {
    return {};
  }
}

export function keepOptions({ isPrivate, ...options }) {
  try {
    if (!isPrivate) localStorage.setItem(OPTIONS, JSON.stringify(options));
  } catch {
    // The storage is full, so the options are not remembered.
  }
}

/** Remove a system prompt from the usual options, unless a stored chat has it too. */
function forgetSystemPrompt(text) {
  const { system, ...others } = usualOptions();
  const isStored = Object.keys(localStorage).some((key) => key.startsWith(PREFIX) && read(key)?.options?.system === text);
  if (system === text && !isStored) keepOptions(others);
}

/** Store the fields that `change` returns for a conversation. Returns the result; null if it has been deleted. */
export function update(id, change) {
  const before = find(id);
  return before && save({ ...before, ...change(before), changed: Date.now() });
}

/** Save a conversation. If the storage is full, the stored version stays and the new one is held in memory. */
export function save(conversation) {
  const key = PREFIX + conversation.id;
  const stored = read(key);
  const [before, used] = [imagesOf(stored), imagesOf(conversation)];
  setDraftsPrivate(conversation.id, Boolean(conversation.options?.isPrivate));
  if (conversation.options?.isPrivate) {
    for (const [id, image] of before) deleteImage(image, used.has(id));
    localStorage.removeItem(key);
    if (stored || lacksSpace(find(conversation.id) ?? {})) {
      removed.set(key, Date.now());
      forgetSystemPrompt(conversation.options.system);
      privacyNews.postMessage(conversation.id);
    }
    unsaved.set(conversation.id, conversation);
  } else if (write(conversation)) {
    removed.delete(key);
    for (const [id, image] of before) if (!used.has(id)) deleteImage(image);
    for (const [id, image] of used) if (!before.has(id)) storeImage(image);
    unsaved.delete(conversation.id);
  } else {
    unsaved.set(conversation.id, conversation);
  }
  notifyListeners();
  return conversation;
}

/** Whether the conversation's latest state is unsaved because the browser's storage is full. */
export function lacksSpace({ id, options }) {
  return unsaved.has(id) && !options?.isPrivate;
}

/** Whether a stored response is still growing, or will be resumed (running.js). */
export function isBeingWritten({ stream, writtenAt = 0 }) {
  return Boolean(stream) || Date.now() < writtenAt + LEASE_MS;
}

function imagesOf(conversation) {
  return new Map(everyMessage(conversation?.messages ?? []).flatMap((message) => message.images ?? []).map((image) => [image.id, image]));
}

function write(conversation) {
  try {
    localStorage.setItem(PREFIX + conversation.id, JSON.stringify(conversation));
    return true;
  } catch {
    return false;
  }
}

export function remove(id) {
  for (const image of imagesOf(find(id)).values()) deleteImage(image);
  localStorage.removeItem(PREFIX + id);
  removed.set(PREFIX + id, Date.now());
  unsaved.delete(id);
  parsed.delete(PREFIX + id);
  forgetDrafts(id);
  notifyListeners();
}

/** Whether the conversation's title, messages or attachments contain the search text. */
export function contains(conversation, words) {
  const wanted = words.trim().toLowerCase();
  const texts = ({ content, files = [], images = [] }) => [content, ...images.map((image) => image.name), ...files.flatMap((file) => [file.name, file.text])];
  return [title(conversation), ...everyMessage(conversation.messages).flatMap(texts)].some((text) => text.toLowerCase().includes(wanted));
}

/** The conversation's title: the name that the user gave it, or else its first words. */
export function title(conversation) {
  const first = conversation.messages.find((message) => message.role === "user");
  return conversation.title || first?.content.trim().slice(0, 80) || first?.files?.[0]?.name || first?.images?.[0]?.name || "New conversation";
}

export function onChange(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

function notifyListeners() {
  for (const listener of listeners) listener();
}

privacyNews.onmessage = ({ data: id }) => {
  setDraftsPrivate(id, true);
  notifyListeners();
};

addEventListener("storage", (event) => {
  if (removed.get(event.key) > (read(event.key)?.imported ?? 0)) localStorage.removeItem(event.key);
  else if (event.key === null || event.key.startsWith(PREFIX)) notifyListeners(); // another tab changed the conversations
});

function read(key) {
  const text = localStorage.getItem(key);
  if (text === null) return null;
  const known = parsed.get(key);
  if (known?.text === text) return known.conversation;
  let conversation = null;
  try {
    const value = JSON.parse(text);
    if (Array.isArray(value?.messages)) conversation = value;
  } catch {
    // ignore invalid JSON, which this page cannot have written
  }
  parsed.set(key, { text, conversation });
  return conversation;
}
