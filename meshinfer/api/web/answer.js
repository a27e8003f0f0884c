// Requests one chat response, and turns its stream into the state that the page displays.

import { ApiError } from "./api.js";
import { completionEvents } from "./completion_stream.js";
import { liveState } from "./live.js";
import { causeOf, currentRoute, finalRoute, rerouted } from "./route.js";

const PROGRESS = "meshinfer "; // the prefix of SSE comments that carry progress as JSON

/** The label for each waiting phase (`Waiting` in wire/requests.py). */
export const PHASES = {
  planning: "Choosing nodes",
  placing: "Reserving memory",
  loading: "Loading the model",
  queued: "Queued behind other requests",
  prefill: "Processing the prompt",
  repairing: "Choosing other nodes",
};

// A busy machine delivers tokens in bursts, so a shorter time gives no speed. base/units.py has the same limit.
const LEAST_TIMED_SECONDS = 0.5;
// This warning is for the authors of programs. Here a dropped message or a changed option has its own notice, or was meant.
const CACHE_MISS = "prefix cache miss";
const RECONNECTING = "Reconnecting";

/**
 * Add a pause to a response's list, which has one entry for each loss. One loss can cause two pauses: the page
 * reconnects and gets the buffered text, and then the mesh replaces the laptop. A client may not learn the second cause.
 */
export function withPause(pauses, pause) {
  const last = pauses.at(-1);
  const [former, latter] = [last?.nodes ?? [], pause.nodes ?? []];
  const isSameLoss = last && (former.length === 0 || latter.length === 0 || latter.some((name) => former.includes(name)));
  if (!isSameLoss) return [...pauses, pause];
  return [...pauses.slice(0, -1), { ...last, ...pause, nodes: [...new Set([...former, ...latter])], seconds: last.seconds + pause.seconds }];
}

/**
 * Request a response, and call `update` with its state after each event. Returns the final state: `{content,
 * reasoning, phase, done, isFailover, isAwaiting, interruption, pauses, stats, route, earlier, dropped, warnings}`.
 *
 * `begun` is the message so far. If it has a `stream`, the completion is detached. Each state then has `stream: {id,
 * position, finish, names}`, which matches its text. With such a state as `begun`, it is resumed, and `body` is unused.
 *
 * Throws ApiError; `update` has then received everything up to the error.
 */
export async function ask(body, signal, update, begun) {
  const sent = performance.now();
  const seconds = () => (performance.now() - sent) / 1000;
  const isResumed = Boolean(begun.stream?.id);
  let answer = { reasoning: "", pauses: [], stats: null, ...begun, phase: "", done: 0 };
  const change = (changes) => update((answer = { ...answer, ...changes }));
  let first = null;
  let last = null;
  let tokens = begun.stats?.tokens ?? 0;
  let used = begun.stats?.used; // the tokens of the prompt and the response, once the node has reported them
  let isTimed = !isResumed; // Missed events arrive in a burst, so the speed from before a lost connection stays.
  let isPaused = false;
  let paused = 0; // total pause in seconds, which is excluded from the speed
  let lost = {}; // the cause of the current pause, saved because the mesh may stop reporting it before the pause ends
  let { finish = null, names = null } = begun.stream ?? {}; // `names` are the nodes that computed the response
  const stats = () => {
    const spent = last - first - paused;
    const speed = !isTimed ? (answer.stats?.speed ?? null) : spent > LEAST_TIMED_SECONDS && tokens > 1 ? (tokens - 1) / spent : null;
    return { first: isResumed ? (begun.stats?.first ?? null) : first, tokens, speed, used };
  };

  const ofProgress = ({ phase, done, waits_for: awaited, interruption }) => {
    if (!PHASES[phase]) return interruption && { interruption };
    isPaused = first !== null;
    lost = causeOf(answer) ?? lost;
    // Not every pause is a failover: a response also pauses while its KV cache grows, or while it waits for memory.
    const isFailover = first !== null && (answer.isFailover || phase === "repairing" || causeOf(answer) !== null);
    return { ...(interruption && { interruption }), phase: awaited ? `Waiting for ${awaited}` : PHASES[phase], done, isFailover, isAwaiting: Boolean(awaited) };
  };
  const ofBreak = (lostName) => {
    isTimed &&= !answer.stream?.id;
    if (lostName) lost = { nodes: [lostName], how: "lost" };
    return { phase: RECONNECTING, done: 0, isFailover: first !== null && (answer.isFailover || Boolean(lostName)), cause: lost };
  };
  const ofText = (content, reasoning) => {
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
      cause: undefined,
      ...rerouted(answer, currentRoute(answer.model)),
    };
    if (reasoning) changes.thinking = (isResumed ? (begun.thinking ?? 0) : 0) + last - first;
    if (answer.isFailover && before !== null) changes.pauses = withPause(answer.pauses, { ...(causeOf(answer) ?? lost), seconds: last - before });
    paused += isPaused ? last - before : 0;
    isPaused = false;
    lost = {};
    return { ...changes, stats: stats() };
  };
  const ofEvent = (event) => {
    if (event.error) throw new ApiError(event.error.message, 200, event.error.code, event);
    const [choice] = event.choices;
    const { content, reasoning_content: reasoning } = choice?.delta ?? {};
    names = event.nodes ?? names;
    finish = choice?.finish_reason ?? finish;
    const changes = content || reasoning ? ofText(content, reasoning) : {};
    if (event.dropped_messages) changes.dropped = event.dropped_messages;
    if (event.warnings) changes.warnings = [...new Set([...(answer.warnings ?? []), ...event.warnings])].filter((text) => !text.startsWith(CACHE_MISS));
    if (event.usage) {
      tokens = event.usage.completion_tokens;
      used = event.usage.total_tokens;
      changes.stats = stats();
    }
    return changes;
  };

  // Prefer the model's name, because its id may resolve to a different model on this node.
  const model = liveState().models[begun.model]?.name ?? begun.model;
  const request = { ...body, model, truncation: "keep_documents", service_tier: "priority", stream: true, stream_options: { include_usage: true }, ...(begun.stream && { background: true }) };
  for await (const { id, isBroken, lostName, comment, data, position } of completionEvents(request, begun.stream ?? {}, signal)) {
    if (data === "[DONE]") break;
    if (id !== undefined) change({ stream: id ? { id } : undefined, phase: "" });
    else if (isBroken) change(ofBreak(lostName));
    else if (comment !== undefined) change(comment.startsWith(PROGRESS) && ofProgress(JSON.parse(comment.slice(PROGRESS.length))));
    else change({ ...ofEvent(JSON.parse(data)), stream: answer.stream && { id: answer.stream.id, position, finish, names } });
  }
  return change({
    ...rerouted(answer, names ? finalRoute(answer.model, names) : currentRoute(answer.model)),
    phase: "",
    interruption: "",
    stats: { ...stats(), finish },
  });
}
