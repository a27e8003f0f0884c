// What a person has written and not sent yet: it survives a look at another panel and a reload, and ends with the tab.

const PREFIX = "meshinfer.draft.";

export function readDraft(id) {
  try {
    return JSON.parse(sessionStorage.getItem(PREFIX + id)) ?? {};
  } catch {
    return {};
  }
}

export function keepDraft(id, draft) {
  try {
    if (draft.content || draft.files.length > 0 || draft.images.length > 0) sessionStorage.setItem(PREFIX + id, JSON.stringify(draft));
    else sessionStorage.removeItem(PREFIX + id);
  } catch {
    if (draft.images.length > 0) keepDraft(id, { ...draft, images: [] }); // there is no space for them
    else sessionStorage.removeItem(PREFIX + id);
  }
}
