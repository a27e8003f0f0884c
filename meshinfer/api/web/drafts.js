// Unsent message drafts. They survive navigation and reloads, and are discarded when the tab closes.
//
// Memory has each draft whole. The storage has what fits, and a refusal in place of every other attachment.

const PREFIX = "meshinfer.draft.";
const held = new Map();

export function readDraft(id) {
  try {
    return held.get(id) ?? JSON.parse(sessionStorage.getItem(PREFIX + id)) ?? {};
  } catch {
    return {};
  }
}

/** Keep a draft, which stays in memory if it is private. An empty or omitted `draft` removes the kept one. */
export function keepDraft(id, draft = {}, isPrivate = false) {
  const isEmpty = !draft.content && !draft.attachments?.length;
  if (isEmpty) held.delete(id);
  else held.set(id, draft);
  sessionStorage.removeItem(PREFIX + id);
  if (isEmpty || isPrivate) return;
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
export function forgetDrafts(id) {
  const stored = Object.keys(sessionStorage).filter((key) => key.startsWith(PREFIX));
  for (const key of [...held.keys(), ...stored.map((one) => one.slice(PREFIX.length))]) if (key.split(" ")[0] === id) keepDraft(key);
}
