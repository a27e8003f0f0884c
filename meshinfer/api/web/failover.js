// Chooses the laptop that the page talks to: its *entry*.
//
// The entry is the page's own address while that responds. Otherwise it is another open laptop, which accepts a token
// in place of the sign-in cookie. POST /page/failover returns the token and those laptops, and also serves as the probe.
// The token stays in memory, and goes only to the URLs of the latest reply.

import { entry, sendTo } from "./api.js";

const PROBE_MS = 3_000; // Raising it delays the report that no laptop responds.
const HEAD_START_MS = 1_000; // for the preferred laptop; raising it delays the failover from a silent one
const RENEW_MS = 10_000; // Raising it delays the news of a laptop that has been opened.
const RETURN_MS = 2_000; // the interval of probes of the page's own laptop, while another is the entry
const OWN = { url: "" };
const NO_TICKET = { token: null, others: [] };

let ticket = NO_TICKET;
let own = null; // {node_id, name} of the laptop at the page's own address
let reached = null; // the same for the entry
let generation = 0; // Counts moves and sign-outs. A reply from before one is ignored.
let search = null;
let isRenewalDue = false; // The latest renewal got no reply in time.
const listeners = new Set();

/**
 * `{own, reached, others, hasToken, isAway}`: the page's own laptop, the entry, and the other open laptops. The first
 * two are null until a laptop has replied.
 */
export function entryState() {
  return { own, reached, others: ticket.others, hasToken: ticket.token !== null, isAway: reached?.node_id !== own?.node_id };
}

/** Register a listener for changes of `entryState`. Its argument says whether the entry has moved. */
export function onEntryChange(listener) {
  listeners.add(listener);
}

/**
 * Probe the entry, and move to another laptop if it fails. Resolves to "reached", to "refused" if the browser must sign
 * in again, or to "lost".
 */
export function findEntry() {
  search ??= searchEntry().finally(() => (search = null));
  return search;
}

async function searchEntry() {
  const began = generation;
  const places = [OWN, ...listed()];
  const preferred = places.find(({ url }) => url === entry.url) ?? { url: entry.url, token: entry.token };
  const { found, errors } = await firstToReply(preferred, places.filter((place) => place !== preferred));
  if (began !== generation) return "reached";
  if (found) {
    accept(found, true);
    return "reached";
  }
  const { status } = errors.get(OWN.url);
  // Another client error, as from a proxy that forbids the probe, shows that the laptop responds.
  return status === 401 ? "refused" : status >= 400 && status < 500 && entry.url === OWN.url ? "reached" : "lost";
}

/** Renew the token and the list of laptops. Without a reply it is repeated; the streams notice a lost entry themselves. */
export async function renewTicket() {
  const began = generation;
  isRenewalDue = false;
  const found = await probe({ url: entry.url, token: entry.token }).catch((error) => {
    if (began === generation && !(error.status >= 400 && error.status < 500)) isRenewalDue = true;
  });
  if (found && began === generation) accept(found, false);
}

/** Revoke the token and its cookie at all other laptops, because the page's own may be lost. */
export function revokeTicket() {
  const places = [...(entry.token ? [entry] : []), ...listed().filter(({ url }) => url !== entry.url)];
  for (const place of places) sendTo(place, "POST", "page/sign-out").catch(() => {});
}

/** Drop the token, as part of signing out. */
export function forgetTicket() {
  generation += 1;
  ticket = NO_TICKET;
  isRenewalDue = false;
  reached = own;
  entry.lost.abort();
  Object.assign(entry, OWN, { token: null, lost: new AbortController() });
}

/** Keep the ticket current, and return to the page's own laptop when that is back. */
export function watchEntry() {
  setInterval(() => ticket.token && renewTicket(), RENEW_MS);
  const look = async () => {
    if (entry.url !== OWN.url) await returnToOwn();
    if (isRenewalDue) await renewTicket();
    setTimeout(look, RETURN_MS);
  };
  look();
}

async function returnToOwn() {
  const began = generation;
  const found = await probe(OWN).catch((error) => {
    // If the laptop no longer accepts the cookie, it still accepts the token at its listed URL.
    const place = error.status === 401 && listed().find((one) => one.node_id === own?.node_id && one.url !== entry.url);
    return place && probe(place).catch(() => null);
  });
  if (found && began === generation) accept(found, false);
}

function listed() {
  const { token, others } = ticket;
  return token ? others.map(({ node_id, url }) => ({ node_id, url: `${url}/`, token })) : [];
}

async function probe(place) {
  const response = await sendTo(place, "POST", "page/failover", undefined, AbortSignal.timeout(PROBE_MS));
  return { url: place.url, reply: await response.json() };
}

/** Probe `preferred`, and `others` once it has failed or is late. Returns the first reply, and the errors by URL. */
async function firstToReply(preferred, others) {
  const errors = new Map();
  const noted = (place) =>
    probe(place).catch((error) => {
      errors.set(place.url, error);
      throw error;
    });
  const first = noted(preferred);
  const early = await Promise.race([first.catch(() => null), new Promise((resolve) => setTimeout(resolve, HEAD_START_MS))]);
  return { found: early ?? (await Promise.any([first, ...others.map(noted)]).catch(() => null)), errors };
}

/** Make the laptop that replied the entry. With `isFormerLost`, a move also aborts the requests to the former one. */
function accept({ url, reply: { node, token, others } }, isFormerLost) {
  const hasMoved = url !== entry.url;
  const former = entry.lost;
  const usable = others.filter((one) => /^https?:\/\//.test(one.url));
  ticket = { token, others: usable.map((one) => ({ ...one, url: one.url.replace(/\/$/, "") })) };
  reached = node;
  if (url === OWN.url) own = node;
  Object.assign(entry, { url, token: url === OWN.url ? null : token });
  if (hasMoved) {
    generation += 1;
    entry.lost = new AbortController();
    if (isFormerLost) former.abort();
  }
  for (const listener of listeners) listener(hasMoved);
}
