// The conversations of this browser, in its local storage: one entry each. A private one is only in the page's memory.

import { deleteImage, storeImage } from "./images.js";

const PREFIX = "meshinfer.conversation.";
const listeners = new Set();
const unsaved = new Map(); // private ones, and those for which the storage has no space: they last until the page is closed
const parsed = new Map(); // key → {text, conversation}: the list is drawn often, and most conversations do not change

/** All conversations, newest first. An entry that cannot be read is skipped. */
export function all() {
  const found = [];
  for (let index = 0; index < localStorage.length; index += 1) {
    const key = localStorage.key(index);
    const conversation = key.startsWith(PREFIX) ? read(key) : null;
    if (conversation) found.push(conversation);
  }
  found.push(...unsaved.values());
  return found.sort((one, other) => other.updated - one.updated);
}

export function find(id) {
  return unsaved.get(id) ?? read(PREFIX + id);
}

export function fresh(model) {
  return {
    id: crypto.getRandomValues(new Uint32Array(2)).join("-"),
    model,
    updated: Date.now(),
    messages: [],
    options: {},
  };
}

/** Store a conversation. False if the browser's storage is full or not allowed: then it ends with the page. */
export function save(conversation) {
  const isPrivate = conversation.options?.isPrivate ?? false;
  const before = imagesOf(read(PREFIX + conversation.id));
  const isStored = !isPrivate && write(conversation);
  const used = imagesOf(conversation);
  for (const [id, image] of before) if (!isStored || !used.has(id)) deleteImage(image, used.has(id));
  for (const [id, image] of used) if (isStored && !before.has(id)) storeImage(image);
  if (isStored) {
    unsaved.delete(conversation.id);
  } else {
    localStorage.removeItem(PREFIX + conversation.id);
    unsaved.set(conversation.id, conversation);
  }
  tell();
  return isStored || isPrivate;
}

function imagesOf(conversation) {
  return new Map(conversation?.messages.flatMap((message) => message.images ?? []).map((image) => [image.id, image]));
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
  unsaved.delete(id);
  parsed.delete(PREFIX + id);
  tell();
}

/** Whether one of its messages contains these words. */
export function contains(conversation, words) {
  const wanted = words.trim().toLowerCase();
  const texts = ({ content, files = [], images = [] }) => [content, ...images.map((image) => image.name), ...files.flatMap((file) => [file.name, file.text])];
  return conversation.messages.flatMap(texts).some((text) => text.toLowerCase().includes(wanted));
}

/** The first words of the conversation. */
export function title(conversation) {
  const first = conversation.messages.find((message) => message.role === "user");
  return first?.content.trim().slice(0, 80) || first?.files?.[0].name || first?.images?.[0].name || "New conversation";
}

export function onChange(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

function tell() {
  for (const listener of listeners) listener();
}

addEventListener("storage", (event) => {
  if (event.key === null || event.key.startsWith(PREFIX)) tell(); // another tab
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
    // not written by this page
  }
  parsed.set(key, { text, conversation });
  return conversation;
}
