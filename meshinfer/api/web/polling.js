// Facts that the stream of events does not have, because the node has to plan or to ask other nodes for them.

import { call } from "./api.js";
import { useEffect } from "./html.js";

const POLL_MS = 10_000;

/** Call `onAnswer` with the JSON of `GET path`: now, when `facts` change, and every ten seconds while the page is visible. */
export function usePolled(path, onAnswer, facts) {
  useEffect(() => {
    const asking = new AbortController();
    const ask = () =>
      call("GET", path, undefined, asking.signal).then(
        onAnswer,
        () => {}, // the other facts of the panel do not depend on it
      );
    ask();
    const timer = setInterval(() => document.hidden || ask(), POLL_MS);
    return () => {
      clearInterval(timer);
      asking.abort();
    };
  }, [path, facts]);
}
