// The chat: a list of conversations, the messages, and the field for the next one.

import { attachmentsOf, withAdded } from "./attachments.js";
import { ChatList } from "./chat_list.js";
import { chatModels, ChatOptions, ModelChoice, usualModel } from "./chat_options.js";
import { discardCache } from "./completion_stream.js";
import { Composer } from "./composer.js";
import { all, cacheIdOf, find, keepOptions, lacksSpace, newId, onChange, save, title, update, usualOptions } from "./conversations.js";
import { hasPrivateDrafts, keepDraft, keepForm, NEW, readDraft, readForm, setDraftsPrivate } from "./drafts.js";
import { shortModel } from "./format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { loadFor } from "./lazy.js";
import { can, useLive } from "./live.js";
import { Message } from "./message.js";
import { Problem, useAction } from "./problem.js";
import { getAgain } from "./pulls.js";
import { answer, deleteChat, goOn, stop, useRunning } from "./running.js";
import { atVersion, withVersion } from "./versions.js";

const NEAR_END_PIXELS = 80;
const STORAGE_FULL = { message: "This browser's storage is full, so the latest messages of this chat end with the page." };
const DISCARD_EDIT = "Discard your changes to the message that you are editing?";
const GET_VISION = { label: "Get a model that does", href: "#/models" };
const IDEAS = [
  "Explain how a laptop runs a language model, in three sentences.",
  "Write a Python function that finds the longest line of a file.",
  "Plan a week of simple dinners for two people.",
];

const WITH = "with:";
// The `model` and `options` of the chat that has no message yet. They are kept as its draft is.
const CHOICES = `${NEW} choices`;
const keepChoices = (changes) => keepForm(CHOICES, { ...readForm(CHOICES), ...changes });

/** The address of a new chat with this model. */
export const chatWith = (model) => `#/chat/${WITH}${encodeURIComponent(model)}`;

export function Chat({ id }) {
  const conversations = useConversations();
  const isNew = !id || id.startsWith(WITH);
  const stored = isNew ? null : find(id);
  // The storage key of the unsent text, which survives even if another tab deletes the chat.
  const draft = isNew ? NEW : id;
  const named = new URLSearchParams(id.replace(WITH, "model=")).get("model");
  const { model: keptModel = "", options: newOptions = {} } = readForm(CHOICES) ?? {};
  const [chosen, setChosen] = useState(named ?? keptModel);
  useEffect(() => {
    if (named) keepChoices({ model: named });
  }, [named]);
  const [clearing, setClearing] = useState(null); // the id of the chat whose cache is being deleted
  const [, redraw] = useState(0);
  const unbegun = () => ({ model: chosen, options: { ...usualOptions(), ...newOptions, isPrivate: [draft, NEW].some(hasPrivateDrafts) } });
  const conversation = { id: "", messages: [], options: {}, ...(stored ?? unbegun()) };
  const { messages, options } = conversation;
  // Whatever follows a private chat in this tab is private too: a new chat, or this one after a reload.
  setDraftsPrivate(draft, Boolean(options.isPrivate));
  if (options.isPrivate) setDraftsPrivate(NEW, true);
  const { models: held, instances, updatedAt } = useLive();
  const models = chatModels(held);
  const model = models[conversation.model] ? conversation.model : usualModel(models, instances) || (held[conversation.model] ? "" : conversation.model);
  const writing = useRunning(conversation);
  const [edited, setEdited, isEditLost] = useEdited(draft, conversation);
  const tabTitle = options.isPrivate ? "Private chat" : stored ? title(stored) : "Chat"; // browsers keep titles in their history
  useLayoutEffect(() => {
    document.title = `${tabTitle} · meshinfer`;
    return () => (document.title = "meshinfer");
  }, [tabTitle]);

  const choose = (other) => {
    if (stored) return update(id, () => ({ model: other }));
    setChosen(other);
    keepChoices({ model: other });
    if (named) location.replace(chatWith(other));
  };
  const setOptions = (changes) => {
    // The laptops refuse a deleted cache's id, so the chat gets another in case it is stored again.
    const hides = stored && changes.isPrivate && { cacheId: newId() };
    if ("isPrivate" in changes) {
      setDraftsPrivate(draft, changes.isPrivate);
      // Text that waits in a private new chat is stored only if that chat itself is switched.
      const isWaiting = newOptions.system || Object.keys(readDraft(NEW)).length > 0;
      if (!stored || !isWaiting) setDraftsPrivate(NEW, changes.isPrivate);
    }
    if (stored) keepOptions(update(id, (now) => ({ ...hides, options: { ...now.options, ...changes } }))?.options ?? options);
    else keepChoices({ options: { ...readForm(CHOICES)?.options, ...changes } });
    if (hides) {
      setClearing(id);
      discardCache(cacheIdOf(stored)).then(() => setClearing((now) => (now === id ? null : now)));
    }
    redraw((count) => count + 1);
  };
  const edit = (index) => {
    if (index === edited) return;
    if (edited === null || !isChanged(messages[edited], readDraft(`${draft} edit`)) || confirm(DISCARD_EDIT)) setEdited(index);
  };
  const begin = (question) => {
    const asked = [{ role: "user", ...question }];
    const next =
      update(conversation.id, (now) => ({ messages: withVersion(now.messages, edited ?? now.messages.length, asked) })) ??
      save({ id: newId(), cacheId: newId(), model, options, updated: Date.now(), messages: asked });
    setEdited(null);
    if (next.id !== id) {
      location.hash = `#/chat/${next.id}`;
      keepOptions(options);
      keepForm(CHOICES);
      setChosen(model);
    }
    answer({ id: next.id, model }, next.messages.length);
  };
  const suggest = useRef(null);
  const question = messages.findLastIndex((message) => message.role === "user");
  const again = (other = model) => answer({ id, model: other }, question + 1);
  const fix = fixOf(messages.at(-1), { models, options, again, setOptions, edit: () => edit(question) });
  const show = (index, version) => {
    setEdited(null);
    update(id, (now) => ({ messages: atVersion(now.messages, index, version) }));
  };
  const makeSpace = () => {
    const others = conversations.filter((one) => one.id !== id);
    const older = others.slice(Math.floor(others.length / 2));
    if (!confirm(`Delete the ${older.length} oldest of ${conversations.length} chats? They cannot be restored without a backup.`)) return;
    for (const one of older) deleteChat(one.id);
    update(id, () => ({}));
  };
  const exporting = useAction();
  const toExport = () => exporting.run(async () => (await loadFor("chatExport", "The export")).exportChat(conversation));

  const seeing = usualModel(Object.fromEntries(Object.entries(models).filter(([id, one]) => !one.program && can(id, "vision"))), instances);
  const toVision = seeing ? { label: `Use ${shortModel(seeing)}`, act: () => choose(seeing) } : GET_VISION;
  const [listed, setListed] = useState(false); // whether the chat list is open; on a phone it covers the messages
  useEffect(() => setListed(false), [id]);
  const menu = useRef(null);
  useEscape(({ target }) => {
    if (target.closest(".conversations form") || document.querySelector(".options[open], dialog[open]")) return;
    if (listed) {
      setListed(false);
      menu.current.focus();
    } else if (writing) stop(id);
  });
  const actions = writing || edited !== null ? {} : { again: () => again(), goOn: () => goOn({ ...conversation, model }), show };
  return html`<div class="chat">
    <${ChatList} list=${conversations} current=${id} open=${listed} onClose=${() => setListed(false)} />
    <section class=${options.isPrivate ? "talk private" : "talk"} aria-label="Conversation">
      <header class="talk-head">
        <button ref=${menu} class="only-narrow quiet" type="button" aria-expanded=${listed} aria-label="Earlier conversations" title="Earlier conversations" onClick=${() => setListed(!listed)}>
          <${Icon} name=${listed ? "close" : "menu"} />
        </button>
        <${ModelChoice} model=${model} onChange=${choose} disabled=${writing !== null} />
        ${stored && html`<button class="quiet" type="button" aria-label="Export as Markdown" title="Export as Markdown" onClick=${toExport}><${Icon} name="download" /></button>`}
        <${ChatOptions} options=${options} onChange=${setOptions} hasMessages=${messages.length > 0} hasOldCache=${!conversation.cacheId} />
        <a class="only-narrow quiet button" href="#/chat" aria-label="New chat" title="New chat"><${Icon} name="edit" /></a>
      </header>
      ${options.isPrivate && html`<div><p class="notice privacy" role="note"><${Icon} name="lock" /><span><strong>Private chat.</strong> Not stored, and gone after a reload.${clearing === id && " Its cache is being deleted from the laptops' disks …"}</span></p></div>`}
      ${exporting.failure && html`<div><${Problem} ...${exporting.failure} /></div>`}
      ${lacksSpace(conversation) && html`<div><${Problem} error=${STORAGE_FULL} fix=${conversations.length > 1 ? { label: "Delete the oldest chats", act: makeSpace } : { label: "Export it", act: toExport }} /></div>`}
      ${!isNew && !stored && html`<div><p class="notice" role="status">This chat was deleted, or was private. Your next message begins a new one.</p></div>`}
      <${Messages} key=${conversation.id} title=${title(conversation)} messages=${messages} writing=${writing} edited=${edited} fix=${fix} suggest=${model && ((idea) => suggest.current(idea))} edit=${edit} ...${actions} />
      ${edited !== null && html`<p class="hint">You are editing a message. Its earlier version stays in the chat. <button type="button" class="quiet" onClick=${() => edit(null)}>Cancel</button></p>`}
      ${isEditLost && html`<p class="notice" role="status">Another tab has changed the message that you were editing. Your text would now be sent as a new message.</p>`}
      ${!can(model, "vision") && messages.slice(0, edited ?? undefined).some((message) => message.images) && html`<p class="hint">${shortModel(model)} does not see the images of this chat.</p>`}
      ${messages.length === 0 && options.system?.trim() && html`<p class="hint system" dir="auto">System prompt: ${options.system}</p>`}
      <${Composer}
        model=${model}
        earlier=${messages.slice(0, edited ?? undefined)}
        toVision=${toVision}
        early=${updatedAt === 0}
        disabled=${!model && updatedAt > 0}
        busy=${writing !== null}
        onSend=${begin}
        onStop=${() => stop(id)}
        onCancel=${() => edit(null)}
        suggest=${suggest}
        onEditLast=${question >= 0 && !writing && edited === null ? () => setEdited(question) : null}
        key=${`${draft} ${edited}`}
        draft=${edited === null ? draft : `${draft} edit`}
        initial=${edited === null ? null : messages[edited]}
      />
    </section>
  </div>`;
}

/**
 * Track which user message is being edited, across reloads. Returns `[index or null, setEdited, isLost]`.
 * If another tab replaces that message, the edit ends, its text and files join the draft, and `isLost` is true.
 */
function useEdited(draft, { messages }) {
  const [, redraw] = useState(0);
  const marks = useRef({}).current; // the edited message's `{index, content}` before the edit, by draft key
  const mark = (marks[draft] ??= readDraft(`${draft} edited`));
  const setEdited = (index) => {
    marks[draft] = index === null ? {} : { index, content: `> ${messages[index].content}` };
    keepDraft(`${draft} edited`, marks[draft]);
    keepDraft(`${draft} edit`);
    redraw((count) => count + 1);
  };
  if (mark.content && (messages[mark.index]?.role !== "user" || `> ${messages[mark.index].content}` !== mark.content)) {
    const both = [readDraft(draft), readDraft(`${draft} edit`)];
    const content = both.map((one) => one.content).filter(Boolean).join("\n\n");
    keepDraft(draft, { content, attachments: withAdded(...both.map(attachmentsOf)) });
    setEdited(null);
    marks[draft].isLost = messages.length > 0;
  }
  return [marks[draft].index ?? null, setEdited, marks[draft].isLost];
}

/** Whether the draft of an edit has anything that the message lacks. */
function isChanged(message, draft) {
  const summary = (one) => JSON.stringify([one.content, attachmentsOf(one).map(({ name, text }) => [name, text])]);
  return draft.content !== undefined && summary(draft) !== summary(message);
}

/** The action that the chat offers to fix a failed response, or undefined if there is none. */
function fixOf({ error, code, param, fields, model } = {}, { models, options, again, setOptions, edit }) {
  if (!error) return undefined;
  const [other] = Object.values(models)
    .filter((one) => one.model_id !== model && !one.program && (code !== "no_room" || one.file_bytes < models[model]?.file_bytes))
    .sort((one, next) => next.file_bytes - one.file_bytes);
  if (["temperature", "max_tokens"].includes(param) && (options.temperature || options.maxTokens)) {
    const reset = () => {
      setOptions({ temperature: "", maxTokens: "" });
      again();
    };
    return { label: "Reset the options", act: reset };
  }
  if (code === "context_length_exceeded" && !["documents", "node_away"].includes(fields?.reason)) return { label: "Shorten the message", act: edit };
  if (code === "lost_image") return { label: "Edit the message", act: edit };
  if (["no_room", "no_chat_template"].includes(code) && fields?.reason !== "node_away" && other) {
    return { label: `Ask ${shortModel(other.model_id)}`, act: () => again(other.model_id) };
  }
  return code === "corrupt_model" || (code === "model_not_found" && !models[model]) ? getAgain(model) : undefined;
}

/** Call `act` when Escape is pressed, wherever the focus is. It runs before a menu closes itself. */
function useEscape(act) {
  const latest = useRef(act);
  latest.current = act;
  useEffect(() => {
    // Escape also ends an IME's composition, which Safari signals only by the key code 229.
    const listener = (event) => event.key === "Escape" && !event.isComposing && event.keyCode !== 229 && latest.current(event);
    addEventListener("keydown", listener, true);
    return () => removeEventListener("keydown", listener, true);
  }, []);
}

function useConversations() {
  const [list, setList] = useState(all);
  useEffect(() => onChange(() => setList(all())), []);
  return list;
}

function Messages({ title, messages, writing, edited, again, goOn, show, fix, suggest, edit }) {
  const area = useRef(null);
  const follows = useRef(true);
  const [isAway, setAway] = useState(false);
  const onScroll = (event) => {
    const { scrollHeight, scrollTop, clientHeight } = event.currentTarget;
    follows.current = scrollHeight - scrollTop - clientHeight < NEAR_END_PIXELS;
    setAway(!follows.current);
  };
  const toEnd = () => {
    area.current.scrollTop = area.current.scrollHeight;
  };
  useLayoutEffect(() => {
    if (writing) toEnd();
  }, [writing?.key]);
  useLayoutEffect(() => {
    if (follows.current) toEnd();
  });
  const last = messages.at(-1);
  return html`<div class="messages" ref=${area} onScroll=${onScroll} onLoadCapture=${() => follows.current && toEnd()} tabindex="0" role="group" aria-label="Messages">
    ${messages.length === 0 ? html`<${Welcome} suggest=${suggest} />` : html`<h1 class="hidden">${title}</h1>`}
    ${messages.map(
      (message, index) => html`<${Message}
        key=${index}
        message=${message === last && writing ? { ...message, ...writing } : message}
        writing=${writing !== null && message === last}
        isReplaced=${edited !== null && index >= edited}
        again=${message === last && message.role === "assistant" ? again : null}
        goOn=${message === last ? goOn : null}
        show=${show && ((version) => ((follows.current = false), show(index, version)))}
        fix=${message === last ? fix : undefined}
        edit=${!writing && message.role === "user" ? () => edit(index) : null}
      />`,
    )}
    ${isAway && html`<button type="button" class="round to-end" aria-label="Scroll to the bottom" title="Scroll to the bottom" onClick=${toEnd}><${Icon} name="down" /></button>`}
    <p class="hidden" role="status">${last?.role === "assistant" && (writing ? "Generating the response." : last.stopped || last.error ? "The response has stopped." : "The response is complete.")}</p>
  </div>`;
}

function Welcome({ suggest }) {
  const { updatedAt } = useLive();
  return html`<div class="welcome">
    <h1>What would you like to know?</h1>
    ${
      suggest
        ? html`<p>Your laptops run the model together. Nothing leaves your network.</p>
          <p>To ask about a document, a spreadsheet or an e-mail, drop it here or attach it below.</p>
          <ul>
            ${IDEAS.map((idea) => html`<li><button type="button" onClick=${() => suggest(idea)}>${idea}</button></li>`)}
          </ul>`
        : updatedAt > 0 && html`<p>There is no model here yet.</p>
          <a class="button primary" href="#/models"><${Icon} name="download" />Download a model</a>`
    }
  </div>`;
}
