// Ollama's library for JavaScript.
import { Ollama } from "ollama";
import { z } from "zod";
import { ADD, City, HELLO, add, collect, failure, serve } from "./kit.mjs";

const tools = [{ type: "function", function: ADD }];
const chat = (url, request) => new Ollama({ host: url }).chat({ messages: HELLO, ...request });
const results = (calls) =>
  calls.map((call) => ({
    role: "tool",
    tool_name: call.function.name,
    content: String(add(call.function.arguments)),
  }));

const client = {
  async answer(url, model) {
    return (await chat(url, { model })).message.content;
  },
  async stream(url, model) {
    return collect(await chat(url, { model, stream: true }), (part) => part.message.content);
  },
  async tools(url, model) {
    const { message } = await chat(url, { model, tools });
    return (await chat(url, { model, tools, messages: [...HELLO, message, ...results(message.tool_calls)] })).message
      .content;
  },
  async streamed_tools(url, model) {
    const parts = await chat(url, { model, tools, stream: true });
    const tool_calls = (await collect(parts, (part) => part.message.tool_calls)).flat();
    const messages = [...HELLO, { role: "assistant", content: "", tool_calls }, ...results(tool_calls)];
    return (await collect(await chat(url, { model, tools, messages, stream: true }), (part) => part.message.content))
      .join("");
  },
  async structured(url, model) {
    return City.parse(JSON.parse((await chat(url, { model, format: z.toJSONSchema(City) })).message.content));
  },
  async reasoning(url, model) {
    const { message } = await chat(url, { model, think: true });
    return [message.thinking, message.content];
  },
  error: (url) => failure(() => client.answer(url, "nobody/none")),
  broken_stream: (url, model) => failure(() => client.stream(url, model)),
  async cancel(url, model) {
    const parts = await chat(url, { model, stream: true });
    for await (const part of parts) {
      if (part.message.content) {
        parts.abort();
        return part.message.content;
      }
    }
  },
};

await serve(client);
