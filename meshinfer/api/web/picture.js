// The mesh as a drawing: nodes with their memory, links with delay and bandwidth, and the path that answers take.

import { bandwidth, bytes, seconds, shortModel } from "./format.js";
import { html, useEffect, useRef, useState } from "./html.js";
import { inOrder, nodeColour } from "./live.js";

const BOX = { width: 188, height: 84 };
const NARROW = 620; // below this, nodes stand in one column
const AROUND = 10; // more nodes do not fit around an ellipse: they stand in rows, with only the links in use
const LABELLED_NODES = 5; // with more, the labels of all links would cover each other

export function Picture({ nodes, links, instances: byId, own }) {
  const instances = Object.values(byId);
  const frame = useRef(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry.contentRect.width));
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  const ids = inOrder(nodes);
  const { places, height } = arrange(ids.length, width);
  const at = Object.fromEntries(ids.map((id, index) => [id, places[index]]));
  const used = hops(instances);
  const busy = hops(instances.filter(({ seats }) => seats.some((seat) => seat.sessions > 0)));
  // In a column, labels of links that pass a node would cover it.
  const hasSpace = ({ a, b }) => width >= NARROW || Math.abs(ids.indexOf(a) - ids.indexOf(b)) === 1;
  const pairs = joined(links).filter(({ a, b }) => at[a] && at[b] && (ids.length <= AROUND || used.has(key(a, b))));
  return html`<div class="picture" ref=${frame}>
    ${
      width > 0 &&
      ids.length > 0 &&
      html`<svg width=${width} height=${height} viewBox=${`0 0 ${width} ${height}`} role="img"
        aria-label=${`${ids.length} nodes and ${pairs.length} links. The tables below say the same.`}>
      ${pairs.map((pair) => html`<${Line} key=${pair.a + pair.b} from=${at[pair.a]} to=${at[pair.b]} isUsed=${used.has(key(pair.a, pair.b))} isBusy=${busy.has(key(pair.a, pair.b))} isBroken=${pair.blocked} />`)}
      ${ids.map((id) => html`<${Node} key=${id} node=${nodes[id]} at=${at[id]} colour=${nodeColour(id)} isOwn=${id === own} seats=${seatsOf(instances, id)} />`)}
      ${pairs
        .filter((pair) => hasSpace(pair) && (ids.length <= LABELLED_NODES || used.has(key(pair.a, pair.b))))
        .map((pair) => html`<${Label} key=${pair.a + pair.b} pair=${pair} from=${at[pair.a]} to=${at[pair.b]} />`)}
    </svg>`
    }
  </div>`;
}

/** The centre of each node: one column on a narrow screen, else a row of two or an ellipse. */
export function arrange(count, width) {
  if (width < NARROW) {
    const step = BOX.height + 56;
    const side = Math.max(0, Math.min(60, (width - BOX.width) / 2 - 4));
    return {
      places: Array.from({ length: count }, (_, index) => ({
        x: width / 2 + (count > 2 ? (index % 2 ? side : -side) : 0),
        y: BOX.height / 2 + 8 + index * step,
      })),
      height: count * step - 56 + 16,
    };
  }
  if (count > AROUND) return rows(count, width);
  if (count === 1) return { places: [{ x: width / 2, y: 70 }], height: 140 };
  const height = count < 3 ? 150 : count < 4 ? 300 : count < 5 ? 340 : Math.min(620, 300 + count * 26);
  const [wide, high] = [(width - BOX.width) / 2 - 16, count < 3 ? 0 : (height - BOX.height) / 2 - 8];
  const limit = Math.min(wide, 150 + count * 70);
  const start = count < 3 ? Math.PI : -Math.PI / 2;
  const places = Array.from({ length: count }, (_, index) => {
    const angle = start + (index * 2 * Math.PI) / count;
    return { x: width / 2 + limit * Math.cos(angle), y: height / 2 + high * Math.sin(angle) };
  });
  return { places, height: Math.max(...places.map((place) => place.y)) + BOX.height / 2 + 8 };
}

function rows(count, width) {
  const columns = Math.floor(width / (BOX.width + 20));
  const [across, down] = [width / columns, BOX.height + 28];
  return {
    places: Array.from({ length: count }, (_, index) => ({
      x: across * ((index % columns) + 0.5),
      y: down * Math.floor(index / columns) + BOX.height / 2 + 8,
    })),
    height: down * Math.ceil(count / columns),
  };
}

const key = (one, other) => [one, other].sort().join(" ");

/** Pairs of nodes between which the tokens of these instances travel. */
function hops(instances) {
  const found = new Set();
  for (const { seats } of instances) {
    for (const one of seats) {
      // Ranks of a tensor group all exchange sums, and the first one sends to the next stage.
      const leads = one === seats.find((seat) => seat.start === one.start);
      for (const other of seats)
        if (other.start === one.start || (leads && other.start === one.end)) found.add(key(one.node_id, other.node_id));
    }
  }
  return found;
}

/** Both directions of a link as one line. */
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

function seatsOf(instances, id) {
  return instances.flatMap((one) =>
    one.seats
      .filter((seat) => seat.node_id === id)
      .map((seat) => ({ ...seat, model: one.model_id, ranks: one.seats.filter(({ start }) => start === seat.start).length })),
  );
}

function Line({ from, to, isUsed, isBusy, isBroken }) {
  return html`<line class=${`link ${isUsed ? "used" : ""} ${isBusy ? "busy" : ""} ${isBroken ? "broken" : ""}`} x1=${from.x} y1=${from.y} x2=${to.x} y2=${to.y} />`;
}

function Label({ pair, from, to }) {
  const [x, y] = [(from.x + to.x) / 2, (from.y + to.y) / 2];
  const lines = [seconds(pair.rtt), pair.gigabits && bandwidth(pair.gigabits)].filter(Boolean);
  const height = 8 + 15 * lines.length;
  return html`<g class="link-label">
    <rect x=${x - 42} y=${y - height / 2} width="84" height=${height} rx="8" />
    ${lines.map((line, index) => html`<text x=${x} y=${y - height / 2 + 15 + 15 * index} text-anchor="middle">${line}</text>`)}
  </g>`;
}

function Node({ node, at, colour, isOwn, seats }) {
  const [left, top] = [at.x - BOX.width / 2, at.y - BOX.height / 2];
  const inner = BOX.width - 24;
  const used = node.memory_bytes ? 1 - node.memory_free_bytes / node.memory_bytes : 0;
  const layers = seats[0]
    ? `${seats[0].ranks > 1 ? `1/${seats[0].ranks} of` : "layers"} ${seats[0].start}–${seats[0].end - 1}, ${shortModel(seats[0].model)}`
    : node.accelerator;
  return html`<g class=${`node ${colour} ${node.leaving ? "leaving" : ""}`} transform=${`translate(${left} ${top})`}>
    <title>${node.name}: ${layers}</title>
    <rect class="box" width=${BOX.width} height=${BOX.height} rx="12" />
    <text class="name" x="12" y="23">${clip(node.name, 15)}${isOwn && html`<tspan class="small" dx="6">this node</tspan>`}</text>
    <text class="small" x="12" y="41">${clip(layers, 26)}</text>
    <rect class="memory" x="12" y="52" width=${inner} height="6" rx="3" />
    <rect class="memory-used" x="12" y="52" width=${inner * used} height="6" rx="3" />
    <text class="small" x="12" y="73">${bytes(node.memory_free_bytes)} of ${bytes(node.memory_bytes)} free</text>
  </g>`;
}

function clip(text, length) {
  return text.length > length ? `${text.slice(0, length - 1)}…` : text;
}
