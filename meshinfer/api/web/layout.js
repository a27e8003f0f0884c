// Where the laptops stand in the picture of the mesh, and how large they are. Pure; lengths are in pixels.

const MOST_IN_RING = 10;
const FONT_SIZES = [26, 24, 22, 20, 18, 17, 16, 15, 14, 13]; // of a laptop; its other lengths follow
const NARROW = 620;
const LARGEST_NARROW_FONT = 17;
const GAP = 30; // enough for an arrow

/**
 * `{places, font, box, leastHeight, isRing}` for `count` laptops that are `ems` high: the largest ring that fits, else the largest
 * rows, else small rows that need more than `height`. `places` are centres; neighbours in it are neighbours in the picture.
 */
export function arrange(count, width, height, ems) {
  const isNarrow = width < NARROW;
  const fonts = FONT_SIZES.filter((font) => !isNarrow || font <= LARGEST_NARROW_FONT);
  const candidates = fonts.map((font) => rows(count, width, height, font, ems, isNarrow || font === fonts.at(-1) ? 11 : 15));
  // `height` grows to `leastHeight`. Another choice at that height would let it shrink again, without end.
  if (candidates.at(-1).leastHeight > height - 1) return candidates.at(-1);
  for (const font of count <= MOST_IN_RING ? fonts : []) {
    const box = { width: Math.min(font * 15, isNarrow && count > 2 ? (width - GAP) / 2 : width), height: font * ems };
    const places = ring(count, width, height, box);
    const gap = isNarrow ? GAP : font * (count > 4 ? 3 : 5);
    if (box.height <= height && box.width >= font * 11 && areApart(places, box, gap)) return { places, font, box, leastHeight: 0, isRing: true };
  }
  return { ...candidates.find(({ leastHeight }) => leastHeight <= height), leastHeight: 0 };
}

/** Left to right, and back in the next row. A laptop is at least `leastEms` wide. */
function rows(count, width, height, font, ems, leastEms) {
  const gap = leastEms < 15 ? GAP : 2 * GAP;
  const number = Math.ceil(count / Math.max(1, Math.floor((width + gap) / (font * leastEms + gap))));
  const columns = Math.ceil(count / number);
  const box = { width: Math.min(font * 15, (width + gap) / columns - gap), height: font * ems };
  const leastHeight = number * (box.height + gap) - gap;
  const centre = (index, of, length, size) => length / 2 + (index - (of - 1) / 2) * Math.min(size * 1.8, (length - size) / Math.max(1, of - 1));
  const places = Array.from({ length: count }, (_, index) => {
    const row = Math.floor(index / columns);
    const column = row % 2 ? columns - 1 - (index % columns) : index % columns;
    return { x: centre(column, columns, width, box.width), y: centre(row, number, Math.max(height, leastHeight), box.height) };
  });
  return { places, font, box, leastHeight, isRing: false };
}

/** Clockwise on an ellipse, stretched to the edges. */
function ring(count, width, height, box) {
  const start = count === 2 ? (width > height ? Math.PI : -Math.PI / 2) : -Math.PI / 2 - (count === 4 ? Math.PI / 4 : 0);
  const angles = Array.from({ length: count }, (_, index) => start + (index * 2 * Math.PI) / count);
  const stretch = (values, length, room) => {
    const [least, most] = [Math.min(...values), Math.max(...values)];
    return values.map((value) => length / 2 + (most - least < 0.01 ? 0 : ((value - least) / (most - least) - 0.5) * room));
  };
  const xs = stretch(angles.map(Math.cos), width, Math.min(width - box.width, box.width * (1.2 + count / 2)));
  const ys = stretch(angles.map(Math.sin), height, Math.min(height - box.height, box.height * (1 + count)));
  return xs.map((x, index) => ({ x, y: ys[index] }));
}

function areApart(places, box, gap) {
  const isApart = (one, other) => Math.abs(one.x - other.x) >= box.width + gap - 1 || Math.abs(one.y - other.y) >= box.height + gap - 1;
  return places.every((one, index) => places.slice(0, index).every((other) => isApart(one, other)));
}

/** The line between the edges of two boxes, `aside` to the left of that between their centres: `{x, y, length, angle, middle}`. */
export function between(from, to, box, aside = 0) {
  const angle = Math.atan2(to.y - from.y, to.x - from.x);
  const [cos, sin] = [Math.cos(angle), Math.sin(angle)];
  const [dx, dy] = [sin * aside, -cos * aside];
  const toEdge = (sign) => {
    const along = (half, offset, step) => (half + 5 - sign * Math.sign(step) * offset) / Math.abs(step);
    return Math.min(along(box.width / 2, dx, cos), along(box.height / 2, dy, sin));
  };
  const skipped = toEdge(1);
  const length = Math.max(0, Math.hypot(to.x - from.x, to.y - from.y) - skipped - toEdge(-1));
  const [x, y] = [from.x + dx + cos * skipped, from.y + dy + sin * skipped];
  return { x, y, length, angle, middle: { x: x + (cos * length) / 2, y: y + (sin * length) / 2 } };
}
