// Anthropic's library for JavaScript.
import Anthropic from "@anthropic-ai/sdk";
import { zodOutputFormat } from "@anthropic-ai/sdk/helpers/zod";
import { ADD, City, HELLO, add, collect, failure, serve } from "./kit.mjs";

const tools = [{ name: "add", description: ADD.description, input_schema: ADD.parameters }];
const messages = (url) => new Anthropic({ baseURL: url, apiKey: "none" }).messages;
const asked = (model, more = {}) => ({ model, max_tokens: 100, messages: HELLO, ...more });
const continued = ({ content }) => [
  ...HELLO,
  { role: "assistant", content },
  {
    role: "user",
    content: content
      .filter((block) => block.type === "tool_use")
      .map((block) => ({ type: "tool_result", tool_use_id: block.id, content: String(add(block.input)) })),
  },
];

const client = {
  async answer(url, model) {
    return (await messages(url).create(asked(model))).content[0].text;
  },
  async stream(url, model) {
    const events = await messages(url).create(asked(model, { stream: true }));
    return collect(events, (event) => event.type === "content_block_delta" && event.delta.text);
  },
  async tools(url, model) {
    const first = await messages(url).create(asked(model, { tools }));
    return (await messages(url).create(asked(model, { tools, messages: continued(first) }))).content[0].text;
  },
  async streamed_tools(url, model) {
    const first = await messages(url).stream(asked(model, { tools })).finalMessage();
    return messages(url).stream(asked(model, { tools, messages: continued(first) })).finalText();
  },
  async structured(url, model) {
    const output_config = { format: zodOutputFormat(City) };
    return (await messages(url).parse(asked(model, { output_config }))).parsed_output;
  },
  async reasoning(url, model) {
    const thinking = { type: "enabled", budget_tokens: 1024 };
    const [thoughts, text] = (await messages(url).create(asked(model, { thinking, max_tokens: 2000 }))).content;
    return [thoughts.thinking, text.text];
  },
  error: (url) => failure(() => client.answer(url, "nobody/none")),
  broken_stream: (url, model) => failure(() => client.stream(url, model)),
  async cancel(url, model) {
    for await (const event of await messages(url).create(asked(model, { stream: true }))) {
      if (event.type === "content_block_delta") return event.delta.text; // leaving the loop ends the request
    }
  },
};

await serve(client);
