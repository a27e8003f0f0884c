// The chat: a list of conversations, the messages, and the field for the next one.

import { chatModels, ChatOptions, ModelChoice, usualModel } from "./chat_options.js";
import { Composer } from "./composer.js";
import { all, contains, find, fresh, onChange, remove, save, title } from "./conversations.js";
import { shortModel } from "./format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { can, useLive } from "./live.js";
import { Message } from "./message.js";
import { Problem } from "./problem.js";
import { getAgain } from "./pulls.js";
import { answer, stop, useRunning } from "./running.js";

const NEAR_END_PIXELS = 80;
const MANY = 8; // conversations, from which on a person wants to search
const STORAGE_FULL = { message: "This browser's storage is full, so this chat ends with the page." };
const GET_VISION = { label: "Get a model that does", href: "#/models" };
const IDEAS = [
  "Explain how a laptop runs a language model, in three sentences.",
  "Write a Python function that finds the longest line of a file.",
  "Plan a week of simple dinners for two people.",
];

const WITH = "with:";

/** The address of a new chat with this model. */
export const chatWith = (model) => `#/chat/${WITH}${encodeURIComponent(model)}`;

export function Chat({ id }) {
  const conversations = useConversations();
  const stored = id ? find(id) : null;
  const [draft, setDraft] = useState(() => fresh(new URLSearchParams(id.replace(WITH, "model=")).get("model") ?? ""));
  const conversation = stored ?? draft;
  const { models: held, instances, updatedAt } = useLive();
  const models = chatModels(held);
  const model = models[conversation.model] ? conversation.model : usualModel(models, instances) || (held[conversation.model] ? "" : conversation.model);
  const writing = useRunning(conversation.id);
  const [isFull, setFull] = useState(false); // the browser's storage
  const [edited, setEdited] = useState(null); // the index of a question that is written again
  useEffect(() => setEdited(null), [conversation.id]);

  const change = (changes) => {
    const next = { ...conversation, model, ...changes, updated: Date.now() };
    if (!stored) setDraft(next);
    if (next.messages.length > 0) setFull(!save(next));
    return next;
  };
  const reply = (messages, changes = {}) => {
    const next = change({ messages, ...changes });
    if (!stored) {
      location.hash = `#/chat/${next.id}`;
      setDraft(fresh(model));
    }
    answer(next);
  };
  const kept = edited === null ? conversation.messages : conversation.messages.slice(0, edited);
  const begin = (question) => {
    setEdited(null);
    reply([...kept, { role: "user", ...question }]);
  };
  const question = conversation.messages.findLastIndex((message) => message.role === "user");
  const again = (changes) => reply(conversation.messages.slice(0, question + 1), changes);
  const fix = fixOf(conversation.messages.at(-1), { models, options: conversation.options, again, edit: () => setEdited(question) });
  const makeSpace = () => {
    const others = conversations.filter((one) => one.id !== conversation.id);
    const older = others.slice(Math.floor(others.length / 2));
    if (!confirm(`Delete the ${older.length} oldest of ${conversations.length} chats?`)) return;
    for (const one of older) remove(one.id);
    change({});
  };

  const seeing = usualModel(Object.fromEntries(Object.entries(models).filter(([one]) => can(one, "vision"))), instances);
  const toVision = seeing ? { label: `Use ${shortModel(seeing)}`, act: () => change({ model: seeing }) } : GET_VISION;
  const messages = writing ? [...conversation.messages.slice(0, -1), writing] : kept;
  const [listed, setListed] = useState(false); // on a phone, the list covers the messages
  useEffect(() => setListed(false), [conversation.id]);
  return html`<div class="chat">
    <${Conversations} list=${conversations} current=${conversation.id} open=${listed} onClose=${() => setListed(false)} />
    <section class="talk" aria-label="Conversation">
      <header class="talk-head">
        <button class="only-narrow quiet" type="button" aria-expanded=${listed} aria-label="Earlier conversations" title="Earlier conversations" onClick=${() => setListed(!listed)}>
          <${Icon} name=${listed ? "close" : "menu"} />
        </button>
        <${ModelChoice} model=${model} onChange=${(chosen) => change({ model: chosen })} disabled=${writing !== null} />
        <${ChatOptions} options=${conversation.options} onChange=${(options) => change({ options })} />
        <a class="only-narrow quiet button" href="#/chat" aria-label="New chat" title="New chat"><${Icon} name="edit" /></a>
      </header>
      ${isFull && html`<div><${Problem} error=${STORAGE_FULL} fix=${conversations.length > 1 ? { label: "Delete the oldest chats", act: makeSpace } : { label: "Print it", act: () => print() }} /></div>`}
      <${Messages} messages=${messages} writing=${writing !== null} again=${() => again()} fix=${fix} begin=${model && begin} edit=${setEdited} />
      ${edited !== null && html`<p class="hint">You are editing an earlier message. <button type="button" class="quiet" onClick=${() => setEdited(null)}>Keep it</button></p>`}
      ${!can(model, "vision") && kept.some((message) => message.images) && html`<p class="hint">${shortModel(model)} does not see the images of this chat.</p>`}
      <${Composer}
        model=${model}
        toVision=${toVision}
        early=${updatedAt === 0}
        disabled=${!model && updatedAt > 0}
        busy=${writing !== null}
        onSend=${begin}
        onStop=${() => stop(conversation.id)}
        key=${`${conversation.id} ${edited}`}
        draft=${stored ? conversation.id : "new"}
        isPrivate=${conversation.options.isPrivate}
        initial=${edited === null ? null : conversation.messages[edited]}
      />
    </section>
  </div>`;
}

/** What the chat itself can do about the error of an answer; undefined if nothing. */
function fixOf({ error, code, param, model } = {}, { models, options, again, edit }) {
  if (!error) return undefined;
  const [other] = Object.values(models)
    .filter((one) => one.model_id !== model && (code !== "no_room" || one.file_bytes < models[model]?.file_bytes))
    .sort((one, next) => next.file_bytes - one.file_bytes);
  if (["temperature", "max_tokens"].includes(param) && (options.temperature || options.maxTokens)) {
    return { label: "Reset the options", act: () => again({ options: { system: options.system, isPrivate: options.isPrivate } }) };
  }
  if (code === "context_length_exceeded") return { label: "Shorten the message", act: edit };
  if (["no_room", "no_chat_template"].includes(code) && other) {
    return { label: `Ask ${shortModel(other.model_id)}`, act: () => again({ model: other.model_id }) };
  }
  return code === "corrupt_model" || (code === "model_not_found" && !models[model]) ? getAgain(model) : undefined;
}

function useConversations() {
  const [list, setList] = useState(all);
  useEffect(() => onChange(() => setList(all())), []);
  return list;
}

function Conversations({ list, current, open, onClose }) {
  const [words, setWords] = useState("");
  const found = words.trim() ? list.filter((one) => contains(one, words)) : list;
  const forget = (conversation) => {
    if (!confirm(`Delete "${title(conversation)}"?`)) return;
    stop(conversation.id);
    remove(conversation.id);
    if (conversation.id === current) location.hash = "#/chat";
  };
  return html`<nav class="conversations ${open ? "open" : ""}" aria-label="Conversations">
    <a class="button new" href="#/chat" onClick=${onClose}><${Icon} name="plus" />New chat</a>
    ${
      list.length > MANY &&
      html`<input type="search" aria-label="Search conversations" placeholder="Search" value=${words}
        onInput=${(event) => setWords(event.target.value)} />`
    }
    ${found.length === 0 && words && html`<p class="empty">No conversation matches.</p>`}
    <ul>
      ${found.map(
        (one) => html`<li key=${one.id}>
          <a href=${`#/chat/${one.id}`} dir="auto" title=${title(one)} aria-current=${one.id === current ? "page" : null} onClick=${onClose}>${title(one)}</a>
          <button class="quiet" type="button" aria-label=${`Delete ${title(one)}`} onClick=${() => forget(one)}>
            <${Icon} name="trash" />
          </button>
        </li>`,
      )}
    </ul>
    <p class="hint">Chats are stored in this browser, and their <a href="#/mesh">prefix cache</a> on the laptops.</p>
  </nav>`;
}

function Messages({ messages, writing, again, fix, begin, edit }) {
  const area = useRef(null);
  const follows = useRef(true);
  const [isAway, setAway] = useState(false);
  const onScroll = () => {
    const { scrollHeight, scrollTop, clientHeight } = area.current;
    follows.current = scrollHeight - scrollTop - clientHeight < NEAR_END_PIXELS;
    setAway(!follows.current);
  };
  const toEnd = () => {
    area.current.scrollTop = area.current.scrollHeight;
  };
  useLayoutEffect(toEnd, [messages.length]); // a new question
  useLayoutEffect(() => {
    if (follows.current) toEnd();
  });
  const last = messages.at(-1);
  return html`<div class="messages" ref=${area} onScroll=${onScroll} onLoadCapture=${() => follows.current && toEnd()} tabindex="0" role="group" aria-label="Messages">
    ${messages.length === 0 ? html`<${Welcome} begin=${begin} />` : html`<h1 class="hidden">${title({ messages })}</h1>`}
    ${messages.map(
      (message, index) => html`<${Message}
        key=${index}
        message=${message}
        writing=${writing && message === last}
        again=${!writing && message === last && message.role === "assistant" ? again : null}
        fix=${message === last ? fix : undefined}
        edit=${!writing && message.role === "user" ? () => edit(index) : null}
      />`,
    )}
    ${isAway && html`<button type="button" class="round to-end" aria-label="Scroll to the bottom" title="Scroll to the bottom" onClick=${toEnd}><${Icon} name="down" /></button>`}
    <p class="hidden" role="status">${last?.role === "assistant" && (writing ? "Generating the response." : last.stopped || last.error ? "The response has stopped." : "The response is complete.")}</p>
  </div>`;
}

function Welcome({ begin }) {
  return html`<div class="welcome">
    <h1>What would you like to know?</h1>
    ${
      begin
        ? html`<p>Your laptops run the model together. Nothing leaves your network.</p>
          <ul>
            ${IDEAS.map((idea) => html`<li><button type="button" onClick=${() => begin({ content: idea })}>${idea}</button></li>`)}
          </ul>`
        : html`<p>There is no model here yet.</p>
          <a class="button primary" href="#/models"><${Icon} name="download" />Download a model</a>`
    }
  </div>`;
}
