// One answer of a model: the request, its stream, and what the page shows of it.

import { ApiError, events, send } from "./api.js";
import { liveState } from "./live.js";
import { causeOf, currentRoute, finalRoute, rerouted } from "./route.js";

const PROGRESS = "meshinfer "; // begins the comments of a stream that are JSON

/** What their phases mean (wire/requests.py, `Waiting`). */
export const PHASES = {
  planning: "Choosing nodes",
  placing: "Reserving memory",
  loading: "Loading the model",
  queued: "Queued behind other requests",
  prefill: "Processing the prompt",
  repairing: "Choosing other nodes",
};

/**
 * Ask for an answer, and call `update` with each change of it:
 * `{content, reasoning, phase, done, isFailover, isAwaiting, interruption, pauses, stats, route, earlier, dropped, warnings}`. Returns the last one.
 * `begun` is the message that it continues, if any.
 *
 * Raises ApiError; `update` has received everything that came before.
 */
export async function ask(body, signal, update, begun = {}) {
  const sent = performance.now();
  const seconds = () => (performance.now() - sent) / 1000;
  let answer = { model: body.model, content: begun.content ?? "", reasoning: begun.reasoning ?? "", phase: "", done: 0, pauses: begun.pauses ?? [], stats: null };
  const change = (changes) => update((answer = { ...answer, ...changes }));
  let first = null;
  let last = null;
  let tokens = 0;
  let isPaused = false;
  let paused = 0; // seconds, which do not count for the speed
  let lost = {}; // the cause of the present pause; the mesh may have forgotten it at its end
  const rate = () => (tokens - 1) / (last - first - paused);
  let finish = null;
  let names = null; // of the nodes that computed it

  const model = liveState().models[body.model]?.name ?? body.model; // the id may mean a namesake on this node
  const response = await send(
    "POST",
    "v1/chat/completions",
    { ...body, model, truncation: "auto", stream: true, stream_options: { include_usage: true } },
    signal,
  );
  let complete = false;
  for await (const { comment, data } of events(response)) {
    if (comment !== undefined) {
      if (!comment.startsWith(PROGRESS)) continue;
      const { phase, done, waits_for: awaited, interruption } = JSON.parse(comment.slice(PROGRESS.length));
      if (interruption) change({ interruption });
      if (!PHASES[phase]) continue;
      isPaused = first !== null;
      lost = causeOf(answer) ?? lost;
      // An answer also pauses while its KV cache grows, or while it waits for memory.
      const isFailover = first !== null && (answer.isFailover || phase === "repairing" || causeOf(answer) !== null);
      change({ phase: awaited ? `Waiting for ${awaited}` : PHASES[phase], done, isFailover, isAwaiting: Boolean(awaited) });
      continue;
    }
    if (data === "[DONE]") {
      complete = true;
      break;
    }
    const event = JSON.parse(data);
    if (event.error) throw new ApiError(event.error.message, 200, event.error.code, event);
    if (event.dropped_messages) change({ dropped: event.dropped_messages });
    if (event.warnings) change({ warnings: [...(answer.warnings ?? []), ...event.warnings] });
    names = event.nodes ?? names;
    if (event.usage) tokens = event.usage.completion_tokens;
    const choice = event.choices[0];
    if (!choice) continue;
    finish = choice.finish_reason ?? finish;
    const { content, reasoning_content: reasoning } = choice.delta ?? {};
    if (!content && !reasoning) continue;
    const before = last;
    last = seconds();
    first ??= last;
    tokens += 1;
    const changes = {
      content: answer.content + (content ?? ""),
      reasoning: answer.reasoning + (reasoning ?? ""),
      phase: "",
      isFailover: false,
      interruption: "",
      ...rerouted(answer, currentRoute(body.model)),
    };
    if (reasoning) changes.thinking = last - first;
    if (answer.isFailover) changes.pauses = [...answer.pauses, { ...(causeOf(answer) ?? lost), seconds: last - before }];
    paused += isPaused ? last - before : 0;
    isPaused = false;
    lost = {};
    change({ ...changes, stats: { first, tokens, speed: last - first - paused > 0.2 ? rate() : null } });
  }
  if (!complete) throw new ApiError("The connection ended before the response was complete.", 0);
  const spent = last === null ? 0 : last - first - paused;
  return change({
    ...rerouted(answer, names ? finalRoute(body.model, names) : currentRoute(body.model)),
    phase: "",
    interruption: "",
    stats: { first, tokens, finish, speed: spent > 0 && tokens > 1 ? rate() : null },
  });
}
