// The frame of the page: navigation, connection state, and the panel that the URL fragment selects (#/models).
// Each panel is a module with one component. To add a panel, register its component in PANELS.

import { Chat } from "./chat.js";
import { Connection } from "./connection.js";
import { deleteOldSources } from "./drafts.js";
import { keepFocus } from "./focus.js";
import { bytes, count } from "./format.js";
import { html, render, useEffect, useRef, useState } from "./html.js";
import { Icon } from "./icons.js";
import { freeBytes, reconnect, start, useLive } from "./live.js";
import { resumeResponses } from "./running.js";
import { finishSignOut, LinkProblem, SignIn, signInByLink, signOut } from "./sign_in.js";

const PANELS = {
  chat: { label: "Chat", panel: Chat, forClients: true },
  models: { label: "Models", panel: later(import("./models.js"), "Models") },
  mesh: { label: "Mesh", panel: later(import("./mesh.js"), "Mesh") },
  activity: { label: "Activity", panel: later(import("./activity.js"), "Activity") },
  connect: { label: "Connect", panel: later(import("./connect.js"), "Connect"), forClients: true },
};

/** Wrap a lazily imported panel, so that the first render does not wait for its module. */
function later(loading, name) {
  let Panel = null;
  const loaded = loading.then((module) => (Panel = module[name]));
  return (properties) => {
    const [, redraw] = useState(false);
    useEffect(() => void loaded.then(() => redraw(true)), []);
    return Panel && html`<${Panel} ...${properties} />`;
  };
}

function App() {
  const [wanted, id] = useRoute();
  const { connection, keyNeeded, isClient, isSignedIn } = useLive();
  const panels = Object.entries(PANELS).filter(([, one]) => one.forClients || !isClient);
  const name = panels.some(([key]) => key === wanted) ? wanted : "chat";
  const { label, panel: Panel } = PANELS[name];
  const lastChat = useRef("");
  if (name === "chat") lastChat.current = id;
  const linkTo = (key) => (key === "chat" && lastChat.current ? `#/chat/${lastChat.current}` : `#/${key}`);
  useEffect(() => {
    if (name !== "chat") document.title = `${label} · meshinfer`; // a chat sets its own
  }, [label]);
  if (connection === "signed-out") return html`<${SignIn} onDone=${reconnect} />`;
  return html`<div class="frame">
    <a class="skip" href="#main" onClick=${skip}>Skip to the content</a>
    <header class="bar">
      <a class="brand" href="#/chat"><img src="page/icon.svg" alt="" width="26" height="26" />meshinfer</a>
      <nav aria-label="Panels">
        ${panels.map(
          ([key, one]) => html`<a href=${linkTo(key)} aria-current=${key === name ? "page" : null}>
            <${Icon} name=${key} /><span>${one.label}</span>
          </a>`,
        )}
      </nav>
      <${Status} />
      <${Theme} />
      ${isClient && !keyNeeded && html`<a class="tag" href="#/connect">Guest</a>`}
      ${(keyNeeded || isSignedIn) && html`<button type="button" class="quiet" title="Sign out" aria-label="Sign out" onClick=${signOut}><${Icon} name="out" /></button>`}
    </header>
    <main id="main" tabindex="-1" class=${`panel-${name}`}><${Connection} /><${LinkProblem} /><${Panel} id=${id} /></main>
  </div>`;
}

function skip(event) {
  event.preventDefault(); // Keep the URL fragment, because it selects the panel.
  document.getElementById("main").focus();
}

function useRoute() {
  const read = () => {
    const [, name, id = ""] = location.hash.split("/");
    return [Object.hasOwn(PANELS, name ?? "") ? name : "chat", id];
  };
  const [route, setRoute] = useState(read);
  useEffect(() => {
    const follow = async ({ oldURL }) => {
      if (await signInByLink(oldURL)) reconnect();
      setRoute(read());
    };
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);
  return route;
}

const DOTS = { open: "good", connecting: "" };

/** A short summary of the mesh in the top bar: node count and free memory. */
function Status() {
  const { nodes, members, interruptions, connection, isClient } = useLive();
  const cards = Object.values(nodes);
  const free = Object.keys(nodes).reduce((sum, id) => sum + (nodes[id].paused ? 0 : freeBytes(id)), 0);
  const isOpen = connection === "open";
  const isWaiting =
    isOpen &&
    (Object.values(interruptions).some((one) => ["wait", "repair", "switch"].includes(one.next_step)) ||
      Object.values(members).some((one) => one.awaited_by?.length));
  return html`<a class="status" href=${isClient ? null : "#/mesh"}>
    <i class=${`dot ${isWaiting ? "busy" : (DOTS[connection] ?? "bad")}`} />${isOpen ? count(cards.length, "node") : connection === "connecting" ? "connecting …" : "not connected"}
    ${isOpen && !isClient && html`<span class="only-wide"> · ${isWaiting ? "a model is waiting" : `${bytes(free)} free`}</span>`}
  </a>`;
}

const THEMES = { "": "system", light: "light", dark: "dark" };

function Theme() {
  const [theme, setTheme] = useState(() => localStorage.getItem("meshinfer.theme") ?? "");
  useEffect(() => {
    document.documentElement.dataset.theme = theme;
    localStorage.setItem("meshinfer.theme", theme);
  }, [theme]);
  const names = Object.keys(THEMES);
  const label = `Colours: ${THEMES[theme] ?? THEMES[""]}`;
  const next = () => setTheme(names[(names.indexOf(theme) + 1) % names.length]);
  return html`<button type="button" class="quiet theme" title=${label} aria-label=${label} onClick=${next}><${Icon} name="theme" /></button>`;
}

// Stop the browser from navigating to a file that is dropped outside a drop target.
for (const name of ["dragover", "drop"]) {
  addEventListener(name, (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
}

// The first click of a double click often puts another control under the pointer, such as Stop in place of Send.
let clicked = null;
addEventListener("click", ignoreSecondClick, true);
function ignoreSecondClick(event) {
  const control = event.target.closest("button:not(.theme), a");
  const label = control?.ariaLabel ?? control?.textContent;
  if (event.detail <= 1) clicked = label;
  else if (control && label !== clicked) {
    event.preventDefault();
    event.stopPropagation();
  }
}

await finishSignOut();
await signInByLink();
start();
resumeResponses();
deleteOldSources();
keepFocus(document.getElementById("app"));
render(html`<${App} />`, document.getElementById("app"));
