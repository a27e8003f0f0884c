// Unsent message drafts. They survive navigation and reloads, and are discarded when the tab closes.
//
// Memory has each draft whole. The storage has what fits, and a refusal in place of every other attachment. It has nothing of
// a private chat. A draft's id starts with that of its chat, which is NEW before the first message.
//
// A stored draft's files are in the database, so that other pages can be chosen after a reload. A closed tab cannot delete
// them, so the first page that opens a day later does.

import { transact } from "./database.js";

export const NEW = "new";
const PREFIX = "meshinfer.draft.";
// Set while this tab's new chats are private, so that a reload does not switch that off.
const NEW_IS_PRIVATE = "meshinfer.private";
const SOURCE = "source ";
const SOURCE_MS = 24 * 3600 * 1000;
const held = new Map();
const withSource = new Map(); // draft id → the ids of its attachments whose files are in the database
const privateChats = new Set(sessionStorage.getItem(NEW_IS_PRIVATE) ? [NEW] : []);
const chatOf = (id) => id.split(" ")[0];

export function readDraft(id) {
  try {
    return held.get(id) ?? JSON.parse(sessionStorage.getItem(PREFIX + id)) ?? {};
  } catch {
    return {};
  }
}

/** Keep a draft. An empty or omitted `draft` removes the kept one. */
export function keepDraft(id, draft = {}) {
  const isEmpty = !draft.content && !draft.attachments?.length;
  const isStored = !isEmpty && !privateChats.has(chatOf(id));
  keepSources(id, (isStored && draft.attachments) || []);
  if (isEmpty) held.delete(id);
  else held.set(id, draft);
  sessionStorage.removeItem(PREFIX + id);
  if (!isStored) return;
  for (const isKept of [(one) => one.images || one.problem, (one) => one.images?.length === 0, () => false]) {
    const stored = ({ source, ...one }) => (isKept(one) ? one : { id: one.id, name: one.name, pages: one.pages, isLost: true, problem: `${one.name} was lost in the reload. Add it again.` });
    try {
      return sessionStorage.setItem(PREFIX + id, JSON.stringify({ ...draft, attachments: draft.attachments?.map(stored) }));
    } catch {
      // The storage is full, so retry with less.
    }
  }
}

/** Keep the values of a form as a draft. Omitting `values` removes them. */
export const keepForm = (id, values) => keepDraft(id, { content: JSON.stringify(values) });

/** The values that `keepForm` has kept, or null. */
export const readForm = (id) => JSON.parse(readDraft(id).content ?? "null");

// A failure of the database is ignored: the draft then has only the text after a reload.
const changeSources = (change) => transact("readwrite", change).catch(() => {});

function keepSources(draft, attachments) {
  const before = withSource.get(draft) ?? (held.has(draft) ? [] : (readDraft(draft).attachments ?? []).map(({ id }) => id));
  const now = attachments.filter(({ id, source }) => source || before.includes(id));
  for (const id of before) if (!now.some((one) => one.id === id)) changeSources((store) => store.delete(SOURCE + id));
  for (const { id, source } of now) if (!before.includes(id)) changeSources((store) => store.put({ id, source, at: Date.now() }, SOURCE + id));
  withSource.set(draft, now.map(({ id }) => id));
}

/** The file of a stored draft's attachment, or undefined. */
export async function storedSource({ id }) {
  return (await transact("readonly", (store) => store.get(SOURCE + id)).catch(() => null))?.source;
}

/** Delete the files that closed tabs have left behind. */
export async function deleteOldSources() {
  const all = await transact("readonly", (store) => store.getAll(IDBKeyRange.bound(SOURCE, `${SOURCE}~`))).catch(() => []);
  for (const { id, at } of all) if (Date.now() > at + SOURCE_MS) changeSources((store) => store.delete(SOURCE + id));
}

/** Remove all drafts of a conversation, also those of its edited messages. */
export function forgetDrafts(chat) {
  for (const id of draftsOf(chat)) keepDraft(id);
}

export const hasPrivateDrafts = (chat) => privateChats.has(chat);

/** Move all drafts of a conversation out of the storage and keep later ones out, or the reverse. */
export function setDraftsPrivate(chat, isPrivate) {
  if (isPrivate === privateChats.has(chat)) return;
  if (isPrivate) privateChats.add(chat);
  else privateChats.delete(chat);
  for (const id of draftsOf(chat)) keepDraft(id, readDraft(id));
  try {
    if (privateChats.has(NEW)) sessionStorage.setItem(NEW_IS_PRIVATE, "true");
    else sessionStorage.removeItem(NEW_IS_PRIVATE);
  } catch {
    // Other chats' drafts have filled the storage to its last bytes.
  }
}

function draftsOf(chat) {
  const stored = Object.keys(sessionStorage).filter((key) => key.startsWith(PREFIX));
  return [...held.keys(), ...stored.map((one) => one.slice(PREFIX.length))].filter((id) => chatOf(id) === chat);
}
