// Unsent message drafts. They survive navigation and reloads, and are discarded when the tab closes.
//
// Memory has each draft whole. The storage has what fits, and a refusal in place of every other attachment. It has nothing of
// a private chat. A draft's id starts with that of its chat, which is NEW before the first message.

export const NEW = "new";
const PREFIX = "meshinfer.draft.";
// Set while this tab's new chats are private, so that a reload does not switch that off.
const NEW_IS_PRIVATE = "meshinfer.private";
const held = new Map();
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
  if (isEmpty) held.delete(id);
  else held.set(id, draft);
  sessionStorage.removeItem(PREFIX + id);
  if (isEmpty || privateChats.has(chatOf(id))) return;
  for (const isKept of [(one) => one.images || one.problem, (one) => one.images?.length === 0, () => false]) {
    const stored = ({ source, beginnings, ...one }) => (isKept(one) ? one : { id: one.id, name: one.name, problem: one.problem ?? `${one.name} was lost in the reload. Add it again.` });
    try {
      return sessionStorage.setItem(PREFIX + id, JSON.stringify({ ...draft, attachments: draft.attachments?.map(stored) }));
    } catch {
      // The storage is full, so retry with less.
    }
  }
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
