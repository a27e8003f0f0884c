// Signing in, with a key or a link. That is sent once; after that the browser holds a cookie.

import { call, sendTo } from "./api.js";
import { forgetTicket, revokeTicket } from "./failover.js";
import { html, said, useEffect, useRef, useState } from "./html.js";
import { liveState, reconnect, showSignIn } from "./live.js";
import { Problem } from "./problem.js";

const LINK = /^#(sign-in|key)=(.+)$/;
// Stored until the page's own laptop has cleared the cookie, which it cannot do while it is lost. It also signals other tabs.
const SIGNING_OUT = "meshinfer.signing-out";

/** The entered key, for the examples in the Connect panel. It is held in memory, as the node never sends it back. */
export const typed = { key: "" };
let linkProblem = null;

/**
 * Sign in if the URL is the one-time link that `meshinfer page` prints, or a link with a client key. `before` is the
 * address to return to. Resolves to whether it was such a link.
 */
export async function signInByLink(before = location.pathname) {
  const [, kind, secret] = location.hash.match(LINK) ?? [];
  if (!secret) return false;
  history.replaceState(null, "", before); // remove the secret, so that it is not copied with the URL
  await signIn(kind === "key" ? { key: secret } : { link: secret }).catch((error) => (linkProblem = error));
  return true;
}

/** The error of the latest link, until a sign-in succeeds or the user dismisses it. */
export function LinkProblem() {
  const [, redraw] = useState(0);
  const dismiss = () => {
    linkProblem = null;
    redraw((count) => count + 1);
  };
  return linkProblem && html`<${Problem} error=${linkProblem} fix=${{ label: "Dismiss", act: dismiss }} />`;
}

async function signIn(credential) {
  await sendTo({ url: "" }, "POST", "page/sign-in", credential); // the cookie belongs to the page's own address
  localStorage.removeItem(SIGNING_OUT);
  forgetTicket(); // it stands for the earlier key
  typed.key = credential.key ?? "";
  linkProblem = null;
}

export async function signOut() {
  try {
    localStorage.setItem(SIGNING_OUT, String(Date.now()));
  } catch {
    // The storage is full, so there is only this attempt.
  }
  revokeTicket();
  forgetKey();
  await clearCookie();
  if (!liveState().keyNeeded) reconnect(); // as a guest
}

/** Complete a sign-out that did not reach the page's laptop. */
export async function finishSignOut() {
  if (localStorage.getItem(SIGNING_OUT)) await clearCookie();
}

function clearCookie() {
  return call("POST", "page/sign-out").then(() => localStorage.removeItem(SIGNING_OUT), () => {});
}

function forgetKey() {
  typed.key = "";
  linkProblem = null;
  showSignIn();
  forgetTicket();
}

addEventListener("storage", ({ key, newValue }) => key === SIGNING_OUT && newValue && forgetKey());

export function SignIn({ onDone }) {
  const [key, setKey] = useState("");
  const [problem, setProblem] = useState(null);
  const field = useRef(null);
  useEffect(() => {
    // Tell a guest whose key has expired or was removed why the page has closed.
    sendTo({ url: "" }, "GET", "api/version").catch((error) => error.reason && setProblem((known) => known ?? error));
  }, []);
  const submit = async (event) => {
    event.preventDefault();
    try {
      await signIn({ key });
      onDone();
    } catch (error) {
      setProblem(error);
    }
  };
  const shown = problem ?? linkProblem;
  return html`<main class="sign-in">
    <form class="card" onSubmit=${submit}>
      <img src="page/icon.svg" alt="" width="48" height="48" />
      <h1>Sign in to this node</h1>
      <p>Type its API key, or a key that its owner has made for you. This browser needs it once. The owner can also use the link that <code>meshinfer page</code> prints.</p>
      <input class="hidden" type="text" autocomplete="username" value="meshinfer" readonly tabindex="-1" aria-hidden="true" />
      <label>API key
        <input ref=${field} type="password" autocomplete="current-password" required autofocus value=${key}
          aria-describedby="sign-in-problem" onInput=${(event) => setKey(event.target.value)} />
      </label>
      <div id="sign-in-problem"><${Problem} error=${shown} advice=${shown?.reason && said(`${shown.remedy}.`)} fix=${{ label: "Type the key", act: () => field.current.select() }} /></div>
      <button class="primary">Sign in</button>
    </form>
  </main>`;
}
