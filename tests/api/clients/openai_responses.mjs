// OpenAI's library for JavaScript, Responses.
import OpenAI from "openai";
import { zodTextFormat } from "openai/helpers/zod";
import { ADD, City, QUESTION, add, collect, failure, serve } from "./kit.mjs";

const tools = [{ type: "function", strict: true, ...ADD }];
const responses = (url) => new OpenAI({ baseURL: `${url}/v1`, apiKey: "none" }).responses;
const results = (response) =>
  response.output
    .filter((item) => item.type === "function_call")
    .map(({ call_id, arguments: given }) => ({
      type: "function_call_output",
      call_id,
      output: String(add(JSON.parse(given))),
    }));

const client = {
  async answer(url, model) {
    return (await responses(url).create({ model, input: QUESTION })).output_text;
  },
  async stream(url, model) {
    const events = await responses(url).create({ model, input: QUESTION, stream: true });
    return collect(events, (event) => event.type === "response.output_text.delta" && event.delta);
  },
  async tools(url, model) {
    const first = await responses(url).create({ model, input: QUESTION, tools });
    return (await responses(url).create({ model, input: results(first), previous_response_id: first.id })).output_text;
  },
  async streamed_tools(url, model) {
    const first = await responses(url).stream({ model, input: QUESTION, tools }).finalResponse();
    const second = responses(url).stream({ model, input: results(first), previous_response_id: first.id });
    return (await second.finalResponse()).output_text;
  },
  async structured(url, model) {
    return (await responses(url).parse({ model, input: QUESTION, text: { format: zodTextFormat(City, "city") } }))
      .output_parsed;
  },
  async reasoning(url, model) {
    const response = await responses(url).create({ model, input: QUESTION, reasoning: { summary: "auto" } });
    return [response.output.find((item) => item.type === "reasoning").summary[0].text, response.output_text];
  },
  error: (url) => failure(() => client.answer(url, "nobody/none")),
  broken_stream: (url, model) =>
    failure(async () => {
      for await (const event of await responses(url).create({ model, input: QUESTION, stream: true })) {
        // The library leaves this to its user.
        if (event.type === "response.failed") throw new Error(event.response.error.message);
      }
    }),
  async cancel(url, model) {
    for await (const event of await responses(url).create({ model, input: QUESTION, stream: true })) {
      if (event.type === "response.output_text.delta") return event.delta; // leaving the loop ends the request
    }
  },
};

await serve(client);
