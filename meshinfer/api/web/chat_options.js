// A chat's model selector and its options, such as the system prompt and sampling.

import { shortModel } from "./format.js";
import { html, useEffect, useRef } from "./html.js";
import { Icon } from "./icons.js";
import { stateOf } from "./layers.js";
import { can, capabilitiesOf, listedModels, liveState, useLive, weightsOf } from "./live.js";

/**
 * Return the models to offer in a chat, by id. These are the chat-capable ones among the stored `models`, the
 * user-defined models based on them, and the models in other programs' stores.
 */
export function chatModels(models) {
  const own = Object.entries(liveState().own_models).filter(([, one]) => models[one.model_id]);
  const listed = Object.entries(listedModels(models));
  const named = own.map(([name, one]) => [name, { ...models[one.model_id], model_id: name }]);
  const found = Object.entries(liveState().found).filter(([id]) => !models[id]);
  return Object.fromEntries([...found, ...listed, ...named].filter(([id]) => can(id, "completion")));
}

/** The default model: a loaded one, or else the smallest stored one, or else one from Ollama or LM Studio. */
export function usualModel(models, instances) {
  const ready = Object.values(instances).find((one) => one.state === "ready" && models[one.model_id]);
  const smallest = Object.values(models).filter((one) => !one.program).sort((one, other) => one.file_bytes - other.file_bytes)[0];
  return ready?.model_id ?? smallest?.model_id ?? Object.keys(models)[0] ?? "";
}

export function ModelChoice({ model, onChange, disabled }) {
  const live = useLive();
  const models = chatModels(live.models);
  const ids = Object.keys(models).sort();
  const about = (id) => {
    if (models[id].program) return ` · in ${models[id].program}`;
    const [tone, words] = stateOf(live, weightsOf(id), models[id].instance_state) ?? ["", "loads at the first message"];
    return tone === "good" ? "" : ` · ${words}`;
  };
  return html`<label class="model-choice">
    <span class="hidden">Model</span>
    <select value=${model} disabled=${disabled || ids.length === 0} onChange=${(event) => onChange(event.target.value)}>
      ${ids.length === 0 && html`<option value=${model}>${live.updatedAt > 0 ? "No model yet" : "Connecting …"}</option>`}
      ${ids.map(
        (id) =>
          html`<option key=${id} value=${id}>${shortModel(id)}${capabilitiesOf(id).includes("vision") && " · images"}${about(id)}</option>`,
      )}
    </select>
  </label>`;
}

const THINKING = { "": "model default", off: "off", on: "on", low: "low effort", medium: "medium effort", high: "high effort", xhigh: "very high effort" };
const SAMPLERS = {
  top_p: { label: "Top-p", min: "0.01", max: "1", step: "0.01" },
  top_k: { label: "Top-k", min: "0", max: "1000000", step: "1" },
  min_p: { label: "Min-p", min: "0", max: "1", step: "0.01" },
  presence_penalty: { label: "Presence penalty", min: "-2", max: "2", step: "0.1" },
};

/** Convert a chat's sampling and thinking options to request fields. */
export function requestFields(options) {
  const { temperature, maxTokens, thinking } = options;
  const texts = [["temperature", temperature], ["max_tokens", maxTokens], ...Object.keys(SAMPLERS).map((name) => [name, options[name]])];
  const numbers = texts.map(([name, text]) => [name, parseFloat(text)]).filter(([, value]) => Number.isFinite(value));
  return { ...Object.fromEntries(numbers), ...(thinking && (thinking === "on" ? { enable_thinking: true } : { reasoning_effort: thinking })) };
}

const PRIVATE = "Make this chat private? It is deleted from this browser's storage and the laptops' disks, and ends when you close or reload the page.";
const OLD_CACHE = " Only what the laptops cached before their update stays, until it expires or the cache is cleared.";
const NOT_PRIVATE = "Store this chat? All its messages are saved in this browser now, and cached on the laptops' disks with the next one. To keep it private, open a new chat and switch Private off there.";

/** The menu of a chat's options. `onChange` is called with only the options that changed. */
export function ChatOptions({ options, onChange, hasMessages, hasOldCache }) {
  // Store the raw text after each keystroke, because every live update re-renders the fields from `options`.
  const set = (name) => (event) => onChange({ [name]: event.target.value });
  const clamp = (name) => ({ target: { validity, min, max, step, value } }) => {
    if (validity.rangeUnderflow || validity.rangeOverflow) onChange({ [name]: validity.rangeOverflow ? max : min });
    else if (validity.stepMismatch && step === "1") onChange({ [name]: String(Math.round(value)) });
  };
  const setPrivate = ({ target }) => {
    const question = target.checked ? PRIVATE + (hasOldCache ? OLD_CACHE : "") : NOT_PRIVATE;
    if (hasMessages && !confirm(question)) target.checked = !target.checked;
    else onChange({ isPrivate: target.checked });
  };
  const box = useRef(null);
  useEffect(() => {
    const close = (event) => {
      const isOutside = event.type === "keydown" ? event.key === "Escape" : !box.current.contains(event.target);
      if (isOutside) box.current.open = false;
    };
    addEventListener("pointerdown", close);
    addEventListener("keydown", close);
    return () => {
      removeEventListener("pointerdown", close);
      removeEventListener("keydown", close);
    };
  }, []);
  return html`<details class="options" ref=${box}>
    <summary class="quiet" aria-label="Options" title="Options"><${Icon} name="settings" /></summary>
    <div class="card">
      <label class="choice">
        <input type="checkbox" checked=${options.isPrivate ?? false} onChange=${setPrivate} />
        Private: not stored in this browser or on any laptop's disk
      </label>
      <label>System prompt
        <textarea rows="3" dir="auto" autocomplete="off" value=${options.system ?? ""} placeholder="You answer in one sentence."
          onInput=${set("system")} />
      </label>
      <label>Thinking
        <select aria-label="Thinking" value=${options.thinking ?? ""} onChange=${set("thinking")}>
          ${Object.entries(THINKING).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
        </select>
      </label>
      <label>Temperature (0 is deterministic)
        <input type="number" min="0" max="2" step="0.1" placeholder="model default" value=${options.temperature ?? ""}
          onInput=${set("temperature")} onBlur=${clamp("temperature")} />
      </label>
      <label>Max output tokens
        <input type="number" min="1" step="1" placeholder="up to the context limit" value=${options.maxTokens ?? ""}
          onInput=${set("maxTokens")} onBlur=${clamp("maxTokens")} />
      </label>
      <div class="samplers">
        ${Object.entries(SAMPLERS).map(
          ([name, { label, ...limits }]) => html`<label>${label}
            <input type="number" ...${limits} placeholder="default" value=${options[name] ?? ""} onInput=${set(name)} onBlur=${clamp(name)} />
          </label>`,
        )}
      </div>
      <p class="hint">New chats begin with the options that you used last, except those of private chats. They stay private in this tab until you switch that off in a new chat.</p>
    </div>
  </details>`;
}
