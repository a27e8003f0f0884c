// The field in which a person writes and adds files and images, with the button that sends or stops.

import { Attachments, isDocument, messageFields, useAttachments, withAdded } from "./attachments.js";
import { Camera } from "./camera.js";
import { ContextMeter, useContextUse } from "./context_meter.js";
import { keepDraft, readDraft } from "./drafts.js";
import { isFocusFree } from "./focus.js";
import { listed, shortModel } from "./format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { can } from "./live.js";
import { Problem } from "./problem.js";

const HAS_KEYBOARD = matchMedia("(hover: hover) and (pointer: fine)").matches;
// Pasted text of this length becomes an attachment, because it would bury the question in the input field.
const LONG_CHARACTERS = 8000;
const hasFiles = (event) => event.dataTransfer?.types.includes("Files");

/**
 * The message input, with its attachments and the send or stop button.
 *
 * - `earlier`: the messages that this one follows.
 * - `draft`: the key under which the unsent message is kept.
 * - `initial`: the message being edited. `onCancel` ends the edit.
 * - `onEditLast`: called when the user presses the up arrow in an empty field.
 * - `early`: the models are not known yet. A message sent meanwhile waits until they are.
 * - `suggest`: a ref that gets a function for a suggested message. It sends that, or else adds it to what is waiting here.
 * - `toVision`: the fix to offer if `model` does not accept images.
 *
 * `autocomplete="off"` keeps the text out of the file from which a browser restores its tabs.
 */
export function Composer({ model, earlier, toVision, draft, initial, early, disabled, busy, onSend, onStop, onCancel, onEditLast, suggest }) {
  const [first] = useState(() => (readDraft(draft).content === undefined && initial) || readDraft(draft));
  const [text, setText] = useState(first.content ?? "");
  // Whether a submitted message is waiting for the model list or for its files.
  const [isSent, setSent] = useState(false);
  const takesImages = can(model, "vision");
  const [attachments, setAttachments, due] = useAttachments(first, early ? null : model, () => setSent(false));
  const use = useContextUse(model, earlier, text, attachments);
  const field = useRef(null);
  useEffect(() => {
    // Do not focus on a phone, where the on-screen keyboard would hide the responses.
    if (initial || HAS_KEYBOARD) field.current.focus();
  }, []);
  useEffect(() => {
    // The start and the end of a response remove or disable the button that has the focus.
    if (HAS_KEYBOARD && isFocusFree() && !getSelection().toString()) field.current.focus();
  }, [busy]);
  useLayoutEffect(() => {
    keepDraft(draft, { content: text, attachments });
  }, [text, attachments]);
  useLayoutEffect(() => {
    field.current.style.height = "auto";
    field.current.style.height = `${field.current.scrollHeight}px`;
  }, [text]);

  const add = (chosen) => {
    setAttachments((known) => withAdded(known, chosen.map((source) => ({ name: source.name, source }))));
    field.current.focus();
  };
  const remove = (attachment) => {
    setAttachments((known) => known.filter((one) => one.id !== attachment.id));
    setSent(false);
    field.current.focus();
  };
  const retry = ({ id, name, source, pages, allSections }) => setAttachments((known) => known.map((one) => (one.id === id ? { id, name, source, pages, allSections } : one)));
  const isOver = useDrop(add);
  const hasAdded = attachments.length > 0;
  const kinds = takesImages ? "images or documents" : "documents";
  const unseen = takesImages ? [] : attachments.filter((one) => one.images?.length > 0 && !due.includes(one));
  // A question is never sent without one of its files. The person corrects or removes a refused one first.
  const isRefused = unseen.length > 0 || attachments.some((one) => one.problem && !due.includes(one));
  const waits = early || due.length > 0 || use.isCounting;
  const submit = (event) => {
    event?.preventDefault();
    const content = field.current.value.trim(); // read the field itself: `text` lags until the next render
    if (busy || disabled || isRefused || !(content || hasAdded)) return;
    if (waits) return setSent(true);
    keepDraft(draft); // clear the draft now, because this component may unmount before it renders again
    onSend({ content, ...messageFields(attachments) });
    setText("");
    setAttachments([]);
    field.current.focus();
  };
  suggest.current = (idea) => {
    const typed = field.current.value.trim();
    if (!typed && !hasAdded) return onSend({ content: idea });
    setText(typed ? `${typed}\n\n${idea}` : idea);
    field.current.focus();
  };
  useLayoutEffect(() => {
    if (isSent && !waits && !use.isTooLong) submit(); // a message that is too long stays, with its warning
    if (!waits) setSent(false);
  }, [waits, isSent]);
  // Pages that are typed but not yet applied come first. The document is shortened once it has been read with them.
  const [isShortening, setShortening] = useState(false);
  const shorten = () => {
    field.current.focus();
    setShortening(true);
  };
  useLayoutEffect(() => {
    if (!isShortening || waits) return;
    const refused = attachments.filter((one) => one.shorter && one.source).map((one) => ({ ...one, pages: one.shorter }));
    (refused.length > 0 ? refused : use.shorter).forEach(retry);
    setShortening(false);
  }, [waits, isShortening]);
  // Leaving the field for pages reads the document again, which would remove these buttons in the middle of a click.
  const onMouseDown = (event) => event.target.closest(".attached button, .notice button") && event.preventDefault();
  const onKeyDown = (event) => {
    // Ignore keys during IME composition (Chinese or Japanese input), where Enter confirms a word. Safari signals
    // composition only by the key code 229.
    const isWord = event.isComposing || event.keyCode === 229;
    // Enter sends only with a physical keyboard. On-screen keyboards lack Shift+Enter, so there Enter inserts a line
    // break.
    if (event.key === "Enter" && !event.shiftKey && !isWord && HAS_KEYBOARD) submit(event);
    if (event.key === "Escape" && !isWord && initial) onCancel();
    if (event.key === "ArrowUp" && !field.current.value && !hasAdded && !isWord) onEditLast?.();
  };
  const onPaste = (event) => {
    const copied = [...event.clipboardData.files];
    // If the clipboard has both text and files, prefer the text, because office programs add an image of copied text.
    // Prefer the files if the text contains their names, as when copying in a file manager.
    const written = event.clipboardData.getData("text/plain");
    const pasted = copied.length > 0 && copied.every((file) => written.includes(file.name)) ? "" : written;
    if (pasted ? pasted.length < LONG_CHARACTERS : copied.length === 0) return;
    event.preventDefault();
    if (pasted) setAttachments((known) => withAdded(known, [{ name: unusedName(known), text: pasted, images: [], notices: [] }]));
    else add(copied);
  };
  return html`<form class=${isOver ? "composer over" : "composer"} onSubmit=${submit} onMouseDown=${onMouseDown}>
    ${unseen.length > 0 && html`<${Problem} error=${{ message: withoutVision(model, unseen) }} sentence=${withoutVision(model, unseen)} fix=${toVision} />`}
    <${Attachments} attachments=${attachments} due=${due} isLong=${use.isTooLong} onRemove=${remove} onRetry=${retry} onShorten=${shorten} />
    ${use.warning && html`<p class="notice" role="status">${use.warning}${use.shorter.length > 0 && html` <button type="button" onClick=${shorten}>Use only those</button>`}</p>`}
    <${Choose} what=${kinds} disabled=${disabled} onChoose=${add} />
    ${takesImages && !disabled && !early && html`<${Camera} onTake=${add} />`}
    <textarea
      ref=${field}
      rows="1"
      dir="auto"
      aria-label="Message"
      autocomplete="off"
      placeholder=${disabled ? "Download a model first" : due.length > 0 ? "Reading the file …" : isOver ? `Drop ${kinds} here` : "Write a message"}
      value=${text}
      onInput=${(event) => setText(event.target.value)}
      onKeyDown=${onKeyDown}
      onPaste=${onPaste}
    />
    ${
      busy
        ? html`<button class="round" type="button" aria-label="Stop" title="Stop (Esc)" onClick=${onStop}>
          <${Icon} name="stop" />
        </button>`
        : html`<button class="round primary" aria-label="Send" title=${isRefused ? "Correct or remove the refused file first" : HAS_KEYBOARD ? "Send (Enter)" : "Send"} disabled=${disabled || isRefused || !(text.trim() || hasAdded)}>
          <${Icon} name="send" />
        </button>`
    }
    <${ContextMeter} ...${use} />
  </form>`;
}

/** Why attachments cannot be sent. A document is among them if its file is no longer at hand. */
function withoutVision(model, unseen) {
  const documents = unseen.filter(isDocument).map((one) => one.name);
  const remedy = documents.length > 0 ? ` For only the text of ${listed(documents)}, remove and add ${documents.length > 1 ? "them" : "it"} again.` : "";
  return `${shortModel(model)} does not take images.${remedy}`;
}

function unusedName(files) {
  const isUsed = (name) => files.some((file) => file.name === name);
  let number = 1;
  while (isUsed(`Pasted text ${number}`)) number += 1;
  return `Pasted text ${number}`;
}

function Choose({ what, disabled, onChoose }) {
  const input = useRef(null);
  const onChange = () => {
    onChoose([...input.current.files]);
    input.current.value = ""; // so that the same file can be chosen again
  };
  return html`
    <input ref=${input} type="file" multiple hidden aria-label=${what} onChange=${onChange} />
    <button type="button" class="round quiet" aria-label=${`Add ${what}`} title=${`Add ${what}`} disabled=${disabled} onClick=${() => input.current.click()}>
      <${Icon} name="plus" />
    </button>`;
}

/** Pass files dropped anywhere on the page to `add`. Returns true while files are dragged over the page. */
function useDrop(add) {
  const [isOver, setOver] = useState(false);
  const latest = useRef(add);
  latest.current = add;
  useEffect(() => {
    const over = (event) => setOver(hasFiles(event));
    const leave = (event) => event.relatedTarget === null && setOver(false);
    const drop = (event) => {
      setOver(false);
      if (hasFiles(event)) latest.current([...event.dataTransfer.files]);
    };
    addEventListener("dragover", over);
    addEventListener("dragleave", leave);
    addEventListener("drop", drop);
    return () => {
      removeEventListener("dragover", over);
      removeEventListener("dragleave", leave);
      removeEventListener("drop", drop);
    };
  }, []);
  return isOver;
}
