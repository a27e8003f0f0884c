"""Closes a completion's reasoning at its thinking budget, so that the answer follows.

    session 1    prompt │ reasoning, up to the budget
    the origin                                        │ </think>
    session 2                                                    │ the answer

The second session resumes from the first session's KV cache, as after a failover. Only the origin parses the reasoning
markers, so budgets work with runners of any release.

The first session's token limit equals the budget, so it stops there even if the reasoning has already ended. Cancelling
it instead would let it generate extra tokens, which cannot be removed from a recurrent state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace

from meshinfer.api.dialect import GenerationInput
from meshinfer.base.ids import SessionId, digest_hex
from meshinfer.sessions.events import EventStream
from meshinfer.text.completion import TextAnswer
from meshinfer.text.interface import TextSide
from meshinfer.text.parsing import inkling
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.wire.requests import Finished, Generated, GenerateEvent, GenerateRequest

Generate = Callable[[GenerateRequest], AbstractAsyncContextManager[EventStream]]


@dataclass(frozen=True, slots=True)
class ThinkingBudget:
    """A limit on a completion's reasoning tokens, with the tokens that are inserted to end the reasoning."""

    tokens: int
    closing_ids: tuple[int, ...]
    final_ids: tuple[int, ...]
    """The tokens that close the reasoning, instead of `closing_ids`, if the model starts reasoning again."""


def budget_of(request: GenerationInput, model: TextSide) -> ThinkingBudget | None:
    """Return the request's thinking budget, or None if it has none or cannot reason. Call this in a thread."""
    if request.thinking_budget is None or request.prompts or request.exact_prompt:
        return None
    end, text_header = _end_of_reasoning(model)
    if not end:
        return None
    # `text_header` forces a plain-text reply, which rules out a tool call. The first closing omits it if a call is
    # allowed. The final closing omits it only if a call is required.
    may_call = request.tools and request.tools.usable
    texts = (
        end if may_call else end + text_header,
        end if request.tools and request.tools.required else end + text_header,
    )
    closing_ids, final_ids = (model.encode_text(text, add_special=False) for text in texts)
    return ThinkingBudget(max(request.thinking_budget, 1), closing_ids, final_ids)


def _end_of_reasoning(model: TextSide) -> tuple[str, str]:
    """Return the text that ends the model's reasoning, and the header that starts its user-visible reply."""
    if model.answers_in_channels and "<|channel|>" in model.special_ids:
        return "<|end|><|start|>assistant", "<|channel|>final<|message|>"
    if model.answers_in_channels:
        return "<|eom|><|start|>assistant", " to=user<|message|>"
    if model.call_format == INKLING:
        return inkling.END + inkling.ROLE, inkling.TEXT
    if model.reasoning_markers is None:
        return "", ""
    space, end, _ = model.reasoning_frame[1].partition(model.reasoning_markers[1])
    return space + end, ""


@asynccontextmanager
async def within_budget(
    generate: Generate, request: GenerateRequest, budget: ThinkingBudget | None, answer: TextAnswer
) -> AsyncGenerator[EventStream | BudgetedEvents]:
    """Run `generate(request)` under a thinking budget, and yield its event stream.

    The caller must push each token to `answer` before it receives the next event.
    """
    async with AsyncExitStack() as session:
        if budget is None or budget.tokens + len(budget.final_ids) >= request.max_new_tokens:
            yield await session.enter_async_context(generate(request))
        else:
            yield BudgetedEvents(generate, request, budget, answer, session)


@dataclass
class BudgetedEvents:
    """The event stream of a completion with a thinking budget.

    It chains the completion's sessions, and inserts the tokens that end the reasoning between them.
    """

    generate: Generate
    request: GenerateRequest
    budget: ThinkingBudget
    answer: TextAnswer
    session: AsyncExitStack

    def __post_init__(self) -> None:
        self._events: EventStream | None = None
        self._emitted: list[int] = []
        self._closing = deque[int]()
        self._is_first = True
        self._was_closed = False

    async def receive(self) -> GenerateEvent:
        closing_ids = self.budget.final_ids if self._was_closed else self.budget.closing_ids
        is_due = self.budget.tokens <= len(self._emitted) < self.request.max_new_tokens - len(closing_ids)
        if is_due and self._events is not None and self.answer.can_close_reasoning:
            await self._end_session()
            self._closing, self._was_closed = deque(closing_ids), True
        event = Generated(len(self._emitted), self._closing.popleft()) if self._closing else await self._sampled()
        if isinstance(event, Generated):
            self._emitted.append(event.token_id)
        return event

    async def _sampled(self) -> GenerateEvent:
        while True:
            if self._events is None:
                self._events = await self.session.enter_async_context(self.generate(self._next_request()))
            event = await self._events.receive()
            is_at_budget = self._is_first and len(self._emitted) == self.budget.tokens
            if not (is_at_budget and isinstance(event, Finished) and event.reason == "length"):
                return event
            await self._end_session()

    def _next_request(self) -> GenerateRequest:
        if self._is_first:
            return replace(self.request, max_new_tokens=self.budget.tokens)
        # Use a new session id, because tokens of the cancelled session may still arrive.
        session_id = SessionId(digest_hex(f"{self.request.session_id} {len(self._emitted)}".encode()))
        return replace(self.request, session_id=session_id, emitted_ids=tuple(self._emitted))

    async def _end_session(self) -> None:
        self._events, self._is_first = None, False
        await self.session.aclose()
