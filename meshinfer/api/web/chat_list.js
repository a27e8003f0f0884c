// The list of conversations, with search, renaming, deleting and backup.

import { BackUp, Import } from "./backup_buttons.js";
import { contains, title, update } from "./conversations.js";
import { html, useLayoutEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { deleteChat } from "./running.js";

const MANY = 8; // the search field appears above this many conversations

export function ChatList({ list, current, open, onClose }) {
  const [words, setWords] = useState("");
  const [renamed, setRenamed] = useState(null);
  const found = words.trim() ? list.filter((one) => contains(one, words)) : list;
  const element = useRef(null);
  useLayoutEffect(() => {
    if (open) (element.current.querySelector("[aria-current]") ?? element.current.querySelector("a")).focus();
  }, [open]);
  const forget = (conversation) => {
    if (!confirm(`Delete "${title(conversation)}"? It cannot be restored without a backup.`)) return;
    if (conversation.id === current) location.hash = "#/chat";
    deleteChat(conversation.id);
  };
  const entry = (one) => html`
    <a href=${`#/chat/${one.id}`} dir="auto" title=${title(one)} aria-current=${one.id === current ? "page" : null} onClick=${onClose}>${one.options?.isPrivate && html`<${Icon} name="lock" /><span class="hidden">Private: </span>`}${title(one)}</a>
    <button class="quiet" type="button" aria-label=${`Rename ${title(one)}`} title="Rename" onClick=${() => setRenamed(one.id)}><${Icon} name="edit" /></button>
    <button class="quiet" type="button" aria-label=${`Delete ${title(one)}`} title="Delete" onClick=${() => forget(one)}><${Icon} name="trash" /></button>`;
  return html`<nav ref=${element} class="conversations ${open ? "open" : ""}" aria-label="Conversations">
    <a class="button new" href="#/chat" onClick=${onClose}><${Icon} name="plus" />New chat</a>
    ${
      (list.length > MANY || words) &&
      html`<input type="search" aria-label="Search conversations" autocomplete="off" placeholder="Search" value=${words}
        onInput=${(event) => setWords(event.target.value)} />`
    }
    ${found.length === 0 && words && html`<p class="empty">No conversation matches.</p>`}
    <ul>
      ${found.map((one) => html`<li key=${one.id}>${one.id === renamed ? html`<${Rename} conversation=${one} onDone=${() => setRenamed(null)} />` : entry(one)}</li>`)}
    </ul>
    <p class="hint">Chats are stored in this browser, unless they are private. The laptops also keep <a href="#/mesh">a cache of them</a>.</p>
    <div class="backup">${list.length > 0 && html`<${BackUp} />`}<${Import} /></div>
  </nav>`;
}

/** The form that renames a chat. An empty name restores the default title: the chat's first words. */
function Rename({ conversation, onDone }) {
  const [name, setName] = useState(() => title(conversation));
  const field = useRef(null);
  const isOver = useRef(false); // prevents a second save from the blur that removing the field causes
  useLayoutEffect(() => {
    field.current.focus();
    field.current.select();
  }, []);
  const end = (keeps) => {
    const typed = field.current?.value.trim();
    if (keeps && !isOver.current && typed !== title(conversation)) update(conversation.id, () => ({ title: typed }));
    isOver.current = true;
    onDone();
  };
  const cancel = () => {
    isOver.current = true; // the question takes the focus
    if (field.current.value.trim() === title(conversation) || confirm("Discard the new name?")) end(false);
    else isOver.current = false;
  };
  const submit = (event) => {
    event.preventDefault();
    end(true);
  };
  return html`<form onSubmit=${submit}>
    <input ref=${field} aria-label="Name of the chat" autocomplete="off" dir="auto" maxlength="200" value=${name} onInput=${(event) => setName(event.target.value)}
      onBlur=${() => end(true)} onKeyDown=${(event) => event.key === "Escape" && cancel()} />
  </form>`;
}
