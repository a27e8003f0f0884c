// Preact with templates instead of JSX. Values in a template become text nodes or properties, never HTML.

import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

export const html = htm.bind(h);
export { render } from "./vendor/preact.js";
export { useCallback, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";

/** The names of all nodes that this page has seen. */
export const nodeNames = new Set();

const OPTIONS = [
  [/--context (\d+)/g, "$1 tokens of context"],
  [/--context/g, "the context"],
  [/--concurrency/g, "the number of answers at once"],
];

/**
 * A sentence of the agent, which begins with a small letter, has `commands` in backticks, and names options of the command line
 * that the page offers as fields. Names keep their letters.
 */
export function said(sentence) {
  const text = String(sentence).replace(/^[a-z]+(?=[ ,])/, (word) =>
    nodeNames.has(word) ? word : word[0].toUpperCase() + word.slice(1),
  );
  const parts = text.split("`");
  const named = (part) => OPTIONS.reduce((before, [option, words]) => before.replace(option, words), part);
  return parts.length % 2 === 0 ? named(text) : parts.map((part, index) => (index % 2 ? html`<code>${part}</code>` : named(part)));
}
