// Backs up all chats to one JSON file, and imports such a file. A browser stores chats by address, so this is how they
// reach another laptop's page or another device.
//
// An import only adds. Where a chat differs from its backup, both become versions of it.

import { all, find, isBeingWritten, lacksSpace, save } from "./conversations.js";
import { reference, storeImage, urlOf } from "./images.js";
import { everyMessage, merged } from "./versions.js";

const FORMAT = "meshinfer-chats";
const VERSION = 1;
const MOST_BYTES = 500_000_000; // about the longest string in a browser
const IMAGE_URL = /^data:image\/\w+;base64,/;

/** Return the backup of all chats except private ones, as a Blob. */
export async function backup() {
  const chats = all().filter((chat) => !chat.options?.isPrivate);
  const images = [];
  for (const id of new Set(chats.flatMap(imageIds))) {
    const url = await urlOf({ id });
    if (url) images.push(`${images.length > 0 ? "," : ""}${JSON.stringify(id)}:${JSON.stringify(url)}`);
  }
  const head = JSON.stringify({ format: FORMAT, version: VERSION, chats: chats.map(atRest) });
  return new Blob([head.slice(0, -1), ',"images":{', ...images, "}}\n"], { type: "application/json" });
}

/**
 * Import a backup. Returns how many chats were `added`, `updated`, `unchanged`, `busy` (private or being written),
 * `damaged`, or `unsaved` for lack of space. Throws an Error, before any change, if the file is not a backup.
 */
export async function restore(file) {
  const { chats, images } = await parse(file);
  const counts = { added: 0, updated: 0, unchanged: 0, busy: 0, damaged: 0, unsaved: 0 };
  for (const chat of chats) counts[isChat(chat) ? await restoreChat(atRest(chat), images) : "damaged"] += 1;
  return counts;
}

async function parse(file) {
  const wrong = (cause) => new Error(`${file.name} ${cause}. Choose a file from "Back up chats".`);
  if (file.size > MOST_BYTES) throw wrong(`is larger than ${MOST_BYTES / 1e6} MB`);
  const text = await file.text().catch(() => Promise.reject(wrong("cannot be read")));
  let content = null;
  try {
    content = JSON.parse(text);
  } catch {
    if (text.slice(0, 100).includes(FORMAT)) throw wrong("is incomplete or damaged");
  }
  if (content?.format !== FORMAT) throw wrong("is not a backup of chats");
  if (content.version > VERSION) throw new Error(`${file.name} is from a later release. Update meshinfer on this laptop.`);
  if (!Array.isArray(content.chats) || (content.chats.length > 0 && !content.chats.some(isChat))) throw wrong("is damaged");
  return { chats: content.chats, images: content.images ?? {} };
}

async function restoreChat(chat, images) {
  const isBusy = (stored) => stored?.options?.isPrivate || stored?.messages.some(isBeingWritten);
  if (isBusy(find(chat.id))) return "busy";
  let hasSpace = true;
  for (const id of imageIds(chat)) {
    const url = images[id];
    if (isText(url) && IMAGE_URL.test(url) && !(await urlOf({ id }))) hasSpace = (await storeImage(reference({ id, url }))) && hasSpace;
  }
  const stored = find(chat.id); // again, because it may have changed while the images were stored
  if (isBusy(stored)) return "busy";
  const next = stored ? combined(stored, chat) : { ...chat, imported: Date.now() };
  const isUnchanged = stored && canonical(next) === canonical(stored);
  if (!isUnchanged) save(next);
  return lacksSpace(next) || !hasSpace ? "unsaved" : isUnchanged ? "unchanged" : stored ? "updated" : "added";
}

/** One chat with the messages of both. The later change decides its name and options, the later response what is shown. */
function combined(stored, chat) {
  const changedAt = ({ changed, updated }) => changed ?? updated;
  const settings = changedAt(chat) > changedAt(stored) ? chat : stored;
  const [shown, other] = chat.updated > stored.updated ? [chat, stored] : [stored, chat];
  return { ...settings, cacheId: stored.cacheId, imported: stored.imported, updated: shown.updated, messages: merged(shown.messages, other.messages) };
}

function canonical(value) {
  return JSON.stringify(value, (_, one) => (isObject(one) ? Object.fromEntries(Object.entries(one).sort(([a], [b]) => (a < b ? -1 : 1))) : one));
}

function imageIds({ messages }) {
  return everyMessage(messages).flatMap(({ images = [] }) => images.map((image) => image.id));
}

/** A chat without the state that belongs to one browser. A running response stays as an incomplete one. */
function atRest({ imported, options: { isPrivate, ...options } = {}, messages, ...chat }) {
  const still = ({ stream, writer, writtenAt, cause, others, images, ...message }) => ({
    ...message,
    ...(others && { others: others.map((tail) => tail.map(still)) }),
    ...(images && { images: images.map(({ id, name, of, notices }) => ({ id, name, ...(of && { of }), ...(notices && { notices }) })) }),
  });
  return { ...chat, options, messages: messages.map(still) };
}

// The types of the fields that the page displays or sends. A chat with another type would break the page at every visit.

const isText = (value) => typeof value === "string";
const isNumber = Number.isFinite;
const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
const isId = (value) => isText(value) && /^[\w-]{1,64}$/.test(value);
const orNull = (check) => (value) => value === null || check(value);
const listOf = (check) => (value) => Array.isArray(value) && value.every(check);
const shape = (required, optional = {}) => (value) =>
  isObject(value) &&
  Object.entries(required).every(([name, check]) => check(value[name])) &&
  Object.entries(optional).every(([name, check]) => value[name] === undefined || check(value[name]));

const hasMessageFields = shape(
  { role: (role) => role === "user" || role === "assistant", content: isText },
  {
    reasoning: isText,
    error: isText,
    thinking: isNumber,
    dropped: isNumber,
    earlierTokens: isNumber,
    files: listOf(shape({ name: isText, text: isText }, { notices: listOf(isText) })),
    images: listOf(shape({ id: isId, name: isText }, { of: isText, notices: listOf(isText) })),
    unsent: listOf(isText),
    lostImages: listOf(isText),
    warnings: listOf(isText),
    earlier: listOf(isText),
    route: listOf(shape({ name: isText }, { layers: isText })),
    pauses: listOf(shape({ seconds: isNumber }, { nodes: listOf(isText), how: isText })),
    stats: orNull(shape({ first: orNull(isNumber), tokens: isNumber }, { speed: orNull(isNumber), used: isNumber })),
    code: orNull(isText),
    fields: shape({}, { summary: isText, reason: isText, node: isText, command: isText }),
    others: listOf((tail) => listOf(isMessage)(tail) && tail.length > 0),
  },
);

function isMessage(message) {
  if (!hasMessageFields(message)) return false;
  const { role, model, others = [], version = 0 } = message;
  return (role === "user" || isText(model)) && Number.isInteger(version) && version >= 0 && version <= others.length;
}

const isChat = shape(
  { id: isId, updated: isNumber, messages: listOf(isMessage) },
  { title: isText, cacheId: isId, model: isText, changed: isNumber, options: shape({}, { system: isText, thinking: isText }) },
);
