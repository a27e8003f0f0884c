// What the client programs in JavaScript share: see kit.py.
import { createInterface } from "node:readline";
import { z } from "zod";

export const QUESTION = "What is the capital of France?";
export const HELLO = [{ role: "user", content: QUESTION }];
export const City = z.object({ name: z.string(), people: z.number().int() });
export const add = ({ a, b }) => a + b;
export const ADD = {
  name: "add",
  description: "Add two numbers.",
  parameters: {
    type: "object",
    properties: { a: { type: "integer" }, b: { type: "integer" } },
    required: ["a", "b"],
    additionalProperties: false,
  },
};

// The text of the exception that `call` raises.
export async function failure(call) {
  try {
    return `no exception, but ${JSON.stringify(await call())}`;
  } catch (error) {
    return `${error.constructor.name}: ${error.message}`;
  }
}

// `pieces` as a list; `keep` says what to take from each.
export async function collect(pieces, keep) {
  const found = [];
  for await (const piece of pieces) {
    const kept = keep(piece);
    if (kept) found.push(kept);
  }
  return found;
}

export async function serve(functions) {
  console.log = console.info = console.error; // some libraries print
  for await (const line of createInterface({ input: process.stdin })) {
    const { do: name, url, model } = JSON.parse(line);
    const result = await functions[name](url, model).catch((error) => (console.error(error), `raised ${error}`));
    process.stdout.write(`${JSON.stringify(result)}\n`);
  }
}
