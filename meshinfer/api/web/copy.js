// A button that copies a text.

import { html, useState } from "./html.js";
import { Icon } from "./icons.js";

const SHOWN_MS = 1500;

export function Copy({ text, label = "Copy", variant = "quiet" }) {
  const [state, setState] = useState("");
  const copy = async () => {
    setState((await write(text)) ? "Copied" : "Select the text and copy it");
    setTimeout(() => setState(""), SHOWN_MS);
  };
  return html`<button type="button" class=${`${variant} copy`} onClick=${copy}>
    <${Icon} name=${state === "Copied" ? "check" : "copy"} /><span aria-live="polite">${state || label}</span>
  </button>`;
}

/**
 * Copy text, and return whether that worked. The clipboard API needs HTTPS or localhost, so the fallback copies a
 * selection.
 */
async function write(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    const [area, focused] = [document.createElement("textarea"), document.activeElement];
    area.value = text;
    document.body.append(area);
    area.select();
    const copied = document.execCommand("copy");
    area.remove();
    focused.focus();
    return copied;
  }
}
