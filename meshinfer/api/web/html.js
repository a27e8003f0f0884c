// Preact with templates instead of JSX. Values in a template become text nodes or properties, never HTML.

import { dayAndTime, engineTitle } from "./format.js";
import htm from "./vendor/htm.js";
import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { h } from "./vendor/preact.js";

export const html = htm.bind(h);
export { render } from "./vendor/preact.js";
export { useCallback, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";

/** A hook that returns `[ref, {width, height}]` for the element that `ref` is attached to. Sizes start at 0. */
export function useSize() {
  const element = useRef(null);
  const [size, setSize] = useState({ width: 0, height: 0 });
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([{ contentRect }]) => setSize({ width: contentRect.width, height: contentRect.height }));
    observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return [element, size];
}

/** The names of all nodes that this page has seen. */
export const nodeNames = new Set();

/** The Unix time at which a node's pause ends by itself, by its name. */
export const pauseEnds = new Map();

// Replaces commands with the page's controls. It applies to a whole message, with its backticks.
const CONTROLS = [
  [/you run `meshinfer resume` on /g, "you choose Resume in the Mesh panel of "],
  [/(r|R)un `meshinfer resume` on /g, (_, letter) => `${letter === "R" ? "C" : "c"}hoose Resume in the Mesh panel of `],
  [/`meshinfer resume` there/g, "Resume in the Mesh panel there"],
  [/run (`meshinfer batch cancel \S+`(, | and )?)+/g, "cancel it in the Activity panel"],
  [/end them with `meshinfer unload \S+`/g, "end them with Unload"],
  [/: `meshinfer plan \S+ --experts-on-disk` says how fast/g, ""],
  [/`--engine llama`/g, "--engine llama"],
];

/** Add the ends of timed pauses to a message that advises resuming. */
function withPauseEnds(text) {
  const words = new Set(text.split(/[\s,:;]+|\.(?!\S)/));
  const isNamed = (name) => (name.includes(" ") ? text.includes(name) : words.has(name));
  const timed = text.includes("meshinfer resume") ? [...pauseEnds].filter(([name, end]) => end && isNamed(name)) : [];
  return timed.reduce((before, [name, end]) => `${before.replace(/\.?$/, ".")} The pause of ${name} ends by itself on ${dayAndTime(end)}.`, text);
}

// Replaces command-line options and internal terms in the agent's messages with the page's own wording.
const WORDING = [
  [/--context (\d+)/g, "$1 tokens of context"],
  [/--context/g, "the context"],
  [/--concurrency/g, "the number of parallel requests"],
  [/--layers \S+?=\d+(?:[, ]+\S+?=\d+)*/g, "your split"],
  [/Leave out --layers(, --strategy, --channel and --draft)?/g, "Do not split it yourself"],
  [/--layers/g, "your split"],
  [/--experts-on-disk/g, "experts on the disk"],
  [/Leave out --engine|Load it without --engine/g, "Set the engine to automatic"],
  [/--engine (mlx|llama)/g, (_, engine) => `the engine ${engineTitle(engine)}`],
  [/ or --engine(?! auto)/g, " or engine"],
  // Whole words only: models have names such as `llama-epoch-3`.
  [/(?<!\S)instance [0-9a-f]{16}(?: epoch \d+)?/g, "the model"],
  [/(?<!\S)seat (\d+)/g, (_, index) => `part ${Number(index) + 1}`],
  [/(?<!\S)seat(s?)(?![\w/-])/g, "model part$1"],
  [/(?<!\S)epoch \d+/g, "a placement"],
  [/(?<!\S)epoch(?![\w/-])/g, "placement"],
];

/**
 * Render a message from the agent: capitalise it, show text in backticks as code, and apply `CONTROLS` and `WORDING`.
 * A node name at the start is not capitalised.
 */
export function said(sentence) {
  const text = CONTROLS.reduce((before, [command, words]) => before.replace(command, words), withPauseEnds(String(sentence)));
  const parts = text.split("`");
  const capital = (part) => part.replace(/^[a-z]+(?=[ ,])/, (word) => (nodeNames.has(word) ? word : word[0].toUpperCase() + word.slice(1)));
  const named = (part) => WORDING.reduce((before, [option, words]) => before.replace(option, words), part);
  if (parts.length % 2 === 0) return capital(named(text));
  return parts.map((part, index) => (index % 2 ? html`<code>${part}</code>` : index ? named(part) : capital(named(part))));
}
