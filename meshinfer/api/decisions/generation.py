"""Runs the questions of a decision. Each is a prompt that ends where the answer begins (`prompt.py`).

The first question runs alone, and leaves the state in the prefix cache. The others follow, a few at a time. Each is
tokenized only when its turn comes, because 400 copies of a long state would take gigabytes.

Runners report the 20 likeliest tokens, after the logit bias. An equal, large bias lifts 20 labels to the top, and keeps
the differences of their logits, which are all that a softmax needs. Further labels take further sessions on the cached
prompt. Each repeats one known label, which puts its results on the same scale.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import trio

from meshinfer.api.decisions.prompt import AnswerStart, question_text, with_question
from meshinfer.api.decisions.questions import DecisionInput, DecisionQuestion
from meshinfer.api.dialect import Ended, GenerationEvent, TextPiece
from meshinfer.api.errors import ContextExceeded
from meshinfer.api.generation import Generation
from meshinfer.api.images.parts import Content, ImageSource, joined, sources_in
from meshinfer.api.parameters.request_fields import reasoning_arguments
from meshinfer.api.preparation import Preparation
from meshinfer.api.prompting.prompts import Prompt
from meshinfer.base.ids import session_id_for
from meshinfer.base.sequences import shared_length
from meshinfer.text.completion import TextDelta
from meshinfer.wire.images import Image, ImageLayout
from meshinfer.wire.records import PromptOutline, Sampling
from meshinfer.wire.requests import Generated

_LABELS_PER_SESSION, _BIAS = 20, 100.0
"""The highest `top_logprobs` and `logit_bias` that runners accept."""

_Report = trio.MemorySendChannel[GenerationEvent]


@dataclass(frozen=True, slots=True)
class _State:
    """What the questions of a request share."""

    steps: Preparation
    images: Mapping[str, tuple[Image, ImageLayout]]
    """The images of the state and of all questions, by `ImageSource.param`."""

    async def prompt(self, text: Content) -> tuple[Preparation, Prompt]:
        """Tokenize the state with this text of a question."""
        request = with_question(self.steps.request, text)
        images = [self.images[source.param] for source in sources_in(request.messages)]
        steps = replace(self.steps, request=request, images=images)
        return steps, (await steps.tokenise()).prompts[0]


class DecisionGeneration(Generation):
    """The generation of a `DecisionInput`. It reports each question as `DecisionDialect` expects."""

    async def run(self, report: _Report) -> GenerationEvent:
        last = await super().run(report)
        if isinstance(last, ContextExceeded):
            last.param = self._input.state_param
        return last

    @property
    def _input(self) -> DecisionInput:
        assert isinstance(self.request, DecisionInput)
        return self.request

    async def _run_sessions(self, report: _Report) -> None:
        questions = self._input.questions
        images = await self._all_images(report)
        self.request = replace(self.request, template_arguments=reasoning_arguments(False, "none"))
        self.context = replace(self.context, given={"think": True})  # overrides the Modelfile's `think`
        with self._tokenising():
            state = _State(await self._preparation(()), images)
            self.model = state.steps.model
            # Two dummy questions find the end of the state, so that it is the same for later requests.
            one, other = [(await state.prompt(text))[1].token_ids for text in ("A", "z")]
            start = await trio.to_thread.run_sync(AnswerStart.of, self.model, one, abandon_on_cancel=True)
        shared = one[: shared_length(one, other)]
        # The longest question is first, so that a request that exceeds the context fails before it computes anything.
        first, *others = sorted(range(len(questions)), key=lambda index: -_length(questions[index]))
        all_labels = [*map(start.labels, questions)]

        async def decide(index: int) -> None:
            labels = all_labels[index]
            with self._tokenising():
                steps, prompt = await state.prompt(question_text(questions[index], labels))
            # Models with recurrent states or sliding windows need a snapshot at the end of the state. `system_end` is
            # the position whose snapshot is kept longest, so the system prompt gets the second place.
            state_end = shared_length(shared, prompt.token_ids)
            outline = PromptOutline(system_end=state_end, question_end=prompt.outline.system_end)
            prompt = replace(prompt, token_ids=start.applied(prompt.token_ids), outline=outline)
            steps.check([prompt])
            self._prompt_tokens = self.progress.prompt_tokens = self._prompt_tokens + len(prompt.token_ids)
            logits = await self._logits(index, steps, prompt, [start.label_ids[label] for label in labels], report)
            token = Generated(0, max(logits, key=logits.__getitem__), top_logprobs=tuple(logits.items()))
            await report.send(TextPiece(index, TextDelta("", (token,))))
            await report.send(Ended(index, "stop", None))

        await decide(first)
        await self._run_each(others, decide)

    async def _all_images(self, report: _Report) -> dict[str, tuple[Image, ImageLayout]]:
        """Read each image once. As parts of the last message they are required, so none is left out."""
        request = self._input
        *earlier, state = request.messages
        content = joined([state["content"], *(_images_of(question) for question in request.questions)])
        with_all = replace(request, messages=(*earlier, {**state, "content": content}))
        params = [source.param for source in sources_in(with_all.messages)]
        _, images = await self._attachments(report).with_images(with_all)
        return dict(zip(params, images, strict=True))

    async def _logits(
        self, index: int, steps: Preparation, prompt: Prompt, label_ids: Sequence[int], report: _Report
    ) -> dict[int, float]:
        """The logit of each label after the prompt, in the labels' order, up to a common constant."""
        logits: dict[int, float] = {}
        session_id = self.session_ids[index]
        while len(logits) < len(label_ids):
            known = [max(logits, key=logits.__getitem__)] if logits else []
            new = label_ids[len(logits) :][: _LABELS_PER_SESSION - len(known)]
            if known:
                session_id = session_id_for(session_id, len(self.session_ids))
                self.session_ids += (session_id,)
            bias = tuple((token_id, _BIAS) for token_id in (*known, *new))
            sampling = Sampling(seed=0, temperature=0.0, logit_bias=bias, top_logprobs=len(bias))
            counted_tokens = 0 if known else len(prompt.token_ids)
            token = await self._prefill(steps.session(session_id, prompt, sampling, ()), counted_tokens, report)
            self._cached_tokens += 0 if known else token.cached_tokens
            found = dict(token.top_logprobs)
            lowest = min(found.values())  # stands in for a label that even the bias has not lifted
            shift = logits[known[0]] - found.get(known[0], lowest) if known else 0.0
            logits |= {token_id: found.get(token_id, lowest) + shift for token_id in new}
        return logits


def _images_of(question: DecisionQuestion) -> tuple[ImageSource, ...]:
    return tuple(sources_in([{"content": question.instructions}]))


def _length(question: DecisionQuestion) -> int:
    """The characters of a question's texts."""
    parts = [question.instructions] if isinstance(question.instructions, str) else question.instructions
    return sum(len(part) for part in (*parts, *question.options) if isinstance(part, str))
