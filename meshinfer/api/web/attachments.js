// The documents and images of a message. An unsent attachment is `{id, name, source}` at first, and then gets either
//
//   text, images, notices    its content; a picture has no `text`
//   problem, mayRetry        why it was refused; `shorter` is a choice of pages that would do
//
// `pages` is the person's choice among `allSections`, and `sections` are those that the text has.
// `beginnings` are shorter choices, for a text that is too long.
// `source` is the chosen File (drafts.js stores it). `forVision` says for which kind of model a document was read.
// A sent message has `files` and `images`. An image from a document has that document's name as `of`.

import { newId } from "./conversations.js";
import { storedSource } from "./drafts.js";
import { readDocument, sectionKind, sizeOf } from "./files.js";
import { bytes, count } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { readImage, reference } from "./images.js";
import { can } from "./live.js";
import { Thumbnails } from "./thumbnails.js";

// The documents that this page has sent, with their files, so that an edit can choose other pages.
const sent = new Map();
const sentKey = ({ name, text, images }) => JSON.stringify([name, text, images.map(({ id }) => id)]);

/** The attachments of a draft, or of a sent message that is edited. Drafts of earlier releases have a message's form. */
export function attachmentsOf({ attachments, files = [], images = [] }) {
  if (attachments) return attachments;
  const pictures = images.filter((image) => !image.of).map(({ notices, ...image }) => ({ name: image.name, images: [image], notices }));
  const documents = files.map((file) => ({ ...file, images: images.filter((image) => image.of === file.name) }));
  return [...pictures, ...documents].map((one) => ({ ...sent.get(sentKey(one)), ...one, id: newId(), notices: one.notices ?? [] }));
}

/** The fields of a message that is sent with these attachments, which have all been read. */
export function messageFields(attachments) {
  const noted = (notices) => notices.length > 0 && { notices };
  for (const { text, images, ...one } of attachments) if (one.source) sent.set(sentKey({ name: one.name, text, images }), one);
  const fields = {
    files: attachments.filter(isDocument).map(({ name, text, notices, pages }) => ({ name, text, ...(pages && { pages }), ...noted(notices) })),
    images: attachments.flatMap((one) => one.images.map((image) => ({ ...reference(image), ...(isDocument(one) ? { of: one.name } : noted(one.notices)) }))),
  };
  return Object.fromEntries(Object.entries(fields).filter(([, list]) => list.length > 0));
}

export const isRead = (attachment) => attachment.images !== undefined;
export const isDocument = (attachment) => attachment.text !== undefined;

/** Append attachments under names that differ: a second `a.txt` becomes `a (2).txt`. It replaces only a refused one. */
export function withAdded(known, added) {
  const all = known.filter((one) => !(one.problem && added.some(({ name }) => name === one.name)));
  for (const one of added) {
    let name = one.name;
    for (let number = 2; all.some((other) => other.name === name); number += 1) name = one.name.replace(/(?<=.)\.\w+$|$/, ` (${number})$&`);
    all.push({ id: newId(), ...one, name });
  }
  return all;
}

/** Whether an attachment must be read: for the first time, or because this kind of model would get something else. */
function isDue(attachment, takesImages) {
  const { source, problem, forVision, images, notices } = attachment;
  if (!source) return false;
  if (!problem && !isRead(attachment)) return true;
  if (forVision === undefined || forVision === takesImages) return false;
  return takesImages ? Boolean(problem) || notices.length > 0 : !problem && images.length > 0;
}

async function read({ id, name, source, pages, allSections }, model, signal) {
  const takesImages = can(model, "vision");
  const choice = (sections) => ({ sections, allSections: allSections ?? sections });
  let forVision;
  try {
    const picture = await readImage(source, name);
    if (picture) return { id, name, images: [{ id: newId(), name, url: picture.url }], notices: picture.notices };
    forVision = takesImages;
    const { text, images, notices, pages: chosen, sections, beginnings } = await readDocument(source, name, model, takesImages, signal, pages);
    return { id, name, source, forVision, text, notices, beginnings, pages: chosen, ...choice(sections), images: images.map(({ label, url }) => ({ id: newId(), name: `${name}, ${label}`, url })) };
  } catch ({ message, mayRetry, sections, shorter }) {
    return { id, name, source, forVision, problem: message, mayRetry, shorter, pages, ...choice(sections) };
  }
}

/**
 * Hold a draft's attachments, and read them one at a time. Returns `[attachments, setAttachments, due]`, where `due`
 * lists those that are not ready. Nothing is read while `model` is null.
 */
export function useAttachments(first, model, onRefusal) {
  const takesImages = model === null ? null : can(model, "vision");
  const [attachments, setAttachments] = useState(() => attachmentsOf(first));
  useEffect(() => {
    for (const stored of attachments.filter((one) => !one.source && (isDocument(one) || one.problem))) {
      const { id, name, pages, isLost } = stored;
      const restore = (source) => (known) => known.map((one) => (one === stored ? { ...(isLost ? { id, name, pages } : stored), source } : one));
      storedSource(stored).then((source) => source && setAttachments(restore(source)));
    }
  }, []);
  const due = attachments.filter((one) => isDue(one, takesImages ?? one.forVision));
  const [next] = due;
  useEffect(() => {
    if (!next || takesImages === null) return undefined;
    const reading = new AbortController();
    read(next, model, reading.signal).then((result) => {
      if (reading.signal.aborted) return;
      if (result.problem) onRefusal();
      setAttachments((known) => known.map((one) => (one === next ? result : one)));
    });
    return () => reading.abort();
  }, [next, takesImages]);
  return [attachments, setAttachments, due];
}

/** The attachments above the input field, with every refusal and notice. `onRetry` reads one again, with its `pages`. */
export function Attachments({ attachments, due, isLong, onRemove, onRetry, onShorten }) {
  const settled = attachments.filter((one) => !due.includes(one));
  const pictures = settled.filter((one) => isRead(one) && !isDocument(one));
  const files = attachments.filter((one) => due.includes(one) || isDocument(one));
  const remove = (one) => html`<button type="button" class="quiet" aria-label=${`Remove ${one.name}`} onClick=${() => onRemove(one)}><${Icon} name="close" /></button>`;
  const refusal = (one) => html`<div class="problem" role="alert" key=${one.id}>
    <${Icon} name="warning" /><p>${one.problem}</p><${Pages} attachment=${one} isShown onChoose=${onRetry} />
    ${one.shorter && one.source && html`<button type="button" onClick=${onShorten}>Use only those</button>`}
    ${one.mayRetry && one.source && html`<button type="button" onClick=${() => onRetry(one)}>Try again</button>`}${remove(one)}
  </div>`;
  const file = (one) => html`<li key=${one.id}>
    ${due.includes(one) ? html`<span class="file"><${Icon} name="file" /><span>${one.name}</span> <small>reading …</small></span>` : html`<${File} file=${one} images=${one.images} />`}
    <${Pages} attachment=${one} isShown=${isLong} onChoose=${onRetry} />${remove(one)}
  </li>`;
  return html`<div class="attached" role="group" aria-label="Attachments">
    ${settled.filter((one) => one.problem).map(refusal)}
    <${Thumbnails} images=${pictures.map((one) => one.images[0])} onRemove=${(image) => onRemove(pictures.find((one) => one.images[0] === image))} />
    <p class="hidden" aria-live="polite">${pictures.length > 0 && `${count(pictures.length, "image")} added.`}</p>
    ${files.length > 0 && html`<ul class="files" aria-label="Files">${files.map(file)}</ul>`}
    <div aria-live="polite">${settled.flatMap((one) => one.notices ?? []).map((notice) => html`<p class="notice" key=${notice}>${notice}</p>`)}</div>
  </div>`;
}

/** The field in which a person chooses pages, slides or sheets. It also appears while the document's text is open. */
function Pages({ attachment, isShown, onChoose }) {
  const { name, source, pages = "", allSections = [] } = attachment;
  if (!source || allSections.length < 2) return null;
  const kind = sectionKind(allSections);
  const last = allSections.at(-1).label.slice(kind.length + 1);
  const choose = ({ target }) => target.value.trim() !== pages && onChoose({ ...attachment, pages: target.value.trim() });
  const onKeyDown = (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault(); // it would send the message
    choose(event);
  };
  return html`<label class=${isShown || pages ? "pages shown" : "pages"}>${kind}s
    <input key=${pages} defaultValue=${pages} size="7" placeholder=${kind === "sheet" ? last : `1-${last}`} aria-label=${`${kind}s of ${name} to send`} onChange=${choose} onKeyDown=${onKeyDown} />
  </label>`;
}

/** What the `pages` of a sent document are, such as "page" or "slides". Its text begins with the label of the first. */
function chosenKind({ text, pages }) {
  const [kind] = text.slice(0, 80).toLowerCase().match(/\b(page|slide|sheet|part|message)\b/) ?? ["page"];
  return /[-,]/.test(pages) ? `${kind}s` : kind;
}

/** A document's name. It opens to show what the model gets, which is rendered only then, because it may be long. */
export function File({ file, images }) {
  const [isOpen, setOpen] = useState(false);
  const element = useRef(null);
  useEffect(() => {
    if (isOpen) element.current.scrollIntoView({ block: "nearest" });
  }, [isOpen]);
  const sizes = [file.pages && !file.source && `only ${chosenKind(file)} ${file.pages}`, (file.text || images.length === 0) && `${bytes(sizeOf(file))} of text`, images.length > 0 && count(images.length, "image")];
  return html`<details class="file" ref=${element} onToggle=${(event) => setOpen(event.target.open)}>
    <summary title="Show what the model gets"><${Icon} name="file" /><span title=${file.name}>${file.name}</span> <small>${sizes.filter(Boolean).join(", ")}</small><${Icon} name="next" /></summary>
    ${isOpen && file.text && html`<pre tabindex="0" dir="auto" role="group" aria-label=${`Text of ${file.name}`}>${file.text}</pre>`}
    ${isOpen && html`<${Thumbnails} images=${images} />`}
  </details>`;
}
