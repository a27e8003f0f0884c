// Vercel's AI SDK. The argument says with which provider: `openai`, `openai-compatible` or `anthropic`.
import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { Output, generateText, jsonSchema, stepCountIs, streamText, tool } from "ai";
import { ADD, City, QUESTION, add, collect, failure, serve } from "./kit.mjs";

const provider = process.argv[2];
const create = { openai: createOpenAI, "openai-compatible": createOpenAICompatible, anthropic: createAnthropic }[provider];
const tools = {
  add: tool({ description: ADD.description, inputSchema: jsonSchema(ADD.parameters), execute: async (given) => add(given) }),
};
const asked = (url, model, more = {}) => ({
  model: create({ name: "mesh", baseURL: `${url}/v1`, apiKey: "none", supportsStructuredOutputs: true })(model),
  prompt: QUESTION,
  ...more,
});
const text = (part) => part.type === "text-delta" && part.text;

const client = {
  answer: async (url, model) => (await generateText(asked(url, model))).text,
  stream: (url, model) => collect(streamText(asked(url, model)).textStream, (piece) => piece),
  tools: async (url, model) => (await generateText(asked(url, model, { tools, stopWhen: stepCountIs(3) }))).text,
  async streamed_tools(url, model) {
    return streamText(asked(url, model, { tools, stopWhen: stepCountIs(3) })).text;
  },
  async structured(url, model) {
    return (await generateText(asked(url, model, { output: Output.object({ schema: City }) }))).output;
  },
  async reasoning(url, model) {
    const providerOptions = {
      openai: { reasoningSummary: "auto", forceReasoning: true },
      anthropic: { thinking: { type: "enabled", budgetTokens: 1024 } },
    };
    const result = await generateText(asked(url, model, { providerOptions }));
    return [result.reasoningText, result.text];
  },
  error: (url) => failure(() => client.answer(url, "nobody/none")),
  broken_stream: (url, model) =>
    failure(() =>
      collect(streamText(asked(url, model, { onError() {} })).fullStream, (part) => {
        // The library leaves this to its user.
        if (part.type === "error") throw part.error instanceof Error ? part.error : new Error(JSON.stringify(part.error));
        return text(part);
      }),
    ),
  async cancel(url, model) {
    const leaving = new AbortController();
    for await (const piece of streamText(asked(url, model, { abortSignal: leaving.signal, onError() {} })).textStream) {
      leaving.abort();
      return piece;
    }
  },
};

await serve(client);
