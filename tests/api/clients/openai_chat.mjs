// OpenAI's library for JavaScript, chat completions.
import OpenAI from "openai";
import { zodResponseFormat } from "openai/helpers/zod";
import { ADD, City, HELLO, add, collect, failure, serve } from "./kit.mjs";

const tools = [{ type: "function", function: ADD }];
const chat = (url) => new OpenAI({ baseURL: `${url}/v1`, apiKey: "none" }).chat.completions;
const results = (message) =>
  message.tool_calls.map((call) => ({
    role: "tool",
    tool_call_id: call.id,
    content: String(add(JSON.parse(call.function.arguments))),
  }));

const client = {
  async answer(url, model) {
    return (await chat(url).create({ model, messages: HELLO })).choices[0].message.content;
  },
  async stream(url, model) {
    const chunks = await chat(url).create({ model, messages: HELLO, stream: true });
    return collect(chunks, (chunk) => chunk.choices[0]?.delta.content);
  },
  async tools(url, model) {
    const first = (await chat(url).create({ model, messages: HELLO, tools })).choices[0].message;
    const messages = [...HELLO, first, ...results(first)];
    return (await chat(url).create({ model, messages, tools })).choices[0].message.content;
  },
  async streamed_tools(url, model) {
    const first = await chat(url).stream({ model, messages: HELLO, tools }).finalMessage();
    return chat(url).stream({ model, messages: [...HELLO, first, ...results(first)], tools }).finalContent();
  },
  async structured(url, model) {
    const response_format = zodResponseFormat(City, "city");
    return (await chat(url).parse({ model, messages: HELLO, response_format })).choices[0].message.parsed;
  },
  async reasoning(url, model) {
    const { message } = (await chat(url).create({ model, messages: HELLO })).choices[0];
    return [message.reasoning_content, message.content];
  },
  error: (url) => failure(() => client.answer(url, "nobody/none")),
  broken_stream: (url, model) => failure(() => client.stream(url, model)),
  async cancel(url, model) {
    for await (const chunk of await chat(url).create({ model, messages: HELLO, stream: true })) {
      if (chunk.choices[0]?.delta.content) return chunk.choices[0].delta.content; // leaving the loop ends the request
    }
  },
};

await serve(client);
