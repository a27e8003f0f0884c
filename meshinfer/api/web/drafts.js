// What a person has written and not sent yet: it survives a look at another panel and a reload, and ends with the tab.

const PREFIX = "meshinfer.draft.";

export function readDraft(id) {
  try {
    return JSON.parse(sessionStorage.getItem(PREFIX + id)) ?? {};
  } catch {
    return {};
  }
}

/** Without `draft`, the stored one is removed. */
export function keepDraft(id, draft = {}) {
  try {
    if (draft.content || draft.files?.length > 0 || draft.images?.length > 0) sessionStorage.setItem(PREFIX + id, JSON.stringify(draft));
    else sessionStorage.removeItem(PREFIX + id);
  } catch {
    if (draft.images?.length > 0) keepDraft(id, { ...draft, images: [] }); // there is no space for them
    else sessionStorage.removeItem(PREFIX + id);
  }
}

/** Remove all drafts of a conversation, also those of its edited messages. */
export function forgetDrafts(id) {
  for (const key of Object.keys(sessionStorage)) if (key.split(" ")[0] === PREFIX + id) sessionStorage.removeItem(key);
}
