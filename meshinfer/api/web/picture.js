// The mesh as a picture: laptops with their layers of each model, the links between them, and the current traffic.

import { bandwidth, bytes, count, layerSpan, percent, seconds, shortModel, speed, timeLeft } from "./format.js";
import { html, useMemo, useSize, useState } from "./html.js";
import { Icon } from "./icons.js";
import { Interruption, joinedSeats, Layers, useInstanceState } from "./layers.js";
import { arrange, between } from "./layout.js";
import { freeBytes, inOrder, nodeColour, nodeName, nodeTime, useLive } from "./live.js";
import { activityOf, hopsOf } from "./traffic.js";

const MOST_MODELS = 3; // maximum number of models drawn on one laptop
const LOST_SECONDS = 600; // how long a lost laptop stays in the picture
const MOST_LINKED = 6; // Above this many nodes, unused links are omitted, because they would hide the used ones.
const INVITED = "invited"; // id of the "Add a laptop" placeholder

export function Picture() {
  const live = useLive();
  const { nodes, members, connection } = live;
  const [frame, size] = useSize();
  const [chosen, setChosen] = useState(null); // id of the hovered or focused instance
  const instances = Object.values(live.instances).map((one) => ({
    ...one,
    activity: connection === "open" ? activityOf(one, live) : { answers: 0 },
    isDimmed: chosen in live.instances && chosen !== one.instance_id,
  }));
  instances.sort((one, other) => other.seats.length - one.seats.length);
  const lost = Object.keys(members).filter((id) => !nodes[id] && members[id].state === "dead" && members[id].since > nodeTime() - LOST_SECONDS);
  const present = inOrder(nodes);
  // Draw four or more laptops in pipeline order, so that the arrows do not cross.
  const piped = present.length > 3 ? instances.flatMap((one) => one.seats.map((seat) => seat.node_id)).filter((id) => nodes[id]) : [];
  const ids = [...new Set([...piped, ...present, ...lost])];
  if (ids.length === 1) ids.push(INVITED);
  const rows = Math.min(MOST_MODELS, Math.max(1, ...present.map((id) => heldBy(id, instances).length)));
  const layout = useMemo(() => size.width > 0 && arrange(ids.length, size.width, size.height, 6.2 + 2.9 * rows), [ids.length, size, rows]);
  const at = layout && Object.fromEntries(ids.map((id, index) => [id, layout.places[index]]));
  const place = (id) => ({ left: `${at[id].x}px`, top: `${at[id].y}px`, width: `${layout.box.width}px`, height: `${layout.box.height}px` });
  const laptop = (id) => {
    if (nodes[id]) return html`<${Laptop} key=${id} id=${id} live=${live} held=${heldBy(id, instances)} style=${place(id)} />`;
    if (id === INVITED) return html`<a key=${id} class="laptop absent" href="#/connect/add" style=${place(id)}><div class="screen"><${Icon} name="plus" /><b>Add a laptop</b><small>for larger models</small></div></a>`;
    return html`<div key=${id} class="laptop absent" style=${place(id)}><div class="screen"><b>${nodeName(id)}</b><span class="tag bad">lost</span></div></div>`;
  };
  return html`<div class="picture" role="group" aria-label="The laptops and their layers">
    <div class="floor" style=${{ minHeight: layout.leastHeight ? `${layout.leastHeight}px` : null, fontSize: layout ? `${layout.font}px` : null }}>
      <div class="measure" ref=${frame} />
      ${layout && html`<${Wires} live=${live} instances=${instances} at=${at} layout=${layout} />${ids.map(laptop)}`}
    </div>
    <ul class="pipelines" aria-label="Loaded models">
      ${instances.map((one) => html`<${Pipeline} key=${one.instance_id} instance=${one} onChoose=${setChosen} />`)}
      ${instances.length === 0 && present.length > 0 && html`<li class="card hint">No model is loaded. <a href="#/chat">Ask something</a>, and its layers appear here.</li>`}
    </ul>
  </div>`;
}

/** The `[instance, seat]` pairs of one node. Busy instances come first if not all can be shown. */
function heldBy(id, instances) {
  const held = instances.flatMap((one) => joinedSeats(one.seats).filter((seat) => seat.node_id === id).map((seat) => [one, seat]));
  return held.length > MOST_MODELS ? held.sort(([one], [other]) => other.activity.answers - one.activity.answers) : held;
}

function Laptop({ id, live, held, style }) {
  const node = live.nodes[id];
  const used = node.memory_bytes ? 1 - freeBytes(id) / node.memory_bytes : 0;
  const [transfer] = node.transfers;
  const absence = node.leaving ? "leaving" : node.paused ? "paused" : "";
  const trouble = absence || (live.members[id] ? "silent" : node.warning ? "warning" : "");
  const isBusy = held.some(([one]) => one.activity.answers > 0);
  const about = transfer
    ? `↓ ${bytes(transfer.bytes_per_second)}/s · ${shortModel(transfer.model_id)}`
    : `${held.length > MOST_MODELS ? `${count(held.length, "model")} · ` : ""}${node.accelerator}`;
  return html`<div class=${`laptop node ${nodeColour(id)} ${isBusy ? "busy" : ""}`} style=${style}>
    <div class="screen">
      <div class="title">
        <b title=${nodeName(id)}>${nodeName(id)}</b>
        ${trouble ? html`<span class="tag busy">${trouble}</span>` : id === live.nodeId && html`<small>this node</small>`}
      </div>
      <small title=${about}>${about}</small>
      <div class="held">
        ${held.slice(0, MOST_MODELS).map(([instance, seat]) => html`<${Share} instance=${instance} seat=${seat} />`)}
        ${held.length === 0 && html`<small>no layers</small>`}
      </div>
      <div class="memory"><i style=${{ width: `${used * 100}%` }} /></div>
      <small>${bytes(freeBytes(id))}<span class="total"> of ${bytes(node.memory_bytes)}</span> free</small>
    </div>
  </div>`;
}

/** Draws a model's layers as a row of ticks, and highlights the seat's layers in its laptop's colour. */
function Share({ instance, seat }) {
  const layers = instance.placement.layer_count;
  const ranks = instance.seats.filter(({ start }) => start === seat.start).length;
  const span = `${ranks > 1 ? `1/${ranks} of ` : ""}${layerSpan(seat)}`;
  const part = (number) => `${(100 * number) / layers}%`;
  return html`<div class=${`share ${instance.isDimmed ? "dimmed" : ""}`} title=${`${shortModel(instance.model_id)}: layers ${span} of ${layers}`}>
    <div class="title"><span>${shortModel(instance.model_id)}</span><b>${span}</b></div>
    <div class="ticks" style=${{ "--tick": part(layers > 48 ? 2 : 1) }}>
      <i style=${{ left: part(seat.start), width: part(seat.end - seat.start) }}><i style=${{ width: `${100 * (seat.progress ?? 0)}%` }} /></i>
    </div>
  </div>`;
}

/** Draws the network links, with an arrow for each pipeline hop. An arrow is animated while its model computes. */
function Wires({ live, instances, at, layout }) {
  const lanes = new Map(); // "from to" → number of arrows
  const arrows = instances.flatMap((instance) =>
    hopsOf(instance, instance.activity.isOwn ? live.nodeId : null)
      .filter(({ from, to, kind }) => live.nodes[from] && live.nodes[to] && (layout.isRing || kind !== "tokens"))
      .map((hop) => {
        const lane = lanes.get(`${hop.from} ${hop.to}`) ?? 0;
        lanes.set(`${hop.from} ${hop.to}`, lane + 1);
        return { ...hop, instance, lane };
      }),
  );
  const arrowsOn = ({ a, b }) => Math.max(lanes.get(`${a} ${b}`) ?? 0, lanes.get(`${b} ${a}`) ?? 0);
  const few = layout.isRing && Object.keys(at).length <= MOST_LINKED;
  const links = joined(live.links)
    .filter((link) => at[link.a] && at[link.b] && (few || link.blocked || arrowsOn(link) > 0))
    .map((link) => ({ ...link, line: between(at[link.a], at[link.b], layout.box) }));
  const isLabelled = (link) => link.line.length > 130 && (Object.keys(at).length <= 3 || (layout.isRing && arrowsOn(link) > 0));
  const along = ({ x, y, length, angle }) => ({ left: `${x}px`, top: `${y}px`, width: `${length}px`, rotate: `${angle}rad` });
  return html`<div class="wires">
    ${links.map((link) => (link.blocked || arrowsOn(link) === 0) && html`<i key=${link.a + link.b} class=${`link ${link.blocked ? "broken" : ""}`} style=${along(link.line)} />`)}
    ${arrows.map(
      ({ from, to, kind, instance, lane }) => html`<i key=${`${from} ${to} ${lane}`}
        class=${`hop ${kind} ${nodeColour(from)} ${instance.activity.answers ? "busy" : ""} ${instance.isDimmed ? "dimmed" : ""}`}
        title=${`${shortModel(instance.model_id)}: ${kind} from ${nodeName(from)} to ${nodeName(to)}`}
        style=${{ ...along(between(at[from], at[to], layout.box, 9 + 14 * lane)), "--beat": `${beat(instance.activity)}s` }}><i><i /></i></i>`,
    )}
    ${links.filter(isLabelled).map(
      ({ a, b, rtt, gigabits, line }) => html`<small key=${`label ${a} ${b}`} class="link-label" title="Round trip and bandwidth"
        style=${{ left: `${line.middle.x}px`, top: `${line.middle.y}px` }}>${seconds(rtt)}${gigabits && html`<br />${bandwidth(gigabits)}`}</small>`,
    )}
  </div>`;
}

/**
 * Seconds between animated dots: the time per token, clamped to 0.25–2 s so that the eye can follow. It is rounded to a
 * power of 2, because every change makes the dots jump.
 */
function beat({ speed: tokensPerSecond }) {
  return tokensPerSecond ? 2 ** -Math.min(2, Math.max(-1, Math.round(Math.log2(tokensPerSecond)))) : 1;
}

/** Merge both directions of each link, keeping the worse round trip and bandwidth. */
function joined(links) {
  const pairs = new Map();
  for (const link of Object.values(links)) {
    const [a, b] = [link.source, link.target].sort();
    const pair = pairs.get(a + b) ?? { a, b, rtt: 0, gigabits: null, blocked: false };
    pair.rtt = Math.max(pair.rtt, (link.latency_us * 2) / 1e6);
    if (link.bandwidth_gbps) pair.gigabits = Math.min(pair.gigabits ?? Infinity, link.bandwidth_gbps);
    pair.blocked ||= link.blocked;
    pairs.set(a + b, pair);
  }
  return [...pairs.values()];
}

/** A card with the state and layers of one loaded model. Hovering over it dims the other models. */
function Pipeline({ instance, onChoose }) {
  const { answers, isPrefill, speed: tokensPerSecond } = instance.activity;
  const [tone, state] = useInstanceState(instance);
  const working = instance.placement.embedder ? "embedding" : isPrefill ? "prefill" : [count(answers, "request"), tokensPerSecond > 0 && speed(tokensPerSecond)].filter(Boolean).join(" · ");
  const isWaiting = instance.state === "broken";
  const [choose, leave] = [() => onChoose(instance.instance_id), () => onChoose(null)];
  return html`<li class="card" tabindex="0" onPointerEnter=${choose} onFocus=${choose} onPointerLeave=${leave} onBlur=${leave}>
    <div class="title">
      <b>${shortModel(instance.model_id)}</b>
      <span class=${`tag ${answers && !isWaiting ? "live" : tone}`}>${answers && !isWaiting ? working : state}${instance.state === "loading" && ` ${percent(instance.progress)}${timeLeft(instance)}`}</span>
    </div>
    <${Layers} seats=${instance.seats} />
    <${Interruption} model=${instance.model_id} />
  </li>`;
}
