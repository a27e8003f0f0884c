// The field in which a person writes and adds files, with the button that sends or stops.

import { keepDraft, readDraft } from "./drafts.js";
import { readFile, sizeOf } from "./files.js";
import { bytes } from "./format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { Problem } from "./problem.js";

const HAS_KEYBOARD = matchMedia("(hover: hover) and (pointer: fine)").matches;
const LONG_CHARACTERS = 8000; // a longer pasted text becomes a file: in the field, it would hide the question
const hasFiles = (event) => event.dataTransfer?.types.includes("Files");

/**
 * `draft`: the name under which the text is kept until it is sent, unless `isPrivate`. `initial`: the question that is written again. `early`: the
 * models are not known yet. What is sent before that follows as soon as they are.
 */
export function Composer({ draft, isPrivate, initial, early, disabled, busy, onSend, onStop }) {
  const [first] = useState(() => initial ?? readDraft(draft));
  const [text, setText] = useState(first.content ?? "");
  const [files, setFiles] = useState(first.files ?? []);
  const [problem, setProblem] = useState(null);
  const field = useRef(null);
  const chooser = useRef(null);
  useEffect(() => {
    if (initial || HAS_KEYBOARD) field.current.focus(); // on a phone, the keyboard would hide the answers
  }, []);
  useEffect(() => {
    if (!initial) keepDraft(draft, isPrivate ? { content: "", files: [] } : { content: text, files });
  }, [text, files, isPrivate]);
  useLayoutEffect(() => {
    field.current.style.height = "auto";
    field.current.style.height = `${field.current.scrollHeight}px`;
  }, [text]);

  const add = async (chosen) => {
    setProblem(null);
    for (const file of chosen) {
      try {
        const read = await readFile(file);
        setFiles((known) => [...known.filter((one) => one.name !== read.name), read]);
      } catch (error) {
        setProblem(error);
      }
    }
    field.current?.focus();
  };
  const isOver = useDrop(add);
  const isEmpty = !text.trim() && files.length === 0;
  const [isSent, setSent] = useState(false); // too early
  const submit = (event) => {
    event?.preventDefault();
    const content = field.current.value.trim(); // `text` lags behind the field until the next rendering
    if (busy || disabled || !(content || files.length > 0)) return;
    if (early) return setSent(true);
    onSend({ content, ...(files.length > 0 && { files }) });
    setText("");
    setFiles([]);
    setProblem(null);
    field.current.focus();
  };
  useEffect(() => {
    if (isSent && !early) submit();
    if (!early) setSent(false);
  }, [early]);
  const onKeyDown = (event) => {
    // Enter also ends the input of a Chinese or Japanese word. Safari only says so with the old key code 229.
    const isWord = event.isComposing || event.keyCode === 229;
    // Keyboards on a screen have no Shift+Enter: there, Enter begins a line, and the button sends.
    if (event.key === "Enter" && !event.shiftKey && !isWord && HAS_KEYBOARD) submit(event);
    if (event.key === "Escape" && busy) onStop();
  };
  const onPaste = (event) => {
    const pasted = event.clipboardData.getData("text/plain");
    const copied = [...event.clipboardData.files];
    if (pasted ? pasted.length < LONG_CHARACTERS : copied.length === 0) return;
    event.preventDefault();
    if (pasted) setFiles((known) => [...known, { name: unusedName(known), text: pasted }]);
    else add(copied);
  };
  return html`<form class=${isOver ? "composer over" : "composer"} onSubmit=${submit}>
    <${Problem} error=${problem} sentence=${problem?.message} fix=${{ label: "Choose another file", act: () => chooser.current.click() }} />
    ${files.length > 0 && html`<ul class="files" aria-label="Files">${files.map((file) => html`<${Added} key=${file.name} file=${file} onRemove=${() => setFiles(files.filter((one) => one !== file))} />`)}</ul>`}
    <${Choose} input=${chooser} disabled=${disabled} onChoose=${add} />
    <textarea
      ref=${field}
      rows="1"
      dir="auto"
      aria-label="Message"
      placeholder=${disabled ? "Download a model first" : isOver ? "Drop text files here" : "Write a message"}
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
        : html`<button class="round primary" aria-label="Send" title=${HAS_KEYBOARD ? "Send (Enter)" : "Send"} disabled=${disabled || isEmpty}>
          <${Icon} name="send" />
        </button>`
    }
  </form>`;
}

function unusedName(files) {
  const isUsed = (name) => files.some((file) => file.name === name);
  let number = 1;
  while (isUsed(`Pasted text ${number}`)) number += 1;
  return `Pasted text ${number}`;
}

function Added({ file, onRemove }) {
  return html`<li class="tag">
    <${Icon} name="file" /><span>${file.name}</span> <small>${bytes(sizeOf(file))}</small>
    <button type="button" class="quiet" aria-label=${`Remove ${file.name}`} onClick=${onRemove}><${Icon} name="close" /></button>
  </li>`;
}

function Choose({ input, disabled, onChoose }) {
  const onChange = () => {
    onChoose([...input.current.files]);
    input.current.value = ""; // so that the same file can be chosen again
  };
  return html`
    <input ref=${input} type="file" multiple hidden aria-label="Text files" onChange=${onChange} />
    <button type="button" class="round quiet" aria-label="Add text files" title="Add text files" disabled=${disabled} onClick=${() => input.current.click()}>
      <${Icon} name="plus" />
    </button>`;
}

/** Files may be dropped anywhere on the page. True while they are over it. */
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
