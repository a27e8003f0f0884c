// Images that a person adds to a question: `{id, name, url}`, with a data URL.
//
// Conversations hold only `{id, name}`. The URLs are in IndexedDB, because a few photos would fill the local storage that all texts share.

import { transact } from "./database.js";

const MOST_BYTES = 64 * 2 ** 20; // the API's size limit for an image file
// Larger images are scaled down in the browser. The node would do so anyway, but this shrinks every later request.
const MOST_PIXELS = 2048 * 2048;
const SIGNATURES = {
  png: /^\x89PNG/,
  jpeg: /^\xff\xd8\xff/,
  gif: /^GIF8[79]a/,
  webp: /^RIFF.{4}WEBP/s,
  heic: /^.{4}ftyp(hei[cxms]|hev[cxms]|m[is]f1)/s,
};
const ANIMATED = /^\x89PNG(?:(?!IDAT).)*acTL|^RIFF.{4}WEBPVP8X.*ANIM|^.{4}ftypavis/s;
const TIFF = /^(II[*+]\0|MM\0[*+])/;
// The choice of a background for transparency, as in api/images/decoding.py.
const BACKGROUNDS = [255, 0, 128];
const LEAST_CONTRAST = 48;
const MOST_HIDDEN_SHARE = 0.02;
// Images held only in memory (id → URL): those of private chats, and those that do not fit in the browser's storage.
const unstored = new Map();

/** Read a file as an image: `{url, notices}`, or null if it is not one. Throws an Error if it is unusable. */
export async function readImage(file, name) {
  const start = await file.slice(0, 4096).arrayBuffer().catch(() => Promise.reject(new Error(`${name} is a folder or cannot be read. Add the files themselves.`)));
  const head = String.fromCharCode(...new Uint8Array(start));
  // These are documents: a browser would decode only a TIFF's first page, and an SVG without its fonts and links.
  if (TIFF.test(head) || file.type === "image/svg+xml") return null;
  const format = Object.keys(SIGNATURES).find((one) => SIGNATURES[one].test(head));
  const bitmap = format || file.type.startsWith("image/") ? await createImageBitmap(file).catch(() => null) : null;
  if (!format && !bitmap) return null;
  // A HEIC photo is passed on undecoded, because only Safari can decode that format.
  if (!bitmap && format !== "heic") throw new Error(`${name} is damaged.`);
  const { width = 0, height = 0 } = bitmap ?? {};
  const isConverted = bitmap && (!format || width * height > MOST_PIXELS || file.size > MOST_BYTES);
  const blob = isConverted ? await asJpeg(bitmap, width, height) : file.slice(0, file.size, `image/${format}`);
  bitmap?.close();
  if (!blob) throw new Error(`${name} is too large for this browser. Add it in parts.`);
  if (blob.size > MOST_BYTES) throw new Error(`${name} has ${Math.ceil(blob.size / 2 ** 20)} MiB, and the limit is 64 MiB.`);
  const isAnimated = format === "gif" ? hasSecondFrame(new Uint8Array(await file.arrayBuffer())) : ANIMATED.test(head);
  const isStrip = width * height > 2 * MOST_PIXELS && Math.max(width, height) > 4 * Math.min(width, height); // such as a long screenshot
  const notices = [
    isAnimated && `${name} is animated. The model sees only its first frame.`,
    isStrip && `${name} is scaled down, so its text may be unreadable. Add it in parts.`,
  ];
  return { url: await dataUrl(blob), notices: notices.filter(Boolean) };
}

function hasSecondFrame(gif) {
  const palette = (flags) => (flags & 0x80 ? 6 << (flags & 7) : 0);
  let frames = 0;
  for (let at = 13 + palette(gif[10]); gif[at] === 0x21 || gif[at] === 0x2c; at += 1) {
    if (gif[at] === 0x2c && (frames += 1) > 1) return true;
    at += gif[at] === 0x2c ? 11 + palette(gif[at + 9]) : 2;
    while (gif[at]) at += gif[at] + 1;
  }
  return false;
}

/** Encode a bitmap or a video's current frame as JPEG, scaled down to at most MOST_PIXELS. */
export function asJpeg(source, width, height) {
  const scale = Math.min(1, Math.sqrt(MOST_PIXELS / (width * height)));
  const canvas = document.createElement("canvas");
  [canvas.width, canvas.height] = [width, height].map((side) => Math.max(1, Math.floor(side * scale)));
  const context = Object.assign(canvas.getContext("2d"), { imageSmoothingQuality: "high" });
  context.drawImage(source, 0, 0, canvas.width, canvas.height);
  const grey = backgroundFor(context.getImageData(0, 0, canvas.width, canvas.height));
  Object.assign(context, { fillStyle: `rgb(${grey} ${grey} ${grey})`, globalCompositeOperation: "destination-over" });
  context.fillRect(0, 0, canvas.width, canvas.height);
  return new Promise((resolve) => canvas.toBlob(resolve, "image/jpeg", 0.92));
}

/** The first of BACKGROUNDS against which the outlines of the content stay visible, or else the best. */
function backgroundFor({ data, width }) {
  const hidden = BACKGROUNDS.map(() => 0);
  let outline = 0;
  const row = 4 * width;
  for (let at = 3; at < data.length; at += 4) {
    const isOutline = data[at] >= 32 && (data[at] < 255 || data[at - 8] < 255 || data[at + 8] < 255 || data[at - 2 * row] < 255 || data[at + 2 * row] < 255);
    if (!isOutline) continue;
    outline += 1;
    const luma = 0.299 * data[at - 3] + 0.587 * data[at - 2] + 0.114 * data[at - 1];
    for (let index = 0; index < hidden.length; index += 1) if (Math.abs(luma - BACKGROUNDS[index]) < LEAST_CONTRAST) hidden[index] += 1;
  }
  const most = Math.max(MOST_HIDDEN_SHARE * outline, Math.min(...hidden));
  return BACKGROUNDS[hidden.findIndex((number) => number <= most)];
}

function dataUrl(blob) {
  return new Promise((resolve, reject) => {
    const reader = Object.assign(new FileReader(), { onload: () => resolve(reader.result), onerror: () => reject(reader.error) });
    reader.readAsDataURL(blob);
  });
}

/** Return the `{id, name}` that a conversation stores for an image, and hold its URL in memory. */
export function reference({ id, name, url }) {
  if (url) unstored.set(id, url);
  return { id, name };
}

/** The image's data URL, or null if the browser no longer has it. */
export async function urlOf({ id, url }) {
  return url ?? unstored.get(id) ?? (await transact("readonly", (store) => store.get(id)).catch(() => null)) ?? null;
}

/** Move an image from memory to the browser's disk. Returns whether it is there. */
export async function storeImage({ id }) {
  if (!unstored.has(id)) return true;
  await transact("readwrite", (store) => store.put(unstored.get(id), id)).then(
    () => unstored.delete(id),
    () => {}, // the storage is full, so the image stays in memory until the page closes
  );
  return !unstored.has(id);
}

/** Delete an image from the browser's disk. With `isUsed`, a copy stays in memory. */
export async function deleteImage(image, isUsed = false) {
  if (isUsed) reference({ ...image, url: await urlOf(image) });
  else unstored.delete(image.id);
  // Ignore errors: if the database is unavailable, the image was never stored in it.
  await transact("readwrite", (store) => store.delete(image.id)).catch(() => {});
}
