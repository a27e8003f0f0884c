// Deletes a model. The person is asked only if nothing needs it, and a refusal ends with its cause.

import { call } from "./api.js";
import { useEffect } from "./html.js";
import { useAction } from "./problem.js";

const RECHECK_MS = 3000; // Each check makes the node ask all others for their batches.
const NEEDS = ["needed_by_batch", "needed_by_request"];

/** Returns `remove(question, onDeleted)`, and the `busy` and `failure` of `useAction`. */
export function useDeletion(model) {
  const { run, clear, busy, failure } = useAction();
  const path = `models/${model.split("/").map(encodeURIComponent).join("/")}`;
  const check = (signal) => call("DELETE", `${path}?dry_run=true`, undefined, signal);
  useEffect(() => {
    if (!NEEDS.includes(failure?.error.reason)) return undefined;
    const asking = new AbortController();
    const timer = setInterval(() => document.hidden || check(asking.signal).then(clear, () => {}), RECHECK_MS);
    return () => {
      clearInterval(timer);
      asking.abort();
    };
  }, [failure]);
  const remove = (question, onDeleted) =>
    run(async () => {
      await check();
      if (confirm(question)) onDeleted(await call("DELETE", path));
    });
  return { remove, busy, failure };
}
