// Pauses this laptop: its layers move to other laptops, and its owner can still send requests to the mesh.

import { call } from "./api.js";
import { dayAndTime, listed, shortModel } from "./format.js";
import { html, useState } from "./html.js";
import { nodeName, useLive } from "./live.js";
import { usePolled } from "./polling.js";
import { Problem, useAction } from "./problem.js";

const DURATIONS = { "": "until I resume", 1800: "for 30 minutes", 7200: "for 2 hours", 28800: "for 8 hours" };

export function Pause() {
  const { nodes, nodeId } = useLive();
  const [answer, setAnswer] = useState(null);
  const [seconds, setSeconds] = useState("");
  const { run, busy, failure } = useAction();
  usePolled("pause", setAnswer, nodes[nodeId]?.paused);
  if (!answer) return null;
  const pause = () =>
    run(async () => {
      const { needed_by: needed, from_disk: slowed } = await call("GET", "pause");
      const say = (models, what) => (models.length > 0 ? `${listed(models.map(shortModel))} ${what} without ${nodeName(nodeId)}. ` : "");
      const warning = say(needed, "cannot run") + say(slowed, "will run more slowly, from disk,");
      if (warning && !confirm(`${warning}Pause anyway?`)) return;
      setAnswer(await call("PUT", "pause", seconds ? { seconds: Number(seconds) } : {}));
    });
  const resume = () => run(async () => setAnswer(await call("DELETE", "pause")));
  const until = answer.until ? ` until ${dayAndTime(answer.until)}` : "";
  return html`<section class="pause">
    <h2>Pause ${nodeName(nodeId)}</h2>
    ${
      answer.paused
        ? html`<p role="status">${busy ? "Its layers are moving to other laptops …" : `It is paused${until}, and can still ask the mesh.`}</p>
          <button type="button" class="primary" onClick=${resume}>Resume</button>`
        : html`<p class="hint">Get its memory and processor back. Its layers move to other laptops, and it can still ask the mesh.</p>
          <div class="row actions">
            <button type="button" disabled=${busy} onClick=${pause}>Pause</button>
            <select aria-label="Duration of the pause" value=${seconds} onChange=${(event) => setSeconds(event.target.value)}>
              ${Object.entries(DURATIONS).map(([value, label]) => html`<option key=${value} value=${value}>${label}</option>`)}
            </select>
          </div>`
    }
    <${Problem} ...${failure} />
  </section>`;
}
