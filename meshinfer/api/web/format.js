// Numbers and times as text for people. Pure.

/** 4300000000 → "4.00 GiB". The same units as the command line and the API's texts (base/units.py). */
export function bytes(count) {
  let value = count;
  for (const unit of ["B", "KiB", "MiB"]) {
    if (value < (unit === "B" ? 1024 : 1023.5))
      return `${unit === "B" || value >= 100 ? Math.round(value) : value.toFixed(1)} ${unit}`;
    value /= 1024;
  }
  return `${value.toFixed(value < 9.995 ? 2 : 1)} GiB`;
}

/** 0.0042 → "4 ms", 3.21 → "3.2 s", 200 → "3 min". */
export function seconds(value) {
  if (value < 0.0095) return `${(value * 1000).toFixed(1)} ms`;
  if (value < 0.9995) return `${Math.round(value * 1000)} ms`;
  if (value < 99.5) return `${value.toFixed(value < 9.95 ? 1 : 0)} s`;
  return value < 5400 ? `${Math.round(value / 60)} min` : `${(value / 3600).toFixed(1)} h`;
}

/** Unix time → "12 s ago". */
export function ago(time, now = Date.now() / 1000) {
  const passed = Math.max(0, now - time);
  return passed < 2 ? "just now" : `${passed < 100 ? `${Math.round(passed)} s` : seconds(passed)} ago`;
}

/** Unix time → "Tue 14:30". */
export function dayAndTime(time) {
  return new Date(time * 1000).toLocaleString([], { weekday: "short", hour: "numeric", minute: "2-digit" });
}

export function percent(share) {
  return `${Math.round(share * 100)} %`;
}

/** Format an instance's remaining load time, as in ", 4 min left". Empty if there is no estimate. */
export function timeLeft(instance) {
  const left = instance?.seconds_left;
  return left ? `, ${left < 100 ? `${left} s` : seconds(left)} left` : "";
}

export function speed(tokensPerSecond) {
  return `${tokensPerSecond.toFixed(tokensPerSecond < 9.95 ? 1 : 0)} tokens/s`;
}

export function bandwidth(gigabitsPerSecond) {
  return gigabitsPerSecond < 1
    ? `${Math.round(gigabitsPerSecond * 1000)} Mbit/s`
    : `${gigabitsPerSecond.toFixed(1)} Gbit/s`;
}

/** 1, "node" → "1 node"; 2, "node" → "2 nodes". */
export function count(number, noun, plural = `${noun}s`) {
  return `${number.toLocaleString("en")} ${number === 1 ? noun : plural}`;
}

/** ["a", "b", "c"] → "a, b and c". */
export function listed(names) {
  return names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`;
}

/** "mlx-community/Llama-3.2-1B-Instruct-4bit" → "Llama-3.2-1B-Instruct-4bit". */
export function shortModel(id) {
  return id.slice(id.lastIndexOf("/") + 1);
}

/** The name of an engine as its makers write it. */
export function engineTitle(name) {
  return { mlx: "MLX", llama: "llama.cpp" }[name] ?? name;
}

/** A half-open range of layers as "0–17". */
export function layerSpan({ start, end }) {
  return end > start + 1 ? `${start}–${end - 1}` : `${start}`;
}

/** Half-open ranges as "layer 7" or "layers 0 to 3 and 7". */
export function layerRanges(ranges) {
  const shown = ranges.map(([start, end]) => (end > start + 1 ? `${start} to ${end - 1}` : `${start}`));
  const isOne = ranges.length === 1 && ranges[0][1] === ranges[0][0] + 1;
  return `${isOne ? "layer" : "layers"} ${listed(shown)}`;
}
